//! How this cell comes by its replica of a cluster, and how it gives one up.
//!
//! [`replica`] opens it. One that is missing, damaged or ousted is made anew from its peers, on the same road whether
//! the cell is new to the cluster or has lost its disk; [`repair`] tries again until that has worked, and needs no
//! manager. `rpc` takes the manager's orders about members, `recover` is the operator's last resort.
//!
//! Not here: why that is safe (`store-raft`), which cells a cluster should be on (the manager).

mod recover;
mod rpc;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use futures::stream::{self, StreamExt};
use store_raft::{Group, Roster};
use tokio::time::Instant;

pub use recover::{Recovered, force_new_groups};
pub(crate) use rpc::MembershipService;

use crate::assignments::Role;
use crate::{Assignment, HostError, OPENING_AT_ONCE, STOP_PATIENCE, Shared, hosted};

/// Between two tries to rebuild what is damaged.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// Rounds between two tries to open a replica without peers, doubled up to this: each may read all of its files.
const LONGEST_BACKOFF_ROUNDS: u64 = 256;
/// How long a cell that is new to a cluster asks to be admitted: the leader gets the same assignment at the same time,
/// and admits one at a time. With catching up, less than the manager waits for an answer.
const JOIN_PATIENCE: Duration = Duration::from_secs(3);
const JOIN_RETRY: Duration = Duration::from_millis(50);
/// For requests that a leaving replica has taken to be answered, and for its nodes to dial another.
const LAST_REQUESTS: Duration = Duration::from_millis(500);

/// Tells store and transport which cells a cluster is assigned to.
pub(crate) fn introduce(cell: &Shared, assignment: &Assignment) {
    let mut roster = Roster::default();
    for replica in &assignment.replicas {
        match replica.role {
            Role::Member | Role::Joining => roster.staying.push(replica.cell),
            Role::Leaving => roster.leaving.push(replica.cell),
        }
    }
    cell.peers.share(assignment.cluster, assignment.replicas.iter().map(|replica| replica.cell).collect());
    cell.host.set_roster(assignment.cluster, roster);
}

/// This cell's replica, fit to be served.
pub(crate) async fn replica(cell: &Shared, assignment: &Assignment) -> Result<Group, HostError> {
    let id = assignment.cluster;
    introduce(cell, assignment);
    let found = match ousted(cell, id) {
        Some(why) => Err(HostError::Ousted(why)),
        None if cell.host.has(id) => cell.host.open_group(id).await.map_err(HostError::from),
        None => hosted::make(cell, assignment).await,
    };
    let group = match found {
        Err(damage) if damage.is_damage() && may_join(cell, assignment) => {
            join(cell, assignment, &damage).await?
        }
        found => found?,
    };
    // Half of the log would let in whom the other half has locked out.
    if !group.membership().votes && group.read_index().await.is_err() {
        return Err(HostError::Joining("the replica has not caught up".to_owned()));
    }
    // The damage is reported until the cluster can stand another loss.
    let members = group.membership();
    if members.voters.iter().filter(|one| **one == cell.id).count() > usize::from(members.votes) {
        return Err(HostError::Joining("the replica has not replaced the lost voter yet".to_owned()));
    }
    Ok(group)
}

async fn join(cell: &Shared, assignment: &Assignment, damage: &HostError) -> Result<Group, HostError> {
    let peers: Vec<CellId> = assignment.replicas.iter().map(|replica| replica.cell).collect();
    let is_new = role(cell, assignment) == Some(Role::Joining);
    let deadline = Instant::now() + JOIN_PATIENCE;
    loop {
        match cell.host.join_as_learner(assignment.cluster, &peers).await {
            Ok(group) if is_new => return Ok(group),
            Ok(group) => {
                tracing::warn!(tenant = %assignment.cluster, damage = damage.in_full(), "rebuilding the replica from its peers");
                return Ok(group);
            }
            Err(_) if is_new && Instant::now() < deadline => tokio::time::sleep(JOIN_RETRY).await,
            Err(error) if is_new => return Err(HostError::NotAdmitted(error.to_string())),
            Err(error) => return Err(HostError::NotAdmitted(format!("{}; {error}", damage.in_full()))),
        }
    }
}

/// Stops serving what was ousted, and rebuilds whatever has peers to be rebuilt from. What has none is opened again
/// now and then, since an I/O error may pass.
pub(crate) async fn repair(cell: Arc<Shared>) {
    let cell = &*cell;
    let mut rounds: BTreeMap<TenantId, u64> = BTreeMap::new();
    loop {
        tokio::time::sleep(REPAIR_INTERVAL).await;
        let mut due: BTreeSet<TenantId> = cell.damaged.read().keys().copied().collect();
        due.extend(cell.host.ousted().into_iter().map(|(id, _)| id));
        rounds = due.iter().map(|id| (*id, rounds.get(id).map_or(1, |round| round + 1))).collect();
        stream::iter(due).for_each_concurrent(OPENING_AT_ONCE, |id| repair_one(cell, id, rounds[&id])).await;
    }
}

/// `round` counts from when the damage was found.
async fn repair_one(cell: &Shared, id: TenantId, round: u64) {
    let order = cell.order(id);
    let Ok(_order) = order.try_lock() else { return };
    let Some(assignment) = cell.assignments.get(id) else { return };
    if let Some(why) = ousted(cell, id) {
        let hosted = cell.clusters.write().remove(&id);
        if let Some(hosted) = hosted {
            hosted.stop(STOP_PATIENCE).await;
        }
        cell.damaged.write().insert(id, tonic::Status::unavailable(why));
    }
    let has_backed_off = round.is_power_of_two() || round.is_multiple_of(LONGEST_BACKOFF_ROUNDS);
    let outcome = match role(cell, &assignment) {
        _ if cell.cluster(id).is_some() => Ok(()),
        // An assignment that arrived after its replica was removed.
        Some(Role::Leaving) if !cell.host.has(id) => cell.remove_in_order(id).await,
        _ if assignment.replicas.len() > 1 || has_backed_off => {
            cell.open(Assignment { founding: false, ..assignment }).await.map(drop)
        }
        _ => Ok(()),
    };
    if let Err(error) = outcome {
        tracing::debug!(tenant = %id, error = error.in_full(), "failed to rebuild replica; will retry");
    }
}

/// Deletes the copy of a cluster that lives on elsewhere, unless it was assigned here again after `generation`.
async fn remove_replica(cell: &Shared, id: TenantId, generation: i64) -> Result<(), HostError> {
    let order = cell.order(id);
    let _order = order.lock().await;
    if cell.assignments.get(id).is_some_and(|assignment| assignment.generation > generation) {
        return Ok(());
    }
    if let Some(hosted) = cell.cluster(id) {
        hosted.tunnels().drain();
        hosted.front.stop.cancel();
        tokio::time::sleep(LAST_REQUESTS).await;
    }
    cell.remove_in_order(id).await
}

fn ousted(cell: &Shared, id: TenantId) -> Option<String> {
    cell.host.ousted().into_iter().find(|(tenant, _)| *tenant == id).map(|(_, why)| why)
}

fn role(cell: &Shared, assignment: &Assignment) -> Option<Role> {
    assignment.replicas.iter().find(|replica| replica.cell == cell.id).map(|replica| replica.role)
}

fn may_join(cell: &Shared, assignment: &Assignment) -> bool {
    assignment.replicas.len() > 1 && matches!(role(cell, assignment), Some(Role::Member | Role::Joining))
}
