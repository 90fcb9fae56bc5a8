//! Runs the programs in `tests/clients` against the real binary. They use kube-rs and the official Python and
//! JavaScript clients, unmodified from their registries.
//!
//! Requires the tools that `cargo xtask test` installs. As root, the cluster has a node, and the scripts also
//! run commands in a pod.
//!
//! Not here: kubectl, which most other tests use, and the details of the server's responses
//! (`custom_resources`, `streams`).

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, TestFleet, command_with_death_signal, is_root, output_of, tool};
use kube::config::Kubeconfig;
use nix::sys::signal::Signal;

#[path = "../clients/rust/journey.rs"]
mod journey;

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: box}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: roadstead.local/demo:1
    command: [sh, -c, "echo ready; exec sleep 3600"]
"#;

#[test]
fn official_clients_work_unmodified() -> Result<()> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let packages = scripts.join("node/node_modules/@kubernetes/client-node");
    ensure!(packages.exists(), "{} is missing; run `cargo xtask packages`", packages.display());
    let python = tool("kubernetes", "python")?;
    let fleet = TestFleet::start(FleetOptions { nodes: u8::from(is_root()), ..FleetOptions::default() })?;
    let pod = start_pod(&fleet)?;
    let outcome = [(python, "python/journey.py"), (PathBuf::from("node"), "node/journey.mjs")]
        .into_iter()
        .try_for_each(|(program, script)| {
            let mut journey = command_with_death_signal(program, Signal::SIGKILL);
            journey.arg(scripts.join(script)).args(pod).env("KUBECONFIG", fleet.demo_kubeconfig());
            run_script(journey).with_context(|| script.to_owned())
        });
    let outcome = outcome.and_then(|()| {
        let kubeconfig = Kubeconfig::read_from(fleet.demo_kubeconfig())?;
        let journey = journey::run(kubeconfig, pod.and_then(OsStr::to_str));
        tokio::runtime::Runtime::new()?.block_on(journey).context("kube-rs")
    });
    fleet.with_diagnostics(outcome)
}

/// Starts a pod for exec and returns its name, or `None` without root.
fn start_pod(fleet: &TestFleet) -> Result<Option<&'static OsStr>> {
    if !is_root() {
        eprintln!("SKIPPED: exec in a pod needs a node, which needs root");
        return Ok(None);
    }
    let kubectl = fleet.kubectl();
    kubectl.ok_with(&["apply", "-f", "-"], POD)?;
    kubectl.wait_for_output("logs box", "ready", Duration::from_secs(60))?;
    Ok(Some(OsStr::new("box")))
}

/// Runs a script that prints each step. Its last line must be `done`, so that an early exit fails the test.
fn run_script(journey: Command) -> Result<()> {
    let finished = output_of(journey).context("failed to start the script")?;
    let output = String::from_utf8_lossy(&finished.stdout);
    println!("{output}");
    ensure!(
        finished.status.success() && output.lines().last() == Some("done"),
        "{output}{}",
        String::from_utf8_lossy(&finished.stderr)
    );
    Ok(())
}
