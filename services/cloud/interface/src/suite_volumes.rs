//! The part of the conformance suite that tests volumes and snapshots.

use std::time::{Duration, Instant};

use base_ids::ClusterId;
use futures::future::BoxFuture;

use crate::suite::SuiteHarness;
use crate::{
    CloudError, CloudResource, DesiredResource, MachineState, ResourceKind, ResourceSpec, ResourceState,
    VolumeSpec,
};

const GIB: u64 = 1 << 30;

/// Tests all guarantees about volumes and snapshots.
pub fn volumes(harness: &SuiteHarness) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let cloud = &harness.cloud;
        assert!(cloud.describe().await.expect("describe").capabilities.volumes);
        let cluster = (harness.new_cluster)();
        let other = (harness.new_cluster)();
        let machine = harness.machine(cluster, "suite-machine", "suite-disk");
        let machine = cloud.create_machine(&machine).await.expect("create a machine");
        let deadline = Instant::now() + harness.timeout;
        while !cloud
            .list_machines(cluster)
            .await
            .expect("list")
            .iter()
            .any(|item| item.state == MachineState::Running)
        {
            pause(deadline, "the machine runs").await;
        }

        let blank = VolumeSpec { size_bytes: GIB, zone: machine.zone.clone(), ..VolumeSpec::default() };
        let mut spec = request(cluster, "data", DesiredResource::Volume(blank.clone()));
        let volume = settle(harness, &spec).await;
        assert_eq!((volume.size_bytes, &volume.zone), (GIB, &machine.zone));
        assert_eq!(settle(harness, &spec).await.id, volume.id, "one token creates one volume");
        let listed = cloud.list_resources(cluster, ResourceKind::Volume).await.expect("list");
        assert_eq!(listed.len(), 1, "a machine's own disk is not a volume: {listed:?}");
        assert!(cloud.list_resources(other, ResourceKind::Volume).await.expect("list").is_empty());

        // Attach and expand it. It cannot be deleted while it is attached.
        let attached =
            VolumeSpec { size_bytes: 2 * GIB, attached_to: Some(machine.id.clone()), ..blank.clone() };
        (spec.id, spec.desired) = (Some(volume.id.clone()), DesiredResource::Volume(attached.clone()));
        assert_eq!(settle(harness, &spec).await.size_bytes, 2 * GIB);
        let refusal = cloud.delete_resource(cluster, ResourceKind::Volume, &volume.id).await;
        assert!(matches!(refusal, Err(CloudError::Unavailable(_))), "{refusal:?}");

        let of_volume = DesiredResource::Snapshot { volume_id: volume.id.clone(), retain: false };
        let snapshot = settle(harness, &request(cluster, "copy", of_volume.clone())).await;
        assert_eq!(snapshot.size_bytes, 2 * GIB);
        let filled =
            VolumeSpec { size_bytes: 2 * GIB, snapshot_id: Some(snapshot.id.clone()), ..blank.clone() };
        let restored =
            settle(harness, &request(cluster, "restored", DesiredResource::Volume(filled.clone()))).await;

        // Another cluster can use neither the volume, nor the snapshot, nor the machine.
        let foreign = settle(harness, &request(other, "data", DesiredResource::Volume(blank.clone()))).await;
        assert_ne!(foreign.id, volume.id, "tokens are scoped to a cluster");
        for (token, desired) in [
            ("copy", of_volume),
            ("restored", DesiredResource::Volume(filled)),
            ("data", DesiredResource::Volume(attached)),
        ] {
            let refusal = cloud.ensure_resource(&request(other, token, desired)).await;
            assert!(matches!(refusal, Err(CloudError::Invalid(_))), "{token}: {refusal:?}");
        }

        spec.desired = DesiredResource::Volume(VolumeSpec { retain: true, ..blank });
        cloud.delete_resource(other, ResourceKind::Volume, &volume.id).await.expect("this has no effect");
        assert_eq!(settle(harness, &spec).await.size_bytes, 2 * GIB, "a volume never shrinks");

        for resource in [&volume, &volume, &restored, &snapshot, &foreign] {
            let CloudResource { cluster, kind, id, .. } = resource;
            cloud.delete_resource(*cluster, *kind, id).await.expect("delete, or delete again");
            let deadline = Instant::now() + harness.timeout;
            while cloud.list_resources(*cluster, *kind).await.expect("list").iter().any(|item| item.id == *id)
            {
                pause(deadline, "a deleted resource disappears from the list").await;
            }
        }
        let refusal = cloud.ensure_resource(&spec).await;
        assert!(matches!(refusal, Err(CloudError::Invalid(_))), "a lost volume is not replaced: {refusal:?}");

        cloud.delete_machine(cluster, &machine.id).await.expect("delete the machine");
        let deadline = Instant::now() + harness.timeout;
        while !cloud.list_machines(cluster).await.expect("list").is_empty() {
            pause(deadline, "the machine disappears").await;
        }
        for network in cloud.list_resources(cluster, ResourceKind::Network).await.expect("list") {
            while cloud.delete_resource(cluster, ResourceKind::Network, &network.id).await.is_err() {
                pause(deadline, "the machine's network is deleted").await;
            }
        }
    })
}

fn request(cluster: ClusterId, token: &str, desired: DesiredResource) -> ResourceSpec {
    let client_token = token.parse().expect("a token of the suite");
    ResourceSpec {
        cluster,
        client_token,
        id: None,
        name: format!("suite/{token}"),
        tags: Default::default(),
        desired,
    }
}

async fn pause(deadline: Instant, expected: &str) {
    assert!(Instant::now() < deadline, "timed out waiting until {expected}");
    tokio::time::sleep(Duration::from_millis(200)).await;
}

/// Repeats the call until its response matches `spec`.
async fn settle(harness: &SuiteHarness, spec: &ResourceSpec) -> CloudResource {
    let deadline = Instant::now() + harness.timeout;
    loop {
        let resource = harness.cloud.ensure_resource(spec).await.expect("ensure");
        let attachment =
            resource.attachment.as_ref().map(|item| (&item.machine_id, item.device_path.is_some()));
        let has_settled = match &spec.desired {
            DesiredResource::Volume(desired) => {
                resource.size_bytes >= desired.size_bytes
                    && attachment == desired.attached_to.as_ref().map(|id| (id, true))
            }
            _ => true,
        };
        if has_settled && resource.state == ResourceState::Ready {
            return resource;
        }
        pause(deadline, &format!("{resource:?} matches {spec:?}")).await;
    }
}
