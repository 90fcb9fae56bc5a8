//! Chooses the carriers, which are the nodes that dial the edges.
//!
//! A carrier stays one for as long as it can, because each change ends the connections of some visitors.

use std::cmp::Reverse;
use std::net::IpAddr;

use api_helpers::links::CARRIER_ANNOTATION;
use api_machinery::{JsonCursor, Object};
use base_clock::Timestamp;
use ipnet::IpNet;

use crate::cache::InformerCache;
use crate::catalog::res;

/// Two carriers remain when a node or a zone fails, and an edge needs few connections for each cluster.
const MAX_CARRIERS: usize = 3;

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The taints with which autoscalers and operators take a node out of service without cordoning it.
const LEAVING_TAINTS: [&str; 3] =
    ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", "node.kubernetes.io/out-of-service"];

/// The fields of a Node that links depend on. A heartbeat changes none of them.
#[derive(Debug, PartialEq)]
pub(super) struct LinkNode {
    name: String,
    zone: String,
    created: Timestamp,
    /// True if the node is Ready, and its agent can run tunnels.
    can_carry: bool,
    is_leaving: bool,
    pub pod_ranges: Vec<IpNet>,
    pub addresses: Vec<IpAddr>,
}

impl LinkNode {
    pub fn from_object(node: &Object) -> LinkNode {
        node.charge_parse();
        let [metadata, spec, mut status] = JsonCursor::new(node.body()).pick(["metadata", "spec", "status"]);
        let [conditions, addresses] = status.pick(["conditions", "addresses"]);
        let [runs_tunnels] = metadata.at("annotations").pick([CARRIER_ANNOTATION]);

        let is_ready = conditions.items().any(|condition| {
            condition.at("type").text() == "Ready" && condition.at("status").text() == "True"
        });
        let is_tainted =
            spec.at("taints").items().any(|taint| LEAVING_TAINTS.contains(&&*taint.at("key").text()));
        let pod_ranges = spec.at("podCIDRs").items().chain([spec.at("podCIDR")]);

        LinkNode {
            name: node.header.name.to_string(),
            zone: node.header.labels.get(ZONE_LABEL).unwrap_or_default().to_owned(),
            created: node.header.created,
            can_carry: is_ready && runs_tunnels.text() == "true",
            is_leaving: is_tainted
                || spec.at("unschedulable").is_true()
                || node.header.deleting_since.is_some(),
            pod_ranges: pod_ranges.filter_map(|range| range.text().parse().ok()).collect(),
            addresses: addresses
                .items()
                .filter_map(|entry| entry.at("address").text().parse().ok())
                .collect(),
        }
    }
}

pub(super) struct CarrierChoice {
    /// Sorted.
    pub names: Vec<String>,
    /// True if it has nodes that stay only until their replacements have connected.
    pub is_handing_over: bool,
}

/// Returns the successors of the `current` carriers. `have_connected` is true if those have had the time to dial the
/// edges.
pub(super) fn choose(cache: &InformerCache, current: &[String], have_connected: bool) -> CarrierChoice {
    let nodes = current.iter().filter_map(|name| cache.get(res::NODES, "", name));
    let working = nodes.map(|node| LinkNode::from_object(node)).filter(|node| node.can_carry);
    let (mut leaving, mut chosen): (Vec<_>, Vec<_>) = working.partition(|node| node.is_leaving);
    leaving.truncate(MAX_CARRIERS);
    chosen.truncate(MAX_CARRIERS);

    let kept_count = chosen.len();
    if kept_count < MAX_CARRIERS {
        let others =
            cache.all(res::NODES).filter(|node| current.iter().all(|name| *name != *node.header.name));
        let working = others.map(|node| LinkNode::from_object(node)).filter(|node| node.can_carry);
        let (last_resorts, candidates): (Vec<_>, Vec<_>) = working.partition(|node| node.is_leaving);
        fill(&mut chosen, candidates);

        // The pods of cordoned nodes still run, and stay reachable.
        if chosen.is_empty() {
            chosen.append(&mut leaving);
            fill(&mut chosen, last_resorts);
        }
    }

    let is_handing_over = !leaving.is_empty() && (chosen.len() > kept_count || !have_connected);
    if is_handing_over {
        chosen.append(&mut leaving);
    }

    let mut names: Vec<String> = chosen.into_iter().map(|node| node.name).collect();
    names.sort();
    CarrierChoice { names, is_handing_over }
}

/// Adds candidates from the zones with the fewest carriers. Newer nodes come first, because a rolling replacement
/// would take an older one next.
fn fill(chosen: &mut Vec<LinkNode>, mut candidates: Vec<LinkNode>) {
    while chosen.len() < MAX_CARRIERS {
        let rank = |node: &LinkNode| {
            (chosen.iter().filter(|carrier| carrier.zone == node.zone).count(), Reverse(node.created))
        };
        let Some(best) = (0..candidates.len()).min_by_key(|index| rank(&candidates[*index])) else { return };
        chosen.push(candidates.remove(best));
    }
}
