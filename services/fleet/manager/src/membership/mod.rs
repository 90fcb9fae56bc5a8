//! Keeps the replicas of running clusters where they should be.
//!
//! `fleet_model::membership` decides; a decision becomes rows (cells that join, cells that leave), by a request or by
//! [`run`] for cells that drain or are dead; [`change`] makes the group agree with the rows. [`upkeep`] balances
//! leaders, has stale copies deleted and takes note of recoveries.
//!
//! Not here: rebuilding a replica on the cell that lost it, which that cell and the group do by themselves.

mod change;
pub(crate) mod upkeep;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use fleet_model::OperationKind;
use fleet_model::membership::{Cell, CellState, Change, Fleet, PlanError, Replicas, plan};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::State;
use crate::db::{CellRow, DbError, Placement};
use crate::observe::Outage;

/// The loop looks this often when nobody nudged it, and never more often than the second.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const SHORTEST_INTERVAL: Duration = Duration::from_millis(200);
/// A cell that this manager has not reached for so long has its replicas replaced. Longer than a reboot takes.
const DEAD_AFTER: Duration = Duration::from_secs(600);
/// No further change is begun unasked while so many are under way: each sends a whole cluster to another cell.
const CHANGES_AT_ONCE: usize = 16;
/// One that takes longer is stuck or huge, and keeps nobody waiting any more (DESIGN §9).
const COUNTED_FOR: Duration = Duration::from_secs(30);
/// Clusters that [`stuck`] names: a screenful, and a query each.
const STUCK_NAMED: usize = 20;

/// What this manager remembers between rounds. Another manager's work on the same cluster is harmless.
#[derive(Debug, Default)]
pub(crate) struct Memberships {
    pub(crate) nudge: Notify,
    /// Changes that have a task, and since when.
    running: Mutex<HashMap<TenantId, Instant>>,
    /// By the monotonic clock.
    away_since: Mutex<HashMap<CellId, Duration>>,
}

pub(crate) async fn run(state: Arc<State>) {
    loop {
        if let Err(error) = round(&state).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to check for replicas to move");
        }
        tokio::time::sleep(SHORTEST_INTERVAL).await;
        let _ = tokio::time::timeout(ROUND_INTERVAL, state.memberships.nudge.notified()).await;
    }
}

async fn round(state: &Arc<State>) -> Result<(), DbError> {
    let mut fleet = fleet(state, &state.db.cells().await?);
    let mut placements = state.db.unsettled_placements().await?;
    for (id, cell) in &fleet {
        if cell.evacuating && cell.replicas > 0 {
            placements.extend(state.db.placements_on(*id).await?);
        }
    }
    let mut looked_at = HashSet::new();
    placements.retain(|placement| looked_at.insert(placement.cluster));
    for placement in placements {
        if placement.changing || begin(state, &placement, &mut fleet).await? {
            carry_out(state, placement.cluster);
        }
    }
    Ok(())
}

/// Begins the change that a cluster needs, if there is one and it can be made now.
async fn begin(state: &State, seen: &Placement, fleet: &mut Fleet) -> Result<bool, DbError> {
    let busy =
        state.memberships.running.lock().values().filter(|since| since.elapsed() < COUNTED_FOR).count();
    let change = plan(&observed(state, seen, fleet), fleet).unwrap_or_default();
    if busy >= CHANGES_AT_ONCE || change == Change::default() {
        return Ok(false);
    }
    let Some(row) = state.db.cluster_row(seen.cluster).await? else { return Ok(false) };
    let operation =
        crate::http::clusters::begin(state, row.organization_id, OperationKind::ClusterMove, &row.cluster);
    for cell in &change.join {
        fleet.entry(*cell).and_modify(|cell| cell.replicas += 1);
    }
    state.db.change_replicas(seen, &change, Some(&operation)).await
}

/// Gives a change a task of its own, unless it has one.
pub(crate) fn carry_out(state: &Arc<State>, cluster: TenantId) {
    let mut running = state.memberships.running.lock();
    if running.contains_key(&cluster) {
        return;
    }
    running.insert(cluster, Instant::now());
    let shared = state.clone();
    state.tasks.spawn(async move {
        change::run(&shared, cluster).await;
        shared.memberships.running.lock().remove(&cluster);
        shared.memberships.nudge.notify_one();
    });
}

/// The first clusters that cannot leave `cell` for want of a quorum, each with the reason.
pub(crate) async fn stuck(state: &State, cell: CellId) -> Result<Vec<String>, DbError> {
    let fleet = fleet(state, &state.db.cells().await?);
    let mut placements = state.db.placements_on(cell).await?;
    placements.retain(|one| plan(&observed(state, one, &fleet), &fleet) == Err(PlanError::NoQuorum));
    placements.sort_by_key(|one| one.cluster);
    placements.truncate(STUCK_NAMED);
    let mut stuck = Vec::new();
    for placement in placements {
        let Some(cluster) = state.db.cluster_row(placement.cluster).await?.map(|row| row.cluster) else {
            continue;
        };
        if let Some(why) = state.observed.unavailable(&cluster) {
            stuck.push(format!("{} of {} ({}): {why}", cluster.name, cluster.organization, cluster.id));
        }
    }
    Ok(stuck)
}

/// The cells as the planner sees them.
pub(crate) fn fleet(state: &State, cells: &[CellRow]) -> Fleet {
    let (mut away_since, now) = (state.memberships.away_since.lock(), state.clock.monotonic());
    let seen = |row: &CellRow| {
        let reachable = state.observed.is_reachable(row.id);
        if reachable {
            away_since.remove(&row.id);
        }
        let dead = !reachable && now.saturating_sub(*away_since.entry(row.id).or_insert(now)) > DEAD_AFTER;
        let evacuating = dead || row.state != CellState::Active;
        (
            row.id,
            Cell { reachable, evacuating, replicas: row.clusters, capacity: state.observed.capacity(row) },
        )
    };
    cells.iter().map(seen).collect()
}

/// A cluster as the planner sees it: its rows, and what cells have said.
pub(crate) fn observed(state: &State, placement: &Placement, fleet: &Fleet) -> Replicas {
    let mut replicas = placement.replicas.clone();
    replicas.leader = state.observed.leader(placement.cluster);
    let is_unreadable = |cell: &CellId| {
        matches!(state.observed.outage(placement.cluster, *cell), Some(Outage::Damaged | Outage::NoKey))
    };
    replicas.unreadable = replicas.members.iter().copied().filter(is_unreadable).collect();
    if !placement.provider.is_empty() {
        let lacks = |cell: &&CellId| state.providers.check(**cell, Some(&placement.provider), None).is_err();
        replicas.barred.extend(fleet.keys().filter(lacks));
    }
    replicas
}
