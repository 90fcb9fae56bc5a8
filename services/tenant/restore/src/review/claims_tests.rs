//! Tests that claims still match their manifests and their volumes after a plan, and that no volume is hidden.

use api_copy::{IGNORE_DATA_SOURCE_ANNOTATION, ORIGINAL_VOLUME_ANNOTATION, RETAINED_ANNOTATION};
use serde_json::{Value as Json, json};

use super::snapshots_tests::{
    POD, cloud_volume, database, disk, ledger_entry, ready, with_ledger, with_volumes,
};
use super::tests::{CLAIM, NOW, VOLUME, claim, object, warnings, with};
use super::*;
use crate::tests::{applied, cluster, key, uid};
use crate::{fork, restore, undelete};

const POLICY: &str = "spec.persistentVolumeReclaimPolicy";

fn replacing() -> RestoreOptions {
    RestoreOptions { replace_lost_volumes: true, ..RestoreOptions::default() }
}

fn seeded_claim() -> Json {
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "seed"});
    let changes = [
        ("spec.dataSource", source.clone()),
        ("spec.dataSourceRef", source),
        ("spec.storageClassName", json!("c")),
    ];
    with(&claim(), &changes)
}

fn policy_and_phase(volume: &Document) -> [&str; 2] {
    [str_at(volume, POLICY), str_at(volume, "status.phase")]
}

#[test]
fn a_claim_with_another_volume_keeps_what_its_manifests_declare() {
    let declared =
        with(&cloud_volume(), &[("metadata.annotations", json!({"meta.helm.sh/release-name": "db"}))]);
    let mut past = database(&[disk(), ready(1)]);
    let class = ("storageclasses c", json!({"provisioner": "disk.roadstead.dev"}));
    past.extend(cluster(&[(CLAIM, seeded_claim()), (VOLUME, declared), class]));
    let mut empty = past.clone();
    empty.retain(|key, _| &*key.collection == "storageclasses");
    let deleted = with_ledger(empty.clone(), &[ready(1)]);
    let namespace = key("namespaces a");

    for (row, (current, plan, is_empty)) in [
        (&past, restore(&past, &past, with_volumes(), NOW), false),
        (&empty, fork(&empty, &past, with_volumes(), NOW), false),
        (&deleted, undelete(&deleted, &past, &namespace, replacing(), NOW).unwrap(), false),
        (&empty, restore(&empty, &past, replacing(), NOW), true),
        (&empty, fork(&empty, &past, replacing(), NOW), true),
        (&empty, undelete(&empty, &past, &namespace, replacing(), NOW).unwrap(), true),
    ]
    .into_iter()
    .enumerate()
    {
        let after = applied(current.clone(), &plan.ops);
        let mut claim = object(&after, CLAIM);
        assert_eq!(claim.annotation(IGNORE_DATA_SOURCE_ANNOTATION).is_some(), is_empty, "row {row}");
        assert_eq!(claim.annotation(ORIGINAL_VOLUME_ANNOTATION), Some("v"), "row {row}");
        claim.set("spec.volumeName", "v");
        assert_eq!(claim.spec(), seeded_claim().get("spec"), "row {row}");

        let volume = object(&after, VOLUME);
        assert_eq!(
            [str_at(&volume, "spec.csi.volumeHandle"), str_at(&volume, POLICY)],
            ["vol-1", "Retain"],
            "row {row}"
        );
        assert_ne!(str_at(&volume, "spec.claimRef.uid"), claim.uid(), "row {row}");
        assert_eq!(volume.annotation(RETAINED_ANNOTATION), Some("true"), "row {row}");
    }
}

#[test]
fn a_replaced_claim_can_be_provisioned_and_records_the_fields_that_it_gives_up() {
    const CLOUD: &str = "disk.roadstead.dev";
    const OTHER: &str = "example.com";

    // The columns are the claim's class, the lost volume's driver, the new class, and the fields that change.
    for (class, driver, expected_class, expected_fields) in [
        ("cloud", CLOUD, Some("cloud"), "selector volumeName"),
        ("", CLOUD, Some("cloud"), "selector storageClassName volumeName"),
        ("missing", CLOUD, Some("cloud"), "selector storageClassName volumeName"),
        ("static", CLOUD, Some("cloud"), "selector storageClassName volumeName"),
        ("", OTHER, None, "selector storageClassName volumeName"),
        ("other", OTHER, Some("other"), "dataSource dataSourceRef selector volumeName"),
    ] {
        let changes =
            [("spec.storageClassName", json!(class)), ("spec.selector", json!({"matchLabels": {}}))];
        let declared = with(&seeded_claim(), &changes);
        let past = cluster(&[
            (CLAIM, declared.clone()),
            (VOLUME, with(&cloud_volume(), &[("spec.csi.driver", json!(driver))])),
            ("storageclasses cloud", json!({"provisioner": CLOUD})),
            ("storageclasses other", json!({"provisioner": OTHER})),
            ("storageclasses static", json!({"provisioner": "kubernetes.io/no-provisioner"})),
        ]);

        let plan = restore(&EntryMap::new(), &past, replacing(), NOW);
        let mut claim = object(&applied(EntryMap::new(), &plan.ops), CLAIM);
        assert_eq!(claim.get_str("spec.storageClassName"), expected_class, "{class:?} {driver}");

        let originals = api_copy::original_fields(&claim);
        let fields: BTreeSet<&str> = originals.keys().map(String::as_str).collect();
        assert_eq!(Vec::from_iter(fields).join(" "), expected_fields, "{class:?} {driver}");
        claim.object_mut("spec").extend(originals);
        assert_eq!(claim.spec(), declared.get("spec"), "{class:?} {driver}");
    }
}

#[test]
fn a_claim_that_waits_for_a_snapshot_without_data_counts_as_lost() {
    let past = cluster(&[
        (CLAIM, json!({"spec": {"dataSource": seeded_claim()["spec"]["dataSource"]}})),
        (
            "snapshot.storage.k8s.io/volumesnapshots a/seed",
            json!({"status": {"readyToUse": true, "boundVolumeSnapshotContentName": "c"}}),
        ),
        (
            "snapshot.storage.k8s.io/volumesnapshotcontents c",
            json!({"spec": {"driver": "disk.roadstead.dev"}, "status": {"snapshotHandle": "snap-1"}}),
        ),
    ]);
    let empty = EntryMap::new();
    let with_snapshot = with_ledger(EntryMap::new(), &[ready(1)]);
    let provisioned = cluster(&[(CLAIM, claim()), (VOLUME, cloud_volume())]);

    for replaces in [false, true] {
        let options = RestoreOptions { replace_lost_volumes: replaces, ..with_volumes() };
        for (story, current, plan, is_lost) in [
            ("a fork", &empty, fork(&empty, &past, options, NOW), true),
            ("the snapshot was deleted", &empty, restore(&empty, &past, options, NOW), true),
            ("the snapshot exists", &with_snapshot, restore(&with_snapshot, &past, options, NOW), false),
            ("it has got its volume", &provisioned, restore(&provisioned, &past, options, NOW), false),
        ] {
            let claim = object(&applied(current.clone(), &plan.ops), CLAIM);
            assert_eq!(warnings(&plan).contains("DataSourceLost"), is_lost, "{story}");
            assert_eq!(plan.lost_volumes, u64::from(is_lost && !replaces), "{story}");
            assert_eq!(api_copy::Hold::of(&claim).is_some(), is_lost && !replaces, "{story}");
            assert_eq!(
                claim.annotation(IGNORE_DATA_SOURCE_ANNOTATION).is_some(),
                is_lost && replaces,
                "{story}"
            );
        }
    }
}

#[test]
fn a_claim_that_was_about_to_be_bound_does_not_get_a_volume_that_is_gone() {
    let annotations = json!({"pv.kubernetes.io/provisioned-by": "disk.roadstead.dev"});
    let past = cluster(&[
        (CLAIM, json!({})),
        (VOLUME, with(&cloud_volume(), &[("metadata.annotations", annotations)])),
    ]);
    let empty = EntryMap::new();

    for plan in
        [fork(&empty, &past, with_volumes(), NOW), restore(&empty, &past, RestoreOptions::default(), NOW)]
    {
        let after = applied(EntryMap::new(), &plan.ops);
        assert_eq!([CLAIM, VOLUME].map(|location| after.contains_key(&key(location))), [true, false]);
        assert_eq!(warnings(&plan), "");
    }
}

#[test]
fn a_claim_that_has_grown_shows_its_real_size_and_keeps_its_past_request() {
    let sized_claim = |size: &str| {
        let changes =
            [("spec.resources.requests.storage", json!(size)), ("status.capacity.storage", json!(size))];
        (CLAIM, with(&claim(), &changes))
    };
    let sized_volume =
        |size: &str| (VOLUME, with(&cloud_volume(), &[("spec.capacity.storage", json!(size))]));
    let past = cluster(&[sized_claim("1Gi"), sized_volume("1Gi")]);
    let ledger = [ledger_entry("vol-1", json!({"volume": {"sizeBytes": 3_u64 << 30}}), 0)];

    // The last column has the capacities of the claim and of the volume.
    for (story, objects, expected) in [
        ("grown", vec![sized_claim("3Gi"), sized_volume("3Gi")], ["3Gi", "3Gi"]),
        ("the file system has not grown yet", vec![sized_claim("1Gi"), sized_volume("3Gi")], ["1Gi", "3Gi"]),
        (
            "the provider has not granted it yet",
            vec![sized_claim("1Gi"), sized_volume("1Gi")],
            ["1Gi", "1Gi"],
        ),
        ("the claim is gone", vec![sized_volume("3Gi")], ["3Gi", "3Gi"]),
        ("only the disk is left", vec![], ["3Gi", "3Gi"]),
    ] {
        let current = with_ledger(cluster(&objects), &ledger);
        let mut plans = vec![restore(&current, &past, RestoreOptions::default(), NOW)];
        if !current.contains_key(&key(CLAIM)) {
            plans.push(undelete(&current, &past, &key(CLAIM), RestoreOptions::default(), NOW).unwrap());
        }

        for plan in plans {
            let after = applied(current.clone(), &plan.ops);
            let claim = object(&after, CLAIM);
            let volume = object(&after, VOLUME);
            let actual =
                [str_at(&claim, "status.capacity.storage"), str_at(&volume, "spec.capacity.storage")];
            assert_eq!(actual, expected, "{story}");
            assert_eq!(str_at(&claim, "spec.resources.requests.storage"), "1Gi", "{story}");
        }
    }
}

#[test]
fn an_undo_says_that_claims_switch_volumes_and_keeps_those_that_they_leave() {
    const NEW: &str = "persistentvolumes new";
    let past = database(&[disk()]);
    let mut current = past.clone();
    let later = json!(uid("later"));
    current.extend(cluster(&[
        (CLAIM, with(&claim(), &[("metadata.uid", later.clone()), ("spec.volumeName", json!("new"))])),
        (
            NEW,
            with(&cloud_volume(), &[("spec.claimRef.uid", later), ("spec.csi.volumeHandle", json!("vol-2"))]),
        ),
    ]));

    let plan = restore(&current, &past, RestoreOptions::default(), NOW);
    let expected =
        format!("VolumeSwitched: {CLAIM} (v); VolumeLeftBehind: {NEW} (vol-2); PodRestarted: {POD}");
    assert_eq!(warnings(&plan), expected);

    for end in (0..plan.ops.len()).filter(|end| !plan.inseparable.contains(plan.ops[*end].key())) {
        let partial = applied(current.clone(), &plan.ops[..=end]);
        let has_switched = object(&partial, CLAIM).uid() == uid(CLAIM);
        assert!(!has_switched || str_at(&object(&partial, NEW), POLICY) == "Retain");

        let after = applied(partial.clone(), &restore(&partial, &past, RestoreOptions::default(), NOW).ops);
        assert_eq!(policy_and_phase(&object(&after, NEW)), ["Retain", "Released"]);
    }
}

#[test]
fn a_restore_removes_no_object_of_a_provisioned_volume() {
    let by_hand = with(&cloud_volume(), &[("spec.csi.driver", json!("example.com"))]);
    let provisioned =
        with(&by_hand, &[("metadata.annotations", json!({"pv.kubernetes.io/provisioned-by": "x"}))]);
    let reclaimed = with(&cloud_volume(), &[("status.phase", json!("Released"))]);

    for (story, past, volume, expected) in [
        ("a cloud volume", vec![], cloud_volume(), ["Retain", "Released"]),
        ("another provisioner", vec![], provisioned, ["Retain", "Released"]),
        ("written by hand", vec![], by_hand, ["", ""]),
        ("being deleted anyway", vec![], reclaimed, ["Delete", "Released"]),
        ("its claim was waiting for it", vec![(CLAIM, json!({}))], cloud_volume(), ["Delete", "Bound"]),
    ] {
        let current = cluster(&[(CLAIM, claim()), (VOLUME, volume)]);
        let plan = restore(&current, &cluster(&past), RestoreOptions::default(), NOW);
        assert_eq!(policy_and_phase(&object(&applied(current, &plan.ops), VOLUME)), expected, "{story}");
    }
}
