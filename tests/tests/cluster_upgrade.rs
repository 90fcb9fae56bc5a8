//! Tests a rehearsal, an upgrade and a rollback with the CLI and kubectl.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, Kubectl, TestFleet};
use serde_json::{Value, json};

/// Writes an object, and reads it and the discovery document, which depends on the version.
async fn write_and_read(client: &ApiClient) -> Result<()> {
    const PATH: &str = "/api/v1/namespaces/default/configmaps";
    let created = client.create(PATH, &json!({"metadata": {"generateName": "load-"}})).await?;
    client.get(&format!("{PATH}/{}", created["metadata"]["name"].as_str().context("no name")?)).await?;
    client.get("/apis").await.map(drop)
}

/// Runs the command `line` with requests before, during and after it, and prints its duration. Fails if a request does.
fn run_under_load(fleet: &TestFleet, kubeconfig: &Kubeconfig, line: &str) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = ApiClient::new(kubeconfig)?;
    runtime.block_on(write_and_read(&client))?;
    std::thread::scope(|scope| -> Result<()> {
        let command = scope.spawn(|| {
            let started = Instant::now();
            fleet.cli(line).map(|_| started.elapsed())
        });
        let mut rounds = 0_u32;
        while !command.is_finished() {
            runtime.block_on(write_and_read(&client)).with_context(|| format!("during `{line}`"))?;
            rounds += 1;
            std::thread::sleep(Duration::from_millis(5));
        }
        let elapsed = command.join().ok().context("the command's thread has panicked")??;
        println!("`{line}` took {:.2} s, during {rounds} rounds of requests", elapsed.as_secs_f64());
        Ok(())
    })?;
    runtime.block_on(write_and_read(&client))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_cluster_is_rehearsed_upgraded_and_rolled_back() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    let run = |line: &str| fleet.cli(line);
    run("cluster create old --kubernetes-version 1.35")?;
    let path = fleet.data().join("old.kubeconfig");
    std::fs::write(&path, run("cluster kubeconfig old --certificate")?)?;
    let kubectl = Kubectl::new(&path);
    let create_node = |name: &str, version: &str, follows: &str| {
        let node = json!({"apiVersion": "v1", "kind": "Node", "status": {"nodeInfo": {"kubeletVersion": version}},
            "metadata": {"name": name, "annotations": {"roadstead.dev/follows-cluster-version": follows}}});
        kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &node.to_string())
    };
    let expect_minor = |minor: &str| -> Result<()> {
        let version: Value = serde_json::from_str(&kubectl.ok("get --raw /version")?)?;
        ensure!(version["emulationMinor"] == minor, "{version}");
        let node: Value = serde_json::from_str(&kubectl.ok("get --raw /api/v1/nodes/agent")?)?;
        ensure!(node["status"]["nodeInfo"]["kubeletVersion"] == format!("v1.{minor}.0"), "{node}");
        Ok(())
    };
    create_node("agent", "v1.35.0", "true")?;

    run("cluster upgrade old --rehearse")?;
    let clusters = run("cluster list")?;
    let is_upgraded_fork = |line: &str| line.starts_with("old-rehearsal-") && line.contains("v1.36.0");
    ensure!(clusters.lines().any(is_upgraded_fork), "{clusters}");
    expect_minor("35")?;

    let kubeconfig = Kubeconfig::read(&path)?;
    run_under_load(&fleet, &kubeconfig, "cluster upgrade old --to 1.36 --yes")?;
    expect_minor("36")?;

    create_node("stock", "v1.36.2", "false")?;
    let refusal = format!("{:#}", run("cluster rollback old").err().context("the rollback was accepted")?);
    ensure!(refusal.contains("newer than v1.35.0 on stock"), "{refusal}");
    run_under_load(&fleet, &kubeconfig, "cluster rollback old --force")?;
    expect_minor("35")
}

const OBJECTS_OF_37: &str = "
{apiVersion: storagemigration.k8s.io/v1, kind: StorageVersionMigration, metadata: {name: roles},
 spec: {resource: {group: rbac.authorization.k8s.io, resource: roles}}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceTaintRule, metadata: {name: repair},
 spec: {deviceSelector: {}, taint: {key: repair, effect: None}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}},
 template: {metadata: {labels: {app: web}}, spec: {containers: [{name: a, image: a}],
 volumes: [{name: v, projected: {sources: [{clusterTrustBundle: {name: a, path: a}}]}}]}}}}
";

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_rollback_from_37_names_what_it_would_hide() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { cells: 3, ..FleetOptions::default() })?;
    let kubectl = fleet.kubectl();
    let kubeconfig = fleet.kubeconfig()?;
    let wait_for =
        |args: &str, expected: &str| kubectl.wait_for_output(args, expected, Duration::from_secs(60));

    // The bundle that the cluster publishes by itself does not prevent a rollback.
    run_under_load(&fleet, &kubeconfig, "cluster upgrade demo --to 1.37 --yes")?;
    wait_for("get clustertrustbundles", "kubernetes.io/kube-apiserver-serving")?;
    run_under_load(&fleet, &kubeconfig, "cluster rollback demo")?;
    run_under_load(&fleet, &kubeconfig, "cluster upgrade demo --to 1.37 --yes")?;

    kubectl.ok_with(&["create", "-f", "-"], &format!("---{OBJECTS_OF_37}"))?;
    wait_for("get storageversionmigrations", "Succeeded")?;
    wait_for("get devicetaintrules -o json", "0 pods would be evicted")?;
    let refusal =
        fleet.roadstead(&["cluster", "rollback", "demo"]).err().context("the rollback was accepted")?;
    let refusal = format!("{refusal:#}");
    for expected in ["has 1: roles", "has 1: repair", "trust bundles, used by the deployments default/web"] {
        ensure!(refusal.contains(expected), "{refusal}");
    }

    run_under_load(&fleet, &kubeconfig, "cluster rollback demo --force")?;
    ensure!(!kubectl.run("get devicetaintrule repair")?.success);
    kubectl.ok("rollout restart deployment web")?;
    wait_for("get replicasets -o jsonpath={.items[*]..clusterTrustBundle.name}", "a a")?;

    run_under_load(&fleet, &kubeconfig, "cluster upgrade demo --to 1.37 --yes")?;
    kubectl.ok("get devicetaintrule repair")?;
    ensure!(kubectl.ok("get deployment web -o yaml")?.contains("clusterTrustBundle"));
    Ok(())
}
