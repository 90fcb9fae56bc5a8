//! Paces the optional moves: those that fill new cells, relieve full ones, and repair broken placement rules.
//!
//! They yield to everything else. None starts during an outage, an upgrade or a drain, and one that is in the way
//! is abandoned ([`abandon`]).
//!
//! Not here: the choice of a move (`fleet_model::placement::rebalance`).

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::placement::ObservedCells;
use fleet_model::placement::rebalance::{overloaded_cells, plan_rebalance, plan_repair};
use fleet_model::replication::MembershipChange;
use manager_db::{DbError, ReplicaPlacement};
use manager_lifecycle::replication::observed_replicas;

use super::start_automatic_change;
use crate::{OperationsState, members};

/// Minimum interval between two moves. A move wakes a hibernated cluster for a quarter of an hour by default, so
/// this keeps fewer than 500 awake.
const MOVE_INTERVAL: Duration = Duration::from_secs(2);
/// No move starts while this many changes of any kind are running.
const MAX_CONCURRENT_CHANGES: usize = 4;
/// Time for which all cells must have been reachable. A cell that has just returned is busy catching up.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// Time for which a cell is skipped after none of its replicas could move, as in a zone with fewer cells.
const SKIP_TIME: Duration = Duration::from_secs(1800);
/// A move that has not changed the voters by then is abandoned. Copying the largest cluster takes under a minute.
const MOVE_TIMEOUT: Duration = Duration::from_secs(300);

/// The rebalancer's state between rounds. Times are monotonic.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// The cells that should give replicas away, fullest first.
    sources: Vec<CellId>,
    skipped_until: HashMap<CellId, Duration>,
    /// The cells that could take replicas when `skipped_until` was last cleared.
    targets: Vec<CellId>,
    all_reachable_since: Option<Duration>,
    next_move_at: Duration,
    /// Varies the first candidate, so that a cluster whose move fails does not block the others.
    attempts: usize,
}

impl Rebalancer {
    /// Call this whenever the cells' replica counts have been read.
    pub(super) fn find_sources(&mut self, fleet: &ObservedCells) {
        self.sources = overloaded_cells(fleet);
        let targets: Vec<CellId> = fleet
            .iter()
            .filter(|(_, cell)| !cell.dedicated && !cell.is_evacuating())
            .map(|(id, _)| *id)
            .collect();
        if targets != self.targets {
            self.targets = targets;
            self.skipped_until.clear();
        }
    }

    /// Starts at most one move, for the cluster `repair` if there is one. `running` is the number of changes in
    /// progress. Returns a description of the rebalancer's state.
    pub(super) async fn run_round(
        &mut self,
        state: &OperationsState,
        fleet: &mut ObservedCells,
        paused: bool,
        running: usize,
        repair: Option<ClusterId>,
    ) -> Result<String, DbError> {
        let now = state.clock.monotonic();
        let unreachable =
            fleet.values().find(|cell| !cell.dedicated && !cell.reachable && !cell.is_evacuating());
        self.all_reachable_since = unreachable.is_none().then(|| self.all_reachable_since.unwrap_or(now));
        self.skipped_until.retain(|_, until| *until > now);
        let source = self.sources.iter().copied().find(|cell| !self.skipped_until.contains_key(cell));

        if paused {
            return Ok("paused by the operator".to_owned());
        }
        if let Some(cell) = unreachable {
            let reason = if cell.disk_stalled { "whose disk is stalled" } else { "which is unreachable" };
            return Ok(format!("waiting for cell {}, {reason}", cell.name));
        }
        if source.is_none() && repair.is_none() {
            return Ok("balanced".to_owned());
        }
        if self.all_reachable_since.is_none_or(|since| now < since + SETTLE_TIME) {
            return Ok(format!(
                "waiting until all cells have been reachable for {} s",
                SETTLE_TIME.as_secs()
            ));
        }

        let members = members::list(state).await?;
        let online = members.iter().filter(|member| member.online);
        if online.map(|member| &member.build.version).collect::<BTreeSet<_>>().len() > 1 {
            return Ok("waiting for the upgrade to end: members run different versions".to_owned());
        }

        if running < MAX_CONCURRENT_CHANGES && now >= self.next_move_at {
            self.next_move_at = now + MOVE_INTERVAL;
            let planned = match (repair, source) {
                (Some(cluster), _) => find_repair(state, fleet, cluster).await?,
                (None, Some(source)) => self.find_move(state, fleet, source).await?,
                (None, None) => None,
            };
            if let Some((placement, change)) = planned {
                let placement = ReplicaPlacement { rebalance_started: Some(state.now()), ..placement };
                start_automatic_change(state, &placement, &change, fleet).await?;
                state.replication.wake.notify_one();
            }
        }

        Ok(match source.and_then(|source| fleet.get(&source)).filter(|_| repair.is_none()) {
            Some(cell) => format!("moving replicas off cell {}", cell.name),
            None => "moving replicas that break the placement rule".to_owned(),
        })
    }

    async fn find_move(
        &mut self,
        state: &OperationsState,
        fleet: &ObservedCells,
        source: CellId,
    ) -> Result<Option<(ReplicaPlacement, MembershipChange)>, DbError> {
        let mut placements = state.db.placements_on(source).await?;
        let has_changes = placements.iter().any(|placement| placement.changing);
        // The cell's count includes replicas that are already leaving.
        let leaving =
            placements.iter().filter(|placement| placement.replicas.leaving.contains(&source)).count();
        let mut fleet = fleet.clone();
        fleet.entry(source).and_modify(|cell| cell.replicas = cell.replicas.saturating_sub(leaving as u32));
        placements.retain(|placement| !placement.changing);
        self.attempts += 1;
        let first = self.attempts.checked_rem(placements.len()).unwrap_or(0);
        placements.rotate_left(first);
        let found = placements.into_iter().find_map(|placement| {
            let change = plan_rebalance(&observed_replicas(state, &placement, &fleet), &fleet, source)?;
            Some((placement, change))
        });
        if found.is_none() {
            let skip_time = if has_changes { SETTLE_TIME } else { SKIP_TIME };
            self.skipped_until.insert(source, state.clock.monotonic() + skip_time);
        }
        Ok(found)
    }
}

async fn find_repair(
    state: &OperationsState,
    fleet: &ObservedCells,
    cluster: ClusterId,
) -> Result<Option<(ReplicaPlacement, MembershipChange)>, DbError> {
    let placement = state.db.placement(cluster).await?.filter(|placement| !placement.changing);
    Ok(placement.and_then(|placement| {
        let change = plan_repair(&observed_replicas(state, &placement, fleet), fleet).ok()?;
        (!change.is_empty()).then_some((placement, change))
    }))
}

/// Returns true if `placement` has an optional move that has taken too long, or whose target is unreachable.
pub(super) fn is_stalled(state: &OperationsState, placement: &ReplicaPlacement) -> bool {
    placement.rebalance_started.is_some_and(|started| {
        state.now().duration_since(started).unsigned_abs() > MOVE_TIMEOUT
            || placement.replicas.joining.iter().any(|cell| !state.observed.can_write(*cell))
    })
}

/// Reverses the cluster's change if it is an optional move that has not changed the voters yet. Returns true if it
/// did.
pub async fn abandon(state: &OperationsState, placement: &ReplicaPlacement) -> Result<bool, DbError> {
    if placement.rebalance_started.is_none() || placement.replicas.is_settled() {
        return Ok(false);
    }
    state.db.abandon_move(placement, state.now()).await
}
