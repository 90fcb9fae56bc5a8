//! Applies the manager's assignments and removals.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use futures::stream::{self, StreamExt};

use crate::assignments::ClusterAssignment;
use crate::cluster::hosted::HostedCluster;
use crate::cluster::settings;
use crate::error::ReplicaError;
use crate::holds::Hold;
use crate::lifecycle::{hibernate, history, holds, membership};
use crate::limits::{MAX_CONCURRENT_OPENS, STOP_TIMEOUT};
use crate::state::CellState;

/// Time for a leaving replica to finish its requests in flight, and for its nodes to connect to another
/// replica.
const LEAVE_GRACE_PERIOD: Duration = Duration::from_millis(500);

impl CellState {
    /// Opens the assigned clusters that exist in the store. It never creates one: an empty cluster would
    /// silently replace a cluster whose data was lost. The manager repeats any creation that a crash
    /// interrupted.
    pub(crate) async fn open_all(self: Arc<CellState>) {
        let has_data: HashSet<ClusterId> = self.host.tenants().into_iter().collect();
        stream::iter(self.replicas.assignments())
            .filter(|assignment| std::future::ready(!self.is_hibernated(assignment.cluster)))
            .for_each_concurrent(MAX_CONCURRENT_OPENS, |assignment| {
                let shared = self.clone();
                let has_data = has_data.contains(&assignment.cluster);
                async move {
                    let id = assignment.cluster;
                    if !has_data {
                        let error = ReplicaError::NoData { store: shared.store.clone() };
                        tracing::error!(
                            cluster = %id,
                            error = %base_error::chain(&error),
                            "failed to open cluster"
                        );
                        shared.record_open_failure(id, &error);
                        return;
                    }

                    // A damaged cluster must not affect the others (`docs/architecture.md`).
                    if let Err(error) = shared.assign(assignment).await {
                        tracing::error!(
                            cluster = %id,
                            error = %base_error::chain(&error),
                            "failed to open cluster"
                        );
                    }
                }
            })
            .await;
    }

    /// Serves the cluster, creating it if this cell does not have it yet. An assignment with a higher
    /// generation replaces the current one. Idempotent.
    pub(crate) async fn assign(
        &self,
        assignment: ClusterAssignment,
    ) -> Result<Arc<HostedCluster>, ReplicaError> {
        let id = assignment.cluster;
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;

        if self.is_hibernated(id) {
            // If waking fails, the open below fails too and reports the cause.
            let _ = self.get_or_wake_locked(id).await;
            // Otherwise the cluster would stay hibernated after a crash, and the new assignment would never
            // be applied.
            let _ = self.host.remove_stub(id).await;
        }

        if let Some(hosted) = self.cluster(id) {
            for replica in &assignment.replicas {
                self.register_peer(replica);
            }

            // Ignore a stale assignment that arrives after a newer one.
            if assignment.generation > hosted.assignment().generation {
                self.store_assignment(&assignment).await?;
                let should_hibernate =
                    assignment.hibernated.is_some() && hosted.manual_hibernation_reason().is_none();
                membership::register_replicas(self, &assignment);
                settings::apply(&hosted, assignment.clone()).await;
                self.apply_access(&hosted);
                hosted.reassign(assignment);
                let hosted = self.apply_quarantine(hosted).await?;
                if should_hibernate && !hosted.is_store_only() {
                    hibernate::hibernate_now(self, &hosted).await;
                }
                return Ok(hosted);
            }
            return Ok(hosted);
        }

        // A replica that is still being created also ignores stale assignments.
        let newer = self.replicas.assignment(id).filter(|stored| stored.generation > assignment.generation);
        let assignment = newer.unwrap_or(assignment);
        // Persist the assignment first: a Raft group without an assignment would never be found again.
        self.store_assignment(&assignment).await?;
        self.open(assignment).await
    }

    /// Deletes the previous process's canary. A manager then creates a new one, so a canary never needs a repair, a
    /// release from quarantine or an upgrade.
    pub(crate) async fn remove_canary(&self) {
        // Only the managers can compute its ID.
        let canaries = self.replicas.select(|id, _| id.is_canary().then_some(id));
        for id in canaries {
            if let Err(error) = self.remove(id).await {
                tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to delete the canary");
            }
        }
    }

    /// Deletes the cluster and its data. Succeeds if the cluster does not exist.
    pub(crate) async fn remove(&self, id: ClusterId) -> Result<(), ReplicaError> {
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        self.remove_locked(id).await
    }

    /// Like `remove`, for a caller that holds the cluster lock.
    pub(crate) async fn remove_locked(&self, id: ClusterId) -> Result<(), ReplicaError> {
        self.backups.cancel_jobs(id);
        let assigned = self.replicas.assignment(id).map(|assignment| assignment.replicas).unwrap_or_default();
        let mut cells: HashSet<CellId> = assigned.iter().map(|replica| replica.cell).collect();
        if let Some(hosted) = self.replicas.close(id) {
            cells.extend(hosted.group().cells());
            hosted.stop(STOP_TIMEOUT).await;
        }
        if !self.backups.remove_audit_queue(id).await {
            self.peers.report_lost_audit_events(id, Vec::from_iter(cells)).await;
        }
        self.peers.forget_cluster(id);
        match self.host.delete(id).await {
            Ok(()) | Err(store_raft::HostError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
        // Do this also for a replica that only moves away, because a later purge would not reach this cell.
        self.destroy_set_aside(id).await?;
        history::forget(self, id);
        self.backups.erase_key(id).await;
        self.assignment_store.remove(id).await?;
        self.replicas.remove(id);
        self.damaged.close(id);
        self.occupancy.vacate(id).await;
        self.memory.remove(id);
        self.faults.forget_before(id, i64::MAX).await;
        self.holds.clear(id, |_| true);
        Ok(())
    }
}

/// Deletes this cell's replica of a cluster that continues on other cells, unless the cluster was reassigned
/// here after `generation`.
pub(crate) async fn remove_replica(
    cell: &CellState,
    id: ClusterId,
    generation: i64,
) -> Result<(), ReplicaError> {
    let cluster_lock = cell.cluster_lock(id);
    let _guard = cluster_lock.lock().await;
    if cell.replicas.assignment(id).is_some_and(|assignment| assignment.generation > generation) {
        return Ok(());
    }
    if let Some(hosted) = cell.cluster(id) {
        hosted.tunnels().drain();
        hosted.frontend.stop.cancel();
        tokio::time::sleep(LEAVE_GRACE_PERIOD).await;
    }

    // A move may be automatic, and must not erase writes that exist nowhere else. The manager keeps asking.
    if !cell.allowed(id).delete {
        cell.holds.record(id, Hold::Left);
        holds::apply_or_log(cell, id).await;
        return Err(ReplicaError::UnreviewedCopy);
    }
    cell.remove_locked(id).await
}
