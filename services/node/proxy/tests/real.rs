//! Sends real packets through the kernel between a node, two pods and an external host.

use std::collections::{BTreeSet, HashSet};

use dev_netlab::{NetnsHost, TEST_TIMEOUT, wait_until};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_proxy::model::Protocol;
use node_proxy::{LocalService, ProxyNodeConfig, ServiceProxy};
use serde_json::{Value, json};

const A: &str = "10.244.1.2";
const B: &str = "10.244.1.3";
const WEB: &str = "10.96.0.50:80";

struct ProxyLab {
    node: NetnsHost,
    a: NetnsHost,
    b: NetnsHost,
    outside: NetnsHost,
    proxy: ServiceProxy,
    running: Option<tokio::runtime::Runtime>,
}

impl ProxyLab {
    fn start() -> ProxyLab {
        let node = NetnsHost::create();
        let a = node.attach("veth0", &[(A, "10.244.1.1"), ("fd00:1::2", "fd00:1::1")]);
        let b = node.attach("veth1", &[(B, "10.244.1.1"), ("fd00:1::3", "fd00:1::1")]);
        let outside = node.attach("eth0", &[("192.0.2.9", "192.0.2.1")]);
        node.sh("ip route add default via 192.0.2.9");
        outside.sh("echo 0 > /proc/sys/net/ipv4/ip_forward");
        a.serve("a", 8080);
        b.serve("b", 8080);
        node.serve("node", 7443);
        let mut lab = ProxyLab { node, a, b, outside, proxy: proxy(), running: None };
        lab.restart();
        lab.proxy.mark_services_synced(&HashSet::new());
        lab.proxy.mark_slices_synced(&HashSet::new());
        lab.wait_synced();
        lab
    }

    fn restart(&mut self) {
        self.running = None;
        self.proxy = proxy();
        let proxy = self.proxy.clone();
        let mut health_ports = proxy.health_ports();
        let serve_health = async move {
            let mut servers = node_proxy::HealthServers::default();
            while health_ports.changed().await.is_ok() {
                let desired = health_ports.borrow().clone();
                servers.sync(desired.unwrap_or_default()).await;
            }
        };
        self.running = Some(self.node.spawn(async move {
            tokio::join!(proxy.run(), serve_health);
        }));
    }

    fn wait_synced(&self) {
        self.node.block_on(async { tokio::time::timeout(TEST_TIMEOUT, self.proxy.synced()).await.unwrap() });
    }

    /// Applies the Service `web` and asserts that this was an incremental change, not a rebuild of the table.
    #[track_caller]
    fn apply_web(&self, spec: Value, endpoints: &[Value]) {
        let table = || self.node.sh("nft -j list tables");
        let before = table();
        self.proxy.update_service(&service(spec));
        self.proxy.update_slice(&slice(endpoints));
        self.wait_synced();
        assert_eq!(table(), before, "the kernel refused the change");
    }
}

fn proxy() -> ServiceProxy {
    let config = ProxyNodeConfig {
        pod_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
        service_cidrs: vec!["10.96.0.0/16".parse().unwrap()],
        healthz_port: Some(10256),
        reserved_ports: vec![10250],
        ..ProxyNodeConfig::default()
    };
    let address = "10.96.0.1".parse().unwrap();
    let to = "192.0.2.1:7443".parse().unwrap();
    ServiceProxy::new(
        "services",
        "here",
        config,
        vec![LocalService { address, port: 443, protocol: Protocol::Tcp, listener: to }],
    )
}

fn service(mut spec: Value) -> Service {
    spec["clusterIPs"] = json!(["10.96.0.50", "fd00:96::50"]);
    spec["externalIPs"] = json!(["198.51.100.7"]);
    spec["ports"] = json!([
        {"name": "t", "port": 80, "nodePort": 30080},
        {"name": "u", "port": 53, "nodePort": 30053, "protocol": "UDP"},
        {"name": "s", "port": 9, "protocol": "SCTP"},
    ]);
    let status = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.9"}]}});
    let metadata = json!({"namespace": "ns", "name": "web"});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
}

fn slice(endpoints: &[Value]) -> EndpointSlice {
    let ports = [("t", "TCP"), ("u", "UDP"), ("s", "SCTP")];
    let ports = ports.map(|(name, protocol)| json!({"name": name, "port": 8080, "protocol": protocol}));
    serde_json::from_value(json!({
        "addressType": "IPv4", "endpoints": endpoints, "ports": ports,
        "metadata": {"namespace": "ns", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
    }))
    .unwrap()
}

fn local_endpoint(address: &str) -> Value {
    json!({"addresses": [address], "nodeName": "here"})
}
fn remote_endpoint(address: &str) -> Value {
    json!({"addresses": [address], "nodeName": "elsewhere"})
}
fn with(mut endpoint: Value, key: &str, value: Value) -> Value {
    endpoint[key] = value;
    endpoint
}

/// Returns the names of the endpoints that respond to 40 connections. The chance of missing one of two
/// endpoints is 1 in 2^39.
fn reached_endpoints(from: &NetnsHost, to: &str) -> String {
    let name = |response: String| response.split_once(' ').expect(&response).0.to_owned();
    let names: BTreeSet<String> = (0..40).map(|_| name(from.request(to, TEST_TIMEOUT))).collect();
    Vec::from_iter(names).join(" ")
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn every_kind_of_address_leads_to_an_endpoint_or_is_refused() {
    let lab = ProxyLab::start();
    let ProxyLab { node, a, b, outside, .. } = &lab;
    lab.apply_web(json!({}), &[local_endpoint(A), local_endpoint("fd00:1::2")]);
    for (from, to, expected) in [
        (b, WEB, "a 10.244.1.3"),
        (b, "[fd00:96::50]:80", "a fd00:1::3"),
        // A pod's connection to itself is masqueraded. Otherwise the reply would bypass the node.
        (a, WEB, "a 10.244.1.1"),
        (node, WEB, "a 10.244.1.1"),
        (outside, "192.0.2.1:30080", "a 10.244.1.1"),
        (outside, "udp 192.0.2.1:30053", "a 10.244.1.1"),
        (outside, "198.51.100.7:80", "a 10.244.1.1"),
        (outside, "203.0.113.9:80", "a 10.244.1.1"),
        (b, "10.96.0.50:81", "refused"),
        (b, "10.96.0.1:443", "node 10.244.1.3"),
        (node, "10.96.0.1:443", "node"),
        (outside, "192.0.2.1:7443", "dropped"),
    ] {
        from.expect(to, expected);
    }
    // A packet to an unassigned cluster IP does not leave the node.
    outside.sh("ip addr add 10.96.9.9 dev lo");
    b.expect("10.96.9.9:80", "dropped");

    lab.apply_web(json!({}), &[local_endpoint(B), local_endpoint("fd00:1::3")]);
    a.expect("[fd00:96::50]:80", "b");
    for (endpoints, names) in [
        (&[local_endpoint(A), local_endpoint(B)][..], "a b"),
        (&[local_endpoint(A)], "a"),
        (&[local_endpoint(A), local_endpoint(B)], "a b"),
    ] {
        lab.apply_web(json!({}), endpoints);
        assert_eq!(reached_endpoints(b, WEB), names);
    }
    lab.apply_web(json!({}), &[]);
    for to in [WEB, "udp 10.96.0.50:53", "192.0.2.1:30080", "203.0.113.9:80"] {
        b.expect(to, "refused");
    }
    lab.proxy.delete_service("ns", "web");
    lab.wait_synced();
    let table = node.sh("nft list ruleset");
    assert!(["10.96.0.50", "30080", A].iter().all(|trace| !table.contains(trace)), "{table}");
    node.block_on(ServiceProxy::remove("services")).unwrap();
    assert_eq!(node.sh("nft list tables"), "");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn traffic_policies_ranges_and_hints_choose_the_endpoints() {
    let lab = ProxyLab::start();
    let ProxyLab { a, b, outside, .. } = &lab;
    let local = || json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30999});
    let terminating = || {
        with(local_endpoint(A), "conditions", json!({"ready": false, "serving": true, "terminating": true}))
    };
    lab.apply_web(local(), &[local_endpoint(A), remote_endpoint(B)]);
    assert_eq!(reached_endpoints(outside, "192.0.2.1:30080"), "a");
    assert_eq!(reached_endpoints(a, "203.0.113.9:80"), "a b");
    outside.expect("203.0.113.9:80", "a 192.0.2.9");
    outside.expect_eventually("192.0.2.1:30999", "HTTP/1.1 200");
    // The health check fails so that the load balancer moves away, but traffic is served until it does.
    lab.apply_web(local(), &[terminating(), remote_endpoint(B)]);
    outside.expect_eventually("192.0.2.1:30999", "HTTP/1.1 503");
    outside.expect("203.0.113.9:80", "a");
    assert_eq!(reached_endpoints(outside, WEB), "b");
    lab.apply_web(local(), &[remote_endpoint(B)]);
    outside.expect("203.0.113.9:80", "dropped");

    lab.apply_web(json!({"internalTrafficPolicy": "Local"}), &[local_endpoint(A), remote_endpoint(B)]);
    assert_eq!(reached_endpoints(b, WEB), "a");
    lab.apply_web(json!({"internalTrafficPolicy": "Local"}), &[remote_endpoint(A)]);
    b.expect(WEB, "dropped");

    for (range, expected) in [("192.0.2.8/30", "a"), ("192.0.2.0/30", "dropped"), ("rubbish", "dropped")] {
        lab.apply_web(json!({"loadBalancerSourceRanges": [range]}), &[local_endpoint(A)]);
        outside.expect("203.0.113.9:80", expected);
        outside.expect("192.0.2.1:30080", "a");
    }

    let zone = |name: &str| json!({"forZones": [{"name": name}]});
    let node = |name: &str, zone: &str| json!({"forNodes": [{"name": name}], "forZones": [{"name": zone}]});
    for (hints_a, hints_b, node_zone, names) in [
        (zone("x"), zone("y"), "x", "a"),
        (zone("x"), zone("y"), "y", "b"),
        (zone("x"), zone("y"), "z", "a b"),
        (zone("x"), json!({}), "x", "a b"),
        (node("other", "x"), node("here", "x"), "x", "b"),
        (node("other", "x"), node("third", "y"), "x", "a"),
    ] {
        lab.apply_web(
            json!({}),
            &[with(local_endpoint(A), "hints", hints_a), with(local_endpoint(B), "hints", hints_b)],
        );
        lab.proxy.update_node(Some(node_zone), false);
        lab.wait_synced();
        assert_eq!(reached_endpoints(outside, WEB), names);
    }
    outside.expect_eventually("192.0.2.1:10256", "HTTP/1.1 200");
    lab.proxy.update_node(None, true);
    lab.wait_synced();
    outside.expect_eventually("192.0.2.1:10256", "HTTP/1.1 503");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn session_affinity_holds_while_the_endpoint_exists() {
    let lab = ProxyLab::start();
    let both = [local_endpoint(A), local_endpoint(B)];
    let only_a = [local_endpoint(A)];
    let only_b = [local_endpoint(B)];
    for (endpoints, name) in [(&only_b[..], "b"), (&both, "b"), (&only_a, "a"), (&both, "a")] {
        lab.apply_web(json!({"sessionAffinity": "ClientIP"}), endpoints);
        assert_eq!(reached_endpoints(&lab.outside, WEB), name);
        assert_eq!(reached_endpoints(&lab.outside, "192.0.2.1:30080"), name);
    }
    lab.apply_web(json!({}), &both);
    assert_eq!(reached_endpoints(&lab.outside, WEB), "a b");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn session_affinity_survives_restarts() {
    let mut lab = ProxyLab::start();
    let spec = json!({"sessionAffinity": "ClientIP"});
    lab.apply_web(spec.clone(), &[local_endpoint(B)]);
    assert_eq!(reached_endpoints(&lab.outside, WEB), "b");

    lab.restart();
    lab.proxy.update_service(&service(spec));
    lab.proxy.update_slice(&slice(&[local_endpoint(A), local_endpoint(B)]));
    lab.proxy.mark_services_synced(&[("ns".to_owned(), "web".to_owned())].into());
    lab.proxy.mark_slices_synced(&[("ns".to_owned(), "web-1".to_owned())].into());
    lab.wait_synced();
    let sets = lab.node.sh("nft list sets");
    assert!(sets.contains("192.0.2.9"), "the client is forgotten: {sets}");
    assert_eq!(reached_endpoints(&lab.outside, WEB), "b");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn udp_flows_follow_endpoint_changes_across_a_restart() {
    let mut lab = ProxyLab::start();
    let flows = ["udp 10.96.0.50:53 from 4000", "udp 192.0.2.1:30053 from 4001"];
    // This flow is tracked without translation, because the Service does not exist yet.
    lab.outside.expect(flows[1], "refused");
    for (endpoint, name) in [(A, "a "), (B, "b ")] {
        lab.apply_web(json!({}), &[local_endpoint(endpoint)]);
        flows.iter().for_each(|flow| lab.outside.expect_eventually(flow, name));
    }
    lab.restart();
    lab.proxy.update_service(&service(json!({})));
    lab.proxy.update_slice(&slice(&[local_endpoint(A)]));
    lab.proxy.mark_services_synced(&[("ns".to_owned(), "web".to_owned())].into());
    assert_eq!(
        reached_endpoints(&lab.outside, WEB),
        "b",
        "the old rules must serve until both lists are synced"
    );
    lab.proxy.mark_slices_synced(&[("ns".to_owned(), "web-1".to_owned())].into());
    flows.iter().for_each(|flow| lab.outside.expect_eventually(flow, "a "));
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn coexists_with_another_proxy_and_restores_a_flushed_table() {
    let lab = ProxyLab::start();
    // Use the same hook and priority as kube-proxy.
    lab.node
        .sh("nft 'add table ip other; add chain ip other nat { type nat hook prerouting priority dstnat; }
        add rule ip other nat ip daddr 10.96.0.0/16 ip protocol tcp dnat to 10.244.1.2:8080'");
    lab.b.expect("10.96.0.77:80", "a");
    lab.b.expect("10.96.0.1:443", "node");

    lab.apply_web(json!({}), &[local_endpoint(A)]);
    lab.node.sh("nft flush ruleset");
    lab.proxy.update_slice(&slice(&[local_endpoint(B)]));
    wait_until("the table is back", || !lab.node.sh("nft list tables").is_empty());
    lab.a.expect(WEB, "b");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn only_local_services_remain_while_another_proxy_runs() {
    let lab = ProxyLab::start();
    lab.apply_web(json!({}), &[local_endpoint(A)]);
    let address = "10.96.0.2".parse().unwrap();
    let listener = "192.0.2.1:7443".parse().unwrap();
    let local = LocalService { address, port: 443, protocol: Protocol::Tcp, listener };
    for local_only in [true, false] {
        lab.proxy.set_scope(vec![local.clone()], local_only);
        lab.wait_synced();
        lab.b.expect("10.96.0.2:443", "node");
        let rules = lab.node.sh("nft list ruleset");
        assert!(!rules.contains("10.96.0.1 "), "{rules}");
        for trace in ["10.96.0.50", "10.96.0.0/16"] {
            assert_eq!(rules.contains(trace), !local_only, "{trace} in {rules}");
        }
    }
    lab.b.expect(WEB, "a");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_second_service_for_the_dns_pods_reaches_the_built_in_server() {
    let lab = ProxyLab::start();
    // The test's UDP server listens on all addresses, so it answers from that of the pod's link.
    lab.proxy.set_dns_listener(Some("10.244.1.1:7443".parse().unwrap()));
    for (namespace, address) in [("kube-system", "10.96.0.53"), ("other", "10.96.0.54")] {
        let ports = json!([{"port": 53, "protocol": "UDP"}, {"name": "tcp", "port": 53}]);
        let spec = json!({"clusterIP": address, "selector": {"k8s-app": "kube-dns"}, "ports": ports});
        let service =
            json!({"metadata": {"namespace": namespace, "name": "kube-dns-upstream"}, "spec": spec});
        lab.proxy.update_service(&serde_json::from_value(service).unwrap());
    }
    lab.wait_synced();

    // NodeLocal DNSCache asks from the node's own network.
    lab.node.expect_eventually("10.96.0.53:53", "node");
    lab.a.expect_eventually("udp 10.96.0.53:53", "node");
    lab.a.expect("10.96.0.54:53", "refused");

    lab.proxy.set_dns_listener(None);
    lab.wait_synced();
    lab.a.expect("10.96.0.53:53", "refused");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_service_over_the_limit_refuses_connections_until_it_fits() {
    let lab = ProxyLab::start();
    let affinity = json!({"sessionAffinity": "ClientIP"});
    let many: Vec<Value> =
        (0..400).map(|n| remote_endpoint(&format!("10.244.{}.{}", 9 + n / 200, n % 200))).collect();

    lab.apply_web(affinity.clone(), &many);
    assert_eq!(*lab.proxy.rejected_services().borrow(), [("ns".to_owned(), "web".to_owned())].into());
    lab.a.expect("10.96.0.50:80", "refused");
    lab.a.expect("10.96.0.1:443", "node");

    lab.apply_web(affinity, &[local_endpoint(B)]);
    assert!(lab.proxy.rejected_services().borrow().is_empty());
    lab.a.expect("10.96.0.50:80", "b");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn external_ips_capture_no_traffic_of_the_node_or_of_other_pods() {
    let lab = ProxyLab::start();
    lab.outside.serve("gateway", 6443);
    lab.node.serve("kubelet", 10250);
    for (client, address, port, expected) in [
        (&lab.node, "192.0.2.9", 6443, "gateway"),
        (&lab.node, B, 8080, "b"),
        (&lab.outside, B, 8080, "b"),
        (&lab.outside, "192.0.2.1", 10250, "kubelet"),
        (&lab.node, "192.0.2.1", 5000, "a"),
        (&lab.b, "192.0.2.9", 6443, "a"),
    ] {
        let spec = json!({"clusterIP": "10.96.0.50", "externalIPs": [address], "ports": [{"name": "t", "port": port}]});
        let service = json!({"metadata": {"namespace": "ns", "name": "web"}, "spec": spec});
        lab.proxy.update_service(&serde_json::from_value(service).unwrap());
        lab.proxy.update_slice(&slice(&[local_endpoint(A)]));
        lab.wait_synced();
        let destination = format!("{address}:{port}");
        assert_eq!(reached_endpoints(client, &destination), expected, "{destination}");

        // A Service without endpoints refuses connections, which would do as much harm.
        if expected != "a" {
            lab.proxy.update_slice(&slice(&[]));
            lab.wait_synced();
            assert_eq!(reached_endpoints(client, &destination), expected, "{destination}");
        }
    }
}
