//! Tests the VolumeSnapshots that mirror automatic snapshots, as a user with `edit` in one namespace.

use anyhow::{Context, Result, ensure};
use dev_testkit::{Kubectl, TestFleet};
use serde_json::{Value, json};

use super::{TIMEOUT, WAIT, delete_with_volumes, run_cli, stored_ids, take_scheduled_snapshots, with_fleet};

/// The options with which kubectl acts as that user.
const AS_EDITOR: &str = "--as=dana -n shop";

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn an_editor_recovers_data_from_a_snapshot_and_cannot_lose_it() -> Result<()> {
    with_fleet(use_mirrors)
}

fn use_mirrors(fleet: &TestFleet) -> Result<()> {
    let kubectl = fleet.kubectl();
    run_cli(fleet, "nodepool create workers --cluster demo --size 1")?;
    kubectl.wait_for_output("get csidrivers", "disk.roadstead.dev", TIMEOUT)?;
    create_namespace(&kubectl)?;
    create_pod(&kubectl, "live", None)?;
    exec(&kubectl, "live", "touch /data/early")?;

    let mirror = take_mirrored_snapshot(fleet)?;
    let snapshot_id =
        kubectl.ok("get volumesnapshotcontents -o jsonpath={.items[*].spec.source.snapshotHandle}")?;
    exec(&kubectl, "live", "touch /data/late")?;
    let elsewhere = kubectl.run("--as=dana -n default get volumesnapshots")?;
    ensure!(elsewhere.stderr.contains("Forbidden"), "{elsewhere:?}");

    no_copy_has_a_mirror(fleet, &snapshot_id).context("copies")?;
    a_deleted_mirror_returns(&kubectl, &mirror).context("deleting the mirror")?;

    create_pod(&kubectl, "recovered", Some(&mirror))?;
    for (pod, has_late) in [("recovered", false), ("live", true)] {
        let files = exec(&kubectl, pod, "ls /data")?;
        ensure!(files.contains("early") && files.contains("late") == has_late, "{pod} has {files}");
    }

    delete_with_volumes(&kubectl, &["live", "recovered"], || {
        kubectl.ok("delete namespace shop --timeout=180s").map(drop)
    })?;
    a_new_namespace_sees_only_its_own(fleet, &mirror).context("the new namespace")?;
    expect_snapshot(fleet, &snapshot_id)
}

fn no_copy_has_a_mirror(fleet: &TestFleet, snapshot_id: &str) -> Result<()> {
    run_cli(fleet, "cluster fork demo --name copy --with-volumes --timeout 3m")?;
    let fork = Kubectl::new(&fleet.write_kubeconfig("copy")?);
    let copied = fork.ok("get volumesnapshots,volumesnapshotcontents -A -o name")?;
    ensure!(copied.is_empty(), "the fork has {copied}");

    let export = fleet.cli("cluster export demo")?;
    ensure!(!export.contains(snapshot_id), "the export names {snapshot_id:?}");
    Ok(())
}

fn a_deleted_mirror_returns(kubectl: &Kubectl, mirror: &str) -> Result<()> {
    let get =
        format!("{AS_EDITOR} get volumesnapshot {mirror} --ignore-not-found -o jsonpath={{.metadata.uid}}");
    let deleted = kubectl.ok(&get)?;

    kubectl.ok(&format!("{AS_EDITOR} delete volumesnapshot {mirror} --wait=false"))?;
    WAIT.blocking_until("the mirror returns", || kubectl.ok(&get), |uid| !uid.is_empty() && *uid != deleted)
        .map(drop)
}

fn a_new_namespace_sees_only_its_own(fleet: &TestFleet, earlier_mirror: &str) -> Result<()> {
    let kubectl = fleet.kubectl();
    create_namespace(&kubectl)?;
    create_pod(&kubectl, "recovered", Some(earlier_mirror))?;
    create_pod(&kubectl, "live", None)?;
    exec(&kubectl, "live", "true")?;

    // The plan that has written this mirror has also decided about the earlier snapshots.
    let mirror = take_mirrored_snapshot(fleet)?;
    ensure!(mirror != earlier_mirror, "the earlier namespace's mirror has returned");

    let phase = kubectl.ok("-n shop get pvc recovered -o jsonpath={.status.phase}")?;
    ensure!(phase == "Pending", "the claim that names the earlier mirror is {phase}");
    Ok(())
}

/// Checks that the ledger and the provider have a snapshot.
fn expect_snapshot(fleet: &TestFleet, id: &str) -> Result<()> {
    let list: Value = serde_json::from_str(&fleet.cli("cluster volume list demo -o json")?)?;
    let mut items = list["items"].as_array().into_iter().flatten();
    let is_ready = items.any(|item| item["id"] == id && item["state"] == "ready");

    ensure!(is_ready, "{id} is not ready in {list}");
    ensure!(stored_ids(fleet)?.contains(id), "the provider has lost {id}");
    Ok(())
}

fn create_namespace(kubectl: &Kubectl) -> Result<()> {
    kubectl.ok("create namespace shop")?;
    kubectl.ok("-n shop create rolebinding team --clusterrole=edit --user=dana")?;
    kubectl.wait_for_output(&format!("{AS_EDITOR} get serviceaccounts"), "default", TIMEOUT).map(drop)
}

/// Takes a scheduled snapshot, and returns the name of its mirror. The editor must see no other VolumeSnapshot.
fn take_mirrored_snapshot(fleet: &TestFleet) -> Result<String> {
    let kubectl = fleet.kubectl();
    take_scheduled_snapshots(fleet)?;

    let list = format!("{AS_EDITOR} get volumesnapshots");
    let scheduled =
        "-l disk.roadstead.dev/automatic-snapshot=scheduled -o jsonpath={.items[*].status.readyToUse}";
    kubectl.wait_for_output(&format!("{list} {scheduled}"), "true", TIMEOUT)?;

    let names = kubectl.ok(&format!("{list} -o jsonpath={{.items[*].metadata.name}}"))?;
    ensure!(names.split_whitespace().count() == 1, "the namespace has the VolumeSnapshots {names}");
    Ok(names)
}

/// Creates a pod and its claim as the editor. Both are called `name`.
fn create_pod(kubectl: &Kubectl, name: &str, snapshot: Option<&str>) -> Result<()> {
    let mut claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"storageClassName": "cloud", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "32Mi"}}},
    });
    if let Some(snapshot) = snapshot {
        claim["spec"]["dataSource"] =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": snapshot});
    }

    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "containers": [{"name": "main", "image": "roadstead.local/demo:1", "volumeMounts": mounts}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        },
    });

    let args: Vec<&str> = AS_EDITOR.split(' ').chain(["create", "-f", "-"]).collect();
    kubectl.ok_with(&args, &format!("{claim}\n{pod}")).map(drop)
}

/// Runs a command as the editor, once the pod runs.
fn exec(kubectl: &Kubectl, pod: &str, command: &str) -> Result<String> {
    kubectl.wait_for_output(&format!("{AS_EDITOR} exec {pod} -- {command}"), "", TIMEOUT)
}
