//! Limits the rules that NetworkPolicies cause, and divides them between namespaces.
//!
//! The kernel needs quadratic time to load many sets, and blocks the whole machine meanwhile. A policy's cost depends only
//! on its own text, so other namespaces cannot raise it.
//!
//! Not here: admin policies, which only a cluster's administrators can write, and the addresses in sets (`pod_sets`).

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_network::shares::over_budget;

use super::{PeersAndPorts, PolicyDirection, or_empty, policy_selects_pod, protocol};
use crate::model::{ObjectKey, PolicyInputs};

/// Maximum number of rules for one namespace, in each IP family. An ordinary policy needs one to five.
const MAX_NAMESPACE_RULES: usize = 500;

/// Maximum number of rules for all namespaces. Each of 110 pods can have its own namespace with 18 rules.
const MAX_NODE_RULES: usize = 2000;

/// The number of listed peers, exceptions and ports that count as one more rule.
const ENTRIES_PER_RULE: usize = 20;

/// Returns the policies whose rules do not fit. Only those that select a pod on this node count.
pub(super) fn rejected_policies(cluster: &PolicyInputs) -> BTreeSet<ObjectKey> {
    let local_pods = cluster.local_addresses();
    let selecting = cluster.policies.items.iter().filter(|((namespace, _), spec)| {
        local_pods.values().any(|pod| policy_selects_pod(namespace, spec, pod))
    });
    let costs = selecting.map(|(key, spec)| {
        let cost = if cluster.policy_memory.is_oversized(key) { usize::MAX } else { policy_cost(spec) };
        (&key.0, cost, key)
    });
    over_budget(costs, MAX_NAMESPACE_RULES, MAX_NODE_RULES).into_iter().cloned().collect()
}

fn policy_cost(spec: &NetworkPolicySpec) -> usize {
    let directions = [PolicyDirection::Ingress, PolicyDirection::Egress];
    directions.iter().filter_map(|direction| direction.rules(spec)).flatten().map(rule_cost).sum()
}

/// Returns an upper bound for the nftables rules of one rule of a policy, plus the cost of their lists.
fn rule_cost((peers, ports): PeersAndPorts<'_>) -> usize {
    let exceptions =
        |peer: &NetworkPolicyPeer| peer.ip_block.as_ref().map(|block| or_empty(&block.except).len());

    // All selectors share one match expression, and so do all blocks without exceptions.
    let peer_matches = usize::from(peers.iter().any(|peer| exceptions(peer).is_none()))
        + usize::from(peers.iter().any(|peer| exceptions(peer) == Some(0)))
        + peers.iter().filter(|peer| exceptions(peer) > Some(0)).count();
    let port_kinds =
        ports.iter().map(|port| (protocol(port), matches!(port.port, Some(IntOrString::String(_)))));
    let port_matches = BTreeSet::from_iter(port_kinds).len().max(1);
    let peer_matches = peer_matches.max(1);

    let peer_entries = peers.len() + peers.iter().filter_map(exceptions).sum::<usize>();
    let entries = peer_entries * port_matches + ports.len() * peer_matches;
    peer_matches * port_matches + entries / ENTRIES_PER_RULE
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::compile::compile;
    use crate::model::{LocalPod, PodGroup, PodIdentity};

    /// Returns a cluster with these policies, by `NAMESPACE/NAME`, and a local pod for each.
    fn cluster(policies: impl IntoIterator<Item = (String, Value)>) -> PolicyInputs {
        let pod_cidrs = vec!["10.244.0.0/24".parse().unwrap()];
        let mut cluster = PolicyInputs { pod_cidrs, ..PolicyInputs::default() };
        for (number, (path, ingress)) in (2..).zip(policies) {
            let (namespace, name) = path.split_once('/').unwrap();
            let key = (namespace.to_owned(), name.to_owned());
            let identity = PodIdentity { namespace: namespace.to_owned(), ..PodIdentity::default() };
            let addresses = vec![[10, 244, 0, number].into()];
            cluster.pods.set(
                key.clone(),
                Some(LocalPod { key: key.clone(), uid: path.clone(), identity, addresses }),
            );
            cluster.policies.set(key, Some(from_value(json!({"ingress": ingress})).unwrap()));
        }
        let PolicyInputs { policies, groups, namespaces, pods, .. } = &mut cluster;
        [policies.synced, groups.synced, namespaces.synced, pods.synced] = [true; 4];
        cluster
    }

    fn repeat(count: usize, item: impl Fn(usize) -> Value) -> Value {
        (0..count).map(item).collect()
    }

    #[test]
    fn no_shape_of_a_policy_causes_more_rules_or_sets_than_the_limit() {
        let ports = repeat(6, |n| json!({"protocol": (["TCP", "UDP", "SCTP"][n % 3]), "port": 80 + n}));
        let selector = |n: usize| json!({"podSelector": {"matchLabels": {"n": n.to_string()}}});
        let cidr = |n: usize| format!("10.{}.{}.0/24", n / 256, n % 256);
        let block = |n| json!({"ipBlock": {"cidr": cidr(n)}});
        let exception = |n| json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": [cidr(n)]}});

        for (count, is_rejected) in [(100, false), (10_000, true)] {
            for (shape, ingress, expected_rules) in [
                ("selectors", json!([{"from": repeat(count, selector), "ports": ports}]), 3),
                ("blocks", json!([{"from": repeat(count, block), "ports": ports}]), 3),
                ("exceptions", json!([{"from": repeat(count, exception), "ports": ports}]), 300),
                ("rules", repeat(count, |n| json!({"from": [selector(n)], "ports": ports})), 300),
            ] {
                let ruleset = compile(&cluster([("red/a".to_owned(), ingress)])).unwrap();
                let rules = ruleset.transaction(None).matches("comment \"red/a\"").count();
                assert_eq!(rules, if is_rejected { 0 } else { expected_rules }, "{count} {shape}");
                assert_eq!(ruleset.rejected.len(), usize::from(is_rejected), "{count} {shape}");
                assert!(ruleset.sets.len() <= rules + 5, "{count} {shape}");
            }
        }
    }

    #[test]
    fn a_policy_that_has_lost_its_rules_is_reported_and_isolates_its_pods() {
        let mut cluster = cluster([("red/a".to_owned(), json!([])), ("blue/a".to_owned(), json!([{}]))]);
        let deny_all = compile(&cluster).unwrap().transaction(None);

        let key = ("red".to_owned(), "a".to_owned());
        let everyone = json!({"key": "a", "operator": "NotIn", "values": vec!["b"; 1_200_000]});
        let ingress = json!([{"from": [{"podSelector": {"matchExpressions": [everyone]}}]}]);
        let spec = from_value(json!({"policyTypes": ["Ingress"], "ingress": ingress})).unwrap();
        assert!(cluster.set_policy(key.clone(), Some(&spec)));

        let ruleset = compile(&cluster).unwrap();
        assert_eq!(ruleset.transaction(None), deny_all);
        assert_eq!(ruleset.rejected, [key].into());
    }

    #[test]
    fn a_neighbor_with_many_pods_loses_only_its_own_addresses() {
        let from_everywhere = |n| {
            let other =
                json!({"matchExpressions": [{"key": format!("absent-{n}"), "operator": "DoesNotExist"}]});
            json!({"from": [{"namespaceSelector": other}]})
        };
        let mut cluster = cluster([
            ("red/a".to_owned(), repeat(30, from_everywhere)),
            ("blue/a".to_owned(), json!([from_everywhere(99)])),
        ]);
        for (namespace, first, count) in [("crowd", 0x0af5_0000, 10_000), ("modest", 0x0af6_0000, 10)] {
            let identity = PodIdentity { namespace: namespace.to_owned(), ..PodIdentity::default() };
            let addresses = (first..first + count).map(|bits| Ipv4Addr::from_bits(bits).into()).collect();
            cluster.groups.set((String::new(), namespace.to_owned()), Some(PodGroup { identity, addresses }));
            cluster.namespaces.set((String::new(), namespace.to_owned()), Some(Default::default()));
        }

        let ruleset = compile(&cluster).unwrap();
        let peer_sets = ruleset.sets.iter().filter(|(name, _)| name.starts_with("peers"));
        let mut sizes: Vec<_> = peer_sets.map(|(_, set)| set.elements.len()).collect();
        sizes.sort_unstable();
        assert_eq!(sizes, [vec![10; 11], vec![10_010; 20]].concat());
        assert!(ruleset.rejected.is_empty());
        assert_eq!(ruleset.truncated, [("red".to_owned(), "a".to_owned())].into());
    }

    #[test]
    fn the_largest_policies_of_the_largest_namespaces_are_rejected() {
        for (policies, expected) in [
            (vec![("red/a", 500), ("blue/a", 500)], vec![]),
            (vec![("red/a", 500), ("red/b", 1), ("red/deny", 0), ("blue/a", 1)], vec!["red/a"]),
            (vec![("a/a", 500), ("b/a", 499), ("c/a", 499), ("d/a", 499), ("e/a", 10)], vec!["a/a"]),
        ] {
            let specs =
                policies.iter().map(|(path, rules)| ((*path).to_owned(), repeat(*rules, |_| json!({}))));
            let rejected = rejected_policies(&cluster(specs));
            let actual: Vec<_> =
                rejected.iter().map(|(namespace, name)| format!("{namespace}/{name}")).collect();
            assert_eq!(actual, expected, "{policies:?}");
        }
    }
}
