//! Fills the sets whose size depends on the pods of the whole cluster, within a limit for each namespace.
//!
//! The unit is one namespace's addresses in one set. If a policy's sets are too large, they lose the namespaces with the
//! most addresses. A neighbor that starts many pods therefore locks out only itself.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use node_network::shares::over_budget;

use super::{RuleCompiler, selector_matches};
use crate::model::{ObjectKey, PodIdentity};

/// Maximum number of addresses in the sets of one namespace's policies, in each IP family. It is more than all pods of
/// the largest cluster.
const MAX_NAMESPACE_ADDRESSES: usize = 200_000;

/// The same for all namespaces. An address takes about 150 bytes, in the agent and the kernel together.
const MAX_NODE_ADDRESSES: usize = 4 * MAX_NAMESPACE_ADDRESSES;

/// A set that has been declared, and is filled when all rules are known.
pub(super) struct PodSet {
    name: String,
    members: PodSetMembers,
    /// The policies that use the set. `None` is an admin policy.
    users: BTreeSet<Option<ObjectKey>>,
}

#[derive(Debug)]
pub(super) enum PodSetMembers {
    /// The addresses of the pods that one of the `selectors` selects. `namespace` is the policy's, if they depend on it.
    Peers { namespace: String, selectors: Vec<NetworkPolicyPeer> },
    /// Each address with the numbers that its pod gives these ports.
    NamedPorts { protocol: String, names: Vec<String> },
}

impl PodSet {
    /// Returns the account of the set, or `None` if it has no limit: an admin's rule that lacked addresses might allow
    /// more. A set that namespaces share has an account of its own, so that none of them can use up the others'.
    fn owner(&self) -> Option<&str> {
        let users = self.users.iter().map(|user| Some(user.as_ref()?.0.as_str()));
        let namespaces = users.collect::<Option<BTreeSet<_>>>()?;
        if namespaces.len() == 1 { namespaces.first().copied() } else { Some(&self.name) }
    }
}

impl RuleCompiler<'_> {
    /// Declares the set of `members`, unless it exists, and returns the reference to use in rules.
    pub(super) fn pod_set(&mut self, members: PodSetMembers, user: Option<&ObjectKey>) -> String {
        let description = format!("{members:?}");
        let mut set = self.pod_sets.remove(&description).unwrap_or_else(|| {
            let name = match members {
                PodSetMembers::Peers { .. } => self.add_set("peers", None, BTreeSet::new()),
                PodSetMembers::NamedPorts { .. } => {
                    self.add_set("ports", Some("inet_service"), BTreeSet::new())
                }
            };
            PodSet { name, members, users: BTreeSet::new() }
        });

        set.users.insert(user.cloned());
        let name = set.name.clone();
        self.pod_sets.insert(description, set);
        name
    }

    pub(super) fn fill_pod_sets(&mut self) {
        let sets: Vec<PodSet> = std::mem::take(&mut self.pod_sets).into_values().collect();

        // Count first, so that the addresses that do not fit take no memory.
        let mut parts = Vec::new();
        for (index, set) in sets.iter().enumerate() {
            for (namespace, pods) in &self.pods_by_namespace {
                let mut count = 0;
                self.visit_members(&set.members, namespace, pods, |addresses, _| count += addresses.len());
                parts.extend((count > 0).then_some((index, *namespace, count)));
            }
        }
        let owners: Vec<_> = sets.iter().map(PodSet::owner).collect();
        let costs = parts
            .iter()
            .filter_map(|&(index, namespace, count)| Some((owners[index]?, count, (index, namespace))));
        let left_out = over_budget(costs, MAX_NAMESPACE_ADDRESSES, MAX_NODE_ADDRESSES);

        for (index, namespace, _) in parts {
            let set = &sets[index];
            if left_out.contains(&(index, namespace)) {
                self.ruleset.truncated.extend(set.users.iter().flatten().cloned());
                continue;
            }

            let mut elements = Vec::new();
            self.visit_members(
                &set.members,
                namespace,
                &self.pods_by_namespace[namespace],
                |addresses, port| {
                    elements.extend(addresses.iter().map(|address| match port {
                        Some(port) => format!("{address} . {port}"),
                        None => address.to_string(),
                    }));
                },
            );
            if let Some(declared) = self.ruleset.sets.get_mut(set.name.trim_start_matches('@')) {
                declared.elements.extend(elements);
            }
        }
    }

    /// Calls `visit` with the addresses of each member among `pods`, which are in `candidate`, and with its named port.
    fn visit_members(
        &self,
        members: &PodSetMembers,
        candidate: &str,
        pods: &[(&PodIdentity, Vec<IpAddr>)],
        mut visit: impl FnMut(&[IpAddr], Option<u16>),
    ) {
        match members {
            PodSetMembers::Peers { namespace, selectors } => {
                let peers: Vec<_> = selectors
                    .iter()
                    .filter(|peer| self.selects_namespace(namespace, peer, candidate))
                    .collect();
                for (pod, addresses) in pods {
                    if peers.iter().any(|peer| selector_matches(peer.pod_selector.as_ref(), &pod.labels)) {
                        visit(addresses, None);
                    }
                }
            }
            PodSetMembers::NamedPorts { protocol, names } => {
                for (pod, addresses) in pods {
                    for number in names.iter().flat_map(|name| pod.ports_named(name, protocol)) {
                        visit(addresses, Some(number));
                    }
                }
            }
        }
    }
}
