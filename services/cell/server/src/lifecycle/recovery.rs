//! The repairs that only the operator can order: continuing a cluster from this replica alone, setting a damaged
//! replica aside, accepting a replica's state after a conflict, and dismissing its copies. The cell and its other
//! clusters keep running.
//!
//! Each operation checks its own preconditions under the cluster lock, because its request may be late or repeated.
//!
//! Not here: choosing the replica (the manager), and creating a cluster from its backup (`membership`).

use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use cell_backup::HistoryConflict;
use store_raft::HostError;
use tonic::Status;

use crate::assignments::ClusterAssignment;
use crate::cluster::signing_keys;
use crate::error::{ReplicaError, to_status};
use crate::lifecycle::{divergence, history, holds};
use crate::limits::STOP_TIMEOUT;
use crate::replicas::state::ReplicaEvent;
use crate::state::CellState;

/// Time in which a group that still has a quorum confirms a read, even if it must elect a leader first.
const QUORUM_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The facts on which the manager has based its choice of this replica.
pub(crate) struct ExpectedReplica {
    pub(crate) epoch: u64,
    pub(crate) generation: i64,
    pub(crate) revision: u64,
    /// True if the replica was chosen to end a tie, and not because its group has lost its quorum.
    pub(crate) is_tied: bool,
}

impl CellState {
    /// Returns the revision that the replica has applied, or 0 if it is neither open nor hibernated.
    pub(crate) fn applied_revision(&self, id: ClusterId) -> u64 {
        if let Some(hosted) = self.cluster(id) {
            return hosted.group().space().revision().0;
        }
        let hibernated = self.hibernated_cluster(id).zip(self.replicas.assignment(id));
        hibernated.map_or(0, |(cluster, assignment)| cluster.report(&assignment).revision)
    }

    /// Makes this replica the only member of its group, serves the cluster from it, and returns the new epoch.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the group has a quorum and no tie is to end, or if the replica differs from `expected`.
    pub(crate) async fn force_new_group(
        self: &Arc<Self>,
        id: ClusterId,
        expected: ExpectedReplica,
    ) -> Result<u64, Status> {
        // This precedes the wake, after which a replica without a leader may apply less of its log than its stub says.
        let revision = self.applied_revision(id);

        // The peers' messages must be handled meanwhile, so this precedes the lock.
        let awake = self.wake_and_enter(id).await.ok().flatten();
        let has_quorum = match &awake {
            Some((hosted, _)) if !expected.is_tied => {
                let read = tokio::time::timeout(QUORUM_CHECK_TIMEOUT, hosted.group().read_index()).await;
                matches!(read, Ok(Ok(_)))
            }
            _ => false,
        };

        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        if let Some(epoch) = self.host.recovered_epoch(id).filter(|epoch| *epoch > expected.epoch) {
            return Ok(epoch);
        }
        let assignment = self.assignment_up_to(id, expected.generation)?;
        if has_quorum {
            return Err(Status::failed_precondition(
                "the cluster still has a quorum, so its cells are not lost",
            ));
        }
        if expected.is_tied && !divergence::is_tied(self, id) {
            return Err(Status::failed_precondition("the replica is in no tie"));
        }
        if self.has_lost_data(id) || self.is_hibernated(id) {
            return Err(Status::failed_precondition("the replica cannot be opened"));
        }
        if revision != expected.revision || self.applied_revision(id) > revision {
            return Err(Status::failed_precondition("the replica has changed since the preview"));
        }

        // The closed group stays in the host, which keeps a peer's message from opening it again.
        match self.replicas.close(id) {
            Some(hosted) => hosted.stop(STOP_TIMEOUT).await,
            None => self.host.open_group(id).await.map_err(|error| to_status(error.into()))?.close().await,
        }
        drop(awake);

        // If a later step fails, `repair` opens the replica again.
        let status = Status::unavailable("the cluster is being recovered from this replica");
        self.replicas.apply(id, ReplicaEvent::RepairNeeded(status));
        let epoch = self.host.force_new_group(id).await.map_err(|error| to_status(error.into()))?;
        tracing::warn!(cluster = %id, epoch, revision = expected.revision, "forced a new group from this replica");
        self.backups.record_lost_audit_queue(id);

        // An earlier recovery from another survivor may have used the new revisions already.
        history::forget(self, id);
        if let Err(error) = self.open(assignment).await {
            tracing::error!(cluster = %id, error = %base_error::chain(&error), "failed to open cluster; will retry");
        }
        Ok(epoch)
    }

    /// Moves a damaged replica's files out of the store. The replica then counts as missing, until an assignment
    /// creates it from the backup. Idempotent.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the replica is not damaged, or has an assignment after `generation`.
    pub(crate) async fn set_aside(
        &self,
        id: ClusterId,
        generation: i64,
        dry_run: bool,
    ) -> Result<(), Status> {
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        self.assignment_up_to(id, generation)?;
        if !self.is_unreadable(id).await? {
            return Err(Status::failed_precondition("the replica is not damaged"));
        }
        if dry_run {
            return Ok(());
        }

        // After a restore of the database, the notice can have a later generation than the rebuilt replica, and would
        // stop that too.
        if self.holds.conflict(id) == Some(HistoryConflict::Replaced) {
            let withdrawn = self.backups.publish_replacement(id, self.id, Vec::new()).await;
            withdrawn.map_err(|error| Status::unavailable(base_error::chain(&error).to_string()))?;
        }

        let directory = self.set_aside_directory(id);
        self.host.set_aside(id, &directory).await.map_err(|error| to_status(error.into()))?;
        tracing::warn!(cluster = %id, directory = %directory.display(), "set the damaged replica aside");

        history::forget(self, id);

        // The replica no longer waits for a data key, and no stub can wake it.
        self.record_open_failure(id, &ReplicaError::NoData { store: self.store.clone() });
        self.replicas.apply(id, ReplicaEvent::WakeFailed);
        Ok(())
    }

    /// Ends the replica's conflict with its backup in favor of its present state. A replaced replica stays stopped.
    /// Idempotent.
    pub(crate) async fn accept_state(&self, id: ClusterId) -> Result<(), Status> {
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        let assignment = self.assignment_up_to(id, i64::MAX)?;
        let store_error = |error: HostError| to_status(error.into());
        match self.excluding_conflict(id) {
            Some(HistoryConflict::Replaced) => return Ok(()),
            Some(_) => {}
            None => drop(self.get_or_wake_locked(id).await.map_err(to_status)?),
        }

        let behind = match self.holds.conflict(id) {
            Some(HistoryConflict::SingleReplicaBehind(last)) => Some(last),
            _ => None,
        };
        let group = self.host.open_group(id).await.map_err(store_error)?;
        let accepted = self.backups.accept_state(id, &group, behind).await;
        accepted.map_err(|error| Status::unavailable(base_error::chain(&error).to_string()))?;

        let enforced = self.enforced_safeguards();
        self.holds.clear(id, |hold| hold.can_accept_state(enforced));
        self.checked_histories.lock().remove(&id);
        holds::apply(self, id).await.map_err(store_error)?;
        if behind.is_some() && self.cluster(id).is_none() {
            self.open(assignment).await.map_err(to_status)?;
        }
        Ok(())
    }

    /// Ends the holds of the cluster's set-aside copies. Their files stay until the cluster leaves this cell. Idempotent.
    pub(crate) async fn dismiss_copies(&self, id: ClusterId) -> Result<(), Status> {
        let cluster_lock = self.cluster_lock(id);
        let _guard = cluster_lock.lock().await;
        let dismissed = holds::dismiss_copies(&self.holds, id, &self.set_aside_directory(id)).await;
        dismissed.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Erases the files that [`CellState::set_aside`] has kept. The caller holds the cluster lock.
    pub(crate) async fn destroy_set_aside(&self, id: ClusterId) -> Result<(), HostError> {
        let path = self.set_aside_directory(id);
        let directory = path.clone();
        #[expect(clippy::disallowed_methods, reason = "it only removes files")]
        let destroyed =
            tokio::task::spawn_blocking(move || store_raft::destroy_set_aside(id, &directory)).await;
        destroyed.map_err(|_| HostError::Closed)?.map_err(|source| HostError::Io {
            operation: "remove",
            path,
            source,
        })
    }

    /// Reads the replica again, because a recorded failure may have passed. The caller holds the cluster lock.
    async fn is_unreadable(&self, id: ClusterId) -> Result<bool, Status> {
        if matches!(self.get_or_wake_locked(id).await, Ok(Some(_))) {
            return Ok(false);
        }
        if !self.host.has_replica(id) || self.excluding_conflict(id).is_some() {
            return Ok(true);
        }

        match self.host.open_group(id).await.map_err(ReplicaError::from) {
            Ok(group) => Ok(signing_keys::load(group.space()).is_err()),
            Err(error) if error.is_damage() => Ok(true),
            Err(error) => Err(Status::failed_precondition(error.full_message())),
        }
    }

    /// Returns the stored assignment, unless it is newer than the rows on which a request is based.
    fn assignment_up_to(&self, id: ClusterId, generation: i64) -> Result<ClusterAssignment, Status> {
        match self.replicas.assignment(id) {
            Some(assignment) if assignment.generation <= generation => {
                Ok(ClusterAssignment { may_create: false, ..assignment })
            }
            Some(_) => Err(Status::failed_precondition("the cluster has changed meanwhile; try again")),
            None => Err(Status::failed_precondition("the cluster is not assigned to this cell")),
        }
    }
}
