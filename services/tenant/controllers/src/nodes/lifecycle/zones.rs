//! How fast nodes are tainted for eviction, by the state of their zone.
//!
//! Rates and thresholds are upstream's defaults ("Rate limits on eviction" in the Nodes concept page). One rule is
//! ours: when most nodes of the cluster are silent at once, the fault is more likely the provider's, and nothing is
//! evicted however large the cluster.

use std::collections::HashMap;
use std::time::Duration;

use api_machinery::Object;

/// Between two nodes of a zone that is healthy, or down altogether.
const USUAL_PACE: Duration = Duration::from_secs(10);
/// The same in a large zone that is mostly unhealthy; in a small one there is no eviction then.
const SLOW_PACE: Duration = Duration::from_secs(100);
const LARGE: usize = 50;
const UNHEALTHY_PERCENT: usize = 55;
/// A count goes through all nodes, so thousands of unhealthy ones share one.
const COUNT_LASTS: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Ready,
    NotReady,
    Silent,
}

#[derive(Default)]
pub(super) struct Zones {
    zones: HashMap<String, Zone>,
    is_outage: bool,
    counted: Option<Duration>,
}

#[derive(Default)]
struct Zone {
    nodes: usize,
    unhealthy: usize,
    /// The node that was admitted last, and when.
    last: Option<(Box<str>, Duration)>,
}

impl Zones {
    pub fn count<'a>(&mut self, now: Duration, nodes: impl Iterator<Item = (&'a Object, Health)>) {
        if self.counted.is_some_and(|at| now < at + COUNT_LASTS) {
            return;
        }
        self.counted = Some(now);
        let mut before = std::mem::take(&mut self.zones);
        let (mut all, mut ready, mut silent) = (0, 0, 0);
        for (node, health) in nodes {
            let fresh = |name: &String| Zone {
                last: before.remove(name).and_then(|zone| zone.last),
                ..Zone::default()
            };
            let zone = self.zones.entry(zone_of(node)).or_insert_with_key(fresh);
            if !node.header.labels.contains_key("node.kubernetes.io/exclude-disruption") {
                zone.nodes += 1;
                zone.unhealthy += usize::from(health != Health::Ready);
                all += 1;
                ready += usize::from(health == Health::Ready);
                silent += usize::from(health == Health::Silent);
            }
        }
        self.is_outage = (all > 0 && ready == 0) || is_most(silent, all);
    }

    /// No node is tainted for eviction, and those that were are so no longer.
    pub fn is_outage(&self) -> bool {
        self.is_outage
    }

    /// Whether it is this node's turn. It stays its turn until the next one's, should the write have to be repeated.
    pub fn admit(&mut self, node: &Object, now: Duration) -> bool {
        let Some(zone) = self.zones.get_mut(&zone_of(node)) else { return false };
        let pace = match zone.unhealthy < zone.nodes && is_most(zone.unhealthy, zone.nodes) {
            false => USUAL_PACE,
            true if zone.nodes > LARGE => SLOW_PACE,
            true => return false,
        };
        if let Some((last, _)) = zone.last.as_ref().filter(|(_, at)| now < *at + pace) {
            return *last == node.header.name;
        }
        zone.last = Some((node.header.name.clone(), now));
        true
    }
}

/// Two of three are a fault of those two.
fn is_most(some: usize, all: usize) -> bool {
    some > 2 && some * 100 >= all * UNHEALTHY_PERCENT
}

fn zone_of(node: &Object) -> String {
    let label = |old: &str, new: &str| {
        node.header.labels.get(old).or(node.header.labels.get(new)).unwrap_or_default()
    };
    let region = label("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region");
    format!("{region}/{}", label("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"))
}
