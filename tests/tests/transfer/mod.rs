//! Tests moving in and out: `cluster import`, `cluster export`, `cluster load` and `fleet export`.
//!
//! Not here: the rules for single kinds of objects, which the unit tests of `client-transfer` cover.

mod bucket;
mod eks;
mod failures;
mod holds;
mod round_trip;
pub(crate) mod stock;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{Kubectl, TestFleet};
use serde_json::{Value, json};

/// The limit for every wait. A stock control plane needs most of it to start on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const EBS_DRIVER: &str = "ebs.csi.aws.com";
const EBS_VOLUME_ID: &str = "vol-0123456789abcdef0";

/// The result of an import or a load.
#[derive(Debug)]
struct TransferReport(Vec<Value>);

impl TransferReport {
    /// Runs `command` with JSON output. Fails unless it exits with code 0.
    fn of(command: &mut Command) -> Result<TransferReport> {
        if !command.get_args().any(|argument| argument == "--dry-run") {
            command.arg("--yes");
        }

        let output = command.args(["-o", "json"]).output()?;
        let stdout = String::from_utf8(output.stdout)?;
        ensure!(output.status.success(), "{command:?}: {}{stdout}", String::from_utf8_lossy(&output.stderr));

        let report: Value = serde_json::from_str(&stdout)?;
        Ok(TransferReport(report["items"].as_array().context("the report has no items")?.clone()))
    }

    fn expect(&self, kind: &str, name: &str, expected: &str) -> Result<()> {
        let item = self.0.iter().find(|item| item["kind"] == kind && item["name"] == name);
        let item = item.with_context(|| format!("the report does not name {kind} {name}"))?;
        ensure!(item["outcome"] == expected, "expected {expected}: {item}");
        Ok(())
    }
}

/// Creates a cluster, waits for its default StorageClass, and returns the path of its kubeconfig.
fn create_cluster(fleet: &TestFleet, name: &str) -> Result<PathBuf> {
    fleet.cli(&format!("cluster create {name}"))?;
    let kubeconfig = fleet.write_kubeconfig(name)?;
    Kubectl::new(&kubeconfig).wait_for_output("get storageclasses", "(default)", TIMEOUT)?;
    Ok(kubeconfig)
}

fn apply(kubectl: &Kubectl, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    kubectl.ok_with(&["apply", "--server-side", "--validate=false", "-f", "-"], &list.to_string()).map(drop)
}

/// Returns the result of `kubectl get` with `args`, including the managed fields.
fn get(kubectl: &Kubectl, args: &str) -> Result<Value> {
    Ok(serde_json::from_str(&kubectl.ok(&format!("get {args} -o json --show-managed-fields"))?)?)
}

/// Returns a ConfigMap in the namespace `shop` that `owner` owns.
fn owned_config_map(name: &str, owner: &Value) -> Value {
    let reference = json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"],
        "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"],
    });
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "data": {"debug": "no"},
        "metadata": {"name": name, "namespace": "shop", "ownerReferences": [reference]},
    })
}

/// Checks that the ConfigMap `name` exists, and refers to `owner` by its current UID.
fn check_owner(kubectl: &Kubectl, name: &str, owner: &Value) -> Result<()> {
    let actual = get(kubectl, &format!("-n shop configmap {name}"))?;
    let expected = owned_config_map(name, owner);
    ensure!(actual["metadata"]["ownerReferences"] == expected["metadata"]["ownerReferences"], "{actual}");
    ensure!(actual["data"] == expected["data"], "{actual}");
    Ok(())
}

/// Returns the default StorageClass of an EKS cluster.
fn gp3_class() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "gp3", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": EBS_DRIVER, "parameters": {"type": "gp3"}, "volumeBindingMode": "WaitForFirstConsumer",
    })
}

/// Creates the claim `shop/NAME` of the class gp3 and its volume, as `driver` would have provisioned it. Waits until
/// they are bound.
fn create_bound_claim(kubectl: &Kubectl, name: &str, driver: &str) -> Result<()> {
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": format!("pv-{name}"), "annotations": {"pv.kubernetes.io/provisioned-by": driver}},
        "spec": {
            "storageClassName": "gp3", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Delete", "claimRef": {"namespace": "shop", "name": name},
            "csi": {"driver": driver, "volumeHandle": EBS_VOLUME_ID, "fsType": "ext4"},
        },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": "shop"},
        "spec": {
            "storageClassName": "gp3", "accessModes": ["ReadWriteOnce"], "volumeName": format!("pv-{name}"),
            "resources": {"requests": {"storage": "1Gi"}},
        },
    });
    apply(kubectl, &[volume, claim])?;
    kubectl.wait_for_output(&format!("-n shop get pvc {name}"), "Bound", TIMEOUT).map(drop)
}
