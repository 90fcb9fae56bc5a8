//! Imports a cluster with objects like those of EKS, and exports the result from the running fleet and from its bucket.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use base64::Engine;
use dev_testkit::{FleetOptions, Kubectl, TestFleet};
use serde_json::{Value, json};

use super::{
    EBS_DRIVER, TIMEOUT, TransferReport, apply, check_owner, create_bound_claim, create_cluster, get,
    gp3_class, owned_config_map,
};
use crate::recovery::read_tree;

const WEBHOOK: &str = "aws-load-balancer-webhook";
const METRICS_API: &str = "v1beta1.metrics.k8s.io";

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_cluster_like_eks_is_imported_and_then_exported_from_the_bucket() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    let target = Kubectl::new(&create_cluster(&fleet, "copy")?);
    create_application(&fleet.kubectl())?;
    create_provider_machinery(&fleet.kubectl())?;

    check_import(&fleet, &target)?;
    check_repeated_import(&fleet, &target)?;
    create_object_that_predates_its_default(&target)?;
    check_exports(&mut fleet)
}

fn create_application(source: &Kubectl) -> Result<()> {
    source.ok("create namespace shop")?;
    source.ok("-n shop create service clusterip web --tcp=80")?;
    source.ok("-n shop create secret generic database --from-literal=password=swordfish")?;
    apply(source, &[gp3_class(), owned_config_map("settings", &get(source, "-n shop service web")?)])?;
    create_bound_claim(source, "data", EBS_DRIVER)
}

/// Creates a node, and a webhook on Services and a metrics API whose servers are in `kube-system`.
fn create_provider_machinery(source: &Kubectl) -> Result<()> {
    let service = |name: &str| {
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "kube-system"},
            "spec": {"ports": [{"port": 443}], "selector": {"app": name}},
        })
    };
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "old-machine"}});
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": WEBHOOK},
        "webhooks": [{
            "name": "mservice.elbv2.k8s.aws", "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "failurePolicy": "Fail", "clientConfig": {"service": {"namespace": "kube-system", "name": WEBHOOK}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["services"]}],
        }],
    });
    let metrics_api = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": METRICS_API},
        "spec": {
            "group": "metrics.k8s.io", "version": "v1beta1", "groupPriorityMinimum": 100, "versionPriority": 100,
            "insecureSkipTLSVerify": true, "service": {"namespace": "kube-system", "name": "metrics-server"},
        },
    });
    apply(source, &[node, service(WEBHOOK), service("metrics-server"), webhook, metrics_api])
}

fn import(fleet: &TestFleet) -> Result<TransferReport> {
    TransferReport::of(
        fleet.command("cluster").args(["import", "copy", "--from"]).arg(fleet.demo_kubeconfig()),
    )
}

fn check_import(fleet: &TestFleet, target: &Kubectl) -> Result<()> {
    let report = import(fleet)?;
    for (kind, name, outcome) in [
        ("MutatingWebhookConfiguration", WEBHOOK, "skipped"),
        ("APIService", METRICS_API, "skipped"),
        ("Node", "old-machine", "skipped"),
        ("PersistentVolume", "pv-data", "skipped"),
        ("StorageClass", "gp3", "copied"),
        ("PersistentVolumeClaim", "data", "copied"),
        ("ConfigMap", "settings", "copied"),
    ] {
        report.expect(kind, name, outcome)?;
    }
    check_owner(target, "settings", &get(target, "-n shop service web")?)?;

    // The webhook would reject the Service, and the APIService would keep the namespace from being deleted.
    target.ok("create namespace trial")?;
    target.ok("-n trial create service clusterip web --tcp=80")?;
    target.ok(&format!("delete namespace trial --timeout={}s", TIMEOUT.as_secs()))?;

    let class = get(target, "storageclass gp3")?;
    let provisioner = class["provisioner"].as_str().unwrap_or_default();
    ensure!(["roadstead.dev/local-path", "disk.roadstead.dev"].contains(&provisioner), "{class}");
    let claim = get(target, "-n shop pvc data")?;
    ensure!(claim["spec"]["storageClassName"] == "gp3" && claim["spec"]["volumeName"].is_null(), "{claim}");
    Ok(())
}

fn check_repeated_import(fleet: &TestFleet, target: &Kubectl) -> Result<()> {
    let read =
        || get(target, "-n shop service/web configmap/settings secret/database pvc/data storageclass/gp3");
    let before = read()?;

    let report = import(fleet)?;
    ensure!(report.0.iter().all(|item| item["outcome"] != "copied"), "{report:?}");
    report.expect("ConfigMap", "settings", "exists")?;

    let after = read()?;
    ensure!(before == after, "before: {before}\nafter: {after}");
    Ok(())
}

/// Creates a custom object that the API serves with a field which is not in the store.
fn create_object_that_predates_its_default(kubectl: &Kubectl) -> Result<()> {
    let definition = |color: Value| {
        let schema = json!({"type": "object", "properties": {"color": color}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "widgets.example.com"},
            "spec": {
                "group": "example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
            },
        })
    };
    apply(kubectl, &[definition(json!({"type": "string"}))])?;
    kubectl.ok("wait --for=condition=Established crd/widgets.example.com")?;

    let metadata = json!({"name": "old", "namespace": "shop"});
    apply(kubectl, &[json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata})])?;
    apply(kubectl, &[definition(json!({"type": "string", "default": "red"}))])
}

fn check_exports(fleet: &mut TestFleet) -> Result<()> {
    let live_file = fleet.data().join("live.yaml");
    fleet.cli(&format!("cluster export copy --to {}", live_file.display()))?;
    let live = read_export(&live_file)?;
    ensure!(live.get("Widget shop/old").is_some_and(|widget| widget["color"] == "red"), "{live:?}");
    ensure!(live.contains_key("Secret shop/database"), "{live:?}");

    wait_for_backup(fleet)?;
    fleet.cli("fleet backup")?;
    fleet.stop()?;

    let data = fleet.data();
    let bucket = read_tree(&data.join("backups"))?;
    let export = |cluster: &str, options: &str| {
        let data = data.display();
        fleet.cli(&format!("fleet export --config {data}/manager.yaml --cluster {cluster} {options}"))
    };

    let backup_file = data.join("backup.yaml");
    export("copy", &format!("--org demo --to {}", backup_file.display()))?;
    let from_backup = read_export(&backup_file)?;
    ensure!(live.keys().eq(from_backup.keys()), "live: {:?}\nbackup: {:?}", live.keys(), from_backup.keys());
    for (key, expected) in &live {
        ensure!(from_backup[key] == *expected, "live: {expected}\nbackup: {}", from_backup[key]);
    }

    // The cluster's keys must not appear even in the largest export.
    let full_file = data.join("full.yaml");
    export("copy", &format!("--include-kube-system --to {}", full_file.display()))?;
    read_export(&full_file)?;

    let failure = export("copy", &format!("--org other --to {}", data.join("none.yaml").display()));
    ensure!(failure.is_err_and(|error| error.to_string().contains("no cluster copy in organization other")));
    ensure!(read_tree(&data.join("backups"))? == bucket, "the export changed the bucket");
    Ok(())
}

/// Waits until the backup has the test's last write, which is the change of the CRD.
fn wait_for_backup(fleet: &TestFleet) -> Result<()> {
    let definition = get(&Kubectl::new(&fleet.data().join("copy.kubeconfig")), "crd widgets.example.com")?;
    let revision: u64 = definition["metadata"]["resourceVersion"].as_str().context("no revision")?.parse()?;
    let last_revision = || {
        let windows: Value = serde_json::from_str(&fleet.cli("cluster restore-points copy -o json")?)?;
        Ok(windows["items"].as_array().and_then(|items| items.last()?["last"]["revision"].as_u64()))
    };
    Wait::up_to(TIMEOUT).blocking_until("the backup", last_revision, |last| *last >= Some(revision)).map(drop)
}

/// Returns the objects of an export by `KIND NAMESPACE/NAME`. Fails if the file has a private key or no revision.
fn read_export(file: &Path) -> Result<BTreeMap<String, Value>> {
    let list: Value = base_yaml::from_slice(&std::fs::read(file)?)?;
    ensure!(list["metadata"]["resourceVersion"].is_string(), "{} has no revision", file.display());
    ensure!(!has_private_key(&list), "{} has a private key", file.display());

    let mut objects = BTreeMap::new();
    for object in list["items"].as_array().context("the export has no items")? {
        let text = |pointer| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let key = format!("{} {}/{}", text("/kind"), text("/metadata/namespace"), text("/metadata/name"));
        objects.insert(key, object.clone());
    }
    Ok(objects)
}

/// Returns true if any string in `value` has a private key in PEM, either as text or in base64.
fn has_private_key(value: &Value) -> bool {
    match value {
        Value::String(text) => {
            let decoded = base64::engine::general_purpose::STANDARD.decode(text).unwrap_or_default();
            text.contains("PRIVATE KEY") || String::from_utf8_lossy(&decoded).contains("PRIVATE KEY")
        }
        Value::Array(items) => items.iter().any(has_private_key),
        Value::Object(fields) => fields.values().any(has_private_key),
        _ => false,
    }
}
