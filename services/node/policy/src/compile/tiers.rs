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

use super::{PolicyDirection, RuleCompiler, address_strings, comment, ports_match, selector_matches};
use crate::admin::{AdminPolicy, AdminRule, NodeInfo, PolicyTier, RuleAction};
use crate::model::{NodeLocalService, PodIdentity};
use crate::ruleset::{PolicyChain, TrafficPath};

impl RuleCompiler<'_> {
    /// Adds both chains for `path`, and the jump to them. `isolated` is the set of pods that NetworkPolicies
    /// isolate.
    pub(super) fn compile_admin_tiers(&mut self, path: TrafficPath, isolated: &str) {
        let (ip, cidr, (network_policies, pod_field, _)) =
            (self.ip, self.cidr, direction(path).chain_and_fields());
        let admin_chain = PolicyChain::Admin(path);
        let baseline_chain = PolicyChain::Baseline(path);
        let (hook, network_policies) = match path {
            TrafficPath::Ingress | TrafficPath::Egress => {
                (PolicyChain::Forward, format!("goto {}", network_policies.name()))
            }
            TrafficPath::ToNode => (PolicyChain::Input, "return".to_owned()),
        };
        let local_pods = format!("{ip} {pod_field} {cidr}");
        let pass = format!("goto {}", baseline_chain.name());
        self.ruleset.add_rule(hook, format!("iif != lo {local_pods} jump {}", admin_chain.name()));
        if path == TrafficPath::Ingress {
            self.add_link_rule(&format!("{local_pods} jump {}", admin_chain.name()));
        }
        self.compile_tier(&self.cluster.admin, path, admin_chain, &pass);
        self.ruleset.add_rule(admin_chain, format!("{local_pods} {pass}"));
        self.ruleset.add_rule(baseline_chain, format!("{ip} {pod_field} {isolated} {network_policies}"));
        self.compile_tier(&self.cluster.baseline, path, baseline_chain, "return");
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
            let matches_as_pod = local_service
                .identity
                .iter()
                .any(|identity| rule.pods.iter().any(|peer| self.selects_pod(peer, identity)));
            local_service.virtual_addresses.iter().any(|address| {
                (matches_as_pod || rule.networks.iter().any(|network| network.contains(address.ip())))
                    && ports_match(&rule.ports, local_service, address.port())
            })
        })?;
        (rule.action != RuleAction::Pass).then_some(rule.action == RuleAction::Allow)
    }

    fn compile_tier(&mut self, tier: &PolicyTier, path: TrafficPath, chain: PolicyChain, pass: &str) {
        let (ip, (_, pod_field, _)) = (self.ip, direction(path).chain_and_fields());
        for (name, policy) in sorted_policies(tier) {
            let rules = if path == TrafficPath::Ingress { &policy.ingress } else { &policy.egress };
            let selected = self.local_pods.iter().filter(|(_, pod)| self.selects_pod(&policy.subject, pod));
            let selected = address_strings(selected.map(|(address, _)| address));
            if selected.is_empty() || rules.is_empty() {
                continue;
            }

            let selected = self.add_set("selected", None, selected);
            let comment = comment(name);
            for rule in rules {
                let verdict = match rule.action {
                    RuleAction::Allow => "return",
                    RuleAction::Deny => "counter drop",
                    RuleAction::Pass => pass,
                };

                let peers = self.peer_matches(rule, path);
                let ports = self.port_matches(&rule.ports, None);
                for (peer, port) in peers.iter().flat_map(|peer| ports.iter().map(move |port| (peer, port))) {
                    self.ruleset.add_rule(
                        chain,
                        format!("{ip} {pod_field} {selected} {peer} {port} {verdict} {comment}"),
                    );
                }
            }
        }
    }

    /// Returns alternative match expressions for a rule's peers. There are at most four, regardless of the
    /// number of peers.
    fn peer_matches(&mut self, rule: &AdminRule, path: TrafficPath) -> Vec<String> {
        let family = self.cidr.family();
        let peer_field = format!("{} {}", self.ip, direction(path).chain_and_fields().2);
        let list = |cidrs: &[Subnet]| {
            nft::list(Subnet::outermost(cidrs.iter().copied().filter(|one| one.family() == family)))
        };

        let mut expressions = Vec::from_iter(list(&rule.networks));
        if !rule.nodes.is_empty() {
            expressions.push(self.shared_set(format!("nodes {:?}", rule.nodes), "nodes", |this| {
                this.node_addresses(|node| {
                    rule.nodes.iter().any(|one| selector_matches(Some(one), &node.labels))
                })
            }));
        }

        if !rule.pods.is_empty() && path != TrafficPath::ToNode {
            expressions.push(self.shared_set(format!("pods {:?}", rule.pods), "peers", |this| {
                this.pod_addresses(|pod| rule.pods.iter().any(|peer| this.selects_pod(peer, pod)))
            }));
            // A pod on another node can start before this node learns its identity. It may be a denied peer,
            // so deny unknown pod addresses too.
            if let Some(ranges) =
                list(&self.cluster.cluster_cidrs).filter(|_| rule.action == RuleAction::Deny)
            {
                let known_peers = self.shared_set("known peers".to_owned(), "peers", |this| {
                    &this.pod_addresses(|pod| this.cluster.has_namespace(&pod.namespace))
                        | &this.node_addresses(|_| true)
                });
                expressions.push(format!("{ranges} {peer_field} != {known_peers}"));
            }
        }

        expressions.into_iter().map(|addresses| format!("{peer_field} {addresses}")).collect()
    }

    fn pod_addresses(&self, predicate: impl Fn(&PodIdentity) -> bool) -> BTreeSet<String> {
        address_strings(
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
            IpAddr::V4(base) => [0, 1].map(|offset| IpAddr::V4((base.to_bits() | offset).into())),
            IpAddr::V6(base) => [0, 1].map(|offset| IpAddr::V6((base.to_bits() | offset).into())),
        };
        let nodes = self.cluster.nodes.items.values().filter(|node| predicate(node));
        let addresses =
            nodes.flat_map(|node| node.pod_cidrs.iter().flat_map(first_two).chain(node.addresses.clone()));
        addresses
            .filter(|address| IpFamily::from_address(*address) == self.cidr.family())
            .map(|address| address.to_string())
            .collect()
    }

    fn selects_pod(&self, peer: &NetworkPolicyPeer, pod: &PodIdentity) -> bool {
        self.selects_namespace("", peer, &pod.namespace)
            && selector_matches(peer.pod_selector.as_ref(), &pod.labels)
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
