//! Keeps a cluster that crashes, stalls or exhausts the cell from doing so again (`docs/design/isolation.md`).
//!
//! `watchdog` finds the cluster at fault, records it (`records`), tells the cells of its other replicas (`notice`)
//! and ends the process. A shared cell opens a quarantined cluster *store-only*: its Raft replica runs, so that it
//! can be moved and backed up, but nothing that interprets its objects does. Start reading at
//! [`CellState::is_quarantined`].
//!
//! Not here: moving the cluster to a dedicated cell and releasing it (the manager).

mod empty_api;
#[cfg(debug_assertions)]
pub(crate) mod injection;
pub(crate) mod notice;
mod records;
mod watchdog;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use base_ids::ClusterId;
use fleet_rpc::ClusterFault;

pub(crate) use empty_api::EmptyApi;
pub(crate) use records::FaultRecords;
pub(crate) use watchdog::Watchdog;

use crate::hosted::HostedCluster;
use crate::replicas::ReplicaEvent;
use crate::{CellState, ClusterAssignment, ReplicaError, STOP_TIMEOUT};

/// The default for [`crate::CellConfig::stall_timeout`]. It is far above the cost of any valid request, and short
/// enough to detect a stall within ten seconds on a busy machine. A debug build is up to 60 times slower.
pub const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(if cfg!(debug_assertions) { 300 } else { 5 });

/// The message for clients of a store-only replica.
pub(crate) const QUARANTINE_MESSAGE: &str =
    "the cluster is quarantined and is being moved to a process of its own; its data is safe";

/// Time for which a dedicated cell holds back the control loops after a fault. The API is served meanwhile, so the
/// tenant can delete an object that crashes a controller.
const CRASH_LOOP_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(60) };
/// The start of the whole process waits for this fraction of the backoff, in case opening the cluster crashes.
const START_DELAY_DIVISOR: u32 = 10;
/// Faults within this period count toward the backoff. It covers ten restarts at the maximum backoff.
const CRASH_LOOP_WINDOW_MS: i64 = 10 * 60 * 1000;

impl CellState {
    /// Returns true if this cell must not run the cluster's requests and control loops.
    pub(crate) fn is_quarantined(&self, id: ClusterId) -> bool {
        !self.dedicated && (self.faults.contains(id) || self.replicas.is_quarantined(id))
    }

    /// Returns the faults because of which this cell refuses clusters.
    pub(crate) fn reported_faults(&self) -> BTreeMap<ClusterId, ClusterFault> {
        let records = self.faults.list().into_iter().filter(|_| !self.dedicated);
        records.map(|record| (record.cluster, record.fault)).collect()
    }

    /// Takes over the fault that ended the previous process, if there was one. Call it before any cluster opens.
    pub(crate) async fn recover_faults(&self) {
        if let Some(mut record) = self.faults.last_exit()
            && let Some(assignment) = self.replicas.assignment(record.cluster)
        {
            record.fault.generation = assignment.generation;
            tracing::warn!(
                tenant = %record.cluster,
                cause = record.fault.cause().as_str_name(),
                activity = record.fault.activity.as_str(),
                "the previous process ended because of this cluster"
            );
            // A dedicated cell counts its faults. A shared cell needs only the first.
            if self.dedicated || !self.faults.contains(record.cluster) {
                self.faults.insert(record);
            }
        }
        for record in self.faults.list() {
            let assignment = self.replicas.assignment(record.cluster);
            let released_generation =
                assignment.map_or(i64::MAX, |assignment| assignment.released_generation);
            self.faults.forget_before(record.cluster, released_generation).await;
        }
        self.faults.finish_recovery().await;
        let backoff = self.crash_loop_backoff();
        if !backoff.is_zero() {
            tracing::warn!(?backoff, "delaying the cluster's control loops after a fault");
            tokio::time::sleep(backoff / START_DELAY_DIVISOR).await;
        }
    }

    /// Returns the time for which a cluster that opens now must not run its control loops.
    pub(crate) fn crash_loop_backoff(&self) -> Duration {
        if !self.dedicated {
            return Duration::ZERO;
        }
        let since_ms = self.clock.now().as_millisecond() - CRASH_LOOP_WINDOW_MS;
        let recent = self.faults.list().iter().filter(|record| record.fault.unix_ms > since_ms).count();
        CRASH_LOOP_BACKOFF.after(u32::try_from(recent).unwrap_or(u32::MAX))
    }

    /// Reopens a cluster whose quarantine has begun or ended since it was opened, and returns the open cluster. Its
    /// Raft replica and its client connections continue. The caller holds the cluster lock.
    pub(crate) async fn apply_quarantine(
        &self,
        hosted: Arc<HostedCluster>,
    ) -> Result<Arc<HostedCluster>, ReplicaError> {
        let id = hosted.id();
        if hosted.is_store_only() == self.is_quarantined(id) {
            return Ok(hosted);
        }
        hosted.cancel_tasks();
        hosted.stop_tasks(STOP_TIMEOUT).await;
        let reopened = self.open(ClusterAssignment { may_create: false, ..hosted.assignment() }).await;
        if let Err(error) = &reopened
            && let Some(hosted) = self.replicas.close(id)
        {
            hosted.stop(STOP_TIMEOUT).await;
            let status = tonic::Status::unavailable(error.full_message());
            self.replicas.apply(id, ReplicaEvent::RepairNeeded(status));
        }
        reopened
    }
}
