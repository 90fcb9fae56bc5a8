//! Creates, opens, repairs and removes this cell's replica of a cluster.
//!
//! [`open_replica`] is the entry point. A replica that is missing, damaged or removed from its group is
//! rebuilt from its peers, in the same way for a new cell as for one that lost its disk. [`repair`] retries
//! until this succeeds and does not need the manager. `rpc` handles the manager's membership requests, and
//! `recover` is the operator's last resort.
//!
//! Not here: the safety argument (`store-raft`) and replica placement (the manager).

mod recover;
mod rpc;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use futures::stream::{self, StreamExt};
use store_raft::{AssignedCells, RaftGroup};
use tokio::time::Instant;

pub use recover::{RecoveredCluster, force_new_groups};
pub(crate) use rpc::MembershipService;

use crate::assignments::ReplicaRole;
use crate::replicas::ReplicaEvent;
use crate::{CellState, ClusterAssignment, MAX_CONCURRENT_OPENS, ReplicaError, STOP_TIMEOUT, hosted};

/// Interval between attempts to rebuild damaged replicas.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum backoff, in repair rounds, between attempts to open a replica that has no peers. The backoff
/// doubles because each attempt may read all of the replica's files.
const MAX_BACKOFF_ROUNDS: u64 = 256;
/// Time for which a new replica retries its admission. The leader receives the assignment at the same moment
/// and admits one replica at a time. Including the catch-up, this is shorter than the manager's request
/// timeout.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time for a leaving replica to finish its requests in flight, and for its nodes to connect to another
/// replica.
const LEAVE_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Passes the list of a cluster's assigned cells to the store and the transport.
pub(crate) fn register_replicas(cell: &CellState, assignment: &ClusterAssignment) {
    let mut assigned_cells = AssignedCells::default();
    for replica in &assignment.replicas {
        match replica.role {
            ReplicaRole::Member | ReplicaRole::Joining => assigned_cells.staying.push(replica.cell),
            ReplicaRole::Leaving => assigned_cells.leaving.push(replica.cell),
        }
    }
    cell.peers.set_cluster_cells(
        assignment.cluster,
        assignment.replicas.iter().map(|replica| replica.cell).collect(),
    );
    cell.host.set_assigned_cells(assignment.cluster, assigned_cells);
}

/// Returns this cell's replica once it is ready to serve, creating or rebuilding it if necessary.
pub(crate) async fn open_replica(
    cell: &CellState,
    assignment: &ClusterAssignment,
) -> Result<RaftGroup, ReplicaError> {
    let id = assignment.cluster;
    register_replicas(cell, assignment);
    let opened = match removal_reason(cell, id) {
        Some(reason) => Err(ReplicaError::RemovedFromGroup(reason)),
        None if cell.host.has_replica(id) => cell.host.open_group(id).await.map_err(ReplicaError::from),
        None => hosted::create_replica(cell, assignment).await,
    };
    let group = match opened {
        Err(damage) if damage.is_damage() && may_join(cell, assignment) => {
            join(cell, assignment, &damage).await?
        }
        opened => opened?,
    };
    // A replica with only part of the log could accept credentials that later entries revoke.
    if !group.membership().is_voter && group.read_index().await.is_err() {
        return Err(ReplicaError::Joining("the replica has not caught up".to_owned()));
    }
    // Keep reporting the damage until the cluster can tolerate another failure.
    let members = group.membership();
    if members.voters.iter().filter(|voter| **voter == cell.id).count() > usize::from(members.is_voter) {
        return Err(ReplicaError::Joining("the replica has not replaced the lost voter yet".to_owned()));
    }
    Ok(group)
}

async fn join(
    cell: &CellState,
    assignment: &ClusterAssignment,
    damage: &ReplicaError,
) -> Result<RaftGroup, ReplicaError> {
    let peers: Vec<CellId> = assignment.replicas.iter().map(|replica| replica.cell).collect();
    let is_new = role(cell, assignment) == Some(ReplicaRole::Joining);
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        match cell.host.join_as_learner(assignment.cluster, &peers).await {
            Ok(group) if is_new => return Ok(group),
            Ok(group) => {
                tracing::warn!(tenant = %assignment.cluster, error = %base_error::chain(&damage), "rebuilding the replica from its peers");
                return Ok(group);
            }
            Err(_) if is_new && Instant::now() < deadline => tokio::time::sleep(JOIN_RETRY_INTERVAL).await,
            Err(error) if is_new => return Err(ReplicaError::NotAdmitted(error.to_string())),
            Err(error) => {
                return Err(ReplicaError::NotAdmitted(format!("{}; {error}", damage.full_message())));
            }
        }
    }
}

/// Stops replicas that were removed from their group, and rebuilds damaged replicas that have peers. Replicas
/// without peers are reopened with backoff, because an I/O error may be transient.
pub(crate) async fn repair(cell: Arc<CellState>) {
    let cell = &*cell;
    let mut rounds: BTreeMap<ClusterId, u64> = BTreeMap::new();
    loop {
        tokio::time::sleep(REPAIR_INTERVAL).await;
        let mut due: BTreeSet<ClusterId> =
            cell.replicas.ids_where(|state| state.damage().is_some()).into_iter().collect();
        due.extend(cell.host.removed_replicas().into_iter().map(|(id, _)| id));
        rounds = due.iter().map(|id| (*id, rounds.get(id).map_or(1, |round| round + 1))).collect();
        stream::iter(due)
            .for_each_concurrent(MAX_CONCURRENT_OPENS, |id| repair_one(cell, id, rounds[&id]))
            .await;
    }
}

/// Repairs one replica. `round` is the number of repair rounds since the damage was found.
async fn repair_one(cell: &CellState, id: ClusterId, round: u64) {
    let cluster_lock = cell.cluster_lock(id);
    let Ok(_guard) = cluster_lock.try_lock() else { return };
    let Some(assignment) = cell.replicas.assignment(id) else { return };
    if let Some(reason) = removal_reason(cell, id) {
        // A hibernated cluster is not closed, so that its connections survive a successful rebuild.
        if cell.cluster(id).is_some()
            && let Some(hosted) = cell.replicas.close(id)
        {
            hosted.stop(STOP_TIMEOUT).await;
        }
        cell.replicas.apply(id, ReplicaEvent::RepairNeeded(tonic::Status::unavailable(reason)));
    }
    let has_backed_off = round.is_power_of_two() || round.is_multiple_of(MAX_BACKOFF_ROUNDS);
    let outcome = match role(cell, &assignment) {
        _ if cell.cluster(id).is_some() => Ok(()),
        // The assignment arrived after its replica was removed.
        Some(ReplicaRole::Leaving) if !cell.host.has_replica(id) => cell.remove_locked(id).await,
        _ if assignment.replicas.len() > 1 || has_backed_off => {
            cell.open(ClusterAssignment { may_create: false, ..assignment }).await.map(drop)
        }
        _ => Ok(()),
    };
    if let Err(error) = outcome {
        tracing::debug!(tenant = %id, error = %base_error::chain(&error), "failed to rebuild replica; will retry");
    }
}

/// Deletes this cell's replica of a cluster that continues on other cells, unless the cluster was reassigned
/// here after `generation`.
async fn remove_replica(cell: &CellState, id: ClusterId, generation: i64) -> Result<(), ReplicaError> {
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
    cell.remove_locked(id).await
}

fn removal_reason(cell: &CellState, id: ClusterId) -> Option<String> {
    cell.host.removed_replicas().into_iter().find(|(tenant, _)| *tenant == id).map(|(_, reason)| reason)
}

fn role(cell: &CellState, assignment: &ClusterAssignment) -> Option<ReplicaRole> {
    assignment.replicas.iter().find(|replica| replica.cell == cell.id).map(|replica| replica.role)
}

fn may_join(cell: &CellState, assignment: &ClusterAssignment) -> bool {
    assignment.replicas.len() > 1
        && matches!(role(cell, assignment), Some(ReplicaRole::Member | ReplicaRole::Joining))
}
