//! Runs the programs in `tests/clients` against the real binary. They use kube-rs, kopf, lightkube, fabric8 and
//! the official Python and JavaScript clients, unmodified from their registries.
//!
//! Not here: client-go, which other tests use through kubectl and Helm, and the details of the server's responses
//! (`custom_resources`, `streams`).

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, Scenarios, TestFleet, command_with_death_signal, output_of, tool};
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
#[ignore = "needs root and the clients of other languages; run `cargo xtask test --system`"]
fn official_clients_work_unmodified() -> Result<()> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let packages = scripts.join("node/node_modules/@kubernetes/client-node");
    ensure!(packages.exists(), "{} is missing; run `cargo xtask packages`", packages.display());
    let python = tool("kubernetes", "python")?;
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let pod = start_pod(&fleet)?;
    let run = |mut command: Command, script: &str| {
        command.arg(scripts.join(script)).arg(pod).env("KUBECONFIG", fleet.demo_kubeconfig());
        run_script(command)
    };

    let scenarios = Scenarios::from_env();
    scenarios.run("python", || run(interpreter(&python), "python/journey.py"));
    scenarios.run("javascript", || run(interpreter("node"), "node/journey.mjs"));
    scenarios.run("kube-rs", || {
        let kubeconfig = Kubeconfig::read_from(fleet.demo_kubeconfig())?;
        tokio::runtime::Runtime::new()?.block_on(journey::run(kubeconfig, pod))
    });

    // These clients ignore the kubeconfig's `tls-server-name`.
    scenarios.run("subprotocols", || run(interpreter(&python), "python/subprotocols.py"));
    scenarios.run("operators", || run(interpreter(tool("operators", "python")?), "python/operators.py"));
    scenarios.run("curl", || curl_reaches_a_cluster_or_gets_an_explanation(&fleet));
    scenarios.run("rs256_tokens", || rs256_tokens_authenticate(&fleet));
    fleet.with_diagnostics(scenarios.finish())
}

#[test]
#[ignore = "needs root and fabric8; run `cargo xtask test --long`"]
fn the_java_client_works_unmodified() -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/java/Journey.java");
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let pod = start_pod(&fleet)?;

    for version in ["6.7", "7.6"] {
        let jars = tool("fabric8", version).ok().context("`cargo xtask test --long` installs fabric8")?;
        let mut java = interpreter("java");
        // The optimizing compiler only slows down a program this short.
        java.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(jars.join("*"));
        java.arg(&script).arg(pod).env("KUBECONFIG", fleet.demo_kubeconfig());
        fleet.with_diagnostics(run_script(java).with_context(|| format!("fabric8 {version}")))?;
    }
    Ok(())
}

fn interpreter(program: impl AsRef<OsStr>) -> Command {
    command_with_death_signal(program, Signal::SIGKILL)
}

fn curl_reaches_a_cluster_or_gets_an_explanation(fleet: &TestFleet) -> Result<()> {
    let kubeconfig = fleet.kubeconfig()?;
    let ca_file = fleet.data().join("demo-ca.pem").display().to_string();
    std::fs::write(&ca_file, &kubeconfig.ca_pem)?;

    // No CA vouches for the gateway's explanation. Only clients that skip the verification can read it.
    for (address, trust, expected) in [
        (kubeconfig.address, ["--cacert", &ca_file].as_slice(), "gitVersion"),
        (fleet.gateway, ["--insecure"].as_slice(), "no TLS server name"),
    ] {
        let mut curl = Command::new("curl");
        curl.args(trust).args(["--silent", &format!("https://{address}/version")]);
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

/// Starts a pod for exec and returns its name.
fn start_pod(fleet: &TestFleet) -> Result<&'static str> {
    let kubectl = fleet.kubectl();
    kubectl.ok_with(&["apply", "-f", "-"], POD)?;
    kubectl.wait_for_output("logs box", "ready", Duration::from_secs(60))?;
    Ok("box")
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
