//! Sends real packets through the kernel.
//!
//! `a` and `b` (namespace x) and `c` (namespace y) are pods on this node. `r` (namespace y) is a pod on
//! another node, and `o` is not a pod. Each pod has the label `pod=<name>` and names port 80 `web`, except
//! `r`, whose `web` port is 81.

use std::collections::HashSet;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use dev_netlab::{NetnsHost, TEST_TIMEOUT};
use k8s_openapi::api::core::v1::Pod;
use node_policy::PolicyEnforcer;
use node_policy::admin::{AdminPolicy, NodeInfo};
use node_policy::model::{LocalPod, NodeLocalService, ObjectKey, PodGroup, PodIdentity, PolicyInputs};
use serde_json::{Value, from_value, json};

const HOSTS: [(&str, &str, &str); 5] = [
    ("a", "10.244.1.2", "fd00:1::2"),
    ("b", "10.244.1.3", "fd00:1::3"),
    ("c", "10.244.1.4", "fd00:1::4"),
    ("r", "10.244.2.2", "fd00:2::2"),
    ("o", "192.0.2.9", "fd00:9::9"),
];

struct PolicyLab {
    node: NetnsHost,
    hosts: [NetnsHost; 5],
    enforcer: PolicyEnforcer,
    running: tokio::runtime::Runtime,
}

impl PolicyLab {
    fn start() -> PolicyLab {
        let node = NetnsHost::create();
        let hosts = HOSTS.map(|(name, v4, v6)| {
            let host = node.attach(&format!("veth-{name}"), &[(v4, "10.244.1.1"), (v6, "fd00:1::1")]);
            host.serve(name, 80);
            host.serve(name, 81);
            host
        });

        let (enforcer, running) = run(&node);
        let lab = PolicyLab { node, hosts, enforcer, running };
        lab.update(|cluster| {
            let none = HashSet::new();
            cluster.pod_cidrs = vec!["10.244.1.0/24".parse().unwrap(), "fd00:1::/64".parse().unwrap()];
            cluster.policies.mark_synced(&none);
            cluster.namespaces.mark_synced(&none);
            cluster.pods.mark_synced(&none);
            cluster.groups.mark_synced(&none);

            for name in ["x", "y", "kube-system"] {
                cluster.namespaces.set(key("", name), from_value(json!({"ns": name})).ok());
            }
            for (index, namespace) in ["x", "x", "y"].into_iter().enumerate() {
                cluster.pods.set(
                    key(namespace, HOSTS[index].0),
                    LocalPod::from_pod(&pod(namespace, HOSTS[index].0, index)),
                );
            }

            cluster.groups.set(key("", "r"), group("kube-system", 3));
            // A user who can write slices in x claims that the external host is `r`.
            cluster.groups.set(key("", "forged"), group("x", 4));
        });

        lab
    }

    fn update<T>(&self, change: impl FnOnce(&mut PolicyInputs) -> T) {
        self.enforcer.update(|cluster| {
            change(cluster);
            true
        });
        self.wait(self.enforcer.synced());
    }

    fn wait(&self, done: impl Future<Output = ()> + Send) {
        self.node.block_on(async {
            tokio::time::timeout(TEST_TIMEOUT, done)
                .await
                .expect("timed out waiting for the rules to be applied")
        });
    }

    /// Replaces all NetworkPolicies with these, in namespace x.
    fn set_policies(&self, specs: &[Value]) {
        self.update(|cluster| {
            cluster.policies.mark_synced(&HashSet::new());
            for (index, spec) in specs.iter().enumerate() {
                cluster.policies.set(key("x", &index.to_string()), Some(from_value(spec.clone()).unwrap()));
            }
        });
    }

    /// Replaces all admin policies with these. A spec without a priority is the baseline policy. Also
    /// registers `o` as a node.
    fn set_admin_policies(&self, specs: &[Value]) {
        self.update(|cluster| {
            cluster.cluster_cidrs = ["10.244.0.0/16", "fd00::/30"].map(|cidr| cidr.parse().unwrap()).into();
            cluster.nodes.mark_synced(&HashSet::new());
            for (name, addresses, pod_cidrs) in
                [("o", addresses(4), vec![]), ("own", vec![], cluster.pod_cidrs.clone())]
            {
                let labels = from_value(json!({"node": name})).unwrap();
                cluster.nodes.set(key("", name), Some(NodeInfo { labels, addresses, pod_cidrs }));
            }
            cluster.admin.policies.mark_synced(&HashSet::new());
            cluster.baseline.policies.mark_synced(&HashSet::new());
            for (index, spec) in specs.iter().enumerate() {
                let tier =
                    if spec["priority"].is_null() { &mut cluster.baseline } else { &mut cluster.admin };
                tier.policies.set(key("", &index.to_string()), AdminPolicy::from_spec(spec));
            }
        });
    }

    /// Checks connectivity. `b>a` means that b reaches port 80 of a in both IP families, and `b!a` means in
    /// neither. The suffixes `:81`, `/udp`, `/v4` and `/v6` are optional.
    fn expect(&self, claims: &str) {
        let find = |name: &str| HOSTS.iter().position(|host| host.0 == name).unwrap();
        std::thread::scope(|scope| {
            for claim in claims.split(' ') {
                let (from, (name, v4, v6)) = (&self.hosts[find(&claim[..1])], HOSTS[find(&claim[2..3])]);
                let port = if claim.contains(":81") { 81 } else { 80 };
                let protocol = if claim.contains("/udp") { "udp " } else { "" };
                let expected = if claim.contains('>') { name } else { "dropped" };
                for (address, other) in [(v4.to_owned(), "/v6"), (format!("[{v6}]"), "/v4")] {
                    if !claim.contains(other) {
                        let thread = std::thread::Builder::new().name(format!("{claim} of {claims}"));
                        thread
                            .spawn_scoped(scope, move || {
                                from.expect(&format!("{protocol}{address}:{port}"), expected)
                            })
                            .unwrap();
                    }
                }
            }
        });
    }
}

fn run(node: &NetnsHost) -> (PolicyEnforcer, tokio::runtime::Runtime) {
    let enforcer = PolicyEnforcer::default();
    (enforcer.clone(), node.spawn(async move { enforcer.run().await }))
}

fn key(namespace: &str, name: &str) -> ObjectKey {
    (namespace.to_owned(), name.to_owned())
}

fn addresses(host: usize) -> Vec<IpAddr> {
    vec![HOSTS[host].1.parse().unwrap(), HOSTS[host].2.parse().unwrap()]
}

fn pod(namespace: &str, name: &str, host: usize) -> Pod {
    from_value(json!({
        "metadata": {"namespace": namespace, "name": name, "uid": name, "labels": {"pod": name}},
        "spec": {"containers": [{"name": "main", "ports": [{"name": "web", "containerPort": 80}]}]},
        "status": {"podIPs": [{"ip": HOSTS[host].1}, {"ip": HOSTS[host].2}]},
    }))
    .unwrap()
}

fn group(namespace: &str, host: usize) -> Option<PodGroup> {
    let identity =
        json!({"namespace": "y", "labels": {"pod": "r"}, "ports": [{"name": "web", "containerPort": 81}]});
    let annotations = json!({"network-policy.roadstead.dev/identity": identity.to_string()});
    let slice = json!({
        "metadata": {"namespace": namespace, "annotations": annotations}, "addressType": "IPv4",
        "endpoints": [{"addresses": [HOSTS[host].1]}, {"addresses": [HOSTS[host].2]}],
    });
    PodGroup::from_slice(&from_value(slice).unwrap())
}

fn label(key: &str, value: &str) -> Value {
    json!({"matchLabels": {key: value}})
}
fn to_a(rule: Value) -> Value {
    json!({"podSelector": label("pod", "a"), "policyTypes": ["Ingress"], "ingress": [rule]})
}
fn from_a(rule: Value) -> Value {
    json!({"podSelector": label("pod", "a"), "policyTypes": ["Egress"], "egress": [rule]})
}
fn deny(types: &[&str]) -> Value {
    json!({"podSelector": {}, "policyTypes": types})
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn policies_allow_only_matching_traffic() {
    let lab = PolicyLab::start();
    let from = |peers: Value| to_a(json!({"from": peers}));
    let ports = |ports: Value| to_a(json!({"ports": ports}));
    let expression = |operator: &str, values: &[&str]| {
        let selector = json!({"matchExpressions": [{"key": "pod", "operator": operator, "values": values}]});
        from(json!([{"namespaceSelector": {}, "podSelector": selector}]))
    };
    let in_y = label("ns", "y");
    let is_b = label("pod", "b");
    let is_r = label("pod", "r");
    let block = |cidr: &str, except: &[&str]| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);

    lab.expect("b>a c>a r>a o>a");
    let mut tables = HashSet::new();
    for (specs, claims) in [
        (vec![deny(&["Ingress"])], "b!a o!a r!b c!a/udp a>c a>o a>o/udp o>c"),
        (vec![deny(&["Egress"])], "a!b a!o b!r/udp c>a o>a/udp c>o"),
        (vec![deny(&["Ingress", "Egress"]), to_a(json!({}))], "o>a c>a b!a o!b a!o"),
        (vec![from(json!([{"podSelector": {}}]))], "b>a c!a r!a o!a o>b"),
        (vec![from(json!([{"podSelector": is_r}]))], "r!a b!a"),
        (vec![from(json!([{"namespaceSelector": {}}]))], "b>a c>a r>a o!a"),
        (vec![from(json!([{"namespaceSelector": in_y, "podSelector": is_r}]))], "r>a c!a b!a o!a"),
        (vec![from(json!([{"namespaceSelector": in_y}, {"podSelector": is_b}]))], "r>a c>a b>a o!a"),
        (vec![expression("In", &["b", "r"])], "b>a r>a c!a"),
        (vec![expression("NotIn", &["b", "r"])], "b!a r!a c>a o!a"),
        (vec![expression("Exists", &[])], "b>a o!a"),
        (vec![expression("DoesNotExist", &[])], "b!a o!a"),
        (vec![from(block("0.0.0.0/0", &["10.244.1.0/24", "10.244.1.0/25"]))], "o>a/v4 r>a/v4 b!a o!a/v6"),
        (vec![from(block("::/0", &[]))], "o>a/v6 o!a/v4"),
        (vec![from(block("0.0.0.0/0", &["rubbish"]))], "o!a"),
        // An exception does not deny traffic that another rule allows.
        (
            vec![from(block("10.0.0.0/8", &["10.244.1.0/24"])), from(block("10.244.1.3/32", &[]))],
            "b>a/v4 c!a",
        ),
        (vec![ports(json!([{"port": 81}]))], "o>a:81 o!a o!a:81/udp"),
        (
            vec![ports(json!([{"protocol": "UDP"}, {"protocol": "SCTP", "port": 80}]))],
            "o>a/udp o>a:81/udp o!a",
        ),
        (
            vec![ports(json!([{"port": 70, "endPort": 80}, {"port": 60, "endPort": 75}, {"port": 72}]))],
            "o>a o!a:81",
        ),
        (vec![ports(json!([{"port": "web"}, {"port": "web", "protocol": "UDP"}]))], "o>a o!a:81 o!a/udp"),
        (vec![to_a(json!({"from": [{"podSelector": is_b}], "ports": [{"port": 80}]}))], "b>a b!a:81 c!a"),
        (vec![from_a(json!({"to": [{"namespaceSelector": in_y}]}))], "a>c a>r a!b a!o b>o b>a"),
        (vec![from_a(json!({"ports": [{"port": "web"}]}))], "a>c a!c:81 a>r:81 a!r a!o"),
        (vec![from_a(json!({"to": block("fd00::/16", &["fd00:2::/64"])}))], "a>o/v6 a!r a!o/v4"),
        (vec![from_a(json!({})), deny(&["Ingress"])], "a!b a>c"),
    ] {
        lab.set_policies(&specs);
        lab.expect(claims);
        tables.insert(lab.node.sh("nft -j list tables"));
    }
    assert_eq!(tables.len(), 1, "an incremental update failed and the table was rebuilt");

    let names = json!([{"port": "admin"}, {"port": "web"}, {"port": "zabbix"}]);
    lab.set_policies(&[to_a(
        json!({"from": [{"podSelector": is_b}, {"namespaceSelector": in_y}], "ports": names}),
    )]);
    lab.expect("b>a r>a b!a:81 o!a");
    let rules = lab.node.sh("nft list ruleset").matches(" return ").count();
    assert_eq!(rules, 2, "expected one rule per family, regardless of the number of peers and named ports");

    lab.set_policies(&[]);
    assert_eq!(lab.node.sh("nft list ruleset"), "");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_policy_over_the_limit_closes_only_its_own_pods() {
    let lab = PolicyLab::start();
    let with_rules = |count: usize| {
        let rule = |n: usize| {
            json!({
                "from": [{"podSelector": label("pod", "b")}, {"podSelector": label("n", &n.to_string())}],
                "ports": [{"port": 80}, {"port": 1000 + n}],
            })
        };
        json!({"podSelector": label("pod", "a"), "ingress": Vec::from_iter((0..count).map(rule))})
    };

    lab.set_policies(&[with_rules(500)]);
    lab.expect("b>a c!a a>c");
    assert!(lab.enforcer.rejected_policies().borrow().is_empty());

    lab.set_policies(&[with_rules(501)]);
    lab.expect("b!a c!a a>c c>b");
    assert_eq!(*lab.enforcer.rejected_policies().borrow(), [key("x", "0")].into());
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn unknown_pod_is_blocked_and_reused_address_inherits_nothing() {
    let lab = PolicyLab::start();
    lab.set_policies(&[to_a(
        json!({"from": [{"podSelector": label("pod", "b")}, {"namespaceSelector": label("ns", "z")}]}),
    )]);
    lab.expect("b>a c!a c>o r!a");
    lab.update(|cluster| cluster.pods.set(key("y", "c"), None));
    lab.expect("c!o o!c");
    lab.wait(lab.enforcer.protect(&pod("y", "new", 2), addresses(2)));
    lab.expect("c>o o>c");

    // The API still reports the address for `b` after a new pod has taken it over.
    let mut successor = pod("x", "heir", 1);
    lab.update(|cluster| cluster.pods.set(key("x", "heir"), LocalPod::from_pod(&successor)));
    lab.expect("b!a b!o");
    lab.wait(lab.enforcer.protect(&successor, addresses(1)));
    lab.expect("b!a b>o");
    successor.metadata.labels = from_value(json!({"pod": "b"})).ok();
    lab.update(|cluster| cluster.pods.set(key("x", "heir"), LocalPod::from_pod(&successor)));
    lab.update(|cluster| cluster.namespaces.set(key("", "y"), from_value(json!({"ns": "z"})).ok()));
    lab.expect("b>a r>a");

    // After a restart the old rules stay in force, and no pod may start until the policies are synced again.
    drop(lab.running);
    let (enforcer, running) = run(&lab.node);
    let lab = PolicyLab { enforcer, running, ..lab };
    let protected = lab.enforcer.protect(&successor, addresses(1));
    assert!(
        lab.node
            .block_on(async { tokio::time::timeout(Duration::from_millis(200), protected).await })
            .is_err()
    );
    lab.expect("b>a o!a");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn services_and_spoofed_addresses_do_not_bypass_policies() {
    let lab = PolicyLab::start();
    let [a, b, c, ..] = &lab.hosts;
    lab.node.sh("nft 'add table ip service; add chain ip service to { type nat hook prerouting priority dstnat; }
        add chain ip service from { type nat hook postrouting priority srcnat; }
        add rule ip service to ip daddr 10.96.0.5 dnat to 10.244.1.2; add rule ip service from ct status dnat masquerade'");
    lab.set_policies(&[to_a(json!({"from": [{"podSelector": label("pod", "b")}]}))]);
    for (from, expected) in [(a, "a"), (b, "a"), (c, "dropped")] {
        from.expect("10.96.0.5:80", expected);
    }
    lab.node.expect("10.244.1.2:80", "a");

    let socket = a.enter(|| UdpSocket::bind("0.0.0.0:9")).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    c.sh("ip addr add 10.244.1.3 dev lo");
    for (from, name) in [(c, b"c"), (b, b"b")] {
        from.enter(|| UdpSocket::bind("10.244.1.3:0")?.send_to(name, "10.244.1.2:9")).unwrap();
    }
    let mut first = [0];
    socket.recv(&mut first).unwrap();
    assert_eq!(&first, b"b");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn node_dns_is_subject_to_policies_for_kube_dns_pods() {
    let lab = PolicyLab::start();
    lab.node.serve("node", 10053);

    let ports = json!([{"name": "dns", "containerPort": 53, "protocol": "UDP"}]);
    let identity: Option<PodIdentity> =
        from_value(json!({"namespace": "kube-system", "labels": {"app": "dns"}, "ports": ports})).ok();
    let listener = "10.244.1.1:10053".parse().unwrap();
    let virtual_addresses = vec!["10.96.0.10:53".parse().unwrap()];
    lab.update(|cluster| {
        cluster.local_services.push(NodeLocalService {
            listener,
            protocol: "UDP",
            virtual_addresses,
            identity,
        })
    });

    let dns = json!({"namespaceSelector": label("ns", "kube-system"), "podSelector": label("app", "dns")});
    for (spec, expected) in [
        (deny(&["Ingress"]), "node"),
        (deny(&["Egress"]), "dropped"),
        (from_a(json!({"to": [dns], "ports": [{"port": 53, "protocol": "UDP"}]})), "node"),
        (from_a(json!({"to": [dns], "ports": [{"port": 53}]})), "dropped"),
        (from_a(json!({"ports": [{"port": "dns", "protocol": "UDP"}]})), "node"),
        (from_a(json!({"to": [{"podSelector": {}}]})), "dropped"),
        (from_a(json!({"to": [{"ipBlock": {"cidr": "10.96.0.10/32"}}]})), "node"),
        (from_a(json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}]})), "dropped"),
    ] {
        lab.set_policies(&[spec]);
        lab.hosts[0].expect("udp 10.244.1.1:10053", expected);
        lab.hosts[0].expect("10.244.1.1:10053", "node");
    }
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn flushed_policies_return_at_once() {
    let lab = PolicyLab::start();
    lab.set_policies(&[deny(&["Ingress"])]);

    let started = std::time::Instant::now();
    for _ in 0..3 {
        lab.node.sh("nft flush ruleset");
        dev_netlab::wait_until("the table is back", || !lab.node.sh("nft list tables").is_empty());
    }
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
    lab.expect("c!a");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn links_are_treated_alike_from_this_node_and_from_another() {
    let lab = PolicyLab::start();
    let own = ["10.244.1.255", "fd00:1::ffff:ffff:ffff:ffff"];
    let remote = ["10.244.2.255", "fd00:2::ffff:ffff:ffff:ffff"];
    lab.node.sh(&format!("ip addr add {} dev lo; ip addr add {} dev lo nodad", own[0], own[1]));
    let other_node = lab.node.attach("uplink", &[(remote[0], "10.244.1.1"), (remote[1], "fd00:1::1")]);
    lab.update(|cluster| {
        cluster.link_sources = own.iter().chain(&remote).map(|address| address.parse().unwrap()).collect()
    });
    let expect = |expected: &str| {
        for (node, sources) in [(&lab.node, own), (&other_node, remote)] {
            node.expect(&format!("10.244.1.2:80 from {}", sources[0]), expected);
            node.expect(&format!("[fd00:1::2]:80 from {}", sources[1]), expected);
        }
    };

    let in_kube_system = label("ns", "kube-system");
    let links = json!({
        "namespaceSelector": in_kube_system, "podSelector": label("roadstead.dev/link-source", "true"),
    });
    let from = |peers: Value| to_a(json!({"from": peers}));
    let anywhere = json!([{"ipBlock": {"cidr": "0.0.0.0/0"}}, {"ipBlock": {"cidr": "::/0"}}]);
    for (spec, expected) in [
        (deny(&["Egress"]), "a"),
        (deny(&["Ingress"]), "dropped"),
        (from(json!([links])), "a"),
        (from(json!([{"namespaceSelector": in_kube_system}])), "a"),
        (from(json!([{"namespaceSelector": in_kube_system, "podSelector": label("pod", "b")}])), "dropped"),
        (from(json!([{"podSelector": {}}])), "dropped"),
        (from(anywhere), "a"),
        (to_a(json!({"from": [links], "ports": [{"port": "web"}]})), "a"),
        (to_a(json!({"from": [links], "ports": [{"port": 81}]})), "dropped"),
    ] {
        lab.set_policies(&[spec]);
        expect(expected);
        // Probes stay exempt.
        lab.node.expect("10.244.1.2:80", "a");
    }

    // A rule for links admits no other source.
    lab.set_policies(&[from(json!([links]))]);
    lab.expect("b!a r!a o!a");

    let links = json!({"pods": links});
    for (action, peer, network_policy, expected) in [
        ("Deny", &links, to_a(json!({})), "dropped"),
        ("Allow", &links, deny(&["Ingress"]), "a"),
        ("Pass", &links, deny(&["Ingress"]), "dropped"),
        ("Deny", &pods("b"), to_a(json!({})), "a"),
    ] {
        lab.set_admin_policies(&[admin_policy_for_a(Some(1), "ingress", &[(action, peer)])]);
        lab.set_policies(&[network_policy]);
        expect(expected);
    }

    // A pod is closed until its node knows it.
    lab.update(|cluster| cluster.pods.set(key("x", "a"), None));
    expect("dropped");
}

fn pods(name: &str) -> Value {
    json!({"pods": {"namespaceSelector": {}, "podSelector": label("pod", name)}})
}

/// Returns an admin policy for `a`. Each rule is an action and a peer.
fn admin_policy_for_a(priority: Option<u32>, direction: &str, rules: &[(&str, &Value)]) -> Value {
    let peers = if direction == "ingress" { "from" } else { "to" };
    let rules = Value::from_iter(rules.iter().map(|(action, peer)| json!({"action": action, peers: [peer]})));
    json!({"priority": priority, "subject": pods("a"), direction: rules})
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn admin_policies_apply_first_and_baseline_last() {
    let lab = PolicyLab::start();
    let all_namespaces = &json!({"namespaces": {}});
    let in_y = &json!({"namespaces": label("ns", "y")});
    let b = &pods("b");
    let anywhere = &json!({"networks": ["0.0.0.0/0", "::/0"]});
    let unknown = &json!({"namespaces": {"sameLabels": []}});
    let ingress_policy = |priority, rules: &[_]| admin_policy_for_a(Some(priority), "ingress", rules);
    let egress_policy = |rules: &[(&str, &Value)]| admin_policy_for_a(Some(1), "egress", rules);
    let baseline = |rules: &[_]| admin_policy_for_a(None, "ingress", rules);
    let port = |port: Value| {
        let mut spec = ingress_policy(1, &[("Deny", all_namespaces)]);
        spec["ingress"][0]["ports"] = json!([port]);
        spec
    };
    let open = Some(to_a(json!({})));
    let closed = Some(deny(&["Ingress"]));

    lab.expect("b>a c>a r>a o>a");
    for (admin, network_policies, claims) in [
        (vec![ingress_policy(1, &[("Deny", in_y)])], &open, "c!a r!a b>a o>a a>c c>b"),
        (vec![ingress_policy(1, &[("Allow", in_y)])], &closed, "c>a r>a b!a c!b"),
        (vec![ingress_policy(1, &[("Allow", b), ("Deny", all_namespaces)])], &None, "b>a c!a"),
        (
            vec![ingress_policy(9, &[("Allow", all_namespaces)]), ingress_policy(2, &[("Deny", b)])],
            &None,
            "b!a c>a",
        ),
        (vec![ingress_policy(1, &[("Pass", b), ("Deny", all_namespaces)])], &None, "b>a c!a"),
        (vec![ingress_policy(1, &[("Pass", b), ("Allow", all_namespaces)])], &closed, "b!a c>a"),
        (
            vec![
                ingress_policy(1, &[("Pass", b), ("Allow", all_namespaces)]),
                baseline(&[("Deny", all_namespaces)]),
            ],
            &None,
            "b!a c>a",
        ),
        (vec![baseline(&[("Allow", b), ("Deny", all_namespaces)])], &None, "b>a r!a o>a"),
        (vec![baseline(&[("Deny", all_namespaces)])], &open, "b>a"),
        (vec![baseline(&[("Allow", all_namespaces)])], &closed, "b!a"),
        (vec![port(json!({"portNumber": {"protocol": "UDP", "port": 80}}))], &None, "b!a/udp b>a b>a:81/udp"),
        (vec![port(json!({"portRange": {"start": 70, "end": 80}}))], &None, "b!a b>a:81"),
        (vec![port(json!({"namedPort": "web"}))], &None, "b!a b>a:81 b>a/udp"),
        (
            vec![egress_policy(&[("Allow", all_namespaces), ("Deny", anywhere)])],
            &closed,
            "a>r a>c a!b a!o b>o",
        ),
        (vec![egress_policy(&[("Deny", &json!({"nodes": label("node", "o")}))])], &None, "a!o a>r o>a"),
        (vec![ingress_policy(1, &[("Allow", unknown)])], &closed, "b!a"),
        (vec![ingress_policy(1, &[("Pass", unknown)])], &open, "b!a o!a"),
    ] {
        lab.set_admin_policies(&admin);
        lab.set_policies(network_policies.as_slice());
        lab.expect(claims);
    }

    // A pod that is not known yet cannot bypass a Deny rule.
    lab.set_admin_policies(&[ingress_policy(1, &[("Deny", in_y)])]);
    lab.update(|cluster| cluster.groups.set(key("", "r"), None));
    lab.update(|cluster| cluster.namespaces.set(key("", "y"), None));
    lab.expect("r!a c!o b>a o>a");

    lab.set_policies(&[]);
    lab.set_admin_policies(&[]);
    assert_eq!(lab.node.sh("nft list ruleset"), "");
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn admin_policy_can_block_pod_from_its_own_node() {
    let lab = PolicyLab::start();
    lab.node.serve("node", 10053);

    let identity =
        from_value(json!({"namespace": "kube-system", "labels": {"pod": "dns"}, "ports": []})).ok();
    let listener = "10.244.1.1:10053".parse().unwrap();
    let virtual_addresses = vec!["10.96.0.10:53".parse().unwrap()];
    lab.update(|cluster| {
        cluster.local_services.push(NodeLocalService {
            listener,
            protocol: "UDP",
            virtual_addresses,
            identity,
        })
    });

    let nodes = &json!({"nodes": {}});
    let anywhere = &json!({"networks": ["0.0.0.0/0"]});
    for priority in [Some(1), None] {
        for (rules, dns, node) in [
            (vec![("Deny", nodes)], "node", "dropped"),
            (vec![("Deny", anywhere)], "dropped", "dropped"),
            (vec![("Allow", &pods("dns")), ("Deny", anywhere)], "node", "dropped"),
            (vec![("Deny", &pods("dns"))], "dropped", "node"),
        ] {
            lab.set_admin_policies(&[admin_policy_for_a(priority, "egress", &rules)]);
            lab.hosts[0].expect("udp 10.244.1.1:10053", dns);
            lab.hosts[0].expect("10.244.1.1:10053", node);
            lab.node.expect("10.244.1.2:80", "a");
            lab.expect("a>b/v6");
        }
    }
}
