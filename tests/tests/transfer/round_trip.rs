//! Moves the Helm release of `tests/tests/transfer/chart` from stock Kubernetes to Roadstead and back.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, TestFleet, WebhookServer, helm_command, stdout_of};
use serde_json::{Value, json};

use super::stock::StockControlPlane;
use super::{
    EBS_DRIVER, EBS_VOLUME_ID, TIMEOUT, TransferReport, apply, check_owner, create_bound_claim,
    create_cluster, get, gp3_class, owned_config_map,
};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transfer/chart");

/// The default range of a Roadstead cluster. The first control plane has twice as many addresses.
const SERVICE_RANGE: &str = "10.96.0.0/16";
const WIDE_SERVICE_RANGE: &str = "10.96.0.0/15";
const ADDRESS_IN_RANGE: &str = "10.96.7.7";
const ADDRESS_OUT_OF_RANGE: &str = "10.97.7.7";

const REJECTION: &str = "the size must be positive";

/// The API servers, the controllers, Helm and the calls to the webhook are real. No cluster has a node or a CSI
/// driver, so these are checked only as objects: the StatefulSet and its pod, the claims and volumes, and the Services'
/// addresses. The webhook's server runs outside the clusters, and the test writes the custom object's status itself.
#[test]
#[ignore = "needs a stock control plane and Helm; run `cargo xtask test --system`"]
fn a_helm_release_moves_from_stock_kubernetes_to_roadstead_and_back() -> Result<()> {
    let webhook = WebhookServer::start("127.0.0.1:0".parse()?, &["127.0.0.1"], validate_database)?;
    let env = vec![("ROADSTEAD_EGRESS_ALLOW", webhook.address.to_string())];
    let fleet = TestFleet::start(FleetOptions { env, ..FleetOptions::default() })?;

    let source = StockControlPlane::start(WIDE_SERVICE_RANGE)?;
    install_application(&source.kubeconfig(), &webhook).context("in the source")?;
    let objects = list_application(&Kubectl::new(&source.kubeconfig()))?;

    let hosted = create_cluster(&fleet, "shop")?;
    TransferReport::of(fleet.command("cluster").args(["import", "shop", "--from"]).arg(source.kubeconfig()))?;
    drop(source);
    check_application(&hosted, &objects, 2).context("after the import")?;

    let kubectl = Kubectl::new(&hosted);
    let address = cluster_ip(&kubectl, "outside")?;
    ensure!(address.starts_with("10.96."), "the Service has the address {address}");
    let claim = get(&kubectl, "-n shop pvc data-db-0")?;
    ensure!(claim["spec"]["storageClassName"] == "gp3" && claim["spec"]["volumeName"].is_null(), "{claim}");
    create_bound_claim(&kubectl, "uploads", "disk.roadstead.dev")?;

    let export = fleet.data().join("shop.yaml");
    fleet.cli(&format!("cluster export shop --to {}", export.display()))?;
    let target = StockControlPlane::start(SERVICE_RANGE)?;
    let mut load = fleet.bare_command("cluster");
    TransferReport::of(load.args(["load", "--from"]).arg(&export).arg("--to").arg(target.kubeconfig()))?;
    check_application(&target.kubeconfig(), &objects, 3).context("after the load")?;
    check_volume_awaits_handover(&Kubectl::new(&target.kubeconfig()))?;

    // A trial changes nothing at the source.
    let volume = get(&kubectl, "pv pv-uploads")?;
    ensure!(volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete", "{volume}");
    ensure!(volume["status"]["phase"] == "Bound", "{volume}");

    // No cloud has this volume, so the test writes the annotation that a handover leaves. Then the claim binds.
    kubectl.ok(&format!("annotate pv pv-uploads disk.roadstead.dev/handed-over={EBS_VOLUME_ID}"))?;
    let export = fleet.data().join("handed-over.yaml");
    fleet.cli(&format!("cluster export shop --to {}", export.display()))?;
    let mut load = fleet.bare_command("cluster");
    let report =
        TransferReport::of(load.args(["load", "--from"]).arg(&export).arg("--to").arg(target.kubeconfig()))?;
    report.expect("PersistentVolume", "pv-uploads", "copied")?;

    let kubectl = Kubectl::new(&target.kubeconfig());
    kubectl.wait_for_output("-n shop get pvc uploads -o jsonpath={.status.phase}", "Bound", TIMEOUT)?;
    let volume = get(&kubectl, "pv pv-uploads")?;
    ensure!(volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain", "{volume}");
    check_policy_is_guarded(&kubectl)
}

/// A manifest does not change the reclaim policy, and a user can after removing the annotation.
fn check_policy_is_guarded(kubectl: &Kubectl) -> Result<()> {
    let patch = |manager: &str| {
        let change = r#"{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#;
        let output = "-o=jsonpath={.spec.persistentVolumeReclaimPolicy}";
        let args =
            ["patch", "pv/pv-uploads", "--dry-run=server", "--field-manager", manager, "-p", change, output];
        kubectl.ok_with(&args, "")
    };

    let by_hand = patch("kubectl-patch");
    let is_explained = |error: &anyhow::Error| format!("{error:#}").contains("first remove the annotation");
    ensure!(by_hand.as_ref().is_err_and(is_explained), "{by_hand:?}");

    let can_mutate = kubectl.ok("get mutatingadmissionpolicies.v1.admissionregistration.k8s.io").is_ok();
    let applied = patch("helm");
    let is_kept = applied.as_ref().is_ok_and(|policy| policy.trim() == "Retain");
    ensure!(is_kept || (!can_mutate && applied.as_ref().is_err_and(is_explained)), "{applied:?}");

    kubectl.ok("annotate pv pv-uploads roadstead.dev/retained-by-copy-")?;
    ensure!(patch("kubectl-patch")?.trim() == "Delete");
    Ok(())
}

fn validate_database(_path: &str, review: &Value) -> Value {
    let request = &review["request"];
    let allowed = request["object"]["spec"]["size"].as_i64() > Some(0);
    let response = json!({"uid": request["uid"], "allowed": allowed, "status": {"message": REJECTION}});
    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
}

/// Runs Helm on the release `shop`, and returns its output.
fn helm(kubeconfig: &Path, args: &[&str]) -> Result<String> {
    stdout_of(helm_command(&kubeconfig.with_extension("helm"), kubeconfig, "shop")?.args(args))
}

/// Installs the release, and does what its operator and the EBS driver would do.
fn install_application(kubeconfig: &Path, webhook: &WebhookServer) -> Result<()> {
    let kubectl = Kubectl::new(kubeconfig);
    kubectl.ok("create namespace shop")?;
    apply(&kubectl, &[gp3_class()])?;
    create_bound_claim(&kubectl, "data-db-0", EBS_DRIVER)?;
    kubectl.ok(&format!(
        "-n shop create service clusterip outside --tcp=80 --clusterip={ADDRESS_OUT_OF_RANGE}"
    ))?;
    kubectl
        .ok(&format!("-n shop create service clusterip inside --tcp=80 --clusterip={ADDRESS_IN_RANGE}"))?;

    let url = format!("--set=webhook.url=https://{}/validate", webhook.address);
    let ca_bundle = format!("--set=webhook.caBundle={}", webhook.ca_base64);
    helm(kubeconfig, &["install", "shop", CHART, &url, &ca_bundle])?;

    kubectl.ok(
        r#"-n shop patch database orders --subresource=status --type=merge -p {"status":{"phase":"Ready"}}"#,
    )?;
    apply(&kubectl, &[owned_config_map("orders-settings", &get(&kubectl, "-n shop database orders")?)])?;
    kubectl.wait_for_output("-n shop get pods", "db-0", TIMEOUT).map(drop)
}

/// Returns the application's objects as `KIND/NAME`.
fn list_application(kubectl: &Kubectl) -> Result<BTreeSet<String>> {
    let names =
        kubectl.ok("-n shop get databases,configmaps,secrets,services,statefulsets,pods,pvc -o name")?;
    Ok(names.lines().map(str::to_owned).collect())
}

fn cluster_ip(kubectl: &Kubectl, service: &str) -> Result<String> {
    kubectl.ok(&format!("-n shop get service {service} -o jsonpath={{.spec.clusterIP}}"))
}

/// Checks a cluster to which the application has moved, and upgrades the release to `revision`.
fn check_application(kubeconfig: &Path, expected: &BTreeSet<String>, revision: u32) -> Result<()> {
    let kubectl = Kubectl::new(kubeconfig);
    let database = get(&kubectl, "-n shop database orders")?;
    wait_for_garbage_collector(&kubectl, &database)?;

    // The StatefulSet's controller creates the pod again.
    kubectl.wait_for_output("-n shop get pods", "db-0", TIMEOUT)?;
    let actual = list_application(&kubectl)?;
    ensure!(actual.is_superset(expected), "missing: {:?}", expected.difference(&actual).collect::<Vec<_>>());
    ensure!(database["status"]["phase"] == "Ready", "{database}");
    check_owner(&kubectl, "orders-settings", &database)?;
    let address = cluster_ip(&kubectl, "inside")?;
    ensure!(address == ADDRESS_IN_RANGE, "the Service has the address {address}");

    let patch = kubectl.run(r#"-n shop patch database orders --type=merge -p {"spec":{"size":0}}"#)?;
    ensure!(!patch.success && patch.stderr.contains(REJECTION), "{patch:?}");

    // Helm 4 applies on the server, so this has conflicts unless Helm still owns its fields.
    let output =
        helm(kubeconfig, &["upgrade", "shop", CHART, "--reuse-values", &format!("--set=size={revision}")])?;
    ensure!(output.contains(&format!("REVISION: {revision}")), "{output}");
    let upgraded = get(&kubectl, "-n shop database orders")?;
    ensure!(upgraded["spec"]["size"] == revision && upgraded["status"] == database["status"], "{upgraded}");
    ensure!(upgraded["metadata"]["uid"] == database["metadata"]["uid"], "{upgraded}");
    let stateful_set = get(&kubectl, "-n shop statefulset db")?;
    let container = &stateful_set["spec"]["template"]["spec"]["containers"][0];
    ensure!(container["args"] == json!([format!("--size={revision}")]), "{stateful_set}");

    // The data is not copied, so the database stays held after the upgrade.
    let gates = &stateful_set["spec"]["template"]["spec"]["schedulingGates"];
    ensure!(*gates == json!([{"name": "roadstead.dev/empty-volume"}]), "{stateful_set}");
    ensure!(stateful_set["metadata"]["labels"]["roadstead.dev/held"] == "gated", "{stateful_set}");
    kubectl.wait_for_output("-n shop get pvc data-db-0 -o jsonpath={.status.phase}", "Lost", TIMEOUT)?;
    Ok(())
}

/// Waits until the garbage collector has deleted a ConfigMap that refers to `owner` with a wrong UID. This shows that it
/// runs and knows the owner's kind. Stock Kubernetes looks for new kinds every 30 seconds.
fn wait_for_garbage_collector(kubectl: &Kubectl, owner: &Value) -> Result<()> {
    let mut missing_owner = owner.clone();
    missing_owner["metadata"]["uid"] = "00000000-0000-4000-8000-000000000001".into();
    apply(kubectl, &[owned_config_map("canary", &missing_owner)])?;

    let read = || kubectl.ok("-n shop get configmap canary --ignore-not-found -o name");
    Wait::up_to(TIMEOUT).blocking_until("the canary is deleted", read, String::is_empty).map(drop)
}

fn check_volume_awaits_handover(kubectl: &Kubectl) -> Result<()> {
    // This event shows that the volume controller has looked at the claim, and has refused to bind it.
    let events = "-n shop get events --field-selector=involvedObject.name=uploads";
    kubectl.wait_for_output(events, "FailedBinding", TIMEOUT)?;
    let claim = get(kubectl, "-n shop pvc uploads")?;
    ensure!(claim["status"]["phase"] == "Pending" && claim["spec"]["volumeName"] == "pv-uploads", "{claim}");

    let volume = get(kubectl, "pv pv-uploads")?;
    let spec = &volume["spec"];
    ensure!(spec["csi"]["driver"] == EBS_DRIVER && spec["csi"]["volumeHandle"] == EBS_VOLUME_ID, "{volume}");
    ensure!(spec["persistentVolumeReclaimPolicy"] == "Retain", "{volume}");
    ensure!(
        spec["claimRef"]["uid"] == "awaiting-handover" && volume["status"]["phase"] != "Bound",
        "{volume}"
    );
    Ok(())
}
