//! The loop that finds the clusters whose replicas must change, starts those changes, and runs all changes.
//!
//! It reads all clusters only when it starts and when the fleet's topology changes, and keeps those that need a
//! change in memory. Otherwise it reads two small indexes: the changes in progress, and the queue of clusters that
//! were created or changed. An idle fleet therefore costs the same with any number of clusters.
//! A scan needs no stored state, so the next one also repairs the effects of a restored database or a lost check.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::placement::ObservedCells;
use fleet_model::placement::rebalance::{RebalanceStatus, plan_repair};
use fleet_model::replication::{CellState, plan};
use futures::future::BoxFuture;
use manager_core::changefeed::Topic;
use manager_core::runner::TaskRunner;
use manager_db::{DbError, ReplicaPlacement};
use manager_lifecycle::replication::{observed_cells, observed_replicas};
use tokio::time::Instant;

use super::rebalance::Rebalancer;
use super::{MAX_BLOCKED_LISTED, change, describe_blocked, start_automatic_change};
use crate::OperationsState;

/// Interval between rounds when nothing wakes the loop, and the minimum interval.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum age of the cells' replica counts while no change is running.
const CELLS_MAX_AGE: Duration = Duration::from_secs(30);
/// Interval between scans of all clusters while some are waiting, to forget those that were purged.
const RESCAN_INTERVAL: Duration = Duration::from_secs(300);
/// No automatic change starts while this many are running, because each copies a whole cluster to another
/// cell.
const MAX_CONCURRENT_CHANGES: usize = 16;
/// A change that runs longer is stuck or very large, and stops counting against the limit
/// (`docs/architecture.md`).
const SLOW_CHANGE_THRESHOLD: Duration = Duration::from_secs(30);
/// Number of clusters that one query reads, and that one round plans. Each takes a few milliseconds.
const PAGE_SIZE: usize = 1000;

/// The properties of the cells that decide whether a cluster needs a change: zone, host, state, and whether the
/// cell is dead.
type Topology = Vec<(CellId, String, String, CellState, bool)>;

/// The loop's state between rounds. Dropping it cancels the changes' tasks; the next lease holder resumes them.
#[derive(Default)]
pub struct Reconciler {
    runner: TaskRunner<ClusterId>,
    /// The changes that have a task, with their start times.
    running: HashMap<ClusterId, Instant>,
    /// The clusters that need a change that has not started, as last read.
    waiting: BTreeMap<ClusterId, ReplicaPlacement>,
    /// The last waiting cluster that was planned. The next round continues after it.
    cursor: Option<ClusterId>,
    cells_read_at: Option<Instant>,
    /// The topology at the last complete scan, and its time.
    scanned: Option<(Topology, Instant)>,
    rebalancer: Rebalancer,
}

/// Never returns.
pub(super) async fn run(state: &Arc<OperationsState>) {
    let mut reconciler = Reconciler::default();
    let mut cells_changed = state.feed.subscribe(Topic::Cells);
    loop {
        if let Err(error) = reconciler.run_round(state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to check for replicas to move");
        }
        tokio::time::sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(ROUND_INTERVAL) => continue,
            () = state.replication.wake.notified() => {}
            Ok(()) = cells_changed.changed() => {}
        }
        reconciler.cells_read_at = None;
    }
}

impl Reconciler {
    pub fn run_round<'a>(
        &'a mut self,
        state: &'a Arc<OperationsState>,
    ) -> BoxFuture<'a, Result<(), DbError>> {
        Box::pin(async move {
            let changing = state.db.changing_placements().await?;
            let active = self.run_changes(state, &changing);

            let is_fresh =
                !changing.is_empty() || self.cells_read_at.is_none_or(|at| at.elapsed() > CELLS_MAX_AGE);
            if is_fresh {
                let cells = Arc::new(state.db.cells().await?);
                *state.replication.cells.lock() = cells;
                self.cells_read_at = Some(Instant::now());
            }
            let cells = state.replication.cells.lock().clone();
            let mut fleet = observed_cells(state, &cells);

            self.find_waiting(state, &fleet).await?;
            let stored = state.db.rebalance_status().await?;
            let free_slots = MAX_CONCURRENT_CHANGES.saturating_sub(active);
            let (started, repair) = self.start_needed_changes(state, &mut fleet, free_slots).await?;
            if is_fresh {
                self.rebalancer.find_sources(&fleet);
            }
            let message =
                self.rebalancer.run_round(state, &mut fleet, stored.paused, active + started, repair).await?;

            let status = RebalanceStatus {
                paused: stored.paused,
                message,
                changing: u32::try_from(changing.len() + started).unwrap_or(u32::MAX),
                waiting: u32::try_from(self.waiting.len()).unwrap_or(u32::MAX),
                blocked: self.list_blocked(state, &fleet).await?,
            };
            if status != stored {
                if let (Some(example), true) = (status.blocked.first(), stored.blocked.is_empty()) {
                    tracing::warn!(example, "replicas cannot be placed; see `roadstead fleet rebalance`");
                }
                state.db.set_rebalance_status(&status).await?;
            }
            Ok(())
        })
    }

    /// Gives each change a task. Returns the number of changes that can be expected to be copying data.
    fn run_changes(&mut self, state: &Arc<OperationsState>, changing: &[ReplicaPlacement]) -> usize {
        self.running.retain(|cluster, _| self.runner.is_running(cluster));
        let mut active = 0;
        for placement in changing {
            let since = self.running.entry(placement.cluster).or_insert_with(|| {
                let state = state.clone();
                let cluster = placement.cluster;
                let task = async move {
                    change::run(&state, cluster).await;
                    state.replication.wake.notify_one();
                };
                self.runner.start(cluster, base_telemetry::in_cluster(cluster, task));
                Instant::now()
            });
            // A change that waits for an unreachable cell must not hold up the others.
            let can_copy = placement.replicas.joining.iter().all(|cell| state.observed.can_write(*cell));
            active += usize::from(can_copy && since.elapsed() < SLOW_CHANGE_THRESHOLD);
            self.waiting.remove(&placement.cluster);
        }
        active
    }

    /// Brings `waiting` up to date. After an error, the next call scans all clusters, so no check is lost.
    async fn find_waiting(&mut self, state: &OperationsState, fleet: &ObservedCells) -> Result<(), DbError> {
        let topology: Topology = fleet
            .iter()
            .map(|(id, cell)| (*id, cell.zone.clone(), cell.host.clone(), cell.state, cell.dead))
            .collect();
        let last_scan = self.scanned.take().filter(|(scanned, at)| {
            *scanned == topology && (self.waiting.is_empty() || at.elapsed() < RESCAN_INTERVAL)
        });
        for cluster in state.db.take_placement_checks(PAGE_SIZE as i64).await? {
            self.check(state, cluster, fleet).await?;
        }
        if last_scan.is_none() {
            self.waiting.clear();
            let mut after = None;
            loop {
                let page = state.db.placements_after(after, PAGE_SIZE as i64).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.cluster);
                let waiting = page.into_iter().filter(|placement| is_waiting(placement, fleet));
                self.waiting.extend(waiting.map(|placement| (placement.cluster, placement)));
            }
        }
        self.scanned = Some(last_scan.unwrap_or((topology, Instant::now())));
        Ok(())
    }

    /// Reads one cluster again, and updates its entry in `waiting`.
    async fn check(
        &mut self,
        state: &OperationsState,
        id: ClusterId,
        fleet: &ObservedCells,
    ) -> Result<(), DbError> {
        match state.db.placement(id).await?.filter(|placement| is_waiting(placement, fleet)) {
            Some(placement) => self.waiting.insert(id, placement),
            None => self.waiting.remove(&id),
        };
        Ok(())
    }

    /// Starts up to `max` changes for the next waiting clusters. Returns their number, and a cluster that breaks the
    /// placement rule and can be repaired.
    async fn start_needed_changes(
        &mut self,
        state: &OperationsState,
        fleet: &mut ObservedCells,
        max: usize,
    ) -> Result<(usize, Option<ClusterId>), DbError> {
        let cursor = self.cursor;
        let after = self.waiting.keys().filter(|id| Some(**id) > cursor);
        let next: Vec<ClusterId> =
            after.chain(self.waiting.keys()).take(PAGE_SIZE.min(self.waiting.len())).copied().collect();

        let mut started = 0;
        let mut repair = None;
        for id in next {
            if started == max {
                break;
            }
            self.cursor = Some(id);
            let Some(placement) = self.waiting.get(&id) else { continue };

            let replicas = observed_replicas(state, placement, fleet);
            let change = plan(&replicas, fleet).unwrap_or_default();
            if change.is_empty() {
                repair = repair.or_else(|| {
                    plan_repair(&replicas, fleet).is_ok_and(|plan| !plan.is_empty()).then_some(id)
                });
                continue;
            }

            // `isolation` hands out the dedicated cells, in the order of urgency.
            if replicas.isolation.is_dedicated() {
                continue;
            }

            if start_automatic_change(state, placement, &change, fleet).await? {
                started += 1;
                self.waiting.remove(&id);
            } else {
                self.check(state, id, fleet).await?;
            }
            state.replication.wake.notify_one();
        }

        if let Some(id) = repair {
            self.check(state, id, fleet).await?;
        }
        Ok((started, repair))
    }

    async fn list_blocked(
        &self,
        state: &OperationsState,
        fleet: &ObservedCells,
    ) -> Result<Vec<String>, DbError> {
        let mut blocked = Vec::new();
        for placement in self.waiting.values().take(MAX_BLOCKED_LISTED) {
            let replicas = observed_replicas(state, placement, fleet);
            if let Err(error) = plan(&replicas, fleet).and_then(|_| plan_repair(&replicas, fleet)) {
                blocked.extend(describe_blocked(state, placement, &error.to_string()).await?);
            }
        }
        Ok(blocked)
    }
}

/// A cluster that is changing is checked again when its change ends.
fn is_waiting(placement: &ReplicaPlacement, fleet: &ObservedCells) -> bool {
    !placement.changing && placement.replicas.needs_change(fleet)
}
