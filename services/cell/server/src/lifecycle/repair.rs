//! Retries to open or rebuild damaged replicas until that succeeds. It does not need the manager.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use futures::stream::{self, StreamExt};

use crate::assignments::{ClusterAssignment, ReplicaRole};
use crate::lifecycle::holds;
use crate::lifecycle::membership::role;
use crate::limits::{MAX_CONCURRENT_OPENS, STOP_TIMEOUT};
use crate::replicas::state::ReplicaEvent;
use crate::state::CellState;

/// Interval between attempts to rebuild damaged replicas.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum backoff, in repair rounds, between attempts to open a replica that has no peers. The backoff
/// doubles because each attempt may read all of the replica's files.
const MAX_BACKOFF_ROUNDS: u64 = 256;

/// Stops replicas that were removed from their group, and rebuilds damaged replicas that have peers. Replicas
/// without peers are reopened with backoff, because an I/O error may be transient.
pub(crate) async fn repair(cell: Arc<CellState>) {
    let cell = &*cell;
    let mut rounds: BTreeMap<ClusterId, u64> = BTreeMap::new();
    loop {
        base_ticks::tick(REPAIR_INTERVAL).await;
        let mut due: BTreeSet<ClusterId> =
            cell.replicas.ids_where(|state| state.damage().is_some()).into_iter().collect();
        due.extend(cell.host.removed_replicas().into_iter().map(|(id, _)| id));
        due.extend(cell.holds.all().into_keys().filter(|id| !cell.allowed(*id).take_part));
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

    let was_stopped = cell.host.removal_reason(id).is_some();
    holds::apply_or_log(cell, id).await;

    if let Some(reason) = cell.host.removal_reason(id) {
        // A hibernated cluster is not closed, so that its connections survive a successful rebuild.
        if cell.cluster(id).is_some()
            && let Some(hosted) = cell.replicas.close(id)
        {
            hosted.stop(STOP_TIMEOUT).await;
        }
        if !cell.has_lost_data(id) {
            cell.replicas.apply(id, ReplicaEvent::RepairNeeded(tonic::Status::unavailable(reason)));
        }
    }

    let has_backed_off = round.is_power_of_two() || round.is_multiple_of(MAX_BACKOFF_ROUNDS);
    let outcome = match role(cell, &assignment) {
        _ if cell.cluster(id).is_some() => Ok(()),
        // The assignment arrived after its replica was removed.
        Some(ReplicaRole::Leaving) if !cell.host.has_replica(id) && cell.allowed(id).delete => {
            cell.remove_locked(id).await
        }
        _ if assignment.replicas.len() > 1 || has_backed_off || was_stopped => {
            cell.open(ClusterAssignment { may_create: false, ..assignment }).await.map(drop)
        }
        _ => Ok(()),
    };
    if let Err(error) = outcome {
        tracing::debug!(cluster = %id, error = %base_error::chain(&error), "failed to rebuild replica; will retry");
    }
}
