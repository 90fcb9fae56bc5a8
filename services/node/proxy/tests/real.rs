//! Packets through the kernel: a node, two pods and an outsider. Skipped, and said so, without root.

use std::collections::{BTreeSet, HashSet};

use dev_netlab::{Host, PATIENCE, is_available, until};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_proxy::model::Protocol;
use node_proxy::{LocalService, NodeFacts, Proxy};
use serde_json::{Value, json};

const A: &str = "10.244.1.2";
const B: &str = "10.244.1.3";
const WEB: &str = "10.96.0.50:80";

struct Lab {
    node: Host,
    a: Host,
    b: Host,
    outside: Host,
    proxy: Proxy,
    running: Option<tokio::runtime::Runtime>,
}

impl Lab {
    fn start() -> Option<Lab> {
        let node = is_available().then(Host::create)?;
        let a = node.attach("veth0", &[(A, "10.244.1.1"), ("fd00:1::2", "fd00:1::1")]);
        let b = node.attach("veth1", &[(B, "10.244.1.1"), ("fd00:1::3", "fd00:1::1")]);
        let outside = node.attach("eth0", &[("192.0.2.9", "192.0.2.1")]);
        node.sh("ip route add default via 192.0.2.9");
        outside.sh("echo 0 > /proc/sys/net/ipv4/ip_forward");
        a.serve("a", 8080);
        b.serve("b", 8080);
        node.serve("node", 7443);
        let mut lab = Lab { node, a, b, outside, proxy: proxy(), running: None };
        lab.restart();
        lab.proxy.services_complete(&HashSet::new());
        lab.proxy.slices_complete(&HashSet::new());
        lab.settle();
        Some(lab)
    }

    fn restart(&mut self) {
        self.running = None;
        self.proxy = proxy();
        let proxy = self.proxy.clone();
        self.running = Some(self.node.spawn(async move { proxy.run().await }));
    }

    fn settle(&self) {
        self.node.block_on(async { tokio::time::timeout(PATIENCE, self.proxy.synced()).await.unwrap() });
    }

    /// Puts the Service `web` in force, by a change and not by building the table anew.
    #[track_caller]
    fn web(&self, spec: Value, endpoints: &[Value]) {
        let table = || self.node.sh("nft -j list tables");
        let before = table();
        self.proxy.service(&service(spec));
        self.proxy.slice(&slice(endpoints));
        self.settle();
        assert_eq!(table(), before, "the kernel refused the change");
    }
}

fn proxy() -> Proxy {
    let facts = NodeFacts {
        pod_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
        service_cidrs: vec!["10.96.0.0/16".parse().unwrap()],
        healthz_port: Some(10256),
        zone: None,
    };
    let (address, to) = ("10.96.0.1".parse().unwrap(), "192.0.2.1:7443".parse().unwrap());
    Proxy::new(
        "services",
        "here",
        facts,
        vec![LocalService { address, port: 443, protocol: Protocol::Tcp, to }],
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

fn here(address: &str) -> Value {
    json!({"addresses": [address], "nodeName": "here"})
}
fn elsewhere(address: &str) -> Value {
    json!({"addresses": [address], "nodeName": "elsewhere"})
}
fn with(mut endpoint: Value, key: &str, value: Value) -> Value {
    endpoint[key] = value;
    endpoint
}

/// Who answers forty connections; one of two endpoints is missed once in 2^39 times.
fn reached(from: &Host, to: &str) -> String {
    let name = |answer: String| answer.split_once(' ').expect(&answer).0.to_owned();
    let names: BTreeSet<String> = (0..40).map(|_| name(from.ask(to, PATIENCE))).collect();
    Vec::from_iter(names).join(" ")
}

#[test]
fn every_kind_of_address_leads_to_an_endpoint_or_is_refused() {
    let Some(lab) = Lab::start() else { return };
    let Lab { node, a, b, outside, .. } = &lab;
    lab.web(json!({}), &[here(A), here("fd00:1::2")]);
    for (from, to, answer) in [
        (b, WEB, "a 10.244.1.3"),
        (b, "[fd00:96::50]:80", "a fd00:1::3"),
        // A pod reaches itself masqueraded, else it would answer itself past the node.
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
        from.expect(to, answer);
    }
    // A cluster address that no Service has does not leave the node.
    outside.sh("ip addr add 10.96.9.9 dev lo");
    b.expect("10.96.9.9:80", "dropped");

    lab.web(json!({}), &[here(B), here("fd00:1::3")]);
    a.expect("[fd00:96::50]:80", "b");
    for (endpoints, names) in
        [(&[here(A), here(B)][..], "a b"), (&[here(A)], "a"), (&[here(A), here(B)], "a b")]
    {
        lab.web(json!({}), endpoints);
        assert_eq!(reached(b, WEB), names);
    }
    lab.web(json!({}), &[]);
    for to in [WEB, "udp 10.96.0.50:53", "192.0.2.1:30080", "203.0.113.9:80"] {
        b.expect(to, "refused");
    }
    lab.proxy.service_gone("ns", "web");
    lab.settle();
    let table = node.sh("nft list ruleset");
    assert!(["10.96.0.50", "30080", A].iter().all(|trace| !table.contains(trace)), "{table}");
    node.block_on(Proxy::remove("services")).unwrap();
    assert_eq!(node.sh("nft list tables"), "");
}

#[test]
fn traffic_policies_ranges_and_hints_choose_the_endpoints() {
    let Some(lab) = Lab::start() else { return };
    let Lab { a, b, outside, .. } = &lab;
    let local = || json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30999});
    let ending =
        || with(here(A), "conditions", json!({"ready": false, "serving": true, "terminating": true}));
    lab.web(local(), &[here(A), elsewhere(B)]);
    assert_eq!(reached(outside, "192.0.2.1:30080"), "a");
    assert_eq!(reached(a, "203.0.113.9:80"), "a b");
    outside.expect("203.0.113.9:80", "a 192.0.2.9");
    outside.expect("192.0.2.1:30999", "HTTP/1.1 200");
    // The balancer is told to go elsewhere, and served until it has.
    lab.web(local(), &[ending(), elsewhere(B)]);
    outside.expect("192.0.2.1:30999", "HTTP/1.1 503");
    outside.expect("203.0.113.9:80", "a");
    assert_eq!(reached(outside, WEB), "b");
    lab.web(local(), &[elsewhere(B)]);
    outside.expect("203.0.113.9:80", "dropped");

    lab.web(json!({"internalTrafficPolicy": "Local"}), &[here(A), elsewhere(B)]);
    assert_eq!(reached(b, WEB), "a");
    lab.web(json!({"internalTrafficPolicy": "Local"}), &[elsewhere(A)]);
    b.expect(WEB, "dropped");

    for (range, answer) in [("192.0.2.8/30", "a"), ("192.0.2.0/30", "dropped"), ("rubbish", "dropped")] {
        lab.web(json!({"loadBalancerSourceRanges": [range]}), &[here(A)]);
        outside.expect("203.0.113.9:80", answer);
        outside.expect("192.0.2.1:30080", "a");
    }

    let zone = |name: &str| json!({"forZones": [{"name": name}]});
    let node = |name: &str, zone: &str| json!({"forNodes": [{"name": name}], "forZones": [{"name": zone}]});
    for (of_a, of_b, own, names) in [
        (zone("x"), zone("y"), "x", "a"),
        (zone("x"), zone("y"), "y", "b"),
        (zone("x"), zone("y"), "z", "a b"),
        (zone("x"), json!({}), "x", "a b"),
        (node("other", "x"), node("here", "x"), "x", "b"),
        (node("other", "x"), node("third", "y"), "x", "a"),
    ] {
        lab.web(json!({}), &[with(here(A), "hints", of_a), with(here(B), "hints", of_b)]);
        lab.proxy.node(Some(own), false);
        lab.settle();
        assert_eq!(reached(outside, WEB), names);
    }
    outside.expect("192.0.2.1:10256", "HTTP/1.1 200");
    lab.proxy.node(None, true);
    lab.settle();
    outside.expect("192.0.2.1:10256", "HTTP/1.1 503");
}

#[test]
fn a_client_with_affinity_stays_with_its_endpoint_while_that_is_there() {
    let Some(lab) = Lab::start() else { return };
    let (both, only_a, only_b) = ([here(A), here(B)], [here(A)], [here(B)]);
    for (endpoints, name) in [(&only_b[..], "b"), (&both, "b"), (&only_a, "a"), (&both, "a")] {
        lab.web(json!({"sessionAffinity": "ClientIP"}), endpoints);
        assert_eq!(reached(&lab.outside, WEB), name);
        assert_eq!(reached(&lab.outside, "192.0.2.1:30080"), name);
    }
    lab.web(json!({}), &both);
    assert_eq!(reached(&lab.outside, WEB), "a b");
}

#[test]
fn datagrams_of_one_socket_follow_the_endpoints_even_over_a_restart() {
    let Some(mut lab) = Lab::start() else { return };
    let flows = ["udp 10.96.0.50:53 from 4000", "udp 192.0.2.1:30053 from 4001"];
    // Tracked, and not translated, before there is a Service.
    lab.outside.expect(flows[1], "refused");
    for (endpoint, name) in [(A, "a "), (B, "b ")] {
        lab.web(json!({}), &[here(endpoint)]);
        flows.iter().for_each(|flow| lab.outside.expect_soon(flow, name));
    }
    lab.restart();
    lab.proxy.service(&service(json!({})));
    lab.proxy.slice(&slice(&[here(A)]));
    lab.proxy.services_complete(&[("ns".to_owned(), "web".to_owned())].into());
    assert_eq!(reached(&lab.outside, WEB), "b", "the old rules must serve until both lists are synced");
    lab.proxy.slices_complete(&[("ns".to_owned(), "web-1".to_owned())].into());
    flows.iter().for_each(|flow| lab.outside.expect_soon(flow, "a "));
}

#[test]
fn another_proxy_has_all_but_the_own_services_and_a_flushed_table_comes_back() {
    let Some(lab) = Lab::start() else { return };
    // Where kube-proxy hooks in.
    lab.node
        .sh("nft 'add table ip other; add chain ip other nat { type nat hook prerouting priority dstnat; }
        add rule ip other nat ip daddr 10.96.0.0/16 ip protocol tcp dnat to 10.244.1.2:8080'");
    lab.b.expect("10.96.0.77:80", "a");
    lab.b.expect("10.96.0.1:443", "node");

    lab.web(json!({}), &[here(A)]);
    lab.node.sh("nft flush ruleset");
    lab.proxy.slice(&slice(&[here(B)]));
    until("the table is back", || !lab.node.sh("nft list tables").is_empty());
    lab.a.expect(WEB, "b");
}
