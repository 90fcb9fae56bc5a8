//! Tests the network of two real nodes with kubectl. Each component's own tests cover packet handling. These
//! tests cover the path from the API to the kernel.

mod admin;
mod ca_rotation;
mod custom;
mod dual_stack;

use std::process::Command;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, Kubectl, Scenarios, TestFleet, is_root};
use serde_json::{Value, json};

use super::{WAIT_TIMEOUT, wait_until};

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn services_dns_and_policies_work_between_two_nodes() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let fleet = TestFleet::start(FleetOptions { nodes: 2, ..FleetOptions::default() })?;
    fleet.with_diagnostics(run_scenarios(&fleet, &fleet.kubectl()))
}

fn run_scenarios(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let scenarios = Scenarios::from_env();
    // Do this first, because the nodes take a while to report it as unreachable.
    if scenarios.is_selected("silent_node") {
        add_silent_node(kubectl)?;
    }

    scenarios.run_required("services", || services_and_host_ports_work(fleet, kubectl))?;
    scenarios.run("well_known_names", || well_known_names_work(fleet, kubectl));
    scenarios.run("dns", || dns_follows_its_config_map(kubectl));
    scenarios.run("policies", || policies_are_enforced(fleet, kubectl));
    scenarios.run("admin_policies", || admin::enforced_while_crds_exist(fleet, kubectl));
    scenarios.run("silent_node", || the_silent_node_is_reported(fleet, kubectl));

    scenarios.run("ca_rotation", || {
        // A failed scenario may have left these. A rotation waits for every node.
        kubectl.ok("delete node silent --ignore-not-found")?;
        kubectl.ok("delete networkpolicies,crds --all")?;
        ca_rotation::interrupts_nothing(fleet, kubectl)
    });

    scenarios.run_required("pod_deletion", || {
        kubectl.ok("delete pod web")?;
        wait_for_no_trace(fleet, &["bwp", "CNI-DN"])
    })?;
    scenarios.run("custom_components", || custom::built_in_components_can_be_replaced(fleet, kubectl));
    scenarios.finish()
}

const LOOK_UP_KUBE_DNS: &str = "exec client -- nslookup -type=a kube-dns.kube-system.svc.cluster.local.";
/// The end of an answer to that. The line for the server has a tab and a port.
const KUBE_DNS_ANSWER: &str = "Address: 10.96.0.10\n";

fn well_known_names_work(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    kubectl.wait_for_output("get storageclass", "local-path (default)", WAIT_TIMEOUT)?;
    let endpoint = "-o jsonpath={.endpoints[0].addresses[0]}";
    let dns = kubectl.ok(&format!("-n kube-system get endpointslice kube-dns-built-in {endpoint}"))?;
    for lookup in [LOOK_UP_KUBE_DNS.to_owned(), format!("{LOOK_UP_KUBE_DNS} {dns}")] {
        kubectl.wait_for_output(&lookup, KUBE_DNS_ANSWER, WAIT_TIMEOUT)?;
    }
    let api = kubectl.ok(&format!("get endpointslice kubernetes {endpoint}"))?;
    wait_for_reachability(kubectl, &format!("{api} 6443"), true)?;
    nodes_reach_the_api_server(fleet, &api, 6443)
}

/// Calls the API server from each node's own network, and verifies its certificate for the address `host`.
fn nodes_reach_the_api_server(fleet: &TestFleet, host: &str, port: u16) -> Result<()> {
    for node in fleet.children("node")? {
        let output = Command::new("nsenter")
            .args(["--target", &node.to_string(), "--net"])
            .arg(Kubectl::program())
            .arg("--kubeconfig")
            .arg(fleet.demo_kubeconfig())
            .args([format!("--server=https://{host}:{port}"), format!("--tls-server-name={host}")])
            .args(["--request-timeout=60s", "get", "--raw", "/version"])
            .output()?;
        ensure!(output.status.success(), "{host}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Leaves the pods `web` and `client`, and the Service `web`.
fn services_and_host_ports_work(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let mut web = pod("web", "node-1");
    web["metadata"]["annotations"] = json!({"kubernetes.io/egress-bandwidth": "70M"});
    web["spec"]["containers"][0]["ports"] =
        json!([{"name": "http", "containerPort": 8080, "hostPort": 8088}]);
    kubectl.wait_for_output("get serviceaccounts", "default", WAIT_TIMEOUT)?;
    apply(kubectl, &web)?;
    apply(kubectl, &pod("client", "node-2"))?;
    kubectl.ok("expose pod web --port=80 --target-port=8080 --type=NodePort")?;
    kubectl.ok("wait pods --all --for=condition=Ready --timeout=120s")?;
    let node_port = kubectl.ok("get service web -o jsonpath={.spec.ports[0].nodePort}")?;
    let first = address(kubectl, "node-1")?;
    let second = address(kubectl, "node-2")?;
    for target in ["web 80".to_owned(), format!("{second} {node_port}"), format!("{first} 8088")] {
        wait_for_reachability(kubectl, &target, true)?;
    }
    ensure!(kernel_state(fleet)?.contains("rate 70Mbit"), "no limit on the pod's bandwidth");
    Ok(())
}

fn dns_follows_its_config_map(kubectl: &Kubectl) -> Result<()> {
    let lookup = "exec client -- nslookup -type=a given.cluster.local.";
    let create = [
        "-n",
        "kube-system",
        "create",
        "configmap",
        "kube-dns",
        "--from-literal=hosts=192.0.2.7 given.cluster.local",
    ];
    kubectl.ok_with(&create, "")?;
    kubectl.wait_for_output(lookup, "192.0.2.7", WAIT_TIMEOUT)?;
    kubectl.ok("-n kube-system delete configmap kube-dns")?;
    wait_until(WAIT_TIMEOUT, "the name still resolves", || {
        Ok(kubectl.run(lookup)?.stdout.contains("NXDOMAIN"))
    })
}

fn policies_are_enforced(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let policy = |name: &str, spec: Value| {
        apply(
            kubectl,
            &json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec}),
        )
    };
    let label = |key: &str, value: &str| json!({"matchLabels": {key: value}});
    let friends = json!([{"from": [{"podSelector": label("friend", "yes")}], "ports": [{"port": "http"}]}]);
    policy("web", json!({"podSelector": label("app", "web"), "ingress": friends}))?;
    wait_for_reachability(kubectl, "web 80", false)?;
    kubectl.ok("label pod client friend=yes")?;
    wait_for_reachability(kubectl, "web 80", true)?;

    wait_for_reachability(kubectl, "10.96.0.1 443", true)?;
    let system = label("kubernetes.io/metadata.name", "kube-system");
    let dns = json!({"to": [{"namespaceSelector": system, "podSelector": label("k8s-app", "kube-dns")}]});
    policy(
        "out",
        json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [dns, {"ports": [{"port": "http"}]}]}),
    )?;
    wait_for_reachability(kubectl, "10.96.0.1 443", false)?;
    wait_for_reachability(kubectl, "web 80", true)?;

    // Policies apply to a new pod before its first instruction runs.
    let mut new = pod("new", "node-2");
    let script =
        "nc -w 1 10.96.0.1 443 -e true && echo open; nc -w 20 10.96.0.10 53 -e true && echo dns; echo end";
    new["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", format!("exec 2>/dev/null; {script}; sleep 600")]);
    apply(kubectl, &new)?;
    let output = kubectl.wait_for_output("logs new", "end\n", WAIT_TIMEOUT)?;
    ensure!(output == "dns\nend\n", "{output}");

    // A policy that is too large is reported, and the namespace's other policies still apply.
    policy("large", json!({"podSelector": label("app", "web"), "ingress": vec![json!({}); 501]}))?;
    kubectl.wait_for_output(
        "get events --field-selector reason=PolicyTooLarge",
        "networkpolicy/large",
        WAIT_TIMEOUT,
    )?;
    wait_for_reachability(kubectl, "web 80", true)?;

    kubectl.ok("delete networkpolicies --all")?;
    wait_until(WAIT_TIMEOUT, "the EndpointSlices still exist", || {
        Ok(!kubectl.ok("get endpointslices -A -o name")?.contains("policy-peers"))
    })?;
    wait_for_no_trace(fleet, &["roadstead-policies"])
}

/// Adds a Node with an unused address on the nodes' bridge.
fn add_silent_node(kubectl: &Kubectl) -> Result<()> {
    let neighbor = address(kubectl, "node-1")?;
    let (subnet, _) = neighbor.rsplit_once('.').context("no address")?;
    let status = json!({
        "addresses": [{"type": "InternalIP", "address": format!("{subnet}.250")}],
        "conditions": [{"type": "Ready", "status": "True"}],
    });
    let spec = json!({"podCIDR": "10.244.200.0/24"});
    apply(
        kubectl,
        &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "silent"}, "spec": spec, "status": status}),
    )
}

fn the_silent_node_is_reported(fleet: &TestFleet, kubectl: &Kubectl) -> Result<()> {
    let condition = r#"get node node-1 -o jsonpath={.status.conditions[?(@.type=="PodNetworkUnreachable")]}"#;
    let mut year = 2100;
    wait_until(WAIT_TIMEOUT * 2, "no condition", || {
        // Send a heartbeat, because only Ready nodes are probed.
        year += 1;
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": format!("{year}-01-01T00:00:00Z")});
        kubectl.ok(&format!(
            "patch node silent --subresource=status -p {}",
            json!({"status": {"conditions": [ready]}})
        ))?;
        Ok(kubectl.ok(condition)?.contains("no response from the pod network of silent:"))
    })?;
    ensure!(kernel_state(fleet)?.contains("10.244.200.0/24"));
    kubectl.ok("delete node silent")?;
    kubectl.wait_for_output(condition, "NodesAnswer", WAIT_TIMEOUT)?;
    wait_for_no_trace(fleet, &["10.244.200."])
}

fn pod(name: &str, node: &str) -> Value {
    let containers = json!([{"name": "main", "image": "roadstead.local/demo:1"}]);
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": containers},
    })
}

fn apply(kubectl: &Kubectl, object: &Value) -> Result<()> {
    kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &object.to_string()).map(drop)
}

fn address(kubectl: &Kubectl, node: &str) -> Result<String> {
    kubectl.wait_for_output(
        &format!(r#"get node {node} -o jsonpath={{.status.addresses[?(@.type=="InternalIP")].address}}"#),
        ".",
        WAIT_TIMEOUT,
    )
}

/// Waits until connections from the pod `client` to `HOST PORT` succeed if `expected` is true, or time out
/// otherwise.
fn wait_for_reachability(kubectl: &Kubectl, target: &str, expected: bool) -> Result<()> {
    wait_until(WAIT_TIMEOUT, &format!("reachability of {target} is not {expected}"), || {
        let result = kubectl.run(&format!("exec client -- nc -w 2 {target} -e true"))?;
        Ok(if expected { result.success } else { result.stderr.contains("nc: timed out") })
    })
}

/// Returns the links, routes, queueing disciplines and rules of both nodes.
fn kernel_state(fleet: &TestFleet) -> Result<String> {
    let mut state = String::new();
    for node in fleet.children("node")? {
        let script = "PATH=$PATH:/usr/sbin; ip link; ip route; ip neigh show nud permanent; tc qdisc; nft list ruleset";
        let output = Command::new("nsenter")
            .args(["--target", &node.to_string(), "--net", "sh", "-c", script])
            .output()?;
        state += &String::from_utf8_lossy(&output.stdout);
    }
    Ok(state)
}

fn wait_for_no_trace(fleet: &TestFleet, traces: &[&str]) -> Result<()> {
    wait_until(WAIT_TIMEOUT, &format!("{traces:?} still exist"), || {
        let state = kernel_state(fleet)?;
        Ok(state.contains("roadstead-services") && !traces.iter().any(|trace| state.contains(trace)))
    })
}
