use api_helpers::links::{CARRIER_ANNOTATION, LinkProtocol, ResolvedLink, SOURCE_LABEL};
use api_machinery::Document;

use super::*;
use crate::test_fixture::{ControllerFixture, merged};

const TARGETS: &str = "kube-system/roadstead-link-targets";
const TUNNELS: &str = "kube-system/roadstead-link-tunnels";

/// A cluster whose link `web` leads to port 80 of the Service `d/web`, and from there to the pod `p0` on node `n1`.
struct LinkedCluster {
    fixture: ControllerFixture<LinkController>,
    settings: watch::Sender<Arc<LinkSettings>>,
}

fn link(name: &str, namespace: &str, port: &str) -> LinkSpec {
    LinkSpec {
        id: format!("id-{name}"),
        name: name.to_owned(),
        url: format!("https://{name}.example.net"),
        namespace: namespace.to_owned(),
        service: "web".to_owned(),
        port: port.to_owned(),
    }
}

fn ready(status: &str) -> Value {
    json!({"status": {"conditions": [{"type": "Ready", "status": status}]}})
}

fn node(zone: &str) -> Value {
    let node = json!({
        "metadata": {"annotations": {CARRIER_ANNOTATION: "true"}, "labels": {"topology.kubernetes.io/zone": zone}},
        "spec": {"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24", "fd52:10:244:1::/64"]},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.168.0.1"}]},
    });
    merged(node, ready("True"))
}

fn pod(address: &str) -> Value {
    let pod = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"nodeName": "n1", "containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIP": address},
    });
    merged(pod, ready("True"))
}

fn cordoned() -> Value {
    json!({"spec": {"unschedulable": true}})
}

impl LinkedCluster {
    fn new() -> LinkedCluster {
        LinkedCluster::with_pod_network(false)
    }

    fn with_pod_network(is_custom: bool) -> LinkedCluster {
        let settings = watch::Sender::new(Arc::new(LinkSettings::default()));
        let controller = LinkController::new(settings.subscribe(), ClusterNetwork::default(), is_custom);
        let mut fixture = ControllerFixture::new(controller);
        for name in [NAMESPACE, "d", "e"] {
            let labels = json!({"kubernetes.io/metadata.name": name});
            fixture.put(res::NAMESPACES, name, json!({"metadata": {"labels": labels}}));
        }
        fixture.put(res::NODES, "n1", node("a"));
        fixture.put(res::PODS, "p0", pod("10.244.1.2"));
        let ports = json!([{"name": "main", "port": 80, "targetPort": "http"}]);
        fixture.put(res::SERVICES, "web", json!({"spec": {"selector": {"app": "web"}, "ports": ports}}));
        assert!(fixture.enqueued.is_empty(), "a cluster without links has no work");

        let mut cluster = LinkedCluster { fixture, settings };
        cluster.set_links(vec![link("web", "d", "80")]);
        cluster
    }

    fn set_links(&mut self, links: Vec<LinkSpec>) {
        let settings = LinkSettings { cluster_id: "cl".to_owned(), links, edges: Vec::new() };
        self.fixture.enqueued.extend(all_keys(&settings));
        self.settings.send_replace(Arc::new(settings));
        self.fixture.reconcile_until_idle();
    }

    fn resolved(&mut self) -> Vec<ResolvedLink> {
        self.fixture.reconcile_until_idle();
        published::<LinkTargets>(&self.fixture.cache, TARGETS_CONFIG_MAP).links
    }

    /// Returns the first link's problem or addresses.
    fn outcome(&mut self) -> String {
        let link = self.resolved().remove(0);
        let pods = link
            .pods
            .iter()
            .map(|pod| format!("{}{}", pod.address, if pod.blocked { " blocked" } else { "" }));
        link.problem
            .map(|problem| format!("{problem:?}"))
            .into_iter()
            .chain(pods)
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn carriers(&mut self) -> String {
        self.fixture.reconcile_until_idle();
        published::<LinkTunnels>(&self.fixture.cache, TUNNELS_CONFIG_MAP).carriers.join(" ")
    }

    fn urls(&mut self, namespace: &str) -> Value {
        self.fixture.reconcile_until_idle();
        self.fixture.read(res::CONFIG_MAPS, &format!("{namespace}/{URLS_CONFIG_MAP}"))["data"].clone()
    }
}

#[test]
fn a_link_follows_the_selector_and_the_ports_of_its_service() {
    let ports = |ports: Value| json!({"ports": ports});
    for (port, spec, expected) in [
        ("80", json!({}), "10.244.1.2:8080"),
        ("main", json!({}), "10.244.1.2:8080"),
        ("80", ports(json!([{"port": 80}])), "10.244.1.2:80"),
        ("80", ports(json!([{"port": 80, "targetPort": 9000}])), "10.244.1.2:9000"),
        (
            "80",
            ports(json!([{"port": 80, "protocol": "UDP"}, {"port": 80, "targetPort": 81}])),
            "10.244.1.2:81",
        ),
        ("80", ports(json!([{"port": 80, "protocol": "UDP"}])), "NoPort"),
        ("80", ports(json!([{"port": 80, "targetPort": "other"}])), "NoPort"),
        ("8080", json!({}), "NoPort"),
        ("http", json!({}), "NoPort"),
        ("80", json!({"selector": null}), "NoSelector"),
        ("80", json!({"type": "ExternalName", "externalName": "example.com"}), "NoSelector"),
        ("80", json!({"selector": {"app": "other"}}), "NoReadyPod"),
    ] {
        let mut cluster = LinkedCluster::new();
        cluster.set_links(vec![link("web", "d", port)]);
        cluster.fixture.edit(res::SERVICES, "web", json!({"spec": spec}));
        assert_eq!(cluster.outcome(), expected, "{port} {spec}");
    }
}

#[test]
fn a_link_follows_its_pods_and_writes_only_changes() {
    let mut cluster = LinkedCluster::new();
    assert_eq!(cluster.resolved()[0].target, "d/web:80");

    cluster.fixture.put(res::PODS, "e/p0", pod("10.244.1.9"));
    cluster.fixture.put(res::PODS, "other", json!({}));
    cluster.fixture.edit(res::NODES, "n1", json!({"status": {"images": []}}));
    assert!(cluster.fixture.enqueued.is_empty(), "{:?}", cluster.fixture.enqueued);
    assert_eq!(cluster.fixture.reconcile(res::SERVICES, "web"), "");
    assert_eq!(cluster.fixture.reconcile(res::CONFIG_MAPS, TUNNELS), "");

    cluster.fixture.put(res::PODS, "p1", pod("10.244.1.3"));
    let update = "update configmaps roadstead-link-targets";
    cluster.fixture.assert_written_once(res::SERVICES, "web", (res::CONFIG_MAPS, TARGETS), update);
    assert_eq!(cluster.outcome(), "10.244.1.2:8080, 10.244.1.3:8080");

    cluster.fixture.edit(res::PODS, "p0", json!({"metadata": {"labels": {"app": "debug"}}}));
    cluster.fixture.remove(res::CONFIG_MAPS, TARGETS);
    assert_eq!(cluster.outcome(), "10.244.1.3:8080");
    cluster.fixture.remove(res::PODS, "p1");
    assert_eq!(cluster.outcome(), "NoReadyPod");
    cluster.fixture.remove(res::SERVICES, "web");
    assert_eq!(cluster.outcome(), "NoService");
}

#[test]
fn only_ready_pods_with_an_address_from_their_node_are_reached() {
    const NONE: &str = "NoReadyPod";
    let at = |address: &str| json!({"status": {"podIP": address}});
    let on_host = |address: &str| merged(at(address), json!({"spec": {"hostNetwork": true}}));

    // Columns: the change of the pod, and the outcomes with the built-in and with a custom pod network.
    for (change, expected) in [
        (ready("False"), [NONE; 2]),
        (json!({"metadata": {"deletionTimestamp": "2027-01-15T08:00:00Z"}}), [NONE; 2]),
        (json!({"status": {"phase": "Failed"}}), [NONE; 2]),
        (json!({"spec": {"nodeName": "gone"}}), [NONE; 2]),
        (at("10.244.2.2"), [NONE, "10.244.2.2:8080"]),
        (at("10.244.1.1"), [NONE, "10.244.1.1:8080"]),
        (at("10.244.1.255"), [NONE, "10.244.1.255:8080"]),
        (at("192.168.0.1"), [NONE; 2]),
        (at("10.96.0.1"), [NONE; 2]),
        (at("127.0.0.1"), [NONE; 2]),
        (at("0.0.0.0"), [NONE; 2]),
        (at("169.254.0.7"), [NONE; 2]),
        (on_host("192.168.0.1"), ["192.168.0.1:8080"; 2]),
        (on_host("192.168.0.2"), [NONE; 2]),
    ] {
        let actual = [false, true].map(|is_custom| {
            let mut cluster = LinkedCluster::with_pod_network(is_custom);
            cluster.fixture.edit(res::PODS, "p0", change.clone());
            cluster.outcome()
        });
        assert_eq!(actual, expected, "{change}");
    }
}

#[test]
fn an_ipv6_service_leads_to_the_ipv6_address() {
    for (is_custom, address, expected) in [
        (false, "fd52:10:244:1::2", "[fd52:10:244:1::2]:8080"),
        (false, "fd52:10:244:2::2", "NoReadyPod"),
        (true, "fe80::2", "NoReadyPod"),
        (true, "::ffff:127.0.0.1", "NoReadyPod"),
    ] {
        let mut cluster = LinkedCluster::with_pod_network(is_custom);
        cluster.fixture.edit(res::SERVICES, "web", json!({"spec": {"ipFamilies": ["IPv6", "IPv4"]}}));
        let ips = json!([{"ip": "10.244.1.2"}, {"ip": address}]);
        cluster.fixture.edit(res::PODS, "p0", json!({"status": {"podIPs": ips}}));
        assert_eq!(cluster.outcome(), expected, "{address}");
    }
}

#[test]
fn a_pod_on_the_host_network_is_reached_only_on_a_port_that_it_declares() {
    for (target_port, expected) in [(8080, "192.168.0.1:8080"), (10250, "NoPort")] {
        let mut cluster = LinkedCluster::new();
        cluster.fixture.put(
            res::PODS,
            "p0",
            merged(pod("192.168.0.1"), json!({"spec": {"hostNetwork": true}})),
        );
        let ports = json!([{"port": 80, "targetPort": target_port}]);
        cluster.fixture.edit(res::SERVICES, "web", json!({"spec": {"ports": ports}}));
        assert_eq!(cluster.outcome(), expected);
    }
}

#[test]
fn the_number_of_pods_is_limited() {
    let mut cluster = LinkedCluster::new();
    for index in 0..MAX_PODS_PER_LINK {
        cluster.fixture.put_without_sync(res::PODS, &format!("q{index}"), pod("10.244.1.3"));
    }
    assert_eq!(cluster.resolved()[0].pods.len(), MAX_PODS_PER_LINK);

    cluster.set_links((0..20).map(|index| link(&format!("web{index}"), "d", "80")).collect());
    let counts: Vec<usize> = cluster.resolved().iter().map(|link| link.pods.len()).collect();
    assert_eq!(counts, [MAX_PODS / 20; 20]);
}

#[test]
fn the_protocol_comes_from_the_port() {
    for (port, expected) in [
        (json!({"port": 80}), LinkProtocol::Http1),
        (json!({"port": 80, "appProtocol": "kubernetes.io/h2c"}), LinkProtocol::Http2),
        (json!({"port": 80, "appProtocol": "grpc"}), LinkProtocol::Http2),
        (json!({"port": 80, "appProtocol": "HTTPS"}), LinkProtocol::Https),
        (json!({"port": 8443, "name": "https"}), LinkProtocol::Https),
        (json!({"port": 443}), LinkProtocol::Https),
        (json!({"port": 443, "appProtocol": "http"}), LinkProtocol::Http1),
    ] {
        let mut cluster = LinkedCluster::new();
        cluster.fixture.edit(res::SERVICES, "web", json!({"spec": {"ports": [port]}}));
        cluster.set_links(vec![link("web", "d", &port["port"].to_string())]);
        assert_eq!(cluster.resolved()[0].protocol, expected, "{port}");
    }
}

#[test]
fn a_pod_is_blocked_if_policies_select_it_and_none_admits_links() {
    let from = |peer: Value| json!({"ingress": [{"from": [peer]}]});
    let to = |port: Value| json!({"ingress": [{"ports": [port]}]});
    let source = json!({"matchLabels": {SOURCE_LABEL: "true"}});
    let system = json!({"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}});
    let other = json!({"matchLabels": {"app": "other"}});

    for (specs, is_blocked) in [
        (vec![json!({"podSelector": {}, "policyTypes": ["Ingress"]})], true),
        (vec![json!({"policyTypes": ["Egress"]})], false),
        (vec![json!({"podSelector": other})], false),
        (vec![json!({}), json!({"ingress": [{}]})], false),
        (vec![json!({}), json!({"podSelector": other, "ingress": [{}]})], true),
        (vec![from(json!({"namespaceSelector": system, "podSelector": source}))], false),
        (vec![from(json!({"namespaceSelector": {}}))], false),
        (vec![from(json!({"namespaceSelector": system, "podSelector": other}))], true),
        (vec![from(json!({"namespaceSelector": other}))], true),
        (vec![from(json!({"podSelector": source}))], true),
        (vec![from(json!({"ipBlock": {"cidr": "10.0.0.0/8"}}))], false),
        (vec![from(json!({"ipBlock": {"cidr": "10.244.1.0/24"}}))], false),
        (vec![from(json!({"ipBlock": {"cidr": "192.168.0.0/16"}}))], true),
        (vec![from(json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}))], true),
        (vec![to(json!({"port": 8080}))], false),
        (vec![to(json!({"port": "http"}))], false),
        (vec![to(json!({"port": 8000, "endPort": 9000}))], false),
        (vec![to(json!({"protocol": "TCP"}))], false),
        (vec![to(json!({"port": 80}))], true),
        (vec![to(json!({"port": 8080, "protocol": "UDP"}))], true),
    ] {
        let mut cluster = LinkedCluster::new();
        for (index, spec) in specs.iter().enumerate() {
            cluster.fixture.put(res::NETWORK_POLICIES, &format!("policy{index}"), json!({"spec": spec}));
        }
        assert_eq!(cluster.resolved()[0].pods[0].blocked, is_blocked, "{specs:?}");
    }
}

#[test]
fn no_pod_counts_as_blocked_where_something_else_decides() {
    for (is_custom, definition, expected) in [
        (false, "things.example.com", "10.244.1.2:8080 blocked"),
        (false, "adminnetworkpolicies.policy.networking.k8s.io", "10.244.1.2:8080"),
        (true, "things.example.com", "10.244.1.2:8080"),
    ] {
        let mut cluster = LinkedCluster::with_pod_network(is_custom);
        cluster.fixture.put(res::NETWORK_POLICIES, "deny", json!({"spec": {}}));
        cluster.fixture.reconcile_until_idle();
        cluster.fixture.put(res::DEFINITIONS, definition, json!({}));
        assert_eq!(cluster.outcome(), expected, "{is_custom} {definition}");
    }
}

#[test]
fn carriers_are_able_nodes_from_different_zones() {
    let old_agent = json!({"metadata": {"annotations": null}});
    let tainted = json!({"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler"}]}});
    let plain = |zone: &'static str| (zone, json!({}));

    // Each node is a zone and a change. Their names are `m0`, `m1` and so on.
    for (nodes, expected) in [
        (vec![], ""),
        (vec![plain("a"), plain("a"), plain("b"), plain("b"), plain("c")], "m0 m2 m4"),
        (vec![plain("a"), plain("a"), plain("a"), plain("b")], "m0 m1 m3"),
        (vec![("a", ready("Unknown")), ("a", old_agent), plain("a")], "m2"),
        (vec![("a", cordoned()), ("b", tainted), plain("a")], "m2"),
        (vec![("a", cordoned()), ("a", ready("False"))], "m0"),
    ] {
        let mut cluster = LinkedCluster::new();
        cluster.fixture.remove(res::NODES, "n1");
        for (index, (zone, change)) in nodes.iter().enumerate() {
            cluster.fixture.put(res::NODES, &format!("m{index}"), merged(node(zone), change.clone()));
        }
        assert_eq!(cluster.carriers(), expected, "{nodes:?}");
    }
}

#[test]
fn a_carrier_stays_until_it_fails_or_its_replacement_has_connected() {
    let mut cluster = LinkedCluster::new();
    cluster.fixture.edit(res::NODES, "n1", cordoned());
    cluster.fixture.advance(60);
    assert_eq!(cluster.carriers(), "n1", "there is no other node");

    cluster.fixture.put(res::NODES, "n2", node("a"));
    assert_eq!(cluster.carriers(), "n1 n2");
    cluster.fixture.advance(1);
    assert_eq!(cluster.fixture.reconcile(res::CONFIG_MAPS, TUNNELS), "again in 1s");
    cluster.fixture.advance(1);
    assert_eq!(
        cluster.fixture.reconcile(res::CONFIG_MAPS, TUNNELS),
        "update configmaps roadstead-link-tunnels"
    );
    assert_eq!(cluster.carriers(), "n2");
    assert_eq!(cluster.fixture.reconcile(res::CONFIG_MAPS, TUNNELS), "", "no timer keeps the cluster active");

    for (name, expected) in [("n3", "n2 n3"), ("n4", "n2 n3 n4"), ("n0", "n2 n3 n4")] {
        cluster.fixture.put(res::NODES, name, node("a"));
        assert_eq!(cluster.carriers(), expected);
    }
    cluster.fixture.edit(res::NODES, "n3", ready("Unknown"));
    assert_eq!(cluster.carriers(), "n0 n2 n4");
}

#[test]
fn the_config_maps_follow_the_links_and_go_with_the_last_one() {
    let mut cluster = LinkedCluster::new();
    assert_eq!(cluster.urls("d"), json!({"LINK_WEB_URL": "https://web.example.net"}));
    assert_eq!(cluster.urls("e"), Value::Null);

    cluster.set_links(vec![link("web", "d", "80"), link("my-api", "e", "80"), link("late", "f", "80")]);
    cluster.fixture.put(res::NAMESPACES, "f", json!({}));
    cluster.fixture.edit(res::CONFIG_MAPS, URLS_CONFIG_MAP, json!({"immutable": true, "data": {"x": "y"}}));
    let all = json!({
        "LINK_LATE_URL": "https://late.example.net",
        "LINK_MY_API_URL": "https://my-api.example.net",
        "LINK_WEB_URL": "https://web.example.net",
    });
    for namespace in ["d", "e", "f"] {
        assert_eq!(cluster.urls(namespace), all, "{namespace}");
    }

    cluster.set_links(vec![link("my-api", "e", "80")]);
    assert_eq!(cluster.urls("d"), Value::Null);
    let ids: Vec<String> = cluster.resolved().into_iter().map(|link| link.id).collect();
    assert_eq!(ids, ["id-my-api"]);

    cluster.set_links(Vec::new());
    assert_eq!(cluster.fixture.names(res::CONFIG_MAPS), Vec::<String>::new());
}

#[test]
fn a_users_own_config_map_is_left_alone() {
    // The second one is a copy from another namespace.
    for labels in [json!({}), json!({URLS_LABEL: "d"})] {
        let mut cluster = LinkedCluster::new();
        let own = json!({"metadata": {"labels": labels}, "data": {"own": "1"}});
        cluster.fixture.put(res::CONFIG_MAPS, "e/roadstead-links", own);

        for links in [vec![link("api", "e", "80")], Vec::new()] {
            cluster.set_links(links);
            assert_eq!(cluster.urls("e"), json!({"own": "1"}), "{labels}");
        }
        assert!(cluster.fixture.events.iter().any(|event| event.starts_with("LinkURLsNotPublished")));
    }
}

#[test]
fn no_copy_includes_the_published_config_maps() {
    let cluster = LinkedCluster::new();
    for name in [TARGETS, TUNNELS, URLS_CONFIG_MAP] {
        let kind = json!({"apiVersion": "v1", "kind": "ConfigMap"});
        let map = Document::from_value(merged(cluster.fixture.read(res::CONFIG_MAPS, name), kind)).unwrap();
        assert!(api_copy::is_runtime_state(&map), "{name}");
    }
}
