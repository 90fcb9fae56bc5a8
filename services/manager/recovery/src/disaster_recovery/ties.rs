//! Continues a cluster from the replica that the operator chooses, when its replicas differ and no state has a majority.
//!
//! The other cells first keep a copy of their replicas. The rest is the recovery of `lost_quorum`.
//!
//! Not here: finding the difference (`store-raft`), and dismissing the copies (`histories`).

use base_ids::{ClusterId, Slug};
use fleet_rpc::{ForceNewGroupRequest, KeepCopyRequest};
use futures::future::BoxFuture;
use manager_core::problem::ApiError;
use manager_lifecycle::LifecycleState;

use super::lost_quorum::{FleetCells, RecoverError, continue_from, describe_status, inspect, with_lock};
use super::recovery_client;

/// Continues a cluster from its replica on `cell`. After an interruption, the same call completes the choice.
///
/// # Errors
/// `Conflict` unless that replica is in a tie, each cell that is not lost responds, and each other replica with data is
/// kept as a copy. No replica has changed then. `Unavailable` if the outcome is unknown.
pub fn choose_replica<'a>(
    state: &'a LifecycleState,
    id: ClusterId,
    cell: &'a Slug,
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let cells = FleetCells::read(state).await?;
        let outcome = with_lock(state, id, Box::pin(end_tie(state, &cells, id, cell))).await;

        // Only the operator can call this, so the cells' messages may be shown.
        outcome.map_err(|error| match error {
            RecoverError::Refused(reason) => ApiError::Conflict(reason),
            RecoverError::Uncertain(reason) => {
                ApiError::Unavailable(format!("{reason}; choose the same cell again in a minute"))
            }
        })
    })
}

async fn end_tie(
    state: &LifecycleState,
    cells: &FleetCells,
    id: ClusterId,
    name: &Slug,
) -> Result<(), RecoverError> {
    use RecoverError::Refused;

    let placement = state.db.placement(id).await.map_err(|error| Refused(error.to_string()))?;
    let placement =
        placement.ok_or_else(|| Refused("the cluster is being created, rebuilt or purged".to_owned()))?;
    let mut replicas = inspect(state, cells, &placement).await.map_err(|reason| {
        Refused(format!(
            "each cell that is not lost must respond, and one that returns may end the tie; {reason}"
        ))
    })?;

    let position = replicas.iter().position(|replica| replica.cell.name == *name);
    let position =
        position.ok_or_else(|| Refused(format!("cell {name} is lost, or has no replica of the cluster")))?;
    let chosen = replicas.remove(position);
    if let Some(forced) = replicas.iter().find(|replica| replica.report.recovered_epoch > placement.epoch) {
        let forced = &forced.cell.name;
        return Err(Refused(format!("the cluster already continues from cell {forced}; choose that cell")));
    }

    // An attempt that has forced the group has kept the copies before, so only its record is missing.
    if chosen.report.recovered_epoch <= placement.epoch {
        if !chosen.report.is_tied {
            return Err(Refused(format!("the replica on cell {name} is not in a tie")));
        }

        // A replica outside the tie refuses unless it has a copy, so it is asked before any copy is made.
        replicas.retain(|replica| replica.report.has_data);
        replicas.sort_by_key(|replica| replica.report.is_tied);
        for other in &replicas {
            let request = KeepCopyRequest { cluster_id: id.to_string() };
            let response = async { recovery_client(state, other.cell)?.keep_copy(request).await }.await;
            response.map_err(|status| {
                Refused(format!(
                    "failed to keep a copy of the replica on {}",
                    describe_status(other.cell, &status)
                ))
            })?;
        }
    }

    let request = ForceNewGroupRequest {
        cluster_id: id.to_string(),
        epoch: placement.epoch,
        generation: placement.generation,
        revision: chosen.report.revision,
        ends_tie: true,
    };
    let rejoining = replicas.iter().map(|replica| replica.cell.id).collect();
    continue_from(state, cells, id, chosen.cell, rejoining, request).await
}
