//! Which cells answer, and which of them lead which clusters: soft knowledge, made anew by every manager.
//!
//! Every cell is asked once a second. What changes goes into the routing table, so that gateways send clients
//! to the leader first, and decides where new clusters may go. No request depends on it being right: any replica
//! serves any request, and gateways find out by themselves that a cell is gone. Cells also say whether their disks
//! are full and which replicas they cannot open.
//!
//! Not here: what cells say of pools and machines.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use fleet_model::{Cluster, ClusterState};
use fleet_rpc::{HealthRequest, HealthResponse};
use futures::future::join_all;
use parking_lot::RwLock;

use crate::db::CellRow;
use crate::problem::DATA_LOST;
use crate::{State, routing};

const ROUND: Duration = Duration::from_secs(1);
/// A cell that takes longer is away, as far as new clusters are concerned.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Observed(RwLock<Fleet>);

#[derive(Debug, Default, PartialEq)]
struct Fleet {
    cells: HashMap<CellId, bool>,
    /// With the term, since an old leader may not have heard of its end.
    leaders: HashMap<TenantId, (u64, CellId)>,
    full: HashSet<CellId>,
    unreadable: HashMap<(TenantId, CellId), Outage>,
}

/// Why a replica does not serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outage {
    Away,
    NoKey,
    Damaged,
}

impl Observed {
    /// One that was never asked is given the benefit of the doubt.
    pub(crate) fn is_reachable(&self, cell: CellId) -> bool {
        self.0.read().cells.get(&cell).copied().unwrap_or(true)
    }

    pub(crate) fn is_full(&self, cell: CellId) -> bool {
        self.0.read().full.contains(&cell)
    }

    /// How many replicas the cell may have for it to be given another: none while its disk is full.
    pub(crate) fn capacity(&self, cell: &CellRow) -> u32 {
        if self.is_full(cell.id) { 0 } else { cell.capacity }
    }

    pub(crate) fn outage(&self, cluster: TenantId, cell: CellId) -> Option<Outage> {
        if !self.is_reachable(cell) {
            return Some(Outage::Away);
        }
        self.0.read().unreadable.get(&(cluster, cell)).copied()
    }

    /// Why a ready cluster cannot serve, in words that are fit for the tenant.
    pub(crate) fn unavailable(&self, cluster: &Cluster) -> Option<&'static str> {
        let outages: Vec<Outage> =
            cluster.cells.iter().filter_map(|cell| self.outage(cluster.id, *cell)).collect();
        let all = outages.len() == cluster.cells.len();
        // Who votes during a change, only the group knows.
        let most = cluster.operation.is_none() && outages.len() * 2 >= cluster.cells.len();
        if cluster.state != ClusterState::Ready || !(all || most) {
            None
        } else if outages.contains(&Outage::NoKey) {
            Some("the cluster's encryption key is not available")
        } else if !all {
            Some("the cluster has no quorum: most of its replicas are unreachable or damaged")
        } else if outages.contains(&Outage::Away) {
            Some("no cell that has the cluster's data is reachable")
        } else {
            Some(DATA_LOST)
        }
    }

    pub(crate) fn leader(&self, cluster: TenantId) -> Option<CellId> {
        self.0.read().leaders.get(&cluster).map(|(_, cell)| *cell)
    }

    /// How many clusters of several replicas the cell leads.
    pub(crate) fn leaders_on(&self, cell: CellId) -> u32 {
        let led = self.0.read().leaders.values().filter(|(_, leader)| *leader == cell).count();
        u32::try_from(led).unwrap_or(u32::MAX)
    }

    /// `cells` in the order in which one should try them: the leader, those that answer, the others.
    pub(crate) fn by_preference(&self, cluster: TenantId, cells: &[CellId]) -> Vec<CellId> {
        let leader = self.leader(cluster);
        let mut cells = cells.to_vec();
        cells.sort_by_key(|cell| (!self.is_reachable(*cell), Some(*cell) != leader));
        cells
    }

    /// Says whether anything is different now.
    fn replace(&self, fleet: Fleet) -> bool {
        let mut known = self.0.write();
        let changed = *known != fleet;
        *known = fleet;
        changed
    }
}

/// `cluster` with what its cells last said of it.
pub(crate) fn shown(state: &State, mut cluster: Cluster) -> Cluster {
    cluster.unavailable = state.observed.unavailable(&cluster).map(str::to_owned);
    state.temperatures.of(cluster)
}

pub(crate) async fn run(state: Arc<State>) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        look(&state).await;
    }
}

/// Asks every cell once. Whoever would say no for want of a cell looks first: what is known may be a second
/// old, and a cell that was started again answers by now.
pub(crate) async fn look(state: &State) {
    let cells = match state.db.cells().await {
        Ok(cells) => cells,
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to list cells");
            return;
        }
    };
    let answers = join_all(cells.iter().map(|cell| ask(state, cell))).await;
    let mut fleet = Fleet::default();
    for (cell, health) in cells.iter().zip(answers) {
        fleet.cells.insert(cell.id, health.is_some());
        let Some(health) = health else {
            let has_answered = state.observed.0.read().cells.get(&cell.id) == Some(&true);
            if has_answered && !state.tasks.stopping().is_cancelled() {
                tracing::warn!(cell = %cell.name, "cell is unreachable");
            }
            state.temperatures.forget(cell.id);
            continue;
        };
        fleet.full.extend(health.full.then_some(cell.id));
        // Where both are said, the missing key counts.
        for (ids, outage) in [(&health.damaged, Outage::Damaged), (&health.awaiting_key, Outage::NoKey)] {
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
        tracing::warn!(error = &error as &dyn std::error::Error, "failed to publish routes");
    }
}

/// `None` when the cell does not answer.
async fn ask(state: &State, cell: &CellRow) -> Option<HealthResponse> {
    let mut client = state.cells.client(cell).ok()?;
    let answer = tokio::time::timeout(PATIENCE, client.health(HealthRequest {})).await.ok()?;
    match answer {
        Ok(answer) => {
            state.temperatures.learn(cell.id, answer.get_ref());
            Some(answer.into_inner())
        }
        Err(status) => {
            tracing::debug!(cell = %cell.name, %status, "failed to get cell health");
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
        let (led, other) = (TenantId::generate(), TenantId::generate());
        let observed = Observed::default();
        assert_eq!(observed.by_preference(led, &cells), cells, "nothing known: replica numbers decide");
        let fleet = |dead: Option<usize>, leader: usize| Fleet {
            cells: cells.iter().enumerate().map(|(n, cell)| (*cell, Some(n) != dead)).collect(),
            leaders: HashMap::from([(led, (7, cells[leader]))]),
            ..Fleet::default()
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
        let observed = Observed::default();
        assert_eq!(observed.capacity(&cell), 10);
        observed.replace(Fleet { full: HashSet::from([cell.id]), ..Fleet::default() });
        assert_eq!(observed.capacity(&cell), 0);
    }
}
