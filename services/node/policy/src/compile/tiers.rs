//! Compiles the admin policies, which are evaluated before and after NetworkPolicies.
//!
//! A connection first passes the AdminNetworkPolicies, where Allow returns and Deny drops. Pass, and the end
//! of the chain, continue in a second chain. That chain sends isolated pods to their NetworkPolicies and
//! applies the baseline policy to all other pods. Traffic from a pod to its own node has a separate pair of
//! chains, because NetworkPolicies always allow it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use node_network::{IpFamily, Subnet, nft};

use super::{PolicyDirection, RuleCompiler, comment, matches, ports_match, texts};
use crate::admin::{AdminPolicy, AdminRule, NodeInfo, PolicyTier, RuleAction};
use crate::model::{NodeLocalService, PodIdentity};
use crate::ruleset::{PolicyChain, TrafficPath};

impl RuleCompiler<'_> {
    /// Adds both chains for `path`, and the jump to them. `isolated` is the set of pods that NetworkPolicies
    /// isolate.
    pub(super) fn tiers(&mut self, path: TrafficPath, isolated: &str) {
        let (ip, cidr, (network_policies, own_end, _)) =
            (self.ip, self.cidr, direction(path).chain_and_fields());
        let (first, second) = (PolicyChain::Admin(path), PolicyChain::Baseline(path));
        let (hook, network_policies) = match path {
            TrafficPath::Ingress | TrafficPath::Egress => {
                (PolicyChain::Forward, format!("goto {}", network_policies.name()))
            }
            TrafficPath::ToNode => (PolicyChain::Input, "return".to_owned()),
        };
        let (local_pods, pass) = (format!("{ip} {own_end} {cidr}"), format!("goto {}", second.name()));
        self.ruleset.rule(hook, format!("iif != lo {local_pods} jump {}", first.name()));
        self.tier(&self.cluster.admin, path, first, &pass);
        self.ruleset.rule(first, format!("{local_pods} {pass}"));
        self.ruleset.rule(second, format!("{ip} {own_end} {isolated} {network_policies}"));
        self.tier(&self.cluster.baseline, path, second, "return");
    }

    /// Returns whether `tier` allows `pod` to reach `local_service`, or `None` if the tier makes no decision.
    pub(super) fn tier_allows(
        &self,
        tier: &PolicyTier,
        pod: &PodIdentity,
        local_service: &NodeLocalService,
    ) -> Option<bool> {
        let policies =
            sorted_policies(tier).into_iter().filter(|(_, policy)| self.selects_pod(&policy.subject, pod));
        let rule = policies.flat_map(|(_, policy)| &policy.egress).find(|rule| {
            let as_pod = local_service
                .identity
                .iter()
                .any(|it| rule.pods.iter().any(|peer| self.selects_pod(peer, it)));
            local_service.virtual_addresses.iter().any(|at| {
                (as_pod || rule.networks.iter().any(|network| network.contains(at.ip())))
                    && ports_match(&rule.ports, local_service, at.port())
            })
        })?;
        (rule.action != RuleAction::Pass).then_some(rule.action == RuleAction::Allow)
    }

    fn tier(&mut self, tier: &PolicyTier, path: TrafficPath, chain: PolicyChain, pass: &str) {
        let (ip, (_, own_end, _)) = (self.ip, direction(path).chain_and_fields());
        for (name, policy) in sorted_policies(tier) {
            let rules = if path == TrafficPath::Ingress { &policy.ingress } else { &policy.egress };
            let selected = self.local.iter().filter(|(_, pod)| self.selects_pod(&policy.subject, pod));
            let selected = texts(selected.map(|(address, _)| address));
            if selected.is_empty() || rules.is_empty() {
                continue;
            }
            let (selected, comment) = (self.set("selected", None, selected), comment(name));
            for rule in rules {
                let verdict = match rule.action {
                    RuleAction::Allow => "return",
                    RuleAction::Deny => "counter drop",
                    RuleAction::Pass => pass,
                };
                let (peers, ports) = (self.peers_of(rule, path), self.ports(&rule.ports));
                for (peer, port) in peers.iter().flat_map(|peer| ports.iter().map(move |port| (peer, port))) {
                    self.ruleset
                        .rule(chain, format!("{ip} {own_end} {selected} {peer} {port} {verdict} {comment}"));
                }
            }
        }
    }

    /// Returns alternative match expressions for a rule's peers. There are at most four, regardless of the
    /// number of peers.
    fn peers_of(&mut self, rule: &AdminRule, path: TrafficPath) -> Vec<String> {
        let (family, end) =
            (self.cidr.family(), format!("{} {}", self.ip, direction(path).chain_and_fields().2));
        let list = |all: &[Subnet]| {
            nft::list(Subnet::outermost(all.iter().copied().filter(|one| one.family() == family)))
        };
        let mut found = Vec::from_iter(list(&rule.networks));
        if !rule.nodes.is_empty() {
            found.push(self.shared_set(format!("nodes {:?}", rule.nodes), "nodes", None, |this| {
                this.node_addresses(|node| rule.nodes.iter().any(|one| matches(Some(one), &node.labels)))
            }));
        }
        if !rule.pods.is_empty() && path != TrafficPath::ToNode {
            found.push(self.shared_set(format!("pods {:?}", rule.pods), "peers", None, |this| {
                this.pods(|pod| rule.pods.iter().any(|peer| this.selects_pod(peer, pod)))
            }));
            // A pod on another node can start before this node learns its identity. It may be a denied peer,
            // so deny unknown pod addresses too.
            if let Some(ranges) =
                list(&self.cluster.cluster_cidrs).filter(|_| rule.action == RuleAction::Deny)
            {
                let known_peers = self.shared_set("known peers".to_owned(), "peers", None, |this| {
                    &this.pods(|pod| this.cluster.has_namespace(&pod.namespace))
                        | &this.node_addresses(|_| true)
                });
                found.push(format!("{ranges} {end} != {known_peers}"));
            }
        }
        found.into_iter().map(|addresses| format!("{end} {addresses}")).collect()
    }

    fn pods(&self, predicate: impl Fn(&PodIdentity) -> bool) -> BTreeSet<String> {
        texts(
            self.pods_by_namespace
                .values()
                .flatten()
                .filter(|(pod, _)| predicate(pod))
                .flat_map(|(_, addresses)| addresses),
        )
    }

    /// Returns the addresses of the matching nodes. They include the first two addresses of each node's pod
    /// CIDR: the underlay address and the pods' gateway.
    fn node_addresses(&self, predicate: impl Fn(&NodeInfo) -> bool) -> BTreeSet<String> {
        let first_two = |cidr: &Subnet| match cidr.base() {
            IpAddr::V4(base) => [0, 1].map(|at| IpAddr::V4((base.to_bits() | at).into())),
            IpAddr::V6(base) => [0, 1].map(|at| IpAddr::V6((base.to_bits() | at).into())),
        };
        let nodes = self.cluster.nodes.items.values().filter(|node| predicate(node));
        let addresses =
            nodes.flat_map(|node| node.pod_cidrs.iter().flat_map(first_two).chain(node.addresses.clone()));
        addresses
            .filter(|one| IpFamily::from_address(*one) == self.cidr.family())
            .map(|one| one.to_string())
            .collect()
    }

    fn selects_pod(&self, peer: &NetworkPolicyPeer, pod: &PodIdentity) -> bool {
        self.selects_namespace("", peer, &pod.namespace) && matches(peer.pod_selector.as_ref(), &pod.labels)
    }
}

fn direction(path: TrafficPath) -> PolicyDirection {
    match path {
        TrafficPath::Ingress => PolicyDirection::Ingress,
        TrafficPath::Egress | TrafficPath::ToNode => PolicyDirection::Egress,
    }
}

/// Sorts policies by priority and then by name, so that all nodes use the same order.
fn sorted_policies(tier: &PolicyTier) -> Vec<(&String, &AdminPolicy)> {
    let mut policies = Vec::from_iter(tier.policies.items.iter().map(|((_, name), policy)| (name, policy)));
    policies.sort_by_key(|(_, policy)| policy.priority);
    policies
}
