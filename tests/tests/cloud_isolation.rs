//! Tests that a pod on a `local` machine reaches neither another cluster nor the host's services.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, TestFleet, is_root};

/// A new machine imports images before its first pod starts.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Serves HTTP on all addresses of the host, and returns the port.
fn serve_on_host() -> Result<u16> {
    let listener = TcpListener::bind("0.0.0.0:0")?;
    let port = listener.local_addr()?.port();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            if stream.read(&mut [0; 1024]).is_ok_and(|length| length > 0) {
                let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nweb-host");
            }
        }
    });
    Ok(port)
}

/// Starts a web server behind a load balancer. Returns its node port's address, and the load balancer's IP address.
fn deploy(kubectl: &Kubectl) -> Result<(String, String)> {
    kubectl.ok("create deployment web --image=roadstead.local/demo:1")?;
    kubectl.ok("expose deployment web --type=LoadBalancer --port=80 --target-port=8080")?;
    kubectl.ok("rollout status deployment/web --timeout=180s")?;
    let node = kubectl.ok("get pods -o jsonpath={.items[0].status.hostIP}")?;
    let port = kubectl.ok("get service web -o jsonpath={.spec.ports[0].nodePort}")?;
    let ingress = "get service web -o jsonpath={.status.loadBalancer.ingress[0].ip}";
    let balancer = kubectl.wait_for_output(ingress, "198.19.", TIMEOUT)?;
    Ok((format!("{}:{}", node.trim(), port.trim()), balancer.trim().to_owned()))
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_pod_reaches_neither_another_cluster_nor_the_host() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let allowed_port = serve_on_host()?;
    let closed_port = serve_on_host()?;
    let extra_args = vec!["--local-machines-host-port".to_owned(), allowed_port.to_string()];
    let fleet = TestFleet::start(FleetOptions { nodes: 1, extra_args, ..FleetOptions::default() })?;
    fleet.with_diagnostics(check(&fleet, allowed_port, closed_port))
}

fn check(fleet: &TestFleet, allowed_port: u16, closed_port: u16) -> Result<()> {
    let run = |line: &str| fleet.cli(line);
    run("cluster create blue --org demo")?;
    run("nodepool create workers --cluster blue --org demo --size 1")?;
    let kubeconfig = fleet.data().join("blue.kubeconfig");
    std::fs::write(&kubeconfig, run("cluster kubeconfig blue --org demo --certificate")?)?;
    let demo = fleet.kubectl();
    let blue = Kubectl::new(&kubeconfig);
    let ((demo_node, demo_balancer), (blue_node, _)) = (deploy(&demo)?, deploy(&blue)?);
    let host = format!("{}.1", blue_node.rsplit_once('.').context("the node has no IPv4 address")?.0);

    let get = |target: &str| format!("exec deployment/web -- timeout 1 wget -qO- http://{target}");
    for (from, target) in [
        (&demo, demo_node.clone()),
        (&blue, blue_node.clone()),
        (&blue, demo_balancer.clone()),
        (&blue, format!("{host}:{allowed_port}")),
    ] {
        from.wait_for_output(&get(&target), "web-", TIMEOUT)?;
    }
    for (from, target) in [
        (&demo, blue_node),
        (&blue, demo_node),
        (&blue, format!("{host}:{closed_port}")),
        (&blue, format!("{demo_balancer}:{closed_port}")),
    ] {
        ensure!(!from.run(&get(&target))?.success, "{target} is reachable");
    }
    Ok(())
}
