//! Tests the node autoscaler's prediction with real admission. `cloud` runs the check that needs no machine.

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

/// Checks that an empty pool counts the daemon's admitted requests, and ignores its own startup taint. It creates no
/// machine, and removes its objects.
pub(crate) fn refuses_a_pod_that_does_not_fit_next_to_an_admitted_daemon(fleet: &TestFleet) -> Result<()> {
    let kubectl = fleet.kubectl();
    create_pool_and_pod(fleet, "[]")?;
    let refusals = "get events --field-selector reason=NotTriggerScaleUp";
    kubectl.wait_for_output(refusals, "Insufficient cpu", TIMEOUT)?;

    kubectl.ok("delete pod large")?;
    kubectl.ok("-n agents delete daemonset agent")?;
    fleet.cli("nodepool delete mixed --cluster demo --org demo --yes").map(drop)
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn one_machine_fits_an_admitted_daemon_despite_a_startup_taint_long() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(grow_from_zero(&fleet))
}

/// `additional_types` is a JSON list of the types that the pool may use besides `small`.
fn create_pool_and_pod(fleet: &TestFleet, additional_types: &str) -> Result<()> {
    let kubectl = fleet.kubectl();
    kubectl.ok_with(&["apply", "-f", "-"], LIMITED_DAEMON)?;
    let create = format!(
        "nodepool create mixed --cluster demo --org demo --machine-type small --max 4 \
         --set additional_machine_types={additional_types} --taint node.cilium.io/agent-not-ready=true:NoExecute"
    );
    fleet.cli(&create)?;
    kubectl.wait_for_output("-n agents get serviceaccount", "default", TIMEOUT)?;
    kubectl.ok_with(&["apply", "-f", "-"], LARGE_POD).map(drop)
}

fn grow_from_zero(fleet: &TestFleet) -> Result<()> {
    let kubectl = fleet.kubectl();
    create_pool_and_pod(fleet, r#"["medium"]"#)?;

    // The test removes the taint in place of Cilium.
    kubectl.wait_for_output("-n agents get pods", "Running", TIMEOUT)?;
    kubectl.ok("taint nodes --all node.cilium.io/agent-not-ready-")?;
    kubectl.wait_for_output("get pod large", "Running", TIMEOUT)?;

    let pool: serde_json::Value =
        serde_json::from_str(&fleet.cli("nodepool get mixed --cluster demo --org demo -o json")?)?;
    let machines = pool["machines"].as_array().into_iter().flatten();
    let types: Vec<&str> = machines.filter_map(|machine| machine["machine_type"].as_str()).collect();
    ensure!(types == ["medium"], "{pool}");
    Ok(())
}
