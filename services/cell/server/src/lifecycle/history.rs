//! Finds the replicas that do not have their cluster's latest history, and records that as a hold.
//!
//! Start at [`check_before_serving`]. A stopped replica counts as removed from its group, so `repair` closes it and the
//! cell reports it as damaged.
//!
//! Not here: the comparison with the backup (`cell-backup`), and the operator's commands (`recovery`).

use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use fleet_pki::ReplicaGeneration;
use store_mvcc::KeySpace;
use store_raft::{HostError, PeerStatus, PeerTransport, RaftGroup};

use crate::assignments::ClusterAssignment;
use crate::holds::Hold;
use crate::lifecycle::holds;
use crate::state::CellState;

/// Pause between two rounds of looking for notices. A round reads one at a time, which bounds the rate of requests.
const NOTICE_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Compares an existing replica with its backup, and stops it after a conflict. Otherwise a group that was just forced
/// moves on to unused revisions. The caller holds the cluster lock.
///
/// A disk is exchanged between two starts, and a recovery needs lost cells. So most wakes cost no request.
pub(crate) async fn check_before_serving(
    cell: &CellState,
    assignment: &ClusterAssignment,
    group: &RaftGroup,
) -> Result<(), HostError> {
    let id = assignment.cluster;
    let is_checked = cell.checked_histories.lock().contains(&id);
    if !id.is_canary() && (!is_checked || has_lost_peer(cell, group)) {
        let single = group.progress().is_none().then(|| group.space().clone());
        if check_backup(cell, assignment, single).await {
            cell.checked_histories.lock().insert(id);
        }
    }
    holds::apply(cell, id).await?;

    let is_just_forced = cell.host.recovered_epoch(id).is_some() && !group.space().has_applied_command();
    if is_just_forced
        && group.progress().is_none()
        && cell.host.removal_reason(id).is_none()
        && let Err(error) = cell.backups.skip_used_revisions(group).await
    {
        // A cluster on a full disk must still serve deletions.
        tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to skip the revisions of earlier recoveries");
    }
    Ok(())
}

/// Records a conflict that the backup shows. Returns false if the backup could not be read.
async fn check_backup(
    cell: &CellState,
    assignment: &ClusterAssignment,
    single: Option<Arc<KeySpace>>,
) -> bool {
    let id = assignment.cluster;
    let replica = ReplicaGeneration { cluster: id, cell: cell.id, generation: assignment.generation };
    let Ok(conflict) = cell.backups.check_replica(replica, single).await else { return false };
    if let Some(conflict) = conflict {
        cell.holds.record(id, Hold::History(conflict));
    }
    true
}

/// Records that a replica was created from its peers or its backup, so that its predecessor's holds have ended.
pub(crate) fn record_new_replica(cell: &CellState, id: ClusterId) {
    forget(cell, id);
    cell.checked_histories.lock().insert(id);
}

/// Forgets what was known about a replica that is gone or starts a new history. Its copies and its cluster's quarantine
/// outlast it.
pub(crate) fn forget(cell: &CellState, id: ClusterId) {
    cell.holds.clear(id, |hold| !matches!(hold, Hold::SetAside { .. } | Hold::Quarantined));
    cell.checked_histories.lock().remove(&id);
}

/// Looks for notices about the leaders and the removed replicas that a recovery may have replaced. Never returns.
pub(crate) async fn poll_notices(cell: Arc<CellState>) {
    loop {
        tokio::time::sleep(NOTICE_POLL_INTERVAL).await;
        let mut clusters = cell.replicas.open_clusters();
        clusters.retain(|hosted| {
            let group = hosted.group();
            group.leader_term().is_some() && (hosted.backup.is_failing() || has_lost_peer(&cell, group))
        });
        let mut ids: Vec<ClusterId> = clusters.into_iter().map(|hosted| hosted.id()).collect();

        // A peer's claim of a recovery is not signed, so only a notice makes that stop outlast the process.
        let removed = cell.host.removed_replicas().into_iter().map(|(id, _)| id);
        ids.extend(removed.filter(|id| cell.excluding_conflict(*id).is_none()));

        for id in ids {
            if let Some(assignment) = cell.replicas.assignment(id) {
                check_backup(&cell, &assignment, None).await;
            }
        }
    }
}

fn has_lost_peer(cell: &CellState, group: &RaftGroup) -> bool {
    let voters = group.membership().voters;
    voters.into_iter().any(|voter| voter != cell.id && cell.peers.peer_status(voter) == PeerStatus::Down)
}
