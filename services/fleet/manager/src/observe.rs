//! Tracks which cells are reachable and which of them lead which clusters. This is soft state that every
//! manager rebuilds.
//!
//! Each cell is polled once a second. Changes update the routing table, so that gateways try the leader
//! first, and guide the placement of new clusters. No request depends on this state being correct: any
//! replica serves any request, and gateways detect failed cells themselves. Cells also report full disks and
//! replicas that they cannot open.
//!
//! Not here: reports about node pools and machines.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::{Cluster, ClusterState};
use fleet_rpc::{HealthRequest, HealthResponse};
use futures::future::join_all;
use parking_lot::RwLock;

use crate::db::CellRow;
use crate::problem::DATA_LOST;
use crate::{ManagerState, routing};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A cell that responds more slowly counts as unreachable for placement.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct ObservedFleet(RwLock<FleetSnapshot>);

#[derive(Debug, Default, PartialEq)]
struct FleetSnapshot {
    reachable: HashMap<CellId, bool>,
    /// Each leader is stored with its term, because a deposed leader may still report itself as leader.
    leaders: HashMap<ClusterId, (u64, CellId)>,
    full: HashSet<CellId>,
    unreadable: HashMap<(ClusterId, CellId), ReplicaOutage>,
}

/// The reason why a replica is not serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaOutage {
    Unreachable,
    NoKey,
    Damaged,
}

impl ObservedFleet {
    /// A cell that has not been polled yet counts as reachable.
    pub(crate) fn is_reachable(&self, cell: CellId) -> bool {
        self.0.read().reachable.get(&cell).copied().unwrap_or(true)
    }

    pub(crate) fn is_full(&self, cell: CellId) -> bool {
        self.0.read().full.contains(&cell)
    }

    /// Returns the cell's replica capacity for placement. It is 0 while the cell's disk is full.
    pub(crate) fn capacity(&self, cell: &CellRow) -> u32 {
        if self.is_full(cell.id) { 0 } else { cell.capacity }
    }

    pub(crate) fn outage(&self, cluster: ClusterId, cell: CellId) -> Option<ReplicaOutage> {
        if !self.is_reachable(cell) {
            return Some(ReplicaOutage::Unreachable);
        }
        self.0.read().unreadable.get(&(cluster, cell)).copied()
    }

    /// Returns the reason why a ready cluster cannot serve. The message is safe to show to the tenant.
    pub(crate) fn unavailable_reason(&self, cluster: &Cluster) -> Option<&'static str> {
        let outages: Vec<ReplicaOutage> =
            cluster.cells.iter().filter_map(|cell| self.outage(cluster.id, *cell)).collect();
        let all_down = outages.len() == cluster.cells.len();
        // During a change, only the Raft group knows the current voters.
        let no_quorum = cluster.operation.is_none() && outages.len() * 2 >= cluster.cells.len();
        if cluster.state != ClusterState::Ready || !(all_down || no_quorum) {
            None
        } else if outages.contains(&ReplicaOutage::NoKey) {
            Some("the cluster's encryption key is not available")
        } else if !all_down {
            Some("the cluster has no quorum: most of its replicas are unreachable or damaged")
        } else if outages.contains(&ReplicaOutage::Unreachable) {
            Some("no cell that has the cluster's data is reachable")
        } else {
            Some(DATA_LOST)
        }
    }

    pub(crate) fn leader(&self, cluster: ClusterId) -> Option<CellId> {
        self.0.read().leaders.get(&cluster).map(|(_, cell)| *cell)
    }

    /// Returns the number of multi-replica clusters that the cell leads.
    pub(crate) fn leaders_on(&self, cell: CellId) -> u32 {
        let count = self.0.read().leaders.values().filter(|(_, leader)| *leader == cell).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Returns `cells` in the order to try them: the leader, then reachable cells, then the rest.
    pub(crate) fn by_preference(&self, cluster: ClusterId, cells: &[CellId]) -> Vec<CellId> {
        let leader = self.leader(cluster);
        let mut cells = cells.to_vec();
        cells.sort_by_key(|cell| (!self.is_reachable(*cell), Some(*cell) != leader));
        cells
    }

    /// Replaces the snapshot. Returns true if it changed.
    fn replace(&self, fleet: FleetSnapshot) -> bool {
        let mut current = self.0.write();
        let changed = *current != fleet;
        *current = fleet;
        changed
    }
}

/// Adds the availability and activity state reported by the cells to `cluster`.
pub(crate) fn with_status(state: &ManagerState, mut cluster: Cluster) -> Cluster {
    cluster.unavailable = state.observed.unavailable_reason(&cluster).map(str::to_owned);
    state.activity.with_activity(cluster)
}

pub(crate) async fn run(state: Arc<ManagerState>) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        refresh(&state).await;
    }
}

/// Polls every cell once. Call this before rejecting a request for lack of cells: the cached state may be a
/// second old, and a restarted cell may be reachable by now.
pub(crate) async fn refresh(state: &ManagerState) {
    let cells = match state.db.cells().await {
        Ok(cells) => cells,
        Err(error) => {
            tracing::warn!(error = %base_error::chain(&error), "failed to list cells");
            return;
        }
    };
    let responses = join_all(cells.iter().map(|cell| poll_health(state, cell))).await;
    let mut fleet = FleetSnapshot::default();
    for (cell, health) in cells.iter().zip(responses) {
        fleet.reachable.insert(cell.id, health.is_some());
        let Some(health) = health else {
            let was_reachable = state.observed.0.read().reachable.get(&cell.id) == Some(&true);
            if was_reachable && !state.tasks.stopping().is_cancelled() {
                tracing::warn!(cell = %cell.name, "cell is unreachable");
            }
            state.activity.forget(cell.id);
            continue;
        };
        fleet.full.extend(health.full.then_some(cell.id));
        // If a replica is reported both ways, the missing key takes precedence.
        for (ids, outage) in
            [(&health.damaged, ReplicaOutage::Damaged), (&health.awaiting_key, ReplicaOutage::NoKey)]
        {
            fleet.unreadable.extend(ids.iter().filter_map(|id| Some(((id.parse().ok()?, cell.id), outage))));
        }
        let leads = health.leads.iter().filter_map(|led| Some((led.cluster_id.parse().ok()?, led.term)));
        for (cluster, term) in leads {
            let newest = fleet.leaders.entry(cluster).or_insert((term, cell.id));
            if newest.0 < term {
                *newest = (term, cell.id);
            }
        }
    }
    if state.observed.replace(fleet)
        && let Err(error) = routing::publish(state).await
    {
        tracing::warn!(error = %base_error::chain(&error), "failed to publish routes");
    }
}

/// Returns the cell's health, or `None` if it does not respond.
async fn poll_health(state: &ManagerState, cell: &CellRow) -> Option<HealthResponse> {
    let mut client = state.cells.client(cell).ok()?;
    let response = tokio::time::timeout(HEALTH_TIMEOUT, client.health(HealthRequest {})).await.ok()?;
    match response {
        Ok(response) => {
            state.activity.update(cell.id, response.get_ref());
            Some(response.into_inner())
        }
        Err(status) => {
            tracing::debug!(
                cell = %cell.name,
                error = %base_error::chain(&status),
                "failed to get cell health"
            );
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_comes_first_and_the_dead_last() {
        let cells: Vec<CellId> = (0..3).map(|_| CellId::generate()).collect();
        let (led, other) = (ClusterId::generate(), ClusterId::generate());
        let observed = ObservedFleet::default();
        assert_eq!(observed.by_preference(led, &cells), cells, "nothing known: replica numbers decide");
        let fleet = |dead: Option<usize>, leader: usize| FleetSnapshot {
            reachable: cells.iter().enumerate().map(|(n, cell)| (*cell, Some(n) != dead)).collect(),
            leaders: HashMap::from([(led, (7, cells[leader]))]),
            ..FleetSnapshot::default()
        };
        assert!(observed.replace(fleet(None, 2)));
        assert!(!observed.replace(fleet(None, 2)), "the same again");
        assert_eq!(observed.by_preference(led, &cells), [cells[2], cells[0], cells[1]]);
        assert_eq!(observed.by_preference(other, &cells), cells);
        assert!(observed.replace(fleet(Some(0), 1)));
        assert_eq!(observed.by_preference(led, &cells), [cells[1], cells[2], cells[0]]);
        assert_eq!(observed.by_preference(other, &cells), [cells[1], cells[2], cells[0]]);
    }

    #[test]
    fn a_full_cell_has_no_capacity() {
        let cell = CellRow {
            id: CellId::generate(),
            name: "cell".parse().unwrap(),
            rpc_address: ([127, 0, 0, 1], 1).into(),
            capacity: 10,
            clusters: 0,
            state: Default::default(),
        };
        let observed = ObservedFleet::default();
        assert_eq!(observed.capacity(&cell), 10);
        observed.replace(FleetSnapshot { full: HashSet::from([cell.id]), ..FleetSnapshot::default() });
        assert_eq!(observed.capacity(&cell), 0);
    }
}
