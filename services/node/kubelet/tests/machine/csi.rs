//! Tests the lifecycle of a CSI volume. The test acts as the driver's attacher and resizer.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};

use crate::machine::driver::{FakeCsiDriver, NAME, SOCKET};
use crate::machine::rig::{DEFAULT, NODE, NodeRig, VOLUMES, pod};
use crate::machine::server::{API_SERVER, get};

const CSI_NODE: &str = "/apis/storage.k8s.io/v1/csinodes/n1";
const VOLUME_LIMIT: &str = "/spec/drivers/0/allocatable/count";
const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

pub async fn csi_driver_publishes_and_unpublishes_volumes(rig: &mut NodeRig) {
    // Sockets that never respond. If registration were sequential, they would exceed the test's timeout.
    let hung = [1, 2, 3, 4, 5].map(|n| rig.config.root_dir.join(format!("plugins_registry/{n}.sock")));
    let _listeners = hung.each_ref().map(|path| std::os::unix::net::UnixListener::bind(path).unwrap());
    let driver = FakeCsiDriver::serve(&rig.config.root_dir, &rig.host_dir("disks"));
    check_registration(rig, &driver).await;
    hung.iter().try_for_each(fs::remove_file).unwrap();
    driver.lost_slots.store(1, Ordering::SeqCst);
    let uid = mounts_once_attached(rig, &driver).await;
    tokio::join!(check_expansion(rig, &driver), serves_inline_volumes(rig, &driver));
    rig.wait_for_field(CSI_NODE, VOLUME_LIMIT, 7).await;
    is_cleaned_up_after_a_restart(rig, &driver, &uid).await;
    refused_volume_is_not_unstaged(rig, &driver).await;
    unstage_is_retried_after_the_pod_is_deleted(rig, &driver).await;
    fs::remove_file(rig.config.root_dir.join(SOCKET)).unwrap();
    rig.wait_for_field(CSI_NODE, "/spec/drivers/0", Value::Null).await;
}

async fn check_registration(rig: &NodeRig, driver: &FakeCsiDriver) {
    let spec = json!({
        "podInfoOnMount": true, "requiresRepublish": true, "fsGroupPolicy": "File",
        "volumeLifecycleModes": ["Persistent", "Ephemeral"], "tokenRequests": [{ "audience": "vault" }],
        "nodeAllocatableUpdatePeriodSeconds": 10,
    });
    rig.create("/apis/storage.k8s.io/v1/csidrivers", NAME, json!({ "spec": spec })).await;
    rig.eventually("the driver is registered", async || driver.call_count("registered true") > 0).await;
    let entry =
        json!({ "name": NAME, "nodeID": "i-1", "topologyKeys": ["rack"], "allocatable": { "count": 8 } });
    assert_eq!(rig.field(CSI_NODE, "/spec/drivers").await, json!([entry]));
    assert_eq!(rig.field(NODE, "/metadata/labels/rack").await, "r7");
}

/// Leaves the pod `first` running, and returns its UID.
async fn mounts_once_attached(rig: &NodeRig, driver: &FakeCsiDriver) -> String {
    rig.create(&format!("{DEFAULT}/secrets"), "luks", json!({ "stringData": { "key": "sesame" } })).await;
    let source = json!({ "driver": NAME, "volumeHandle": "d1", "nodeStageSecretRef": { "namespace": "default", "name": "luks" } });
    let volume =
        rig.claim("csi", json!({ "spec": { "csi": source, "accessModes": ["ReadWriteMany"] } })).await;
    let uid = rig.create_pod_with("first", volume.clone()).await;
    rig.create_pod_with("second", volume).await;
    rig.wait_for_field(NODE, "/status/volumesInUse/0", format!("kubernetes.io/csi/{NAME}^d1")).await;
    rig.wait_for_field(ATTACHMENTS, "/items/0/spec/nodeName", "n1").await;
    assert_eq!(driver.call_count("stage"), 0);
    attach(rig).await;

    assert_eq!(rig.sh("first", "echo rows > /v/table; stat -c %g /v/table").await, "2000");
    assert_eq!(rig.sh("second", "cat /v/table").await, "rows");
    assert!(driver.call_count("stage d1 at sdb with sesame") > 0);
    let line = "kubelet_volume_stats_used_bytes{namespace=\"default\",persistentvolumeclaim=\"csi\"} 30\n";
    rig.eventually(line, async || get(rig, API_SERVER, "/metrics").await.1.matches(line).count() == 1).await;
    rig.patch(&format!("{NODE}/status"), json!({ "status": { "volumesInUse": null } })).await;
    rig.wait_for_field(NODE, "/status/volumesInUse/0", format!("kubernetes.io/csi/{NAME}^d1")).await;
    rig.delete_pod("second").await;
    assert_eq!(
        (driver.call_count("unpublish d1"), driver.call_count("unstage")),
        (1, 0),
        "the other pod still has it"
    );
    uid
}

async fn check_expansion(rig: &NodeRig, driver: &FakeCsiDriver) {
    let claim = format!("{DEFAULT}/persistentvolumeclaims/csi/status");
    rig.patch(&format!("{VOLUMES}/csi"), json!({ "spec": { "capacity": { "storage": "2Gi" } } })).await;
    rig.patch(
        &claim,
        json!({ "status": { "conditions": [{ "type": "FileSystemResizePending", "status": "True" }] } }),
    )
    .await;
    rig.wait_for_field(&claim, "/status/capacity/storage", "2Gi").await;
    assert!(driver.call_count("expand to 2 GiB") > 0);
    assert_eq!(rig.field(&claim, "/status/conditions/0").await, Value::Null);
    // Another node finishes the next resize.
    rig.patch(&claim, json!({ "status": { "capacity": { "storage": "3Gi" } } })).await;
    rig.eventually("this node expands too", async || driver.call_count("expand to 3 GiB") > 0).await;
    assert!(driver.call_count("publish for first") > 1, "the volume is republished, as the driver requires");
}

async fn serves_inline_volumes(rig: &NodeRig, driver: &FakeCsiDriver) {
    fs::write(rig.host_dir("disks/keys").join("key"), "k").unwrap();
    rig.create_pod_with(
        "inline",
        json!({ "csi": { "driver": NAME, "volumeAttributes": { "disk": "keys" } } }),
    )
    .await;
    assert_eq!(rig.sh("inline", "cat /v/key").await, "k");
    rig.delete_pod("inline").await;
    assert_eq!(driver.call_count("unpublish csi-"), 1);
}

async fn is_cleaned_up_after_a_restart(rig: &mut NodeRig, driver: &FakeCsiDriver, uid: &str) {
    rig.kubelet.stop(Duration::from_secs(60)).await;
    rig.api
        .call(http::Method::DELETE, &format!("{}?gracePeriodSeconds=0", pod("first")), None)
        .await
        .unwrap();
    driver.skip_unpublish.store(true, Ordering::SeqCst);
    rig.restart(json!({})).await;
    rig.eventually("a full cleanup has run while the volume is still mounted", async || {
        driver.call_count("lie") > 1
    })
    .await;
    assert_eq!(driver.call_count("unstage"), 0);
    assert!(rig.field(NODE, "/status/volumesInUse/0").await.is_string(), "it must not be detached");

    driver.skip_unpublish.store(false, Ordering::SeqCst);
    let leftover_dirs = [format!("pods/{uid}"), format!("logs/pods/default_first_{uid}")];
    rig.eventually("the pod's directories are removed", async || {
        !leftover_dirs.iter().any(|dir| rig.config.root_dir.join(dir).exists())
    })
    .await;
    assert_eq!(driver.call_count("unstage d1"), 1);
    rig.wait_for_field(NODE, "/status/volumesInUse", Value::Null).await;
    assert_eq!(fs::read_to_string(rig.host_dir("disks").join("d1/table")).unwrap(), "rows\n");
}

async fn refused_volume_is_not_unstaged(rig: &NodeRig, driver: &FakeCsiDriver) {
    driver.fail_stage.store(true, Ordering::SeqCst);
    create_pod_with_new_attachment(rig, "refused").await;
    full_node_reports_its_limit(rig, driver).await;
    attach(rig).await;
    rig.wait_for_warning("the disk is unreadable").await;
    rig.delete_pod("refused").await;
    assert_eq!(driver.call_count("unstage d1"), 1, "only for the first pod");
    driver.fail_stage.store(false, Ordering::SeqCst);
}

async fn full_node_reports_its_limit(rig: &NodeRig, driver: &FakeCsiDriver) {
    driver.lost_slots.store(2, Ordering::SeqCst);
    let error = json!({ "errorCode": tonic::Code::ResourceExhausted as i32, "message": "no free slot" });
    set_attachment_status(rig, json!({ "attached": false, "attachError": error })).await;
    rig.wait_for_warning("the node has reached its volume attachment limit").await;
    rig.wait_for_field(CSI_NODE, VOLUME_LIMIT, 6).await;
}

async fn unstage_is_retried_after_the_pod_is_deleted(rig: &NodeRig, driver: &FakeCsiDriver) {
    driver.fail_unstage.store(true, Ordering::SeqCst);
    create_pod_with_new_attachment(rig, "last").await;
    attach(rig).await;
    assert_eq!(rig.sh("last", "cat /v/table").await, "rows");
    rig.delete_pod("last").await;
    assert!(rig.field(NODE, "/status/volumesInUse/0").await.is_string(), "it must not be detached");
    driver.fail_unstage.store(false, Ordering::SeqCst);
    rig.wait_for_field(NODE, "/status/volumesInUse", Value::Null).await;
    assert_eq!(driver.call_count("unstage d1"), 2);
}

async fn create_pod_with_new_attachment(rig: &NodeRig, name: &str) {
    rig.wait_for_field(ATTACHMENTS, "/items/0", Value::Null).await;
    rig.create_pod_with(name, json!({ "persistentVolumeClaim": { "claimName": "csi" } })).await;
    rig.wait_for_field(ATTACHMENTS, "/items/0/spec/nodeName", "n1").await;
}

async fn attach(rig: &NodeRig) {
    set_attachment_status(rig, json!({ "attached": true, "attachmentMetadata": { "device": "sdb" } })).await;
}

async fn set_attachment_status(rig: &NodeRig, status: Value) {
    let name = rig.field(ATTACHMENTS, "/items/0/metadata/name").await;
    rig.patch(&format!("{ATTACHMENTS}/{}/status", name.as_str().unwrap()), json!({ "status": status })).await;
}
