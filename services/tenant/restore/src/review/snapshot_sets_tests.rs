//! Tests of the choice of snapshots for a pod with the two claims `data-db-0` and `wal-db-0`.

use serde_json::{Value as Json, json};
use store_mvcc::{Revision, StoredValue};

use super::snapshots_tests::{ledger_entry, snapshot_ids, with_ledger, with_volumes};
use super::tests::{NOW, claim, object, warnings, with};
use super::*;
use crate::tests::{applied, cluster, key, owned_by, uid};
use crate::{fork, new_entry, restore, restore_before_deletions, undelete};

type Ledger = Vec<(String, Json)>;

const BOTH: [&str; 2] = ["data", "wal"];
const POD: &str = "pods a/db-0";
const WAL: &str = "persistentvolumeclaims a/wal-db-0";

fn claim_location(name: &str) -> String {
    format!("persistentvolumeclaims a/{name}-db-0")
}

/// The volume's name and its ID are `name`.
fn volume(name: &str) -> Json {
    let reference =
        json!({"namespace": "a", "name": format!("{name}-db-0"), "uid": uid(&claim_location(name))});
    let csi = json!({"driver": "disk.roadstead.dev", "volumeHandle": name});
    json!({"spec": {"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete", "csi": csi}})
}

fn pod_spec() -> Json {
    json!({"volumes": BOTH.map(|name| json!({"persistentVolumeClaim": {"claimName": format!("{name}-db-0")}}))})
}

fn disk(name: &str) -> (String, Json) {
    ledger_entry(name, json!({"volume": {"zone": "a", "sizeBytes": 7}}), 0)
}

fn time(hour: u8) -> Json {
    json!(format!("2026-01-01T{hour:02}:00:00Z"))
}

/// Returns a volume that has had no writer since `hour`.
fn idle_disk(name: &str, hour: u8) -> (String, Json) {
    let mut entry = disk(name);
    entry.1["resource"]["volume"]["idleSince"] = time(hour);
    entry
}

/// Returns a cluster with both claims and their volumes, and with `others`.
fn database_with(others: &[(&str, Json)], snapshots: &[(String, Json)]) -> EntryMap {
    let mut entries = EntryMap::new();
    for name in BOTH {
        let bound = with(&claim(), &[("spec.volumeName", json!(name))]);
        let volume_location = format!("persistentvolumes {name}");
        entries.extend(cluster(&[
            (claim_location(name).as_str(), bound),
            (volume_location.as_str(), volume(name)),
        ]));
    }
    entries.extend(cluster(others));
    with_ledger(with_ledger(entries, &BOTH.map(disk)), snapshots)
}

fn database(snapshots: &[(String, Json)]) -> EntryMap {
    database_with(&[(POD, json!({"spec": pod_spec()}))], snapshots)
}

/// Its ID is the volume's name and the hour.
fn snapshot(name: &str, hour: u8, reason: &str, set: Json) -> (String, Json) {
    let origin = json!({"reason": reason, "volumeId": name, "claim": format!("a/{name}-db-0"), "isReady": true, "set": set});
    ledger_entry(&format!("{name}{hour}"), json!({"snapshot": {"sizeBytes": 7, "origin": origin}}), hour)
}

fn set(hour: u8, consistency: &str) -> Ledger {
    let set = json!({"id": format!("set{hour}"), "size": 2, "consistency": consistency});
    BOTH.map(|name| snapshot(name, hour, "scheduled", set.clone())).to_vec()
}

fn good(hour: u8) -> Ledger {
    set(hour, "oneMoment")
}

fn without_set(hour: u8, reason: &str) -> Ledger {
    BOTH.map(|name| snapshot(name, hour, reason, Json::Null)).to_vec()
}

fn last(hour: u8) -> Ledger {
    without_set(hour, "beforeDeletion")
}

fn only_data(ledger: Ledger) -> Ledger {
    ledger[..1].to_vec()
}

/// Describes the snapshots and the warnings about their choice, or the refusal.
fn outcome(plan: &RestorePlan) -> String {
    match &plan.refusal {
        Some(SnapshotError::Missing { other, .. }) => return format!("missing {other:?}"),
        Some(SnapshotError::NotFromOneMoment { other, .. }) => return format!("refused {other:?}"),
        Some(SnapshotError::LastSnapshotPending { .. }) => return "pending".to_owned(),
        None => {}
    }

    let is_consistent =
        plan.volumes.iter().flat_map(|volume| &volume.snapshot).all(|snapshot| snapshot.is_consistent);
    assert_eq!(warnings(plan).contains("SnapshotsInconsistent"), !is_consistent);

    let mut summary = snapshot_ids(&plan.volumes);
    for (reason, word) in [
        ("SnapshotsInconsistent", "inconsistent"),
        ("NewerSnapshotsSkipped", "older"),
        ("VolumeDeletionCanceled", "kept"),
        ("VolumeNotFromOneMoment", "held"),
    ] {
        summary.extend(warnings(plan).contains(reason).then_some(word));
    }
    summary.join(" ")
}

fn fork_plan(source: &EntryMap, past: &EntryMap, deleted: &BTreeSet<String>, allows: bool) -> RestorePlan {
    let mut plan = fork(&EntryMap::new(), past, with_volumes(), NOW);
    choose_earlier_snapshots(&mut plan, source, past, deleted, allows);
    plan
}

#[test]
fn a_pod_gets_the_latest_whole_set_and_one_that_is_not_from_one_moment_only_with_consent() {
    // The columns are the earlier snapshots, the later ones, and the outcome without and with consent.
    for (earlier, later, expected) in [
        (vec![good(1), good(2)], good(3), ["data2 wal2"; 2]),
        (vec![good(1), only_data(good(2))], vec![], ["data1 wal1"; 2]),
        (vec![good(1), only_data(good(2))], good(2), ["data1 wal1"; 2]),
        (vec![good(1), set(2, "pending")], vec![], ["data1 wal1"; 2]),
        (vec![good(1), set(2, "separate")], vec![], ["data1 wal1 older", "data2 wal2 inconsistent"]),
        (
            vec![good(1), only_data(without_set(2, "requested"))],
            vec![],
            ["data1 wal1 older", "data2 wal1 inconsistent"],
        ),
        (vec![without_set(1, "scheduled")], vec![], ["refused NotYet", "data1 wal1 inconsistent"]),
        (vec![set(1, "separate")], good(2), ["refused From(Revision(0))", "data1 wal1 inconsistent"]),
        (vec![], good(2), ["missing From(Revision(0))"; 2]),
        (vec![], last(2), ["missing BeforeDeletion(None)"; 2]),
    ] {
        let past = database(&earlier.concat());
        let current = with_ledger(past.clone(), &later);
        for (allows, expected) in [false, true].into_iter().zip(expected) {
            let options = RestoreOptions { allow_inconsistent_volumes: allows, ..with_volumes() };
            assert_eq!(outcome(&restore(&current, &past, options, NOW)), expected, "{earlier:?}");
            assert_eq!(
                outcome(&fork_plan(&current, &past, &BTreeSet::new(), allows)),
                expected,
                "{earlier:?}"
            );
        }
    }
}

#[test]
fn a_refusal_names_the_claims_the_flag_and_the_first_point_that_works() {
    let past = database(&set(1, "separate"));
    let mut current = past.clone();
    for (revision, (id, body)) in (70..).zip([good(2), good(3)].concat()) {
        let value = StoredValue { body: body.to_string().into(), ..StoredValue::default() };
        let mut entry = new_entry(StoreKey::new("_cloud", format!("entry/{id}")), value);
        Arc::get_mut(&mut entry).unwrap().modified = Revision(revision);
        current.insert(entry.key.clone(), entry);
    }

    let message = restore(&current, &past, with_volumes(), NOW).refusal.unwrap().to_string();
    for part in ["a/data-db-0, a/wal-db-0", "revision 71", "--allow-inconsistent-volumes"] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn claims_belong_together_if_a_pod_writes_to_them_or_would() {
    let pod = json!({"spec": pod_spec()});
    let mut reader = pod.clone();
    reader["spec"]["volumes"][1]["persistentVolumeClaim"]["readOnly"] = json!(true);
    let templates = BOTH.map(|name| json!({"metadata": {"name": name}}));
    let stateful_set = json!({"spec": {"replicas": 0, "volumeClaimTemplates": templates}});

    for (location, body, is_group) in [
        (POD, pod.clone(), true),
        (POD, with(&pod, &[("status.phase", json!("Succeeded"))]), false),
        (POD, reader, false),
        ("deployments a/db", json!({"spec": {"replicas": 0, "template": pod}}), true),
        ("statefulsets a/db", stateful_set.clone(), true),
        ("statefulsets a/other", stateful_set, false),
    ] {
        let state = database_with(&[(location, body.clone())], &without_set(1, "scheduled"));
        assert_eq!(
            restore(&state, &state, with_volumes(), NOW).refusal.is_some(),
            is_group,
            "{location} {body}"
        );
    }
}

#[test]
fn sets_of_one_volume_each_are_not_from_one_moment() {
    let own_set = |name: &str| {
        snapshot(name, 2, "scheduled", json!({"id": name, "size": 1, "consistency": "oneMoment"}))
    };
    let own_sets = BOTH.map(own_set).to_vec();
    let pod = json!({"spec": pod_spec()});
    let debugger = ("pods a/debug", json!({"spec": {"volumes": [pod_spec()["volumes"][0]]}}));
    let templates = BOTH.map(|name| json!({"metadata": {"name": name}}));
    let stateful_set =
        ("statefulsets a/db", json!({"spec": {"replicas": 0, "volumeClaimTemplates": templates}}));
    let deployment = ("deployments a/db", json!({"spec": {"replicas": 0, "template": pod}}));
    let backup = ("cronjobs a/backup", json!({"spec": {"jobTemplate": {"spec": {"template": pod}}}}));

    // The last column has the outcome without and with an earlier set of both volumes.
    for (objects, expected) in [
        (vec![(POD, pod.clone())], ["refused NotYet", "data1 wal1 older"]),
        (vec![debugger.clone(), stateful_set], ["refused NotYet", "data1 wal1 older"]),
        (vec![debugger.clone(), deployment], ["refused NotYet", "data1 wal1 older"]),
        (vec![debugger, backup], ["data2 wal2"; 2]),
    ] {
        for (earlier, expected) in [vec![], good(1)].into_iter().zip(expected) {
            let state = database_with(&objects, &[earlier, own_sets.clone()].concat());
            assert_eq!(outcome(&restore(&state, &state, with_volumes(), NOW)), expected, "{objects:?}");
        }
    }
}

#[test]
fn a_volume_that_cannot_go_back_with_the_others_of_its_pod_needs_consent() {
    let own_set = json!({"id": "set", "size": 1, "consistency": "oneMoment"});
    let ledger = vec![snapshot("data", 1, "scheduled", own_set)];
    let other_driver = with(&volume("wal"), &[("spec.csi.driver", json!("example.com"))]);

    for (mode, allows, expected) in [
        ("ReadWriteOnce", false, "refused NotYet"),
        ("ReadWriteOnce", true, "data1 inconsistent"),
        ("ReadWriteMany", false, "data1"),
    ] {
        let wal = with(&claim(), &[("spec.volumeName", json!("wal")), ("spec.accessModes", json!([mode]))]);
        let mut state = database(&ledger);
        state.extend(cluster(&[(WAL, wal), ("persistentvolumes wal", other_driver.clone())]));

        let options = RestoreOptions { allow_inconsistent_volumes: allows, ..with_volumes() };
        assert_eq!(outcome(&restore(&state, &state, options, NOW)), expected, "{mode}");
    }
}

#[test]
fn deleted_volumes_come_back_from_one_moment_or_are_held() {
    let past = database(&[]);
    // The first column has the present ledger. The last has the outcome without and with consent.
    for (ledger, expected) in [
        (vec![good(1), last(2)], ["data2 wal2"; 2]),
        (vec![good(1), only_data(last(2))], ["data1 wal1 older", "data2 wal1 inconsistent"]),
        (vec![set(1, "separate")], ["held", "data1 wal1 inconsistent"]),
        (vec![only_data(last(2)), vec![idle_disk("wal", 2)]], ["data2"; 2]),
        (vec![only_data(last(2)), vec![idle_disk("wal", 3)]], ["held", "data2 inconsistent"]),
        (vec![only_data(last(2)), vec![disk("wal")]], ["held", "data2 inconsistent"]),
        (vec![good(1), vec![disk("wal")]], ["held", "data1 inconsistent"]),
    ] {
        let current = with_ledger(EntryMap::new(), &ledger.concat());
        for (allows, expected) in [false, true].into_iter().zip(expected) {
            let options = RestoreOptions { allow_inconsistent_volumes: allows, ..RestoreOptions::default() };
            for plan in [
                restore(&current, &past, options, NOW),
                undelete(&current, &past, &key("namespaces a"), options, NOW).unwrap(),
            ] {
                assert_eq!(outcome(&plan), expected, "{ledger:?}");
                let claim = object(&applied(current.clone(), &plan.ops), &claim_location("data"));
                let is_held = claim.label(api_copy::HELD_LABEL) == Some("lost-volume");
                assert_eq!([is_held, plan.lost_volumes > 0], [expected == "held"; 2], "{ledger:?}");
            }
        }
    }
}

#[test]
fn the_point_before_a_deletion_gets_the_last_snapshots_or_the_volumes_themselves() {
    let past = database(&good(1));
    // The columns are the deleted volumes, the later ledger, and the outcomes of a restore and of a fork.
    for (deleted, later, expected) in [
        (&BOTH[..], vec![last(2), last(3)], ["data2 wal2"; 2]),
        (&BOTH[..], vec![only_data(last(2)), vec![idle_disk("wal", 2)]], ["data2 kept", "pending"]),
        (&BOTH[..], vec![BOTH.map(disk).to_vec()], ["kept", "pending"]),
        (&BOTH[..], vec![only_data(last(2))], ["data1 wal1"; 2]),
        (&BOTH[..1], vec![last(2)], ["data1 wal1"; 2]),
        (&BOTH[..0], vec![last(2)], ["data1 wal1"; 2]),
    ] {
        let deleted: BTreeSet<String> = deleted.iter().map(|name| (*name).to_owned()).collect();
        let current = with_ledger(with_ledger(EntryMap::new(), &good(1)), &later.concat());
        let plan_from =
            |state: &EntryMap| restore_before_deletions(state, &past, &deleted, with_volumes(), NOW);
        let plan = plan_from(&current);
        assert_eq!(
            [outcome(&plan), outcome(&fork_plan(&current, &past, &deleted, false))],
            expected,
            "{later:?}"
        );

        let wal = object(&applied(current.clone(), &plan.ops), WAL);
        assert_eq!(wal.uid() == uid(WAL), expected[0].ends_with("kept"), "{later:?}");
        for end in (0..plan.ops.len()).filter(|end| !plan.inseparable.contains(plan.ops[*end].key())) {
            let resumed = plan_from(&applied(current.clone(), &plan.ops[..=end]));
            assert_eq!(outcome(&resumed), expected[0], "{later:?}, interrupted");
        }
    }
}

#[test]
fn last_snapshots_are_from_one_moment_only_if_no_volume_had_a_writer_after_the_first() {
    let deleted = BTreeSet::from(BOTH.map(str::to_owned));
    let mixed = "data2 wal4 inconsistent";
    // The last two columns have the outcomes without and with consent: of the point before the deletion with volumes,
    // and of an undelete.
    for (earlier, idle_since, with_point, undeleted) in [
        (vec![], time(2), ["data2 wal4"; 2], ["data2 wal4"; 2]),
        (vec![], time(3), ["refused NotYet", mixed], ["held", mixed]),
        (vec![], Json::Null, ["refused NotYet", mixed], ["held", mixed]),
        (good(1), Json::Null, ["data1 wal1 older", mixed], ["data1 wal1 older", mixed]),
    ] {
        let mut wal = snapshot("wal", 4, "beforeDeletion", Json::Null);
        wal.1["resource"]["snapshot"]["origin"]["idleSince"] = idle_since.clone();
        let past = database(&earlier);
        let current = with_ledger(EntryMap::new(), &[earlier, only_data(last(2)), vec![wal]].concat());

        for (index, allows) in [false, true].into_iter().enumerate() {
            let options = RestoreOptions { allow_inconsistent_volumes: allows, ..with_volumes() };
            for plan in [
                restore_before_deletions(&current, &past, &deleted, options, NOW),
                fork_plan(&current, &past, &deleted, allows),
            ] {
                assert_eq!(outcome(&plan), with_point[index], "{idle_since} {allows}");
            }

            let options = RestoreOptions { with_volumes: false, ..options };
            let plan = undelete(&current, &past, &key("namespaces a"), options, NOW).unwrap();
            assert_eq!(outcome(&plan), undeleted[index], "{idle_since} {allows}");
        }
    }
}

#[test]
fn claims_without_a_pod_belong_together_if_they_shared_a_set_or_have_one_controller() {
    let apart = without_set(3, "requested");
    let with_others = BOTH.map(|name| {
        let set = json!({"id": name, "size": 2, "consistency": "oneMoment"});
        vec![snapshot(name, 2, "scheduled", set.clone()), snapshot(&format!("{name}x"), 2, "scheduled", set)]
    });
    let one_owner = ["clusters a/db"; 2];
    let two_owners = ["clusters a/db", "clusters a/other"];

    for (owners, ledger, expected) in [
        (two_owners, vec![apart.clone()], "data3 wal3"),
        (one_owner, vec![apart.clone()], "refused NotYet"),
        (two_owners, vec![good(1), apart], "data1 wal1 older"),
        // The latest sets show that different pods use the claims.
        (one_owner, vec![good(1), with_others.concat()], "data2 wal2"),
    ] {
        let mut state = database_with(&[], &ledger.concat());
        for (name, owner) in BOTH.into_iter().zip(owners) {
            let references = owned_by(owner)["metadata"]["ownerReferences"].clone();
            let changes = [("spec.volumeName", json!(name)), ("metadata.ownerReferences", references)];
            state.extend(cluster(&[(claim_location(name).as_str(), with(&claim(), &changes))]));
        }
        assert_eq!(outcome(&restore(&state, &state, with_volumes(), NOW)), expected, "{owners:?} {ledger:?}");
    }
}

#[test]
fn a_deletion_is_just_after_a_point_if_it_begins_with_the_next_change_or_within_a_minute() {
    let changed =
        |location: &str, body: Json| (key(location), cluster(&[(location, body)]).remove(&key(location)));
    let recorded = |ledger: Ledger| {
        let (key, entry) = with_ledger(EntryMap::new(), &ledger).pop_first().unwrap();
        (key, Some(entry))
    };
    let noise = || changed("configmaps a/x", json!({}));
    let namespace =
        || changed("namespaces a", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
    let gone = |name: &str| (key(&claim_location(name)), None);
    let retained = || {
        let body = with(&volume("data"), &[("spec.persistentVolumeReclaimPolicy", json!("Retain"))]);
        changed("persistentvolumes data", body)
    };
    let undeleted = || changed(&claim_location("data"), claim());

    // The point has the requested time 0, or is a revision. Each change has its time in seconds.
    for (story, requested_ms, changes, expected) in [
        ("the next change", Some(0), vec![(900, namespace())], "data wal"),
        ("within a minute", Some(0), vec![(1, noise()), (60, namespace())], "data wal"),
        ("too late", Some(0), vec![(50, noise()), (61, namespace())], ""),
        ("one command", None, vec![(900, noise()), (901, gone("data")), (902, gone("wal"))], "data wal"),
        ("one of them too late", Some(0), vec![(900, gone("data")), (961, gone("wal"))], "data"),
        ("a set between", None, vec![(1, recorded(good(1))), (2, namespace())], "wal"),
        ("a set during the deletion", None, vec![(1, namespace()), (2, recorded(good(1)))], "data wal"),
        ("replaced by a restore", None, vec![(1, gone("data")), (1, retained())], ""),
        ("used again", None, vec![(1, gone("data")), (100, undeleted()), (200, gone("data"))], ""),
        (
            "undeleted later",
            None,
            vec![(1, gone("data")), (90, recorded(last(1))), (100, undeleted())],
            "data",
        ),
    ] {
        let mut search = DeletedVolumeSearch::new(&database(&[]), requested_ms);
        for (revision, (second, (key, entry))) in (1..).zip(changes) {
            search.apply(Revision(revision), second * 1000, &key, entry.as_deref());
        }
        assert_eq!(Vec::from_iter(search.finish()).join(" "), expected, "{story}");
    }
}
