//! NetworkPolicies as nftables, for the pods of one node.
//!
//! [`model`] keeps of policies, pods and namespaces what decides about packets; `compile` turns all of it into
//! rules and sets, and `ruleset` two of those into one transaction. They are pure; [`Enforcer`] is the loop
//! around them. The behaviour is that of
//! <https://kubernetes.io/docs/concepts/services-networking/network-policies/>; [`admin`] has the two kinds that
//! come before and after them.
//!
//! A new pod is never open for a moment: addresses that are no known pod's are closed, and the kubelet starts
//! no container before [`Enforcer::protect`] has returned. A cluster without policies has no table at all.
//!
//! Not here: watching the API, and pods of the host's network, which count as their node.
//! Connections that exist when a policy changes go on.

pub mod admin;
mod compile;
mod enforcer;
pub mod model;
mod ruleset;

pub use enforcer::Enforcer;
