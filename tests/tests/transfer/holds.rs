//! Checks that a dry run is the plan that runs, and that workloads wait for their webhooks.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, TestFleet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::stock::StockControlPlane;
use super::{TIMEOUT, TransferReport, apply, get};

/// Returns an object in `namespace`.
fn object(api_version: &str, kind: &str, namespace: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = api_version.into();
    fields["kind"] = kind.into();
    fields["metadata"] = json!({"namespace": namespace, "name": name});
    fields
}

fn template(app: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [{"name": "main", "image": "none"}]}})
}

fn workload(kind: &str, namespace: &str, name: &str) -> Value {
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template(name)});
    object("apps/v1", kind, namespace, name, json!({"spec": spec}))
}

fn write_list(file: &Path, objects: &[Value]) -> Result<()> {
    Ok(std::fs::write(file, json!({"kind": "List", "items": objects}).to_string())?)
}

/// Returns objects of which some are copied, some are held and some are left out.
fn candidates(namespace: &str) -> Vec<Value> {
    let mut job = json!({"template": template("job")});
    job["template"]["spec"]["restartPolicy"] = "Never".into();
    let cron_job = json!({"schedule": "@yearly", "jobTemplate": {"spec": job}});
    let mut finished = json!({"spec": job});
    finished["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut database = workload("Deployment", namespace, "db");
    database["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);

    vec![
        object("v1", "ConfigMap", namespace, "settings", json!({"data": {"debug": "no"}})),
        object("v1", "Secret", namespace, "password", json!({"data": {"key": "eA=="}})),
        object("v1", "Service", namespace, "web", json!({"spec": {"ports": [{"port": 80}]}})),
        object("v1", "PersistentVolumeClaim", namespace, "data", json!({"spec": claim})),
        object("batch/v1", "Job", namespace, "migrate", json!({"spec": job})),
        object("batch/v1", "Job", namespace, "finished", finished),
        object("batch/v1", "CronJob", namespace, "mail", json!({"spec": cron_job})),
        object("coordination.k8s.io/v1", "Lease", namespace, "leader", json!({})),
        workload("Deployment", namespace, "web"),
        database,
    ]
}

/// Returns the objects of the kinds of [`candidates`] as `KIND/NAME`.
fn list_objects(kubectl: &Kubectl, namespace: &str) -> Result<BTreeSet<String>> {
    let list = get(
        kubectl,
        &format!("-n {namespace} configmaps,secrets,services,pvc,jobs,cronjobs,leases,deployments"),
    )?;
    let objects = list["items"].as_array().into_iter().flatten();
    let objects = objects.filter(|object| object["metadata"]["name"] != "kube-root-ca.crt");
    Ok(objects.map(|object| format!("{}/{}", object["kind"], object["metadata"]["name"])).collect())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_dry_run_lists_exactly_what_the_import_then_creates() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    let kubectl = fleet.kubectl();
    let file = fleet.data().join("source.json");

    for seed in 0..6 {
        let mut random = StdRng::seed_from_u64(seed);
        let namespace = format!("seed-{seed}");
        let mut choose = |share: f64| -> Vec<Value> {
            candidates(&namespace).into_iter().filter(|_| random.random_bool(share)).collect()
        };
        let existing = choose(0.3);
        write_list(&file, &choose(0.7))?;
        let flags = ["--run-jobs", "--replace-lost-volumes"];
        let flags: Vec<&str> = flags.into_iter().filter(|_| random.random_bool(0.5)).collect();

        kubectl.ok(&format!("create namespace {namespace}"))?;
        if !existing.is_empty() {
            apply(&kubectl, &existing)?;
        }
        let before = list_objects(&kubectl, &namespace)?;
        let import = |more: &[&str]| {
            TransferReport::of(
                fleet
                    .command("cluster")
                    .args(["import", "demo", "--from"])
                    .arg(&file)
                    .args(&flags)
                    .args(more),
            )
        };

        let planned = import(&["--dry-run"])?;
        ensure!(list_objects(&kubectl, &namespace)? == before, "seed {seed}: the dry run has written");
        let copied = planned.0.iter().filter(|item| item["outcome"] == "copied");
        let expected: BTreeSet<String> =
            copied.map(|item| format!("{}/{}", item["kind"], item["name"])).collect();

        let report = import(&[])?;
        let created = &list_objects(&kubectl, &namespace)? - &before;
        ensure!(created == expected, "seed {seed}: planned {expected:?}, created {created:?}");

        let outcomes = |report: &TransferReport| -> BTreeSet<String> {
            report
                .0
                .iter()
                .map(|item| format!("{}/{}: {}", item["kind"], item["name"], item["outcome"]))
                .collect()
        };
        ensure!(outcomes(&report) == outcomes(&planned), "seed {seed}: {planned:?}\n{report:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_workload_waits_for_its_webhook_in_roadstead() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    check_webhook_gate(&fleet, &fleet.demo_kubeconfig())
}

#[test]
#[ignore = "needs a stock control plane; run `cargo xtask test --system`"]
fn a_workload_waits_for_its_webhook_in_stock_kubernetes() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    let target = StockControlPlane::start("10.96.0.0/16")?;
    check_webhook_gate(&fleet, &target.kubeconfig())
}

/// The target has no node, so the test writes the endpoint of the webhook's server. The webhook's condition is false, so
/// it is never called.
fn check_webhook_gate(fleet: &TestFleet, kubeconfig: &Path) -> Result<()> {
    const GATE: &str = "roadstead.dev/awaits-webhook";
    let kubectl = Kubectl::new(kubeconfig);
    kubectl.ok("create namespace shop")?;

    // Without `rollingUpdate`, a StatefulSet creates a deleted pod from its old revision.
    let mut database = workload("StatefulSet", "shop", "db");
    database["spec"]["serviceName"] = "db".into();
    database["spec"]["updateStrategy"] = json!({"type": "RollingUpdate"});
    let web = workload("Deployment", "shop", "web");
    let service = json!({"spec": {"selector": {"app": "injector"}, "ports": [{"port": 443}]}});
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "sidecars"},
        "webhooks": [{
            "name": "inject.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "clientConfig": {"service": {"namespace": "shop", "name": "injector"}},
            "matchConditions": [{"name": "never", "expression": "false"}],
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        }],
    });

    let file = fleet.data().join("shop.json");
    let server = workload("Deployment", "shop", "injector");
    let service = object("v1", "Service", "shop", "injector", service);
    write_list(&file, &[database.clone(), web.clone(), server, service, webhook])?;

    let load = || {
        TransferReport::of(
            fleet.bare_command("cluster").args(["load", "--from"]).arg(&file).arg("--to").arg(kubeconfig),
        )
    };
    let wait_for_gates = |app: &str, gates: &str| {
        let template = "{.items[*].status.phase}:{.items[*].spec.schedulingGates[*].name}";
        let read = || kubectl.ok(&format!("-n shop get pods -l app={app} -o jsonpath={template}"));
        let is_expected = |output: &String| output.trim() == format!("Pending:{gates}");
        Wait::up_to(TIMEOUT).blocking_until("the pod's gates", read, is_expected).map(drop)
    };

    let first = load();
    ensure!(first.as_ref().is_err_and(|error| error.to_string().contains("1 waiting")), "{first:?}");
    apply(&kubectl, &[database, web])?;
    for (app, gates) in [("db", GATE), ("web", GATE), ("injector", "")] {
        wait_for_gates(app, gates)?;
    }
    let held = kubectl.ok("-n shop get deployments,statefulsets -l roadstead.dev/held=gated -o yaml")?;
    ensure!(held.matches(&format!("- name: {GATE}")).count() == 2, "an apply has removed a gate: {held}");

    let endpoints = json!({"addressType": "IPv4", "endpoints": [{"addresses": ["192.0.2.9"]}]});
    let mut slice = object("discovery.k8s.io/v1", "EndpointSlice", "shop", "by-hand", endpoints);
    slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": "injector"});
    apply(&kubectl, &[slice])?;

    load()?.expect("MutatingWebhookConfiguration", "sidecars", "copied")?;
    for app in ["db", "web"] {
        wait_for_gates(app, "")?;
    }
    let held = kubectl.ok("-n shop get deployments,statefulsets -l roadstead.dev/held -o name")?;
    ensure!(held.trim().is_empty(), "still held: {held}");
    Ok(())
}
