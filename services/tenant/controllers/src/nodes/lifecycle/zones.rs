//! Limits the rate at which nodes are tainted for eviction, based on the health of their zone.
//!
//! Rates and thresholds are upstream's defaults ("Rate limits on eviction" in the Nodes concept page). One
//! rule differs from upstream: if most nodes of the cluster are unreachable at once, the fault is probably on
//! the operator's side, so nothing is evicted regardless of cluster size.

use std::collections::HashMap;
use std::time::Duration;

use api_machinery::Object;

/// Time between two node evictions in a zone that is healthy or fully down.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two node evictions in a large, mostly unhealthy zone. A small zone in that state has no
/// evictions.
const SECONDARY_EVICTION_INTERVAL: Duration = Duration::from_secs(100);
const LARGE_ZONE_THRESHOLD: usize = 50;
const UNHEALTHY_PERCENT: usize = 55;
/// Time for which zone counts are reused. Counting visits all nodes, so it must not run once per unhealthy
/// node.
const COUNT_TTL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeHealth {
    Ready,
    NotReady,
    Unreachable,
}

#[derive(Default)]
pub(super) struct ZoneEvictionLimiter {
    zones: HashMap<String, ZoneState>,
    is_outage: bool,
    counted_at: Option<Duration>,
}

#[derive(Default)]
struct ZoneState {
    nodes: usize,
    unhealthy: usize,
    /// The last node that was admitted for eviction, and when.
    last_admitted: Option<(Box<str>, Duration)>,
}

impl ZoneEvictionLimiter {
    pub fn refresh_counts<'a>(
        &mut self,
        now: Duration,
        nodes: impl Iterator<Item = (&'a Object, NodeHealth)>,
    ) {
        if self.counted_at.is_some_and(|timestamp| now < timestamp + COUNT_TTL) {
            return;
        }

        // Reading the nodes can interrupt the plan, which must not leave partial counts behind.
        let nodes: Vec<(&Object, NodeHealth)> = nodes.collect();
        self.counted_at = Some(now);
        let mut previous_zones = std::mem::take(&mut self.zones);
        let mut total = 0;
        let mut ready = 0;
        let mut unreachable = 0;
        for (node, health) in nodes {
            let new_zone_state = |name: &String| ZoneState {
                last_admitted: previous_zones.remove(name).and_then(|zone| zone.last_admitted),
                ..ZoneState::default()
            };
            let zone = self.zones.entry(zone_of(node)).or_insert_with_key(new_zone_state);
            if !node.header.labels.contains_key("node.kubernetes.io/exclude-disruption") {
                zone.nodes += 1;
                zone.unhealthy += usize::from(health != NodeHealth::Ready);
                total += 1;
                ready += usize::from(health == NodeHealth::Ready);
                unreachable += usize::from(health == NodeHealth::Unreachable);
            }
        }
        self.is_outage = (total > 0 && ready == 0) || exceeds_threshold(unreachable, total);
    }

    /// Returns true during a cluster-wide outage. No eviction taints are then added, and existing ones are
    /// removed.
    pub fn is_outage(&self) -> bool {
        self.is_outage
    }

    /// Returns true if the rate limit allows this node to be tainted. The node stays admitted until the next
    /// one is, so that a failed write can be retried.
    pub fn admit(&mut self, node: &Object, now: Duration) -> bool {
        let Some(zone) = self.zones.get_mut(&zone_of(node)) else { return false };
        let interval = match zone.unhealthy < zone.nodes && exceeds_threshold(zone.unhealthy, zone.nodes) {
            false => EVICTION_INTERVAL,
            true if zone.nodes > LARGE_ZONE_THRESHOLD => SECONDARY_EVICTION_INTERVAL,
            true => return false,
        };
        if let Some((last, _)) =
            zone.last_admitted.as_ref().filter(|(_, timestamp)| now < *timestamp + interval)
        {
            return *last == node.header.name;
        }
        zone.last_admitted = Some((node.header.name.clone(), now));
        true
    }
}

/// Returns true if `unhealthy` out of `total` nodes reaches the unhealthy threshold. Two nodes or fewer
/// always count as individual failures.
fn exceeds_threshold(unhealthy: usize, total: usize) -> bool {
    unhealthy > 2 && unhealthy * 100 >= total * UNHEALTHY_PERCENT
}

fn zone_of(node: &Object) -> String {
    let label = |old: &str, new: &str| {
        node.header.labels.get(old).or(node.header.labels.get(new)).unwrap_or_default()
    };
    let region = label("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region");
    format!("{region}/{}", label("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"))
}
