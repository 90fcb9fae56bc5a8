//! Runs the programs in `tests/clients` against the real binary. They use kube-rs, kopf, lightkube, fabric8 and
//! the official Python and JavaScript clients, unmodified from their registries.
//!
//! Requires the tools that `cargo xtask test` installs. As root, the cluster has a node, and the scripts also
//! run commands in a pod.
//!
//! Not here: client-go, which other tests use through kubectl and Helm, and the details of the server's responses
//! (`custom_resources`, `streams`).

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, command_with_death_signal, is_root, output_of, tool};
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
    command: [sh, -c, "echo ready; exec nc -ll -p 9000 -e cat"]
"#;

#[test]
fn official_clients_work_unmodified() -> Result<()> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let packages = scripts.join("node/node_modules/@kubernetes/client-node");
    ensure!(packages.exists(), "{} is missing; run `cargo xtask packages`", packages.display());
    let python = tool("kubernetes", "python")?;
    let fleet = TestFleet::start(FleetOptions { nodes: u8::from(is_root()), ..FleetOptions::default() })?;
    let pod = start_pod(&fleet)?;
    let outcome = [(python.clone(), "python/journey.py"), (PathBuf::from("node"), "node/journey.mjs")]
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
    let outcome = outcome
        .and_then(|()| clients_without_a_server_name(&fleet, &scripts, &python, pod))
        .and_then(|()| curl_reaches_a_cluster_or_gets_an_explanation(&fleet))
        .and_then(|()| rs256_tokens_authenticate(&fleet));
    fleet.with_diagnostics(outcome)
}

/// Runs the clients that ignore the kubeconfig's `tls-server-name`.
fn clients_without_a_server_name(
    fleet: &TestFleet,
    scripts: &Path,
    python: &Path,
    pod: Option<&OsStr>,
) -> Result<()> {
    let run = |mut command: Command, script: &str| {
        command.arg(scripts.join(script)).args(pod).env("KUBECONFIG", fleet.demo_kubeconfig());
        run_script(command).with_context(|| script.to_owned())
    };
    run(command_with_death_signal(python, Signal::SIGKILL), "python/subprotocols.py")?;
    run(command_with_death_signal(tool("operators", "python")?, Signal::SIGKILL), "python/operators.py")?;
    for version in ["6.7", "7.6"] {
        let mut java = command_with_death_signal("java", Signal::SIGKILL);
        // The optimizing compiler only slows down a program this short.
        java.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(tool("fabric8", version)?.join("*"));
        run(java, "java/Journey.java").with_context(|| format!("fabric8 {version}"))?;
    }
    Ok(())
}

fn curl_reaches_a_cluster_or_gets_an_explanation(fleet: &TestFleet) -> Result<()> {
    for (address, expected) in
        [(fleet.kubeconfig()?.address, "gitVersion"), (fleet.gateway, "no TLS server name")]
    {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--insecure", &format!("https://{address}/version")]);
        let output = output_of(curl)?;
        ensure!(String::from_utf8_lossy(&output.stdout).contains(expected), "{address}: {output:?}");
    }
    Ok(())
}

fn rs256_tokens_authenticate(fleet: &TestFleet) -> Result<()> {
    fleet.roadstead(&["cluster", "create", "rsa", "--org", "demo", "--token-algorithm", "RS256"])?;
    let path = fleet.data().join("rsa.kubeconfig");
    std::fs::write(
        &path,
        fleet.roadstead(&["cluster", "kubeconfig", "--certificate", "rsa", "--org", "demo"])?,
    )?;
    let kubectl = Kubectl::new(&path);
    let keys = kubectl.ok("get --raw /openid/v1/jwks")?;
    ensure!(keys.contains("RS256"), "{keys}");
    kubectl.ok("create serviceaccount robot")?;
    let review = serde_json::json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": kubectl.ok("create token robot")?.trim()},
    });
    let args = ["create", "--validate=false", "-o", "json", "-f", "-"];
    let reviewed = kubectl.ok_with(&args, &review.to_string())?;
    ensure!(reviewed.contains("system:serviceaccount:default:robot"), "{reviewed}");
    Ok(())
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
