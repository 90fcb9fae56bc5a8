//! A dual-stack cluster (KEP-563) on two real nodes, from the flag that makes it to IPv6 packets; and its fork.

use anyhow::{Context, Result, ensure};
use dev_testkit::{Fleet, Kubectl, Options, is_root};
use serde_json::{Value, json};

use super::{SOON, apply, pod, reaches, until};

/// The cluster IPs of the Service `web`.
const WEB: [&str; 2] = ["10.96.0.80", "fd52:10:96::80"];

#[test]
fn both_families_work_between_two_nodes() -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    let words = vec!["--dual-stack".to_owned()];
    let fleet = Fleet::start(Options { nodes: 2, words, ..Options::default() })?;
    fleet.explain(session(&fleet, &fleet.kubectl()))
}

fn session(fleet: &Fleet, kubectl: &Kubectl) -> Result<()> {
    let mut host = pod("host", "node-2");
    host["spec"]["hostNetwork"] = true.into();
    kubectl.until("get serviceaccounts", "default", SOON)?;
    for object in [
        pod("web", "node-1"),
        pod("client", "node-2"),
        host,
        service("web", json!({"type": "NodePort", "clusterIP": WEB[0], "clusterIPs": WEB})),
        service("headless", json!({"clusterIP": "None"})),
        service("six", json!({"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv6"]})),
    ] {
        apply(kubectl, &object)?;
    }
    kubectl.ok("wait pods --all --for=condition=Ready --timeout=120s")?;
    let web = both(kubectl, "pod web", ".status.podIPs[*].ip")?;
    packets_arrive(kubectl, &web).context("packets")?;
    names_resolve(kubectl, &web).context("DNS")?;
    a_policy_closes_both(kubectl, &web).context("policy")?;
    the_second_family_goes_and_is_restored(fleet, kubectl).context("downgrade and restore")?;
    other_clusters_have_their_own_families(fleet).context("other clusters")
}

fn packets_arrive(kubectl: &Kubectl, web: &[String; 2]) -> Result<()> {
    let node = both(kubectl, "node node-2", r#".status.addresses[?(@.type=="InternalIP")].address"#)?;
    ensure!(both(kubectl, "pod client", ".status.hostIPs[*].ip")? == node);
    ensure!(both(kubectl, "pod host", ".status.podIPs[*].ip")? == node);
    let node_port = kubectl.ok("get service web -o jsonpath={.spec.ports[0].nodePort}")?;
    for family in 0..2 {
        reaches(kubectl, &format!("{} 8080", web[family]), true)?;
        reaches(kubectl, &format!("{} 80", WEB[family]), true)?;
        reaches(kubectl, &format!("{} {node_port}", node[family]), true)?;
    }
    kubectl.until("exec client -- timeout 5 wget -qO- http://six", "web", SOON)?;
    // The server sees the client's own address, and logs it when it has no such page.
    kubectl.run("exec client -- timeout 20 wget -qO- http://six/missing")?;
    kubectl.until("logs web", &both(kubectl, "pod client", ".status.podIPs[*].ip")?[1], SOON)?;
    let detection = kubectl.ok("exec client -- cat /proc/sys/net/ipv6/conf/eth0/accept_dad")?;
    ensure!(detection.trim() == "0", "pods wait for duplicate address detection");
    // From the machine, which has no default route for IPv6; and from the API server, through the tunnel.
    kubectl.until(&format!("exec host -- timeout 5 wget -qO- http://[{}]", WEB[1]), "web", SOON)?;
    kubectl.until("get --raw /api/v1/namespaces/default/services/six:80/proxy/", "web", SOON)?;
    // Endpoints have the first family alone.
    ensure!(both(kubectl, "endpoints web six", ".items[*].subsets[*].addresses[*].ip")? == *web);
    Ok(())
}

fn names_resolve(kubectl: &Kubectl, web: &[String; 2]) -> Result<()> {
    for (kind, name, wanted) in [
        ("-type=a", "web.default.svc.cluster.local.", WEB[0]),
        ("-type=aaaa", "web.default.svc.cluster.local.", WEB[1]),
        ("-type=aaaa", "headless.default.svc.cluster.local.", &web[1]),
        ("", WEB[1], "web.default.svc.cluster.local"),
        ("", &web[1], ".headless.default.svc.cluster.local"),
    ] {
        kubectl.until(&format!("exec client -- nslookup {kind} {name}"), wanted, SOON)?;
    }
    Ok(())
}

fn a_policy_closes_both(kubectl: &Kubectl, web: &[String; 2]) -> Result<()> {
    let from = json!([{"podSelector": {"matchLabels": {"friend": "yes"}}}]);
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "all"},
        "spec": {"podSelector": {}, "ingress": [{"from": from}]}});
    let is_open = |wanted| web.iter().try_for_each(|ip| reaches(kubectl, &format!("{ip} 8080"), wanted));
    apply(kubectl, &policy)?;
    is_open(false)?;
    reaches(kubectl, &format!("{} 80", WEB[1]), false)?;
    kubectl.ok("label pod client friend=yes")?;
    is_open(true)?;
    // Neighbour discovery, unlike ARP, passes through the rules: a pod that begins under a policy depends on it.
    apply(kubectl, &pod("late", "node-1"))?;
    kubectl.ok("wait pod late --for=condition=Ready --timeout=120s")?;
    reaches(kubectl, &format!("{} 8080", both(kubectl, "pod late", ".status.podIPs[*].ip")?[1]), true)
}

fn the_second_family_goes_and_is_restored(fleet: &Fleet, kubectl: &Kubectl) -> Result<()> {
    let before = kubectl.ok("create configmap mark -o jsonpath={.metadata.resourceVersion}")?;
    kubectl.ok(r#"patch service web -p {"spec":{"ipFamilyPolicy":"SingleStack"}}"#)?;
    let slices = "get endpointslices -l kubernetes.io/service-name=web -o jsonpath={.items[*].addressType}";
    until(SOON, "the IPv6 slice still exists", || Ok(kubectl.ok(slices)? == "IPv4"))?;
    reaches(kubectl, &format!("{} 80", WEB[1]), false)?;
    fleet.roadstead(&["cluster", "restore", "demo", "--to", &before])?;
    kubectl.ok(&format!("get ipaddress {}", WEB[1]))?;
    reaches(kubectl, &format!("{} 80", WEB[1]), true)?;
    apply(kubectl, &service("new", json!({})))
}

fn other_clusters_have_their_own_families(fleet: &Fleet) -> Result<()> {
    for (verb, name, wanted) in
        [("fork demo", "fork", true), ("create --dual-stack", "dual", true), ("create", "plain", false)]
    {
        let words = format!("cluster {verb} {name} --wait");
        fleet.roadstead(&words.split(' ').collect::<Vec<_>>())?;
        let shown: Value = serde_json::from_str(&fleet.roadstead(&["cluster", "get", name, "-o", "json"])?)?;
        ensure!(shown["dual_stack"] == wanted, "{shown}");
        let kubeconfig = fleet.data().join(format!("{name}.kubeconfig"));
        std::fs::write(&kubeconfig, fleet.roadstead(&["cluster", "kubeconfig", name])?)?;
        let kubectl = Kubectl::new(&kubeconfig);
        apply(&kubectl, &service("other", json!({"ipFamilyPolicy": "PreferDualStack"})))?;
        apply(&kubectl, &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}}))?;
        for asked in ["service other -o jsonpath={.spec.clusterIPs}", "node n -o jsonpath={.spec.podCIDRs}"] {
            let said = kubectl.until(&format!("get {asked}"), "10.", SOON)?;
            ensure!(said.contains("fd52:") == wanted, "{name}: {said}");
        }
    }
    Ok(())
}

/// In front of the pod `web`; of both families unless `spec` says otherwise.
fn service(name: &str, mut spec: Value) -> Value {
    spec["selector"] = json!({"app": "web"});
    spec["ports"] = json!([{"port": 80, "targetPort": 8080}]);
    if spec["ipFamilyPolicy"].is_null() {
        spec["ipFamilyPolicy"] = "RequireDualStack".into();
    }
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

/// The IPv4 and the IPv6 address at `path`, which must be in this order.
fn both(kubectl: &Kubectl, object: &str, path: &str) -> Result<[String; 2]> {
    let said = kubectl.ok(&format!("get {object} -o jsonpath={{{path}}}"))?;
    let pair = said.split_once(' ').filter(|(four, six)| four.contains('.') && six.contains(':'));
    let (four, six) = pair.with_context(|| format!("{object} has {said:?} at {path}"))?;
    Ok([four.to_owned(), six.to_owned()])
}
