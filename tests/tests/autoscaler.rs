//! Tests the node autoscaler's prediction with real admission and a `local` machine. Requires root.

use std::time::Duration;

use anyhow::{Result, ensure};
use dev_testkit::{FleetOptions, TestFleet, is_root};

/// A new machine imports images first.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Only admission shows that the daemon requests 500m, so that the pod does not fit on a `small` machine.
const LIMITED_DAEMON: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: agents}
---
apiVersion: v1
kind: LimitRange
metadata: {name: defaults, namespace: agents}
spec:
  limits: [{type: Container, defaultRequest: {cpu: 500m}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, namespace: agents}
spec:
  selector: {matchLabels: {app: agent}}
  template:
    metadata: {labels: {app: agent}}
    spec:
      nodeSelector: {roadstead.dev/node-pool: mixed}
      terminationGracePeriodSeconds: 1
      tolerations: [{operator: Exists}]
      containers: [{name: demo, image: "roadstead.local/demo:1"}]
"#;

const LARGE_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: large}
spec:
  nodeSelector: {roadstead.dev/node-pool: mixed}
  terminationGracePeriodSeconds: 1
  containers: [{name: demo, image: "roadstead.local/demo:1", resources: {requests: {cpu: 700m}}}]
"#;

#[test]
fn one_machine_fits_an_admitted_daemon_despite_a_startup_taint() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(grow_from_zero(&fleet))
}

fn grow_from_zero(fleet: &TestFleet) -> Result<()> {
    let kubectl = fleet.kubectl();
    let run = |line: &str| fleet.roadstead(&line.split(' ').collect::<Vec<_>>());
    kubectl.ok_with(&["apply", "-f", "-"], LIMITED_DAEMON)?;
    run("nodepool create mixed --cluster demo --org demo --machine-type small --max 4 \
         --set additional_machine_types=[\"medium\"] --taint node.cilium.io/agent-not-ready=true:NoExecute")?;
    kubectl.wait_for_output("-n agents get serviceaccount", "default", TIMEOUT)?;
    kubectl.ok_with(&["apply", "-f", "-"], LARGE_POD)?;

    // The test removes the taint in place of Cilium.
    kubectl.wait_for_output("-n agents get pods", "Running", TIMEOUT)?;
    kubectl.ok("taint nodes --all node.cilium.io/agent-not-ready-")?;
    kubectl.wait_for_output("get pod large", "Running", TIMEOUT)?;

    let pool: serde_json::Value =
        serde_json::from_str(&run("nodepool get mixed --cluster demo --org demo -o json")?)?;
    let machines = pool["machines"].as_array().into_iter().flatten();
    let types: Vec<&str> = machines.filter_map(|machine| machine["machine_type"].as_str()).collect();
    ensure!(types == ["medium"], "{pool}");
    Ok(())
}
