//! Each test case is a past state, a current state, and the expected warnings and repairs.

use std::assert_matches;

use serde_json::{Value as Json, json};
use store_mvcc::{StoredValue, WriteOp};

use super::*;
use crate::tests::{applied, cluster, describe, key, owned_by, service, uid};
use crate::{finish_undelete, fork, new_entry, restore, undelete};

/// 02:30 on the first day.
pub(super) const NOW: Timestamp = Timestamp::constant(9000, 0);
pub(super) const CLAIM: &str = "persistentvolumeclaims a/data";
pub(super) const VOLUME: &str = "persistentvolumes v";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Action {
    Restore,
    /// Undeletes namespace `a`.
    Undelete,
    Fork,
}

use Action::{Fork, Restore, Undelete};

/// Returns the plan and the state after it. A fork ignores `current`.
fn run(action: Action, current: &EntryMap, past: &EntryMap, replace: bool) -> (RestorePlan, EntryMap) {
    let options = RestoreOptions { replace_lost_volumes: replace, ..RestoreOptions::default() };
    let current = if action == Fork { EntryMap::new() } else { current.clone() };
    let plan = match action {
        Restore => restore(&current, past, options, NOW),
        Undelete => undelete(&current, past, &key("namespaces a"), options, NOW).unwrap(),
        Fork => fork(&current, past, options, NOW),
    };
    let after = applied(current, &plan.ops);
    (plan, after)
}

/// Returns the final states of `plan` if it is interrupted, at each place where a command can end, and planned again.
fn resumed(
    action: Action,
    plan: &RestorePlan,
    current: &EntryMap,
    past: &EntryMap,
    replace: bool,
) -> Vec<EntryMap> {
    let options = RestoreOptions { replace_lost_volumes: replace, ..RestoreOptions::default() };
    let current = if action == Fork { EntryMap::new() } else { current.clone() };
    let resume = |last: usize| {
        let partial = applied(current.clone(), &plan.ops[..=last]);
        let rest = match action {
            Restore => restore(&partial, past, options, NOW),
            Undelete => finish_undelete(&partial, past, &key("namespaces a"), options, NOW),
            Fork => fork(&partial, past, options, NOW),
        };
        applied(partial, &rest.ops)
    };
    (0..plan.ops.len()).filter(|last| !plan.inseparable.contains(plan.ops[*last].key())).map(resume).collect()
}

/// Lists the warnings about objects as `Reason: object, object`.
pub(super) fn warnings(plan: &RestorePlan) -> String {
    let about_objects = plan.warnings.iter().filter(|warning| warning.count > 0);
    let lines = about_objects.map(|warning| format!("{:?}: {}", warning.reason, warning.objects.join(", ")));
    lines.collect::<Vec<_>>().join("; ")
}

pub(super) fn object(entries: &EntryMap, location: &str) -> Document {
    document_at(entries, &key(location)).unwrap_or_default()
}

pub(super) fn with(body: &Json, changes: &[(&str, Json)]) -> Json {
    let mut document = Document::from_value(body.clone()).unwrap();
    changes.iter().for_each(|(path, value)| document.set(path, value.clone()));
    document.into_value()
}

fn with_ledger(entries: EntryMap, kind: &str, phase: &str) -> EntryMap {
    with_ledger_entry(entries, &json!({"resource": {kind: {}}, "phase": {phase: {"id": "id-1"}}}).to_string())
}

fn with_ledger_entry(mut entries: EntryMap, body: &str) -> EntryMap {
    let key = key(&format!("_cloud entry/{}", uid(CLAIM)));
    let value = StoredValue { body: body.to_owned().into(), ..StoredValue::default() };
    entries.insert(key.clone(), new_entry(key, value));
    entries
}

pub(super) fn claim() -> Json {
    let annotations = json!({
        "pv.kubernetes.io/bind-completed": "yes", "volume.kubernetes.io/selected-node": "n", "own": "kept",
    });
    json!({
        "metadata": {"annotations": annotations}, "spec": {"volumeName": "v", "dataSource": {"name": "gone"}},
        "status": {"phase": "Bound"},
    })
}

pub(super) fn volume(source: &str, fields: Json) -> Json {
    let reference = json!({"namespace": "a", "name": "data", "uid": uid(CLAIM)});
    json!({
        "spec": {"claimRef": reference, "persistentVolumeReclaimPolicy": "Delete", source: fields},
        "status": {"phase": "Bound"},
    })
}

fn cloud_volume() -> Json {
    volume("csi", json!({"driver": "disk.roadstead.dev", "volumeHandle": "id-1"}))
}

fn local_volume() -> Json {
    let annotations =
        json!({"pv.kubernetes.io/provisioned-by": "roadstead.dev/local-path", "roadstead.dev/node": "n"});
    with(&volume("hostPath", json!({"type": "DirectoryOrCreate"})), &[("metadata.annotations", annotations)])
}

/// Describes the storage that the claim's pods get.
fn storage(after: &EntryMap) -> String {
    let claim = object(after, CLAIM);
    let volume = object(after, VOLUME);
    if claim.uid() != uid(CLAIM) {
        let annotations = json!({
            "own": "kept", "disk.roadstead.dev/original-volume-name": "v", "disk.roadstead.dev/ignore-data-source": "true",
        });
        assert_eq!(claim.get("metadata.annotations"), Some(&annotations));
        assert_eq!(claim.spec(), Some(&json!({"dataSource": {"name": "gone"}})));
        assert_eq!(claim.status(), Some(&json!({"phase": "Pending"})));
        return "new claim".to_owned();
    }
    if str_at(&volume, "spec.claimRef.uid") != claim.uid() {
        return "no volume".to_owned();
    }
    format!("{} {}", str_at(&volume, "status.phase"), str_at(&volume, "spec.hostPath.type")).trim().to_owned()
}

#[test]
fn a_lost_volume_is_reported_and_replaced_only_with_consent() {
    const KEPT: &str = "VolumeContentsNotRestored";
    const PROBABLY: &str = "VolumeProbablyDeleted";
    const UNKNOWN: &str = "VolumeStateUnknown";
    const NEW: &str = "new claim";
    const IF_PRESENT: &str = "Bound Directory";
    const CREATED: &str = "Bound DirectoryOrCreate";

    let cloud = cloud_volume();
    let local = local_volume();
    let other = volume("csi", json!({"driver": "example.com"}));
    let retained = with(&other, &[("spec.persistentVolumeReclaimPolicy", json!("Retain"))]);
    let now_has = |volume: &Json, changes: &[(&str, Json)]| {
        cluster(&[("nodes n", json!({})), (VOLUME, with(volume, changes))])
    };
    let released = [("status.phase", json!("Released"))];
    let node = cluster(&[("nodes n", json!({}))]);
    let intent = r#"{"resource": {"volume": {}}, "phase": "intended"}"#;
    let exists = |current: EntryMap| with_ledger(current, "volume", "created");

    // The last column has the storage without and with consent.
    let cases = [
        (Undelete, &cloud, node.clone(), "VolumeDeleted", ["no volume", NEW]),
        (Restore, &cloud, node.clone(), "VolumeDeleted", ["Bound", NEW]),
        (
            Restore,
            &cloud,
            with_ledger(now_has(&cloud, &released), "volume", "deleting"),
            "VolumeDeleted",
            ["Bound", NEW],
        ),
        (Restore, &cloud, with_ledger(node.clone(), "snapshot", "created"), "VolumeDeleted", ["Bound", NEW]),
        (Restore, &cloud, exists(node.clone()), KEPT, ["Bound"; 2]),
        (Undelete, &cloud, exists(node.clone()), KEPT, ["Bound"; 2]),
        (Undelete, &cloud, exists(now_has(&cloud, &released)), KEPT, ["Bound"; 2]),
        (Undelete, &cloud, exists(now_has(&cloud, &[("spec.claimRef", Json::Null)])), KEPT, ["Bound"; 2]),
        (
            Undelete,
            &cloud,
            exists(now_has(&cloud, &[("spec.claimRef.uid", json!("x"))])),
            "VolumeTaken",
            ["no volume", NEW],
        ),
        (Undelete, &cloud, with_ledger_entry(node.clone(), "{damaged"), UNKNOWN, ["Bound"; 2]),
        (Restore, &cloud, with_ledger(node.clone(), "volume", "newPhase"), UNKNOWN, ["Bound"; 2]),
        (Restore, &cloud, with_ledger_entry(node.clone(), intent), UNKNOWN, ["Bound"; 2]),
        (Fork, &cloud, exists(node.clone()), "VolumeNotForked", ["Bound", NEW]),
        (Undelete, &local, node.clone(), PROBABLY, [IF_PRESENT, CREATED]),
        (Restore, &local, node.clone(), PROBABLY, [IF_PRESENT, CREATED]),
        (Undelete, &local, now_has(&local, &released), PROBABLY, [IF_PRESENT, CREATED]),
        (
            Restore,
            &local,
            now_has(&local, &[("spec.hostPath.type", json!("Directory"))]),
            PROBABLY,
            [IF_PRESENT, CREATED],
        ),
        (Restore, &local, now_has(&local, &[]), KEPT, [CREATED; 2]),
        (Restore, &local, cluster(&[]), "VolumeNodeGone", [IF_PRESENT, NEW]),
        (Restore, &local, cluster(&[(VOLUME, local.clone())]), UNKNOWN, [CREATED; 2]),
        (Undelete, &other, now_has(&other, &released), UNKNOWN, ["Bound"; 2]),
        (Fork, &local, node.clone(), "VolumeNotForked", [IF_PRESENT, NEW]),
        (Undelete, &other, node.clone(), PROBABLY, ["Bound", NEW]),
        (Undelete, &retained, node.clone(), KEPT, ["Bound"; 2]),
        (Undelete, &retained, now_has(&retained, &released), KEPT, ["Bound"; 2]),
    ];
    for (row, (action, volume, current, reason, outcomes)) in cases.into_iter().enumerate() {
        let past = cluster(&[(CLAIM, claim()), (VOLUME, volume.clone())]);
        for (replace, expected) in [false, true].into_iter().zip(outcomes) {
            let (plan, after) = run(action, &current, &past, replace);
            assert_eq!(warnings(&plan), format!("{reason}: {CLAIM}"), "row {row}");
            assert_eq!(storage(&after), expected, "row {row}, replace: {replace}");
            for state in resumed(action, &plan, &current, &past, replace) {
                assert_eq!(storage(&state), expected, "row {row}, replace: {replace}, interrupted");
            }

            let is_lost = outcomes[0] != outcomes[1];
            assert_eq!(plan.lost_volumes, u64::from(is_lost && !replace), "row {row}");
            let hold = api_copy::Hold::of(&object(&after, CLAIM));
            assert_eq!(hold, (is_lost && !replace).then_some(api_copy::Hold::LostVolume), "row {row}");
            assert_eq!(
                plan.warnings[0].message.ends_with("They get new, empty volumes."),
                is_lost && replace
            );
        }
    }
}

#[test]
fn a_claim_that_was_created_again_keeps_its_volume_and_gets_the_restored_owner() {
    let owners = |location| owned_by(location)["metadata"]["ownerReferences"].clone();
    let past_claim = with(&claim(), &[("metadata.ownerReferences", owners("statefulsets a/old"))]);
    let owner = ("statefulsets a/old", json!({}));
    let past = cluster(&[(CLAIM, past_claim), (VOLUME, cloud_volume()), owner.clone()]);
    let changes = [
        ("metadata.uid", json!(uid("later"))),
        ("metadata.ownerReferences", owners("statefulsets a/new")),
        ("spec.volumeName", json!("w")),
    ];
    let current = cluster(&[(CLAIM, with(&claim(), &changes)), ("persistentvolumes w", json!({})), owner]);

    for replace in [false, true] {
        let (plan, after) = run(Restore, &current, &past, replace);
        assert_eq!((warnings(&plan), describe(&plan)), (format!("ClaimKept: {CLAIM}"), format!("+{CLAIM}")));
        let kept = object(&after, CLAIM);
        assert_eq!((kept.uid(), &kept.owners()[0].uid), (&*uid("later"), &uid("statefulsets a/old")));
    }

    // For the same reason, an interrupted restore does not replace a claim twice.
    let (_, replaced) = run(Restore, &cluster(&[]), &past, true);
    assert_eq!(describe(&run(Restore, &replaced, &past, true).0), "");
}

#[test]
fn each_claim_is_written_together_with_its_volume() {
    let other_claim = "persistentvolumeclaims a/other";
    let past = cluster(&[
        (CLAIM, claim()),
        (other_claim, with(&claim(), &[("spec.volumeName", json!("u"))])),
        (VOLUME, local_volume()),
        ("persistentvolumes u", with(&local_volume(), &[("spec.claimRef.uid", json!(uid(other_claim)))])),
    ]);
    let (plan, _) = run(Undelete, &cluster(&[("nodes n", json!({}))]), &past, false);

    assert_eq!(describe(&plan), format!("+{other_claim}, +persistentvolumes u, +{CLAIM}, +{VOLUME}"));
    assert_eq!(plan.inseparable, [key(CLAIM), key(other_claim)].into());
}

#[test]
fn an_interrupted_plan_does_not_forget_that_an_unclaimed_directory_is_lost() {
    let past = cluster(&[(VOLUME, local_volume())]);
    let current = cluster(&[("nodes n", json!({}))]);
    for action in [Restore, Fork] {
        let (plan, _) = run(action, &current, &past, false);
        let states = resumed(action, &plan, &current, &past, false);
        assert!(!states.is_empty());
        for state in states {
            assert_eq!(str_at(&object(&state, VOLUME), "spec.hostPath.type"), "Directory", "{action:?}");
        }
    }
}

#[test]
fn an_undeleted_workload_brings_the_deleted_claims_of_its_pods() {
    let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
    let past = cluster(&[
        ("statefulsets a/db", json!({})),
        ("pods a/db-0", with(&owned_by("statefulsets a/db"), &[("spec.volumes", volumes)])),
        (CLAIM, claim()),
        (VOLUME, cloud_volume()),
        ("persistentvolumeclaims a/unrelated", json!({})),
    ]);
    for (current, writes, expected) in [
        (cluster(&[]), format!("+{CLAIM}, +statefulsets a/db"), format!("VolumeDeleted: {CLAIM}")),
        (cluster(&[(CLAIM, claim())]), "+statefulsets a/db".to_owned(), String::new()),
    ] {
        let plan =
            undelete(&current, &past, &key("statefulsets a/db"), RestoreOptions::default(), NOW).unwrap();
        assert_eq!((describe(&plan), warnings(&plan)), (writes, expected));
    }
}

#[test]
fn an_undelete_writes_an_existing_volume_with_its_present_policy() {
    let changes =
        [("spec.persistentVolumeReclaimPolicy", json!("Retain")), ("status.phase", json!("Released"))];
    let current = with_ledger(cluster(&[(VOLUME, with(&cloud_volume(), &changes))]), "volume", "created");
    let (plan, after) =
        run(Undelete, &current, &cluster(&[(CLAIM, claim()), (VOLUME, cloud_volume())]), false);

    assert_eq!(str_at(&object(&after, VOLUME), "spec.persistentVolumeReclaimPolicy"), "Retain");
    assert_eq!(plan.growth_keys, 1);
    assert_matches!(&plan.ops[1], WriteOp::Put { expect: store_mvcc::KeyPrecondition::Any, .. });
}

#[test]
fn a_restore_deletes_no_data_that_was_protected_or_rescued_since() {
    const POLICY: &str = "spec.persistentVolumeReclaimPolicy";
    let deleting = [("metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"))];
    let volume_with = |path: &str, value: &str| (VOLUME, with(&cloud_volume(), &[(path, json!(value))]));
    let bound = || vec![(CLAIM, claim()), (VOLUME, cloud_volume())];
    let terminating = || vec![(CLAIM, with(&claim(), &deleting)), (VOLUME, cloud_volume())];
    let released = || vec![volume_with("status.phase", "Released")];
    let mut in_terminating_namespace = bound();
    in_terminating_namespace.push(("namespaces a", with(&json!({}), &deleting)));
    let relabeled = || vec![(CLAIM, claim()), volume_with("metadata.labels.x", "y")];

    for (row, past, current, expected) in [
        ("protected", bound(), vec![(CLAIM, claim()), volume_with(POLICY, "Retain")], "Retain"),
        ("protected in time", terminating(), vec![volume_with(POLICY, "Retain")], "Retain"),
        ("only the disk is left", terminating(), vec![], "Retain"),
        ("bound again", released(), bound(), "Retain"),
        ("its namespace was undeleted", in_terminating_namespace, relabeled(), "Retain"),
        ("still being deleted", terminating(), released(), "Delete"),
        ("in use throughout", bound(), relabeled(), "Delete"),
    ] {
        let current = with_ledger(cluster(&current), "volume", "created");
        let (plan, after) = run(Restore, &current, &cluster(&past), false);
        assert_eq!(str_at(&object(&after, VOLUME), POLICY), expected, "{row}");
        let is_reported = warnings(&plan).contains(&format!("VolumeRetained: {VOLUME}"));
        assert_eq!(is_reported, expected == "Retain", "{row}");
    }

    let content = "snapshot.storage.k8s.io/volumesnapshotcontents c";
    let with_policy = |policy: &str| cluster(&[(content, json!({"spec": {"deletionPolicy": policy}}))]);
    let (_, after) = run(Restore, &with_policy("Retain"), &with_policy("Delete"), false);
    assert_eq!(str_at(&object(&after, content), "spec.deletionPolicy"), "Retain");
}

#[test]
fn each_difference_from_the_past_has_a_warning() {
    const SNAPSHOT: &str = "snapshot.storage.k8s.io/volumesnapshots a/x";
    let none = || cluster(&[]);
    let one = |location: &str, body: &Json| cluster(&[(location, body.clone())]);
    let empty = json!({});
    let token = json!({"type": "kubernetes.io/service-account-token"});
    let secret = |value: &str| one("secrets a/x", &json!({"data": {"password": value}}));
    let pod = |policy: &str, phase: &str| {
        one("pods a/x", &json!({"spec": {"restartPolicy": policy}, "status": {"phase": phase}}))
    };
    let snapshot = cluster(&[
        (SNAPSHOT, json!({"status": {"readyToUse": true, "boundVolumeSnapshotContentName": "c"}})),
        (
            "snapshot.storage.k8s.io/volumesnapshotcontents c",
            json!({"spec": {"driver": "disk.roadstead.dev"}, "status": {"snapshotHandle": "id-1"}}),
        ),
    ]);
    let definition = one("customresourcedefinitions volumesnapshots.snapshot.storage.k8s.io", &empty);
    let moved = with(&service(), &[("spec.ports", json!([{"nodePort": 30002}]))]);
    let ephemeral = with(
        &claim(),
        &[(
            "metadata.ownerReferences",
            json!([{"apiVersion": "v1", "kind": "Pod", "name": "x", "uid": "x"}]),
        )],
    );

    let cases = [
        (Restore, one(CLAIM, &claim()), none(), "VolumeDeleted: persistentvolumeclaims a/data"),
        (
            Restore,
            one(CLAIM, &claim()),
            one(VOLUME, &empty),
            "VolumeStateUnknown: persistentvolumeclaims a/data",
        ),
        (Restore, one(CLAIM, &ephemeral), none(), ""),
        (Restore, one(CLAIM, &json!({"spec": {"volumeName": "v"}})), none(), ""),
        (Restore, one(VOLUME, &cloud_volume()), none(), "UnclaimedVolumeLost: persistentvolumes v"),
        (Restore, none(), one(VOLUME, &cloud_volume()), "VolumeLeftBehind: persistentvolumes v (id-1)"),
        (Undelete, snapshot.clone(), definition.clone(), "SnapshotLost: volumesnapshots a/x"),
        (Undelete, snapshot.clone(), with_ledger(definition, "snapshot", "created"), ""),
        (Fork, snapshot, none(), "SnapshotLost: volumesnapshots a/x"),
        (Restore, one("serviceaccounts a/x", &empty), none(), "ServiceAccountRecreated: serviceaccounts a/x"),
        (
            Undelete,
            one("serviceaccounts a/x", &empty),
            none(),
            "ServiceAccountRecreated: serviceaccounts a/x",
        ),
        (
            Restore,
            one("serviceaccounts a/x", &empty),
            one("serviceaccounts a/x", &json!({"changed": true})),
            "",
        ),
        (Fork, one("serviceaccounts a/x", &empty), none(), ""),
        (Restore, one("secrets a/x", &token), none(), "TokenRenewed: secrets a/x"),
        (Undelete, one("secrets a/x", &token), none(), "TokenRenewed: secrets a/x"),
        (Fork, one("secrets a/x", &token), none(), "TokenRenewed: secrets a/x"),
        (Undelete, one("secrets b/x", &token), none(), ""),
        (Restore, one("secrets a/x", &token), one("secrets a/x", &token), ""),
        (Restore, secret("old"), secret("new"), "SecretReverted: secrets a/x"),
        (Restore, secret("old"), none(), ""),
        (
            Restore,
            one("services a/x", &service()),
            one("services a/x", &moved),
            "ServiceAddressReverted: services a/x (30002)",
        ),
        (Restore, one("services a/x", &service()), none(), ""),
        (Fork, one("apiservices x", &empty), none(), ""),
        (Restore, pod("Never", "Running"), none(), "JobSuspended: pods a/x"),
        (Restore, pod("Never", "Running"), pod("Never", "Succeeded"), ""),
        (Restore, pod("Never", "Succeeded"), none(), ""),
        (Undelete, pod("Always", "Running"), none(), ""),
        (Fork, pod("Always", "Running"), none(), "OutboundBlocked: pods a/x"),
        (Fork, one("deployments a/x", &empty), none(), "OutboundBlocked: deployments a/x"),
        (Fork, one("deployments a/x", &json!({"spec": {"replicas": 0}})), none(), ""),
        (Undelete, one("deployments a/x", &empty), none(), ""),
    ];
    for (row, (action, past, current, expected)) in cases.into_iter().enumerate() {
        let (plan, _) = run(action, &current, &past, false);
        assert_eq!(warnings(&plan), expected, "row {row}");
        let has_new_ca = plan.warnings.iter().any(|warning| warning.message.contains("its own CA"));
        assert_eq!(has_new_ca, action == Fork, "row {row}");
    }
}

#[test]
fn a_service_shows_only_the_load_balancer_that_it_has() {
    const CHANGED: &str = "LoadBalancerAddressChanged: services a/x (192.0.2.1)";
    const DELETED: &str = "LoadBalancerDeleted: services a/x (192.0.2.2)";
    let balanced = |ip: &str| json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
    let first = balanced("192.0.2.1");
    let second = balanced("192.0.2.2");
    let waiting = json!({"spec": {"type": "LoadBalancer"}});
    let plain = json!({"spec": {"type": "ClusterIP"}});
    let recreated = with(&second, &[("metadata.uid", json!(uid("later")))]);

    for (action, past, current, address, expected) in [
        (Restore, &first, Some(with(&first, &[("changed", json!(true))])), "192.0.2.1", String::new()),
        (Restore, &waiting, Some(second.clone()), "192.0.2.2", String::new()),
        (Restore, &first, Some(second.clone()), "192.0.2.2", CHANGED.to_owned()),
        (Restore, &first, Some(plain.clone()), "", CHANGED.to_owned()),
        (Restore, &first, Some(recreated), "", format!("{CHANGED}; {DELETED}")),
        (Restore, &plain, Some(second.clone()), "", DELETED.to_owned()),
        (Undelete, &first, None, "", CHANGED.to_owned()),
        (Fork, &first, None, "", "InternalLoadBalancer: services a/x".to_owned()),
    ] {
        let current = cluster(current.map(|body| ("services a/x", body)).as_slice());
        let (plan, after) = run(action, &current, &cluster(&[("services a/x", past.clone())]), false);
        let service = object(&after, "services a/x");
        let actual = service.pointer("/status/loadBalancer/ingress/0/ip").and_then(Json::as_str);
        assert_eq!((actual.unwrap_or_default(), warnings(&plan)), (address, expected));
    }
}

#[test]
fn an_undeleted_service_gets_free_addresses_in_place_of_taken_ones() {
    let second = with(
        &service(),
        &[
            ("spec.clusterIP", json!("10.96.0.10")),
            ("spec.clusterIPs", json!(["10.96.0.10"])),
            ("spec.ports", json!([{"nodePort": 30002}])),
        ],
    );
    let ports = json!([{"nodePort": 30001, "protocol": "TCP"}, {"nodePort": 30001, "protocol": "UDP"}, {"nodePort": 30003}]);
    let past =
        cluster(&[("services a/x", with(&service(), &[("spec.ports", ports)])), ("services a/y", second)]);

    // The range has the addresses 9 to 14. Only the last is free, because `y` gets its own back.
    let taken = ["9", "11", "12", "13"].map(|host| format!("ipaddresses 10.96.0.{host}"));
    let mut objects: Vec<_> = taken.iter().map(|location| (location.as_str(), json!({}))).collect();
    objects.push(("servicecidrs kubernetes", json!({"spec": {"cidrs": ["10.96.0.8/29"]}})));
    objects.push(("_nodeports 30001", json!({})));
    let current = cluster(&objects);

    let (plan, after) = run(Undelete, &current, &past, false);
    assert_eq!(warnings(&plan), "ServiceAddressTaken: services a/x (30001, 10.96.0.9)");
    assert!(plan.ops.iter().all(|op| !current.contains_key(op.key())), "{}", describe(&plan));
    for state in resumed(Undelete, &plan, &current, &past, false) {
        assert_eq!(state.len(), after.len(), "an interruption leaks no allocation and loses no Service");
    }

    let service = object(&after, "services a/x");
    assert_eq!(service.get("spec.clusterIPs"), Some(&json!(["10.96.0.14"])));
    assert_eq!(str_at(&service, "spec.clusterIP"), "10.96.0.14");
    let ports: Vec<_> = service.get_array("spec.ports").iter().map(|port| &port["nodePort"]).collect();
    assert!(ports[0] == ports[1] && ports[0] != 30001 && ports[2] == 30003, "{ports:?}");
    for location in ["ipaddresses 10.96.0.14", "ipaddresses 10.96.0.10", &format!("_nodeports {}", ports[0])]
    {
        assert!(after.contains_key(&key(location)), "{location}");
    }
}

#[test]
fn a_job_keeps_the_record_of_its_work() {
    let running = json!({"status": {"active": 1}});
    let further = json!({"status": {"active": 1, "succeeded": 3}});
    let finished = json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    let recreated = with(&finished, &[("metadata.uid", json!(uid("later")))]);
    let suspended = json!({"spec": {"suspend": true}, "status": {}});

    for (action, past, current, status_of, expected) in [
        (Restore, &running, Some(&finished), &finished, "JobStaysFinished: jobs a/x"),
        (Restore, &running, Some(&further), &further, ""),
        (Restore, &running, Some(&recreated), &running, "JobSuspended: jobs a/x"),
        (Restore, &running, None, &running, "JobSuspended: jobs a/x"),
        (Undelete, &running, None, &running, "JobSuspended: jobs a/x"),
        (Fork, &running, None, &running, "JobSuspended: jobs a/x"),
        (Restore, &finished, None, &finished, ""),
        (Restore, &suspended, None, &suspended, ""),
    ] {
        let current = cluster(current.map(|body| ("jobs a/x", body.clone())).as_slice());
        let (plan, after) = run(action, &current, &cluster(&[("jobs a/x", past.clone())]), false);
        assert_eq!(object(&after, "jobs a/x").status(), status_of.get("status"), "{action:?} {past}");
        assert_eq!(warnings(&plan), expected, "{action:?} {past}");
    }
}

#[test]
fn work_that_has_stopped_runs_again_only_with_consent() {
    const JOB: &str = "jobs a/x";
    let running =
        json!({"spec": {"activeDeadlineSeconds": 1}, "status": {"startTime": "1970-01-01T00:00:00Z"}});
    let past = cluster(&[(JOB, running.clone())]);
    let held = run(Restore, &cluster(&[]), &past, false).1;
    let further = cluster(&[(JOB, with(&running, &[("status.succeeded", json!(1))]))]);

    for (row, past, current, run_jobs, is_suspended, expected) in [
        ("removed", &past, &cluster(&[]), false, true, "JobSuspended: jobs a/x"),
        ("removed, with consent", &past, &cluster(&[]), true, false, "RunsAgain: jobs a/x"),
        ("restored twice", &past, &held, false, true, "JobSuspended: jobs a/x"),
        ("restored twice, with consent", &past, &held, true, false, "RunsAgain: jobs a/x"),
        ("still running", &past, &further, false, false, ""),
        ("resumed since", &held, &further, false, false, ""),
    ] {
        let plan = restore(current, past, RestoreOptions { run_jobs, ..RestoreOptions::default() }, NOW);
        let job = object(&applied(current.clone(), &plan.ops), JOB);

        assert_eq!(warnings(&plan), expected, "{row}");
        assert_eq!(!api_copy::is_active(&job), is_suspended, "{row}");
        assert_eq!(job.label(api_copy::SUSPENDED_LABEL).is_some(), is_suspended, "{row}");
        assert_eq!(job.get("status.startTime").is_some(), expected.is_empty(), "{row}");
    }
}

#[test]
fn a_cron_job_does_not_repeat_a_time_that_it_has_recorded() {
    const CATCHES_UP: &str = "CronJobCatchesUp: cronjobs a/x (1970-01-01T02:00:00Z)";
    let hourly = |hour: u8| json!({"spec": {"schedule": "0 * * * *"}, "status": {"lastScheduleTime": format!("1970-01-01T0{hour}:00:00Z")}});
    let late = |seconds: i64| with(&hourly(1), &[("spec.startingDeadlineSeconds", json!(seconds))]);

    for (action, past, current, hour, expected) in [
        (Restore, hourly(0), Some(hourly(2)), 2, String::new()),
        (
            Restore,
            hourly(0),
            Some(with(&hourly(1), &[("spec.suspend", json!(true))])),
            1,
            CATCHES_UP.to_owned(),
        ),
        (Restore, hourly(1), None, 2, String::new()),
        (Undelete, hourly(1), None, 1, CATCHES_UP.to_owned()),
        (Undelete, hourly(2), None, 2, String::new()),
        (Undelete, late(1800), None, 1, CATCHES_UP.to_owned()),
        (Undelete, late(1799), None, 1, String::new()),
        (Undelete, with(&hourly(1), &[("spec.suspend", json!(true))]), None, 1, String::new()),
        (Fork, hourly(1), None, 1, "JobSuspended: cronjobs a/x".to_owned()),
    ] {
        let current = cluster(current.map(|body| ("cronjobs a/x", body)).as_slice());
        let (plan, after) = run(action, &current, &cluster(&[("cronjobs a/x", past.clone())]), false);
        assert_eq!(object(&after, "cronjobs a/x").status(), hourly(hour).get("status"), "{action:?} {past}");
        assert_eq!(warnings(&plan), expected, "{action:?} {past}");
    }
}

#[test]
fn a_warning_counts_all_objects_but_has_a_limited_size() {
    let locations: Vec<String> =
        (0..500).map(|number| format!("jobs a/{number}{}", "é".repeat(1000))).collect();
    let past = cluster(&locations.iter().map(|location| (location.as_str(), json!({}))).collect::<Vec<_>>());
    let (plan, _) = run(Restore, &cluster(&[]), &past, false);

    let [warning] = &plan.warnings[..] else { panic!("{:?}", plan.warnings) };
    assert_eq!((warning.count, warning.objects.len(), warning.reason.category()), (500, 20, "work"));
    assert!(warnings(&plan).len() < 10_000);
}

#[test]
fn a_state_inside_a_deletion_is_reported() {
    let deleting = || json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:01Z"}});
    let replaced =
        with(&owned_by("namespaces a"), &[("metadata.deletionTimestamp", json!("1970-01-01T00:00:01Z"))]);
    for (location, past, expected) in [
        ("namespaces b", deleting(), "DeletionInProgress: namespaces b"),
        ("example.com/things a/x", deleting(), "DeletionInProgress: things a/x"),
        (
            "replicasets a/x",
            owned_by("deployments a/web"),
            "DeletionInProgress: replicasets a/x (with Owner web)",
        ),
        ("replicasets a/x", owned_by("namespaces a"), ""),
        ("pods a/x", replaced, ""),
        ("nodes x", deleting(), ""),
    ] {
        for action in [Restore, Fork] {
            let (plan, _) = run(action, &cluster(&[]), &cluster(&[(location, past.clone())]), false);
            assert_eq!(warnings(&plan), expected, "{action:?} {location}");
        }
    }
}

#[test]
fn changes_to_policies_are_reported() {
    let level = |level: &str| json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
    let rules = |number: u8| json!({"spec": number});
    const POLICY: &str = "networkpolicies a/x";
    for (past, current, expected) in [
        (
            vec![("namespaces b", json!({}))],
            vec![("namespaces b", level("restricted"))],
            "PodSecurityReverted: namespaces b (enforce=restricted to no labels)",
        ),
        (vec![("namespaces b", level("baseline"))], vec![], ""),
        (vec![], vec![(POLICY, rules(1))], "PolicyDeleted: networkpolicies a/x"),
        (vec![(POLICY, rules(1))], vec![(POLICY, rules(2))], "PolicyReverted: networkpolicies a/x"),
        (vec![(POLICY, rules(1))], vec![], "PolicyRecreated: networkpolicies a/x"),
        (
            vec![("resourcequotas a/x", json!({"status": 1}))],
            vec![("resourcequotas a/x", json!({"status": 2}))],
            "",
        ),
        (vec![], vec![("namespaces b", json!({})), ("networkpolicies b/x", rules(1))], ""),
        (
            vec![("mutatingwebhookconfigurations x", json!({"webhooks": []}))],
            vec![
                ("mutatingwebhookconfigurations x", json!({"webhooks": [1]})),
                ("validatingadmissionpolicies x", rules(1)),
            ],
            "PolicyDeleted: validatingadmissionpolicies x; PolicyReverted: mutatingwebhookconfigurations x",
        ),
    ] {
        assert_eq!(warnings(&run(Restore, &cluster(&current), &cluster(&past), false).0), expected);
    }
}

#[test]
fn a_pod_that_admission_would_reject_is_reported() {
    const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
    const REPORTED: &str = "PodSecurityViolated: pods b/x (baseline:latest forbids: privileged)";
    let pod = json!({"spec": {"containers": [{"name": "c", "securityContext": {"privileged": true}}]}});
    let past = cluster(&[("namespaces b", json!({})), ("pods b/x", pod)]);
    let defaults = tenant_admission::AdmissionSettings {
        pod_security_labels: [(ENFORCE.to_owned(), "baseline".to_owned())].into(),
        ..Default::default()
    };

    for (labels, settings, expected) in [
        (json!({}), None, ""),
        (json!({ENFORCE: "baseline"}), None, REPORTED),
        (json!({}), Some(&defaults), REPORTED),
        (json!({ENFORCE: "privileged"}), Some(&defaults), ""),
    ] {
        let current = cluster(&[("namespaces b", json!({"metadata": {"labels": labels}}))]);
        let mut plan = undelete(&current, &past, &key("pods b/x"), RestoreOptions::default(), NOW).unwrap();
        plan.check_pod_security(&current, settings);
        assert_eq!(warnings(&plan), expected);
    }
}
