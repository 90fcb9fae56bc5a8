//! Tests the VolumeSnapshots that mirror automatic snapshots, and the claims that name them.

use api_machinery::{Status, StatusReason};
use cloud_controllers::{LedgerResource, SetConsistency, SnapshotOrigin};
use cloud_interface::ResourceKind;

use super::*;

const NAMESPACES: Gvr = Gvr::core("namespaces");
const DRIVERS: Gvr = Gvr::new("storage.k8s.io", "v1", "csidrivers");
const CLUSTER_ROLES: Gvr = Gvr::new("rbac.authorization.k8s.io", "v1", "clusterroles");
const LABEL: &str = "disk.roadstead.dev/automatic-snapshot";
const RETENTION_SECONDS: u32 = 600;

/// Returns a cluster with the namespace `default`, and a bound claim with XFS for each name.
async fn with_claims(names: &[&str]) -> TestCluster {
    let cluster = with_machine().await;
    cluster.fleet_policy.lock().mirrors_snapshots = true;
    cluster.api.put(&NAMESPACES, json!({"metadata": {"name": "default"}}));
    for name in names {
        let volume = bound_claim(&cluster, name).await;
        edit(&cluster, &VOLUMES, &volume, |volume| volume["spec"]["csi"]["fsType"] = json!("xfs"));
    }
    run_for(&cluster, 5).await;
    cluster
}

/// Takes one scheduled snapshot of each volume.
async fn take_snapshots(cluster: &TestCluster) {
    for interval_seconds in [Some(3600), None] {
        cluster.desired.send_modify(|desired| {
            desired.volume_snapshots.interval_seconds = interval_seconds;
            desired.volume_snapshots.retention_seconds = Some(RETENTION_SECONDS);
        });
        run_for(cluster, 5).await;
    }
}

/// Returns a cluster with one scheduled snapshot of the claim `data`, and the name of its mirror.
async fn with_mirror() -> (TestCluster, String) {
    let cluster = with_claims(&["data"]).await;
    take_snapshots(&cluster).await;
    let name = mirror_names(&cluster).remove(0);
    (cluster, name)
}

fn mirror_names(cluster: &TestCluster) -> Vec<String> {
    let snapshots = cluster.api.all(&SNAPSHOTS);
    snapshots.iter().map(|snapshot| snapshot["metadata"]["name"].as_str().unwrap().to_owned()).collect()
}

/// Returns the numbers of VolumeSnapshots, of contents, and of snapshots at the provider.
fn counts(cluster: &TestCluster) -> [usize; 3] {
    let resources = cluster.cloud.resources();
    let at_provider = resources.iter().filter(|item| item.kind == ResourceKind::Snapshot).count();
    [cluster.api.all(&SNAPSHOTS).len(), cluster.api.all(&CONTENTS).len(), at_provider]
}

/// Creates a claim from a VolumeSnapshot. Returns the name that its PersistentVolume will have.
fn claim_from(cluster: &TestCluster, name: &str, size: &str, snapshot: &str) -> String {
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": snapshot});
    create_claim(cluster, name, size, Some(source))
}

/// Creates a claim from a VolumeSnapshot. Returns `provisioned`, or the reason of its failure.
async fn try_claim(cluster: &TestCluster, name: &str, snapshot: &str) -> String {
    let volume = claim_from(cluster, name, "1Gi", snapshot);
    run_for(cluster, 5).await;
    match cluster.api.read(&VOLUMES, "", &volume) {
        Some(_) => "provisioned".to_owned(),
        None => failure_reason(cluster, name).as_str().unwrap().to_owned(),
    }
}

/// Replaces the leader, and meanwhile changes the ledger's record of each snapshot.
async fn change_origins(cluster: &mut TestCluster, change: fn(&mut SnapshotOrigin)) {
    cluster.kill().await;
    for entry in cluster.ledger.entries.lock().values_mut() {
        if let LedgerResource::Snapshot { origin: Some(origin), .. } = &mut entry.resource {
            change(origin);
        }
    }
    cluster.start_leader();
    run_for(cluster, 10).await;
}

fn as_from_previous_release(origin: &mut SnapshotOrigin) {
    origin.set = None;
    origin.namespace_uid.clear();
}

#[tokio::test(start_paused = true)]
async fn a_claim_starts_from_a_mirror_beside_the_live_one() {
    let (mut cluster, name) = with_mirror().await;
    let mirror = cluster.api.read(&SNAPSHOTS, "default", &name).unwrap();
    assert!(name.starts_with("data-20"), "{name}");
    for (path, expected) in [
        ("/metadata/labels/disk.roadstead.dev~1automatic-snapshot", json!("scheduled")),
        ("/metadata/labels/disk.roadstead.dev~1consistency", json!("one-moment")),
        ("/metadata/annotations/disk.roadstead.dev~1claim", json!("data")),
        ("/status/readyToUse", json!(true)),
        ("/status/restoreSize", json!("1Gi")),
    ] {
        assert_eq!(mirror.pointer(path), Some(&expected), "{path}");
    }
    for object in [mirror, cluster.api.all(&CONTENTS).remove(0)] {
        assert_eq!(object["metadata"]["finalizers"], Value::Null);
    }

    cluster.api.clear_writes();
    cluster.fail_over().await;
    run_for(&cluster, 130).await;
    let writes = cluster.api.writes();
    assert!(!writes.iter().any(|write| write.contains("volumesnapshot")), "{writes:?}");

    cluster.desired.send_modify(|desired| desired.volume_quota_gib = Some(2));
    let volume = claim_from(&cluster, "recovered", "1Gi", &name);
    run_for(&cluster, 5).await;
    assert_eq!(failure_reason(&cluster, "recovered"), "QuotaExceeded");
    cluster.desired.send_modify(|desired| desired.volume_quota_gib = None);
    run_for(&cluster, 35).await;
    assert_eq!(cluster.api.read(&VOLUMES, "", &volume).unwrap()["spec"]["csi"]["fsType"], "xfs");

    change_origins(&mut cluster, |origin| origin.is_block = true).await;
    assert_eq!(try_claim(&cluster, "as-file-system", &name).await, "ProvisioningFailed");
}

#[tokio::test(start_paused = true)]
async fn a_last_snapshot_has_a_mirror_once_the_upgrade_is_finalized() {
    let cluster = with_claims(&["data"]).await;
    cluster.fleet_policy.lock().mirrors_snapshots = false;
    cluster.desired.send_modify(|desired| desired.volume_snapshots.before_deletion = true);
    let volume = cluster.api.all(&VOLUMES).remove(0)["metadata"]["name"].as_str().unwrap().to_owned();
    cluster.api.remove(&CLAIMS, "default", "data");
    edit(&cluster, &VOLUMES, &volume, |volume| volume["status"]["phase"] = json!("Released"));
    run_for(&cluster, 130).await;
    assert_eq!(counts(&cluster), [0, 0, 1]);

    cluster.fleet_policy.lock().mirrors_snapshots = true;
    run_for(&cluster, 70).await;
    assert_eq!(cluster.api.all(&SNAPSHOTS)[0]["metadata"]["labels"][LABEL], "before-deletion");
    assert_eq!(try_claim(&cluster, "data", &mirror_names(&cluster)[0]).await, "provisioned");
}

#[tokio::test(start_paused = true)]
async fn a_changed_mirror_returns_and_neither_deletes_nor_pins_its_snapshot() {
    // The finalizers and the UID are those that upstream's snapshot controller writes.
    let changes = [
        (SNAPSHOTS, "metadata", "labels", Value::Null),
        (SNAPSHOTS, "metadata", "finalizers", json!(["snapshot.storage.kubernetes.io/as-source-protection"])),
        (SNAPSHOTS, "spec", "source", json!({"persistentVolumeClaimName": "data"})),
        (SNAPSHOTS, "spec", "source", json!({"volumeSnapshotContentName": "other"})),
        (CONTENTS, "metadata", "labels", Value::Null),
        (CONTENTS, "metadata", "finalizers", json!(["snapshot.storage.kubernetes.io/bound-protection"])),
        (CONTENTS, "spec", "deletionPolicy", json!("Delete")),
        (CONTENTS, "spec", "volumeSnapshotRef", json!({"namespace": "other", "name": "a", "uid": "1"})),
    ];
    let state = |cluster: &TestCluster| -> Vec<Value> {
        let objects = [SNAPSHOTS, CONTENTS].into_iter().flat_map(|resource| cluster.api.all(&resource));
        let parts = |object: Value| {
            let metadata = &object["metadata"];
            json!([metadata["labels"], metadata["deletionTimestamp"], object["spec"], object["status"]])
        };
        objects.map(parts).collect()
    };

    for (resource, section, field, value) in changes {
        let (cluster, _) = with_mirror().await;
        let expected = state(&cluster);
        let change = || {
            let mut object = cluster.api.all(&resource).remove(0);
            object[section][field] = value.clone();
            cluster.api.put(&resource, object)
        };

        change();
        run_for(&cluster, 10).await;
        assert_eq!(state(&cluster), expected, "changed {field} to {value}");

        let changed = change();
        let header = &changed.header;
        let options = DeleteOptions::default();
        cluster.api.delete(&resource, header.namespace.as_deref(), &header.name, options).await.unwrap();
        run_for(&cluster, 10).await;
        assert_eq!(state(&cluster), expected, "deleted with {field} {value}");
        assert_eq!(counts(&cluster), [1, 1, 1], "deleted with {field} {value}");

        change();
        run_for(&cluster, u64::from(RETENTION_SECONDS) + 100).await;
        assert_eq!(counts(&cluster), [0, 0, 0], "expired with {field} {value}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_keeps_no_snapshot_beyond_the_purge() {
    let (cluster, _) = with_mirror().await;
    *cluster.ledger.draining.lock() = true;
    cluster.control.drain();
    run_for(&cluster, 200).await;
    assert_eq!((cluster.status().remaining, storage_ids(&cluster).len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_mirror_or_of_its_label_gains_nothing() {
    let (cluster, name) = with_mirror().await;
    cluster.api.put(&NAMESPACES, json!({"metadata": {"name": "other"}}));
    let mut copy = cluster.api.read(&SNAPSHOTS, "default", &name).unwrap();
    copy["metadata"] = json!({"namespace": "other", "name": name, "labels": copy["metadata"]["labels"]});
    cluster.api.put(&SNAPSHOTS, copy);

    claim_from(&cluster, "foreign", "1Gi", &name);
    let mut claim = cluster.api.read(&CLAIMS, "default", "foreign").unwrap();
    cluster.api.remove(&CLAIMS, "default", "foreign");
    claim["metadata"]["namespace"] = json!("other");
    cluster.api.put(&CLAIMS, claim);

    let metadata = json!({"namespace": "default", "name": "own", "labels": {LABEL: "scheduled"}});
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
    cluster.api.put(&SNAPSHOTS, json!({"metadata": metadata, "spec": spec}));

    // The foreign claim does not delay the expiry either.
    run_for(&cluster, u64::from(RETENTION_SECONDS) + 100).await;
    assert_eq!(cluster.api.all(&VOLUMES).len(), 1);
    assert_eq!(counts(&cluster), [1, 1, 1]);
    let own = cluster.api.read(&SNAPSHOTS, "default", "own").unwrap();
    assert!(own["status"]["readyToUse"] == true && own["metadata"]["labels"][LABEL].is_null(), "{own}");
}

#[tokio::test(start_paused = true)]
async fn only_the_same_namespace_gets_its_snapshots_back() {
    for is_from_previous_release in [false, true] {
        let (mut cluster, name) = with_mirror().await;
        if is_from_previous_release {
            change_origins(&mut cluster, as_from_previous_release).await;
        }
        assert_eq!(counts(&cluster), [1, 1, 1]);

        let namespace = cluster.api.read(&NAMESPACES, "", "default").unwrap();
        let claim = cluster.api.read(&CLAIMS, "default", "data").unwrap();
        let mut terminating = namespace.clone();
        terminating["metadata"]["deletionTimestamp"] = namespace["metadata"]["creationTimestamp"].clone();
        cluster.api.put(&NAMESPACES, terminating);
        run_for(&cluster, 10).await;
        assert_eq!(counts(&cluster), [0, 0, 1]);

        let remove_namespace = || {
            cluster.api.remove(&CLAIMS, "default", "data");
            cluster.api.remove(&NAMESPACES, "", "default");
        };
        remove_namespace();
        cluster.api.put(&NAMESPACES, json!({"metadata": {"name": "default"}}));
        assert_eq!(try_claim(&cluster, "data", &name).await, "ProvisioningFailed");
        assert_eq!(counts(&cluster), [0, 0, 1]);

        // An undelete keeps the UIDs.
        remove_namespace();
        cluster.api.put(&NAMESPACES, namespace);
        cluster.api.put(&CLAIMS, claim);
        assert_eq!(try_claim(&cluster, "recovered", &name).await, "provisioned");
        assert_eq!(mirror_names(&cluster), [name]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_set_that_is_not_from_one_moment_needs_consent() {
    let as_separate =
        |origin: &mut SnapshotOrigin| origin.set.as_mut().unwrap().consistency = SetConsistency::Separate;
    let changes: [fn(&mut SnapshotOrigin); 2] = [as_separate, as_from_previous_release];
    for change in changes {
        let mut cluster = with_claims(&["data", "log"]).await;
        take_snapshots(&cluster).await;
        change_origins(&mut cluster, change).await;
        assert_eq!(counts(&cluster), [2, 2, 2]);
        for mirror in cluster.api.all(&SNAPSHOTS) {
            assert_eq!(mirror["metadata"]["labels"]["disk.roadstead.dev/consistency"], "separate");
        }

        assert_eq!(
            try_claim(&cluster, "recovered", &mirror_names(&cluster)[0]).await,
            "InconsistentSnapshot"
        );
        assert!(cluster.reasons().contains(&"InconsistentSnapshot".to_owned()));
        edit(&cluster, &CLAIMS, "recovered", |claim| {
            claim["metadata"]["annotations"]["disk.roadstead.dev/allow-inconsistent"] = json!("true");
        });
        run_for(&cluster, 5).await;
        assert_eq!(cluster.api.all(&VOLUMES).len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_and_its_mirror_stay_for_a_waiting_claim() {
    let (cluster, name) = with_mirror().await;
    // The claim waits until it is large enough.
    let volume = claim_from(&cluster, "recovered", "1Mi", &name);
    run_for(&cluster, u64::from(RETENTION_SECONDS) + 100).await;
    assert_eq!(counts(&cluster), [1, 1, 1]);
    let id = cluster.api.all(&CONTENTS)[0]["status"]["snapshotHandle"].as_str().unwrap().to_owned();
    assert_eq!(cluster.control.delete_snapshot(&id).await.unwrap_err().code, 409);

    edit(&cluster, &CLAIMS, "recovered", |claim| {
        claim["spec"]["resources"]["requests"]["storage"] = json!("1Gi")
    });
    run_for(&cluster, 5).await;
    bind(&cluster, "recovered", &volume);
    run_for(&cluster, 100).await;
    assert_eq!(counts(&cluster), [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_claim_keeps_a_snapshot_for_at_most_one_more_day() {
    let (cluster, name) = with_mirror().await;
    claim_from(&cluster, "recovered", "1Mi", &name);
    for (hours, expected) in [(24, [1, 1, 1]), (1, [0, 0, 0])] {
        run_for(&cluster, hours * 3600).await;
        assert_eq!(counts(&cluster), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_mirrors_stop_nothing_else() {
    let cluster = with_claims(&["data"]).await;
    // The backoff spreads these failures over more than a minute.
    for _ in 0..8 {
        cluster.api.fail_next(
            "create",
            "volumesnapshots",
            Status::failure(403, StatusReason::Forbidden, "denied"),
        );
    }
    take_snapshots(&cluster).await;
    bound_claim(&cluster, "other").await;
    assert_eq!(counts(&cluster), [0, 1, 1]);
    assert_eq!(failure_reason(&cluster, "data"), Value::Null);

    run_for(&cluster, 180).await;
    assert_eq!(counts(&cluster), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_existing_cluster_lets_viewers_list_snapshots_unless_its_owner_deletes_the_role() {
    const ROLE: &str = "roadstead:volume-snapshots:view";
    let mut cluster = with_machine().await;
    edit(&cluster, &DRIVERS, DRIVER, |driver| driver["metadata"]["annotations"] = json!({}));
    for expected in [json!("true"), Value::Null] {
        cluster.api.remove(&CLUSTER_ROLES, "", ROLE);
        cluster.fail_over().await;
        run_for(&cluster, 10).await;
        let role = cluster.api.read(&CLUSTER_ROLES, "", ROLE).unwrap_or_default();
        assert_eq!(role["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-view"], expected);
    }
}
