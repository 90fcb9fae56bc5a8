//! Tests `cluster import` and `cluster export`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, command_with_death_signal, free_port, spawn_child};
use nix::sys::signal::Signal;
use serde_json::json;

/// Fills the cluster of `source`, imports it into a new cluster, and imports the export of that again.
fn check_transfer(fleet: &TestFleet, source: &Path) -> Result<()> {
    let run = |line: &str| fleet.cli(line);
    let from = Kubectl::new(source);
    from.ok("create namespace shop")?;
    from.ok("-n shop create service clusterip web --tcp=80")?;
    let uid = from.ok("-n shop get service web -o jsonpath={.metadata.uid}")?;
    let owner = json!({"apiVersion": "v1", "kind": "Service", "name": "web", "uid": uid});
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "old-machine"}},
        {"apiVersion": "v1", "kind": "ConfigMap", "data": {"debug": "no"},
            "metadata": {"name": "settings", "namespace": "shop", "ownerReferences": [owner]}},
    ]});
    from.ok_with(&["create", "--validate=false", "-f", "-"], &objects.to_string())?;

    run("cluster create copy")?;
    let kubeconfig = fleet.data().join("copy.kubeconfig");
    let export = fleet.data().join("export.yaml");
    std::fs::write(&kubeconfig, run("cluster kubeconfig copy --certificate")?)?;
    let to = Kubectl::new(&kubeconfig);
    let check_copy = || -> Result<()> {
        let uid = to.ok("-n shop get service web -o jsonpath={.metadata.uid}")?;
        let actual = to.ok(
            "-n shop get configmap settings -o jsonpath={.data.debug},{.metadata.ownerReferences[0].uid}",
        )?;
        ensure!(actual == format!("no,{uid}"), "{actual}");
        Ok(())
    };
    let report = run(&format!("cluster import copy --from {}", source.display()))?;
    ensure!(report.lines().any(|line| line.contains("old-machine") && line.contains("skipped")), "{report}");
    check_copy()?;

    run(&format!("cluster export copy --to {}", export.display()))?;
    to.ok("-n shop delete configmap settings")?;
    run(&format!("cluster import copy --from {}", export.display()))?;
    check_copy()
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn objects_are_copied_between_clusters_and_files() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    check_transfer(&fleet, &fleet.demo_kubeconfig())
}

/// A server that runs until it is dropped.
struct StockServer(Child);

impl StockServer {
    fn start(directory: &Path, program: &str, args: &str) -> Result<StockServer> {
        let mut command = command_with_death_signal(program, Signal::SIGKILL);
        command.args(args.split_whitespace()).current_dir(directory).stdout(Stdio::null());
        Ok(StockServer(spawn_child(command)?))
    }
}

impl Drop for StockServer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
#[ignore = "needs etcd and kube-apiserver on PATH; see CONTRIBUTING.md"]
fn objects_are_imported_from_a_stock_api_server() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (etcd, peer, api): (SocketAddr, SocketAddr, SocketAddr) = (free_port()?, free_port()?, free_port()?);
    let key = std::process::Command::new("openssl").args(["genrsa", "2048"]).output()?.stdout;
    std::fs::write(dir.path().join("key"), key)?;
    std::fs::write(dir.path().join("tokens"), "test,admin,admin,system:masters\n")?;

    let args = format!(
        "--listen-client-urls=http://{etcd} --advertise-client-urls=http://{etcd} --listen-peer-urls=http://{peer}"
    );
    let _etcd = StockServer::start(dir.path(), "etcd", &args)?;

    let args = format!(
        "--etcd-servers=http://{etcd} --cert-dir=certs --bind-address=127.0.0.1 --secure-port={} \
         --advertise-address=192.0.2.10 --service-cluster-ip-range=10.200.0.0/16 --token-auth-file=tokens \
         --authorization-mode=RBAC --service-account-key-file=key --service-account-signing-key-file=key \
         --service-account-issuer=https://kubernetes.default.svc",
        api.port()
    );
    let _api_server = StockServer::start(dir.path(), "kube-apiserver", &args)?;

    let cluster = json!({"server": format!("https://{api}"), "tls-server-name": "kubernetes",
        "certificate-authority": "certs/apiserver.crt"});
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "stock",
        "contexts": [{"name": "stock", "context": {"cluster": "stock", "user": "admin"}}],
        "clusters": [{"name": "stock", "cluster": cluster}], "users": [{"name": "admin", "user": {"token": "test"}}],
    });
    let path = dir.path().join("kubeconfig");
    std::fs::write(&path, kubeconfig.to_string())?;

    Kubectl::new(&path).wait_for_output("get --raw /readyz", "ok", Duration::from_secs(180))?;
    check_transfer(&TestFleet::start(FleetOptions::default())?, &path)
}
