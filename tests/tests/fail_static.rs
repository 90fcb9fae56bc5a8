//! Checks that clusters keep working while the manager is down.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, TestFleet, command_with_death_signal};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::json;

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn cell_and_gateway_serve_without_a_manager() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    fleet.kubectl().ok("create configmap before")?;
    fleet.stop()?;
    // Start the cell and the gateway as `up` does, but no manager.
    let _cell = start(&fleet, "cell", "cells/cell-1/cell.yaml")?;
    let _gateway = start(&fleet, "gateway", "gateway/gateway.yaml")?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let api = ApiClient::new(&fleet.kubeconfig()?)?;
        let path = "/api/v1/namespaces/default/configmaps";
        let is_served = async || Ok(api.call(Method::GET, &format!("{path}/before"), None).await?.0 == 200);
        Wait::up_to(Duration::from_secs(20)).until_true("a response without a manager", is_served).await?;
        api.create(path, &json!({"metadata": {"name": "without-a-manager"}})).await?;
        anyhow::Ok(())
    })?;
    Ok(())
}

fn start(fleet: &TestFleet, verb: &str, config: &str) -> Result<ChildGuard> {
    let program = fleet.bare_command(verb).get_program().to_owned();
    let mut command = command_with_death_signal(program, Signal::SIGTERM);
    command
        .args([verb, "run", "--supervised", "--config"])
        .arg(fleet.data().join(config))
        .stdout(Stdio::piped());
    let mut child = dev_testkit::spawn_child(command).with_context(|| format!("failed to start {verb}"))?;
    let stdout = child.stdout.take().context("no output")?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    let running = ChildGuard(child);
    ensure!(
        serde_json::from_str::<serde_json::Value>(&line).is_ok(),
        "{verb} printed {line:?} instead of its ready line"
    );
    Ok(running)
}
