//! Tests the life of an add-on with the CLI and kubectl.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use dev_testkit::{FleetOptions, Kubectl, TestFleet, WebhookServer, stdout_of};
use fleet_model::dry_run::DryRun;
use serde_json::{Value, json};

/// Returns the manifest at `/1` or `/2`. Each has a ConfigMap that the other lacks.
fn manifest(path: &str) -> Value {
    let version = path.trim_start_matches('/');
    let config_map = |name: &str| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "hello"},
            "data": {"version": version}})
    };
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "hello"}});
    json!({"kind": "List", "items": [config_map("both"), config_map(&format!("only-{version}")), namespace]})
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn an_addon_is_installed_upgraded_and_removed() -> Result<()> {
    let server = WebhookServer::start("127.0.0.1:0".parse()?, &["127.0.0.1"], |path, _| manifest(path))?;
    let extra_args = vec!["--egress-allow".to_owned(), server.address.to_string()];
    let fleet = TestFleet::start(FleetOptions { extra_args, ..FleetOptions::default() })?;
    let run = |line: &str| fleet.cli(line);
    let file = fleet.data().join("addon.json");
    let mut manifests = Vec::new();
    for version in ["1", "2"] {
        std::fs::write(&file, manifest(version).to_string())?;
        let digest = String::from_utf8(Command::new("sha256sum").arg(&file).output()?.stdout)?;
        let url = format!("https://{}/{version}", server.address);
        manifests
            .push(json!({"version": version, "url": url, "sha256": digest.get(..64).context("no digest")?}));
    }
    let ca_pem = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(&server.ca_base64)?)?;
    let entry = json!({"name": "hello", "default_version": "1", "manifests": manifests, "ca_pem": ca_pem});
    std::fs::write(&file, entry.to_string())?;
    run(&format!("fleet addon set {}", file.display()))?;
    let kubectl = fleet.kubectl();
    let list = "-n hello get configmaps -l roadstead.dev/addon -o jsonpath=<{.items[*].metadata.name}>";

    let installed = run("addon install hello --cluster demo")?;
    ensure!(installed.contains("healthy"), "{installed}");
    ensure!(kubectl.ok(list)? == "<both only-1>");

    run("addon upgrade hello --cluster demo --version 2")?;
    ensure!(kubectl.ok(list)? == "<both only-2>");
    kubectl.ok("-n hello delete configmap both")?;
    let damaged = run("addon list --cluster demo")?;
    ensure!(damaged.contains("ConfigMap both is missing"), "{damaged}");

    // The deleted ConfigMap and the namespace are not among the objects that the removal takes.
    let demo = "demo".parse()?;
    let removal = DryRun::DeleteAddon { name: "hello".to_owned() };
    let impact = tokio::runtime::Runtime::new()?
        .block_on(async { anyhow::Ok(fleet.client()?.dry_run(&demo, &demo, &removal).await?) })?;
    ensure!(impact.messages[1] == "1 object will be deleted: ConfigMap only-2.", "{impact:?}");

    run("addon uninstall hello --cluster demo --yes")?;
    kubectl.wait_for_output(list, "<>", Duration::from_secs(120))?;
    kubectl.ok("get namespace hello")?;

    run("addon install traefik --cluster demo --version 3.7.1-ingress")?;
    kubectl.ok("get ingressclass traefik").map(drop)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_new_cluster_gets_its_pool_and_kubeconfig_although_its_addon_fails_to_download() -> Result<()> {
    let server = WebhookServer::start("127.0.0.1:0".parse()?, &["127.0.0.1"], |path, _| manifest(path))?;
    let extra_args = vec!["--egress-allow".to_owned(), server.address.to_string()];
    let fleet = TestFleet::start(FleetOptions { extra_args, ..FleetOptions::default() })?;

    // The manifest does not have this digest.
    let url = format!("https://{}/1", server.address);
    let manifests = json!([{"version": "1", "url": url, "sha256": "0".repeat(64)}]);
    let ca_pem = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(&server.ca_base64)?)?;
    let entry = json!({"name": "hello", "default_version": "1", "manifests": manifests, "ca_pem": ca_pem});
    let file = fleet.data().join("addon.json");
    std::fs::write(&file, entry.to_string())?;
    fleet.cli(&format!("fleet addon set {}", file.display()))?;

    let kubeconfig = fleet.data().join("shop.kubeconfig");
    let mut create = fleet.command("cluster");
    create.args("create shop --org demo --addon hello --nodes 0 --connect".split(' '));
    create.env("KUBECONFIG", &kubeconfig).env("ROADSTEAD_CONFIG", fleet.data().join("client"));
    let output = create.output()?;

    let error = String::from_utf8(output.stderr)?;
    ensure!(output.status.code() == Some(1), "{error}");
    for expected in [
        "cluster shop was created, but its add-on hello failed",
        "failed to download",
        "`roadstead addon install hello --cluster shop --org demo`",
    ] {
        ensure!(error.contains(expected), "{error}");
    }

    let pools = fleet.cli("nodepool list --cluster shop --org demo")?;
    ensure!(pools.contains("workers"), "{pools}; {error}");
    ensure!(std::fs::read_to_string(&kubeconfig).context(error)?.contains("shop"));
    Ok(())
}

/// Writes the `traefik` on PATH to the file `$1`, as the image that the add-on names. conda-forge's build
/// needs the dynamic loader, but no library.
const BUILD_IMAGE: &str = r#"
tar --dereference -C "$(dirname "$(command -v traefik)")" -cf layer traefik -C / lib64/ld-linux-x86-64.so.2
printf '{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/traefik"]},
  "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$(sha256sum layer | cut -c-64)" >config
echo '[{"Config": "config", "RepoTags": ["docker.io/library/traefik:v3.7.1"], "Layers": ["layer"]}]' >manifest.json
tar -cf image manifest.json config layer
mv image "$1"
"#;

/// Gives the guide the programs under test. curl retries, because a reader takes a moment between commands.
const GUIDE_FUNCTIONS: &str = r#"
roadstead() { "$ROADSTEAD" "$@"; }
kubectl() { command "$KUBECTL" "$@"; }
curl() { command curl --fail --no-progress-meter --retry 60 --retry-delay 1 --retry-all-errors "$@"; }
"#;

#[test]
#[ignore = "needs root on x86-64, and traefik 3.7.1 on PATH; see docs/contributing/testing.md"]
fn the_guide_publishes_an_app_with_https() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { nodes: 1, ..FleetOptions::default() })?;
    let directory = tempfile::tempdir_in(fleet.data())?;
    let mut build = Command::new("sh");
    build.args(["-ec", BUILD_IMAGE, "sh"]).arg(fleet.data().join("nodes/node-1/images/traefik.tar"));
    ensure!(build.current_dir(directory.path()).status()?.success(), "failed to build the image");

    // Let's Encrypt needs the internet, so this follows the steps for a self-signed certificate.
    let guide = include_str!("../../docs/guides/publish-an-app.md");
    let blocks = guide.split("```sh\n").skip(1).filter_map(|block| block.split("```").next());
    let steps: String = blocks.filter(|block| !block.contains("cert-manager")).collect();
    let script = format!("{GUIDE_FUNCTIONS}{}", steps.replace("--cluster shop", "--cluster demo"));

    let mut shell = Command::new("sh");
    shell.arg("-ec").arg(script).current_dir(directory.path());
    shell.env("HOME", directory.path()).env_remove("XDG_CONFIG_HOME").env("no_proxy", "*");
    shell.env("ROADSTEAD", fleet.binary().canonicalize()?).env("ROADSTEAD_DATA", fleet.data());
    shell.env("KUBECTL", Kubectl::program()).env("KUBECONFIG", fleet.demo_kubeconfig());
    let output = fleet.with_diagnostics(stdout_of(&mut shell))?;

    // The application responds with its pod's name.
    ensure!(output.lines().last().is_some_and(|line| line.starts_with("web-")), "{output}");
    Ok(())
}
