//! Tests the cluster's side of a handover. The tests make the manager's call to the provider themselves.

use cloud_interface::CloudProvider;
use cloud_interface::fake::ProviderCall;
use serde_json::json;

use super::{CLAIMS, VOLUMES, attach, attached_machines, bound_claim, edit, failure_reason, with_machine};
use crate::TestCluster;
use crate::pools::run_for;

/// Has the provider hand over the cluster's only volume, and returns its ID.
async fn remove_tags(cluster: &TestCluster) -> String {
    let volume = cluster.cloud.resources().into_iter().find(|item| item.size_bytes > 0).unwrap();
    cluster.cloud.hand_over_volume(volume.cluster, &volume.id).await.unwrap();
    volume.id
}

fn has_storage_entry(cluster: &TestCluster) -> bool {
    cluster.ledger.entries.lock().values().any(|entry| entry.is_storage())
}

#[tokio::test(start_paused = true)]
async fn a_repeated_handover_finishes_and_pods_learn_of_it() {
    let cluster = with_machine().await;
    let volume = bound_claim(&cluster, "data").await;
    let id = remove_tags(&cluster).await;

    // The bill ends even if the PersistentVolume cannot be written.
    cluster.api.fail_next("patch", "persistentvolumes", api_machinery::Status::internal("busy"));
    cluster.control.finish_handover(&id).await.unwrap_err();
    assert!(!has_storage_entry(&cluster));
    cluster.control.finish_handover(&id).await.unwrap();

    let lines = cluster.ledger.receipt_lines.lock().clone();
    let lines: Vec<_> = lines.iter().map(|line| (line.kind.as_str(), &line.id, line.kept)).collect();
    assert_eq!(lines, [("handed-over-volume", &id, true)]);
    let marked = cluster.api.read(&VOLUMES, "", &volume).unwrap();
    assert_eq!(marked["metadata"]["annotations"]["disk.roadstead.dev/handed-over"], id);
    assert_eq!(marked["spec"]["persistentVolumeReclaimPolicy"], "Retain");

    attach(&cluster, &volume, &cluster.cloud.machines()[0].name);
    run_for(&cluster, 5).await;
    assert_eq!(failure_reason(&cluster, "data"), "VolumeHandedOver");
    assert!(attached_machines(&cluster).is_empty() && !has_storage_entry(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_and_a_purge_leave_a_volume_that_was_handed_over_alone() {
    for (case, has_older_ledger, is_claim_deleted) in
        [("adoption", false, false), ("an older ledger", true, false), ("a deleted claim", true, true)]
    {
        let mut cluster = with_machine().await;
        let volume = bound_claim(&cluster, "data").await;
        run_for(&cluster, 5).await;
        let backed_up_ledger = cluster.ledger.entries.lock().clone();
        let backed_up_volume = cluster.api.read(&VOLUMES, "", &volume).unwrap();
        let id = remove_tags(&cluster).await;
        cluster.control.finish_handover(&id).await.unwrap();

        // The backup has the policy Delete, and knows nothing of the handover.
        cluster.kill().await;
        cluster.api.put(&VOLUMES, backed_up_volume);
        if has_older_ledger {
            *cluster.ledger.entries.lock() = backed_up_ledger;
        }
        if is_claim_deleted {
            cluster.api.remove(&CLAIMS, "default", "data");
            edit(&cluster, &VOLUMES, &volume, |object| object["status"] = json!({"phase": "Released"}));
        } else {
            attach(&cluster, &volume, &cluster.cloud.machines()[0].name);
        }
        cluster.recovered_at = Some(cluster.clock.now());
        cluster.start_leader();
        run_for(&cluster, 60).await;
        assert!(attached_machines(&cluster).is_empty(), "{case}");
        assert_eq!(has_storage_entry(&cluster), has_older_ledger && !is_claim_deleted, "{case}");

        *cluster.ledger.draining.lock() = true;
        cluster.control.drain();
        run_for(&cluster, 400).await;
        assert_eq!(cluster.status().remaining, 0, "{case}");
        assert!(!cluster.cloud.calls().contains(&(ProviderCall::DeleteResource, id.clone())), "{case}");
        assert_eq!(
            (cluster.cloud.resources(), cluster.cloud.handed_over_volumes()),
            (vec![], vec![id]),
            "{case}"
        );
        let is_retained =
            cluster.ledger.receipt_lines.lock().iter().any(|line| line.kind == "volume" && line.kept);
        assert!(!is_retained, "{case}");
    }
}
