//! Tests of the claims that get new volumes from snapshots.

use serde_json::{Value as Json, json};
use store_mvcc::StoredValue;

use super::tests::{CLAIM, NOW, VOLUME, claim, object, volume, warnings, with};
use super::*;
use crate::tests::{applied, cluster, key, owned_by};
use crate::{fork, new_entry, restore, undelete};

pub(super) const POD: &str = "pods a/db";

pub(super) fn with_volumes() -> RestoreOptions {
    RestoreOptions { with_volumes: true, ..RestoreOptions::default() }
}

pub(super) fn cloud_volume() -> Json {
    volume("csi", json!({"driver": "disk.roadstead.dev", "volumeHandle": "vol-1", "fsType": "xfs"}))
}

pub(super) fn ledger_entry(id: &str, resource: Json, hour: u8) -> (String, Json) {
    let created_at = format!("2026-01-01T{hour:02}:00:00Z");
    let entry = json!({"provider": "aws", "resource": resource, "phase": {"created": {"id": id}}, "createdAt": created_at});
    (id.to_owned(), entry)
}

pub(super) fn disk() -> (String, Json) {
    ledger_entry("vol-1", json!({"volume": {"zone": "a", "sizeBytes": 7}}), 0)
}

fn snapshot(hour: u8, changes: Json) -> (String, Json) {
    let mut origin =
        json!({"reason": "scheduled", "volumeId": "vol-1", "claim": "a/data", "zone": "a", "isReady": true});
    origin.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    ledger_entry(&format!("snap-{hour}"), json!({"snapshot": {"sizeBytes": 7, "origin": origin}}), hour)
}

pub(super) fn ready(hour: u8) -> (String, Json) {
    snapshot(hour, json!({}))
}

pub(super) fn with_ledger(mut entries: EntryMap, ledger: &[(String, Json)]) -> EntryMap {
    for (id, body) in ledger {
        let value = StoredValue { body: body.to_string().into(), ..StoredValue::default() };
        let entry = new_entry(StoreKey::new("_cloud", format!("entry/{id}")), value);
        entries.insert(entry.key.clone(), entry);
    }
    entries
}

/// Returns a cluster with a bound claim and a StatefulSet's pod that uses it.
pub(super) fn database(ledger: &[(String, Json)]) -> EntryMap {
    let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = with(&owned_by("statefulsets a/db"), &[("spec", json!({"nodeName": "n", "volumes": volumes}))]);
    with_ledger(
        cluster(&[(CLAIM, claim()), (VOLUME, cloud_volume()), (POD, pod), ("statefulsets a/db", json!({}))]),
        ledger,
    )
}

pub(super) fn snapshot_ids(volumes: &[PlannedVolume]) -> Vec<&str> {
    volumes.iter().map(|volume| volume.snapshot.as_ref().map_or("none", |snapshot| &snapshot.id)).collect()
}

/// Returns the value of an annotation of the claim, after checking that nothing else can provision it.
fn source_of_claim(entries: &EntryMap, name: &str) -> String {
    let claim = object(entries, CLAIM);
    assert_eq!(str_at(&claim, "spec.volumeName"), format!("pvc-{}", claim.uid()));
    assert_eq!(claim.annotation("pv.kubernetes.io/bind-completed"), None);
    claim.annotation(&format!("disk.roadstead.dev/{name}")).unwrap_or_default().to_owned()
}

#[test]
fn a_restore_and_a_fork_use_the_latest_earlier_snapshot_that_is_ready() {
    let both = vec![ready(1), ready(2)];
    for (then, now, expected) in [
        (both.clone(), vec![ready(1), ready(2), ready(3)], "snap-2"),
        (both.clone(), vec![ready(1)], "snap-1"),
        (vec![ready(1), snapshot(2, json!({"isReady": false}))], both.clone(), "snap-2"),
        (both.clone(), vec![ready(1), snapshot(2, json!({"isReady": false}))], "snap-1"),
        (both.clone(), vec![ready(1), snapshot(2, json!({"reason": "fork"}))], "snap-1"),
        (both.clone(), vec![ready(1), snapshot(2, json!({"claim": "b/data"}))], "snap-1"),
        (both, vec![ready(1), snapshot(2, json!({"volumeId": "vol-2"}))], "snap-1"),
        (vec![], vec![ready(3)], "none"),
    ] {
        let past = with_ledger(database(&[disk()]), &then);
        let current = with_ledger(database(&[disk()]), &now);
        assert_eq!(
            snapshot_ids(&restore(&current, &past, with_volumes(), NOW).volumes),
            [expected],
            "{now:?}"
        );

        let mut plan = fork(&EntryMap::new(), &past, with_volumes(), NOW);
        choose_earlier_snapshots(&mut plan, &current, &past, &BTreeSet::new(), false);
        assert_eq!(snapshot_ids(&plan.volumes), [expected], "{now:?}");
        assert_eq!(plan.refusal.is_some(), expected == "none", "{now:?}");
    }
}

#[test]
fn a_restore_keeps_the_replaced_volume_wherever_it_is_interrupted() {
    let state = database(&[disk(), ready(1)]);
    let plan = restore(&state, &state, with_volumes(), NOW);
    let expected =
        format!("VolumeFromSnapshot: {CLAIM}; VolumeReplaced: {VOLUME} (vol-1); PodRestarted: {POD}");
    assert_eq!(warnings(&plan), expected);

    let policy = |entries: &EntryMap| {
        str_at(&object(entries, VOLUME), "spec.persistentVolumeReclaimPolicy").to_owned()
    };
    for last in (0..plan.ops.len()).filter(|last| !plan.inseparable.contains(plan.ops[*last].key())) {
        let partial = applied(state.clone(), &plan.ops[..=last]);
        let is_released = object(&partial, CLAIM).uid() != object(&state, CLAIM).uid();
        assert!(!is_released || policy(&partial) == "Retain");

        let after = applied(partial.clone(), &restore(&partial, &state, with_volumes(), NOW).ops);
        assert_eq!(
            [source_of_claim(&after, "from-snapshot"), source_of_claim(&after, "fs-type")],
            ["snap-1", "xfs"]
        );
        assert_eq!(policy(&after), "Retain");
        assert!(!after.contains_key(&key(POD)));
    }
}

#[test]
fn undoing_a_restore_returns_the_pod_to_the_previous_volume() {
    let past = database(&[disk()]);
    let mut current = past.clone();
    let rebound = with(&claim(), &[("spec.volumeName", json!("new"))]);
    current.extend(cluster(&[(CLAIM, rebound)]));

    let after = applied(current.clone(), &restore(&current, &past, RestoreOptions::default(), NOW).ops);
    assert_eq!(str_at(&object(&after, CLAIM), "spec.volumeName"), "v");
    assert!(!after.contains_key(&key(POD)));
}

#[test]
fn a_deleted_volume_comes_back_from_its_last_snapshot() {
    let past = database(&[disk(), ready(1)]);
    let current = with_ledger(EntryMap::new(), &[ready(1), snapshot(2, json!({"reason": "beforeDeletion"}))]);
    // Consent to empty volumes must not waste a snapshot.
    let options = RestoreOptions { replace_lost_volumes: true, ..RestoreOptions::default() };

    for plan in [
        undelete(&current, &past, &key("namespaces a"), options, NOW).unwrap(),
        restore(&current, &past, options, NOW),
    ] {
        let after = applied(current.clone(), &plan.ops);
        assert_eq!(warnings(&plan), format!("VolumeFromSnapshot: {CLAIM}"));
        assert_eq!(source_of_claim(&after, "from-snapshot"), "snap-2");
        assert!(!after.contains_key(&key(VOLUME)));
    }
}

#[test]
fn a_fork_copies_only_the_volumes_that_its_source_owns() {
    let retained = with(&cloud_volume(), &[("spec.persistentVolumeReclaimPolicy", json!("Retain"))]);
    let objects = cluster(&[(CLAIM, claim()), (VOLUME, retained)]);

    let plan = fork(&EntryMap::new(), &with_ledger(objects.clone(), &[disk()]), with_volumes(), NOW);
    let after = applied(EntryMap::new(), &plan.ops);
    assert_eq!(
        [source_of_claim(&after, "copy-of"), source_of_claim(&after, "reclaim-policy")],
        ["vol-1", "Delete"]
    );
    assert_eq!((plan.lost_volumes, plan.volumes[0].size_bytes), (0, 7));
    assert!(!after.contains_key(&key(VOLUME)), "the fork has no object that names the source's volume");

    let plan = fork(&EntryMap::new(), &objects, with_volumes(), NOW);
    assert_eq!((plan.lost_volumes, plan.volumes.len()), (1, 0));
}

#[test]
fn a_claim_that_was_being_deleted_under_its_pod_gets_its_data() {
    let mut past = database(&[disk()]);
    past.extend(cluster(&[(
        CLAIM,
        with(&claim(), &[("metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"))]),
    )]));
    let current = with_ledger(EntryMap::new(), &[ready(1)]);
    let defaults = RestoreOptions::default();

    for (plan, source) in [
        (undelete(&current, &past, &key("namespaces a"), defaults, NOW).unwrap(), "from-snapshot"),
        (restore(&current, &past, defaults, NOW), "from-snapshot"),
        (fork(&current, &past, with_volumes(), NOW), "copy-of"),
    ] {
        let after = applied(current.clone(), &plan.ops);
        assert!(!object(&after, CLAIM).is_deleting() && !source_of_claim(&after, source).is_empty());
        assert!(warnings(&plan).contains("ClaimDeletionCanceled"));
    }
    assert_eq!(fork(&EntryMap::new(), &past, defaults, NOW).lost_volumes, 1);
    assert_eq!(restore(&past, &past, defaults, NOW).ops.len(), 0, "a deletion that is still running goes on");
}

#[test]
fn a_stateful_set_without_pods_comes_back_with_its_claims() {
    let set = json!({"spec": {"replicas": 0, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]}});
    let claims = ["data-db-0", "data-db-12", "data-db-old", "data-db-2-0"]
        .map(|name| format!("persistentvolumeclaims a/{name}"));
    let mut objects: Vec<(&str, Json)> = claims.iter().map(|claim| (claim.as_str(), json!({}))).collect();
    objects.push(("statefulsets a/db", set));

    let plan = undelete(
        &cluster(&[]),
        &cluster(&objects),
        &key("statefulsets a/db"),
        RestoreOptions::default(),
        NOW,
    )
    .unwrap();
    let after = applied(cluster(&[]), &plan.ops);
    assert_eq!(claims.map(|claim| after.contains_key(&key(&claim))), [true, true, false, false]);
}

#[test]
fn a_fork_names_the_claims_that_were_still_waiting_for_their_data() {
    let source = database(&[disk()]);
    let waiting = applied(EntryMap::new(), &fork(&EntryMap::new(), &source, with_volumes(), NOW).ops);
    let plan = fork(&EntryMap::new(), &waiting, with_volumes(), NOW);
    assert!(plan.lost_volumes == 1 && warnings(&plan).contains(&format!("VolumeNotForked: {CLAIM}")));

    let agreed = RestoreOptions { replace_lost_volumes: true, ..with_volumes() };
    let after = applied(EntryMap::new(), &fork(&EntryMap::new(), &waiting, agreed, NOW).ops);
    assert_eq!(str_at(&object(&after, CLAIM), "spec.volumeName"), "");
}

#[test]
fn a_snapshot_replaces_neither_a_recreated_claim_nor_a_volume_that_was_handed_over() {
    let past = database(&[disk()]);
    let changes = [("metadata.uid", json!(uuid::Uuid::new_v4())), ("spec.volumeName", json!("new"))];
    let recreated = with_ledger(cluster(&[(CLAIM, with(&claim(), &changes))]), &[ready(1)]);

    let mut handed_over = with_ledger(cluster(&[]), &[ready(1)]);
    let line = StoredValue {
        body: json!({"kind": "handed-over-volume", "id": "vol-1"}).to_string().into(),
        ..StoredValue::default()
    };
    handed_over.insert(key("_cloud gone/1"), new_entry(key("_cloud gone/1"), line));

    for (current, expected) in [(recreated, "SnapshotNotUsed"), (handed_over, "VolumeDeleted")] {
        let plan = restore(&current, &past, RestoreOptions::default(), NOW);
        assert_eq!((warnings(&plan), plan.volumes.len()), (format!("{expected}: {CLAIM}"), 0));
    }
}

#[test]
fn a_restore_keeps_the_mark_of_a_handover() {
    const HANDED_OVER: &str = "disk.roadstead.dev/handed-over";
    let past = database(&[disk()]);

    let marked = with(&cloud_volume(), &[("metadata.annotations", json!({HANDED_OVER: "vol-1"}))]);
    let with_mark = cluster(&[(CLAIM, claim()), (VOLUME, marked)]);
    let line = StoredValue {
        body: json!({"kind": "handed-over-volume", "id": "vol-1"}).to_string().into(),
        ..StoredValue::default()
    };
    let mut with_receipt = cluster(&[]);
    with_receipt.insert(key("_cloud gone/1"), new_entry(key("_cloud gone/1"), line));

    for (current, expected) in
        [(with_mark, Some("vol-1")), (with_receipt, Some("vol-1")), (cluster(&[]), None)]
    {
        let plan = restore(&current, &past, RestoreOptions::default(), NOW);
        let restored = object(&applied(current, &plan.ops), VOLUME);
        assert_eq!(restored.annotation(HANDED_OVER), expected);
    }
}

#[test]
fn a_planned_volume_has_the_size_that_its_provider_will_grant() {
    // Each volume is being expanded. Its ledger entry and its snapshot may have the requested size already.
    for (capacity, recorded_mib, request, expected_mib) in [
        ("1Gi", 1024_u64, "100Mi", 1024_u64),
        ("1Gi", 1024, "1500Mi", 2048),
        ("1Gi", 1500, "1500Mi", 2048),
        ("4Gi", 4096, "5G", 5120),
        ("16Mi", 16, "1Mi", 16),
        ("16Mi", 16, "20M", 20),
    ] {
        let claim = with(&claim(), &[("spec.resources", json!({"requests": {"storage": request}}))]);
        let volume = with(&cloud_volume(), &[("spec.capacity", json!({"storage": capacity}))]);
        let mut ledger = [disk(), ready(1)];
        for ((_, entry), kind) in ledger.iter_mut().zip(["volume", "snapshot"]) {
            entry["resource"][kind]["sizeBytes"] = json!(recorded_mib << 20);
        }
        let state = with_ledger(cluster(&[(CLAIM, claim), (VOLUME, volume)]), &ledger);

        let fork_now = fork(&EntryMap::new(), &state, with_volumes(), NOW);
        let mut fork_earlier = fork(&EntryMap::new(), &state, with_volumes(), NOW);
        choose_earlier_snapshots(&mut fork_earlier, &state, &state, &BTreeSet::new(), false);
        for plan in [restore(&state, &state, with_volumes(), NOW), fork_now, fork_earlier] {
            assert_eq!(plan.volumes[0].size_bytes, expected_mib << 20, "{capacity} to {request}");
        }
    }
}

#[test]
fn a_planned_volume_has_the_larger_of_the_sizes_of_its_claim_and_its_snapshot() {
    for (request, expected) in [("2Gi", 2_u64 << 30), ("5", 7)] {
        let claim = with(&claim(), &[("spec.resources", json!({"requests": {"storage": request}}))]);
        let state = with_ledger(cluster(&[(CLAIM, claim), (VOLUME, cloud_volume())]), &[disk(), ready(1)]);
        assert_eq!(restore(&state, &state, with_volumes(), NOW).volumes[0].size_bytes, expected, "{request}");

        let mut plan = fork(&EntryMap::new(), &state, with_volumes(), NOW);
        assert_eq!(plan.volumes[0].size_bytes, expected, "{request}");
        choose_earlier_snapshots(&mut plan, &state, &state, &BTreeSet::new(), false);
        assert_eq!(plan.volumes[0].size_bytes, expected, "{request}");
    }
}

#[test]
fn only_a_running_pod_that_writes_to_several_copied_volumes_needs_a_pause() {
    let data = fork(&EntryMap::new(), &database(&[disk()]), with_volumes(), NOW).volumes.remove(0);
    let log = PlannedVolume { claim: "a/log".to_owned(), ..data.clone() };
    let both = "PauseForbidden: persistentvolumeclaims a/data, persistentvolumeclaims a/log";
    for (node, phase, second, expected) in [
        ("n", "Running", json!({"claimName": "log"}), both),
        ("n", "Running", json!({"claimName": "log", "readOnly": true}), ""),
        ("n", "Running", json!({"claimName": "nfs"}), ""),
        ("n", "Succeeded", json!({"claimName": "log"}), ""),
        ("", "Pending", json!({"claimName": "log"}), ""),
    ] {
        let volumes =
            json!([{"persistentVolumeClaim": {"claimName": "data"}}, {"persistentVolumeClaim": second}]);
        let pod = json!({"spec": {"nodeName": node, "volumes": volumes}, "status": {"phase": phase}});
        let mut plan = RestorePlan { volumes: vec![data.clone(), log.clone()], ..RestorePlan::default() };

        report_forbidden_pauses(&mut plan, &cluster(&[(POD, pod)]));
        assert_eq!(warnings(&plan), expected, "{phase} {second}");
    }
}
