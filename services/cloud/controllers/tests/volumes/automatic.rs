//! Tests automatic snapshots, and the claims that get their data. The tests write what a restore would.

use cloud_interface::{ResourceKind, VolumeCopy, VolumeSnapshotSettings};

use super::*;

const HOUR: u64 = 3600;

fn ids_of(cluster: &TestCluster, kind: ResourceKind) -> Vec<String> {
    let resources = cluster.cloud.resources().into_iter();
    resources.filter(|item| item.kind == kind && item.cluster == cluster.id).map(|item| item.id).collect()
}

fn snapshots(cluster: &TestCluster) -> Vec<String> {
    ids_of(cluster, ResourceKind::Snapshot)
}

fn set_schedule(cluster: &TestCluster, interval_seconds: Option<u32>, before_deletion: bool) {
    let settings = VolumeSnapshotSettings {
        interval_seconds,
        retention_seconds: Some(7200),
        before_deletion,
        pause_writes: None,
    };
    cluster.desired.send_modify(|desired| desired.volume_snapshots = settings);
}

fn release(cluster: &TestCluster, volume: &str) {
    cluster.api.remove(&CLAIMS, "default", "data");
    edit(cluster, &VOLUMES, volume, |object| object["status"]["phase"] = json!("Released"));
}

/// Writes a claim that is to get the data that the annotation `key` names. Returns the name of its PersistentVolume.
fn restored_claim(cluster: &TestCluster, name: &str, key: &str, id: &str) -> String {
    let nonce = uuid::Uuid::new_v4();
    let uid = uuid::Uuid::new_v5(&nonce, id.as_bytes());
    let annotations = json!({format!("{DRIVER}/{key}"): id, format!("{DRIVER}/restore-nonce"): nonce});
    let metadata = json!({"name": name, "namespace": "default", "uid": uid, "annotations": annotations});
    let volume = format!("pvc-{uid}");
    let spec = json!({"volumeName": volume, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    cluster.api.put(&CLAIMS, json!({"metadata": metadata, "spec": spec}));
    volume
}

#[tokio::test(start_paused = true)]
async fn scheduled_snapshots_expire_and_a_failure_is_a_condition() {
    let mut cluster = with_machine().await;
    bound_claim(&cluster, "data").await;
    cluster.desired.send_modify(|desired| desired.volume_quota_gib = Some(1));
    set_schedule(&cluster, Some(3600), false);
    run_for(&cluster, 60).await;
    let condition = cluster.api.read(&CLAIMS, "default", "data").unwrap()["status"]["conditions"][0].clone();
    assert!(
        condition["type"] == "CloudSnapshotFailed" && condition["reason"] == "QuotaExceeded",
        "{condition}"
    );

    cluster.desired.send_modify(|desired| desired.volume_quota_gib = None);
    cluster.cloud.lose_response(ProviderCall::EnsureResource);
    run_for(&cluster, 60).await;
    assert_eq!(failure_reason(&cluster, "data"), Value::Null);

    let first = snapshots(&cluster);
    cluster.fail_over().await;
    run_for(&cluster, 4 * HOUR).await;
    let later = snapshots(&cluster);
    assert!((1..=3).contains(&later.len()) && !later.contains(&first[0]), "{first:?} {later:?}");

    set_schedule(&cluster, None, false);
    run_for(&cluster, 2 * HOUR + 120).await;
    assert_eq!(snapshots(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_volume_is_deleted_only_after_its_last_snapshot_which_only_its_claim_gets() {
    let cluster = with_machine().await;
    let volume = bound_claim(&cluster, "data").await;
    run_for(&cluster, 5).await;
    set_schedule(&cluster, None, true);
    cluster.desired.send_modify(|desired| desired.volume_quota_gib = Some(1));
    for _ in 0..8 {
        cluster.cloud.fail(ProviderCall::EnsureResource, CloudError::Denied("no".to_owned()));
    }
    release(&cluster, &volume);
    run_for(&cluster, 5).await;
    assert_eq!((ids_of(&cluster, ResourceKind::Volume).len(), snapshots(&cluster).len()), (1, 0));
    assert!(cluster.reasons().contains(&"SnapshotFailed".to_owned()));

    run_for(&cluster, 300).await;
    let last = snapshots(&cluster);
    assert_eq!((ids_of(&cluster, ResourceKind::Volume).len(), last.len()), (0, 1));

    cluster.desired.send_modify(|desired| desired.volume_quota_gib = None);
    // A user can write the same claim, except for its UID.
    restored_claim(&cluster, "data", "from-snapshot", &last[0]);
    let mut forged = cluster.api.read(&CLAIMS, "default", "data").unwrap();
    cluster.api.remove(&CLAIMS, "default", "data");
    let uid = uuid::Uuid::new_v4();
    forged["metadata"]["uid"] = json!(uid);
    forged["spec"]["volumeName"] = json!(format!("pvc-{uid}"));
    cluster.api.put(&CLAIMS, forged);
    run_for(&cluster, 5).await;
    assert_eq!(ids_of(&cluster, ResourceKind::Volume).len(), 0);

    cluster.api.remove(&CLAIMS, "default", "data");
    restored_claim(&cluster, "thief", "from-snapshot", &last[0]);
    let volume = restored_claim(&cluster, "data", "from-snapshot", &last[0]);
    run_for(&cluster, 5).await;
    assert_eq!(failure_reason(&cluster, "thief"), "SnapshotUnavailable");
    assert_eq!(cluster.api.read(&VOLUMES, "", &volume).unwrap()["spec"]["capacity"]["storage"], "1Gi");
    assert_eq!(ids_of(&cluster, ResourceKind::Volume).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_last_snapshot_blocks_no_volume_and_lasts_until_its_backup_ends_or_a_user_deletes_it() {
    for is_deleted_by_user in [false, true] {
        let cluster = with_machine().await;
        cluster.fleet_policy.lock().backup_retention = Some(std::time::Duration::from_secs(3600));
        cluster.desired.send_modify(|desired| {
            desired.volume_snapshots.before_deletion = true;
            desired.last_snapshots_follow_backups = true;
            desired.volume_quota_gib = Some(1);
        });
        let volume = bound_claim(&cluster, "data").await;
        run_for(&cluster, 5).await;
        release(&cluster, &volume);
        run_for(&cluster, 30).await;
        bound_claim(&cluster, "next").await;
        tokio::time::sleep(std::time::Duration::from_secs(3000)).await;
        assert_eq!((ids_of(&cluster, ResourceKind::Volume).len(), snapshots(&cluster).len()), (1, 1));

        if is_deleted_by_user {
            let volume = ids_of(&cluster, ResourceKind::Volume).remove(0);
            assert!(!cluster.control.delete_snapshot(&volume).await.unwrap());
            let id = snapshots(&cluster).remove(0);
            restored_claim(&cluster, "data", "from-snapshot", &id);
            assert_eq!(cluster.control.delete_snapshot(&id).await.unwrap_err().code, 409);
            cluster.api.remove(&CLAIMS, "default", "data");
            assert!(cluster.control.delete_snapshot(&id).await.unwrap());
        }
        run_for(&cluster, if is_deleted_by_user { 10 } else { 700 }).await;
        assert_eq!(snapshots(&cluster), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn many_last_snapshots_keep_no_released_volume_and_block_no_other_snapshot() {
    let mut cluster = with_machine().await;
    set_schedule(&cluster, None, true);
    let first = bound_claim(&cluster, "data").await;
    run_for(&cluster, 5).await;
    release(&cluster, &first);
    run_for(&cluster, 60).await;

    // Fill the ledger with as many last snapshots as a cluster may have of the other kinds.
    cluster.kill().await;
    {
        let mut entries = cluster.ledger.entries.lock();
        let last = entries.values().find(|entry| entry.snapshot_origin().is_some()).unwrap().clone();
        for index in 0..500 {
            let mut copy = last.clone();
            copy.token = format!("last-{index}").parse().unwrap();
            entries.insert(copy.token.clone(), copy);
        }
    }
    cluster.start_leader();
    run_for(&cluster, 5).await;

    let second = bound_claim(&cluster, "data").await;
    run_for(&cluster, 5).await;
    release(&cluster, &second);
    run_for(&cluster, 60).await;
    assert_eq!((ids_of(&cluster, ResourceKind::Volume).len(), snapshots(&cluster).len()), (0, 2));

    bound_claim(&cluster, "data").await;
    set_schedule(&cluster, Some(3600), true);
    run_for(&cluster, 30).await;
    assert!(snapshots(&cluster).len() > 2, "the scheduled snapshot is missing");
}

#[tokio::test(start_paused = true)]
async fn a_fork_creates_a_volume_only_from_a_granted_snapshot() {
    let source = with_machine().await;
    bound_claim(&source, "data").await;
    let volume_id = ids_of(&source, ResourceKind::Volume).remove(0);
    let copy = VolumeCopy {
        source: source.id,
        claim: "default/data".to_owned(),
        volume_id: volume_id.clone(),
        provider: "fake".to_owned(),
        zone: source.cloud.machines()[0].zone.clone(),
        size_bytes: 1 << 30,
        is_block: false,
        snapshot_token: Some("fork-1".to_owned()),
        snapshot_id: None,
        problem: None,
        allow_inconsistent: false,
    };
    source.desired.send_modify(|desired| desired.volume_copies.outgoing = vec![copy.clone()]);
    run_for(&source, 5).await;
    let snapshot_id = snapshots(&source).pop();

    let mut fork = start().await;
    fork.cloud = source.cloud.clone();
    fork.fail_over().await;
    let volume = restored_claim(&fork, "data", "copy-of", &volume_id);
    let granted = VolumeCopy { snapshot_id, ..copy.clone() };
    for (incoming, expected) in [
        (VolumeCopy { claim: "other/data".to_owned(), ..granted.clone() }, json!("SnapshotUnavailable")),
        (copy.clone(), Value::Null),
        (VolumeCopy { problem: Some("no quota".to_owned()), ..copy }, json!("SnapshotFailed")),
        (VolumeCopy { is_block: true, ..granted.clone() }, json!("ProvisioningFailed")),
    ] {
        fork.desired.send_modify(|desired| desired.volume_copies.incoming = vec![incoming]);
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert_eq!((failure_reason(&fork, "data"), ids_of(&fork, ResourceKind::Volume).len()), (expected, 0));
    }

    fork.desired.send_modify(|desired| desired.volume_copies.incoming = vec![granted]);
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    let spec = fork.api.read(&VOLUMES, "", &volume).unwrap()["spec"].clone();
    assert_eq!(ids_of(&fork, ResourceKind::Volume), [spec["csi"]["volumeHandle"].as_str().unwrap()]);

    source.desired.send_modify(|desired| desired.volume_copies.outgoing.clear());
    run_for(&source, 60).await;
    assert_eq!((snapshots(&source).len(), ids_of(&source, ResourceKind::Volume)), (0, vec![volume_id]));
}
