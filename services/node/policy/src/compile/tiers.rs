//! The administrator's policies, before and after those of namespaces.
//!
//! A connection first meets the AdminNetworkPolicies, where Allow returns and Deny drops. Pass, and the chain's
//! end, go on to a second chain. That hands isolated pods to their NetworkPolicies, and holds the baseline for the
//! others. What a pod sends to its own node has a pair of its own, since NetworkPolicies always allow that.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use node_network::{Family, Subnet, nft};

use super::{Compiler, Direction, comment, matches, opens, texts};
use crate::admin::{Action, AdminPolicy, Machine, Rule, Tier};
use crate::model::{Identity, StandIn};
use crate::ruleset::{Chain, Way};

impl Compiler<'_> {
    /// Both chains of `way`, and the jump there. `isolated` is the set of pods that NetworkPolicies decide on.
    pub(super) fn tiers(&mut self, way: Way, isolated: &str) {
        let (ip, cidr, (theirs, own_end, _)) = (self.ip, self.cidr, direction(way).places());
        let (first, second) = (Chain::Admin(way), Chain::Baseline(way));
        let (hook, theirs) = match way {
            Way::In | Way::Out => (Chain::Forward, format!("goto {}", theirs.name())),
            Way::ToNode => (Chain::Input, "return".to_owned()),
        };
        let (ours, pass) = (format!("{ip} {own_end} {cidr}"), format!("goto {}", second.name()));
        self.ruleset.rule(hook, format!("iif != lo {ours} jump {}", first.name()));
        self.tier(&self.cluster.admin, way, first, &pass);
        self.ruleset.rule(first, format!("{ours} {pass}"));
        self.ruleset.rule(second, format!("{ip} {own_end} {isolated} {theirs}"));
        self.tier(&self.cluster.baseline, way, second, "return");
    }

    /// Whether `tier` lets `pod` reach what `stand_in` stands for; `None` if it leaves that to others.
    pub(super) fn verdict(&self, tier: &Tier, pod: &Identity, stand_in: &StandIn) -> Option<bool> {
        let policies = in_order(tier).into_iter().filter(|(_, policy)| self.means(&policy.subject, pod));
        let rule = policies.flat_map(|(_, policy)| &policy.egress).find(|rule| {
            let as_pod = stand_in.identity.iter().any(|it| rule.pods.iter().any(|peer| self.means(peer, it)));
            stand_in.known_at.iter().any(|at| {
                (as_pod || rule.networks.iter().any(|network| network.contains(at.ip())))
                    && opens(&rule.ports, stand_in, at.port())
            })
        })?;
        (rule.action != Action::Pass).then_some(rule.action == Action::Allow)
    }

    fn tier(&mut self, tier: &Tier, way: Way, chain: Chain, pass: &str) {
        let (ip, (_, own_end, _)) = (self.ip, direction(way).places());
        for (name, policy) in in_order(tier) {
            let rules = if way == Way::In { &policy.ingress } else { &policy.egress };
            let selected = self.local.iter().filter(|(_, pod)| self.means(&policy.subject, pod));
            let selected = texts(selected.map(|(address, _)| address));
            if selected.is_empty() || rules.is_empty() {
                continue;
            }
            let (selected, comment) = (self.set("selected", None, selected), comment(name));
            for rule in rules {
                let verdict = match rule.action {
                    Action::Allow => "return",
                    Action::Deny => "counter drop",
                    Action::Pass => pass,
                };
                let (peers, ports) = (self.peers_of(rule, way), self.ports(&rule.ports));
                for (peer, port) in peers.iter().flat_map(|peer| ports.iter().map(move |port| (peer, port))) {
                    self.ruleset
                        .rule(chain, format!("{ip} {own_end} {selected} {peer} {port} {verdict} {comment}"));
                }
            }
        }
    }

    /// Matches of which a packet has to meet one: four at most, however many peers the rule has.
    fn peers_of(&mut self, rule: &Rule, way: Way) -> Vec<String> {
        let (family, end) = (self.cidr.family(), format!("{} {}", self.ip, direction(way).places().2));
        let list = |all: &[Subnet]| {
            nft::list(Subnet::outermost(all.iter().copied().filter(|one| one.family() == family)))
        };
        let mut found = Vec::from_iter(list(&rule.networks));
        if !rule.nodes.is_empty() {
            found.push(self.shared_set(format!("nodes {:?}", rule.nodes), "nodes", None, |this| {
                this.machines(|node| rule.nodes.iter().any(|one| matches(Some(one), &node.labels)))
            }));
        }
        if !rule.pods.is_empty() && way != Way::ToNode {
            found.push(self.shared_set(format!("pods {:?}", rule.pods), "peers", None, |this| {
                this.pods(|pod| rule.pods.iter().any(|peer| this.means(peer, pod)))
            }));
            // A pod of another node runs before we hear who it is, and may be one of those who are denied.
            if let Some(ranges) = list(&self.cluster.cluster_cidrs).filter(|_| rule.action == Action::Deny) {
                let heard_of = self.shared_set("heard of".to_owned(), "peers", None, |this| {
                    &this.pods(|pod| this.cluster.has_namespace(&pod.namespace)) | &this.machines(|_| true)
                });
                found.push(format!("{ranges} {end} != {heard_of}"));
            }
        }
        found.into_iter().map(|addresses| format!("{end} {addresses}")).collect()
    }

    fn pods(&self, wanted: impl Fn(&Identity) -> bool) -> BTreeSet<String> {
        texts(
            self.everybody
                .values()
                .flatten()
                .filter(|(pod, _)| wanted(pod))
                .flat_map(|(_, addresses)| addresses),
        )
    }

    /// A node also has the first two addresses of its pod range: the underlay's, and its pods' gateway.
    fn machines(&self, wanted: impl Fn(&Machine) -> bool) -> BTreeSet<String> {
        let first_two = |cidr: &Subnet| match cidr.base() {
            IpAddr::V4(base) => [0, 1].map(|at| IpAddr::V4((base.to_bits() | at).into())),
            IpAddr::V6(base) => [0, 1].map(|at| IpAddr::V6((base.to_bits() | at).into())),
        };
        let nodes = self.cluster.nodes.items.values().filter(|node| wanted(node));
        let addresses =
            nodes.flat_map(|node| node.pod_cidrs.iter().flat_map(first_two).chain(node.addresses.clone()));
        addresses.filter(|one| Family::of(*one) == self.cidr.family()).map(|one| one.to_string()).collect()
    }

    fn means(&self, peer: &NetworkPolicyPeer, pod: &Identity) -> bool {
        self.spans("", peer, &pod.namespace) && matches(peer.pod_selector.as_ref(), &pod.labels)
    }
}

fn direction(way: Way) -> Direction {
    match way {
        Way::In => Direction::Ingress,
        Way::Out | Way::ToNode => Direction::Egress,
    }
}

/// By priority, and then by name, so that all nodes agree.
fn in_order(tier: &Tier) -> Vec<(&String, &AdminPolicy)> {
    let mut policies = Vec::from_iter(tier.policies.items.iter().map(|((_, name), policy)| (name, policy)));
    policies.sort_by_key(|(_, policy)| policy.priority);
    policies
}
