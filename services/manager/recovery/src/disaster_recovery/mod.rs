//! Disaster recovery: the manager's dumps, and the return from a lost database or from lost cells.
//!
//! [`backups`] writes the hourly dump. [`restore`] fills an empty database from a dump and the journal.
//! [`lost_quorum`] continues clusters from a surviving replica, and [`lost_clusters`] restores those that have none.
//! [`ties`] continues a cluster from the replica that the operator chooses. [`histories`] stops the replaced replicas.
//! `docs/internals/recovery.md` gives the reasons.

pub mod backups;
pub mod histories;
pub mod lost_clusters;
pub mod lost_quorum;
pub mod restore;
pub mod ties;

use std::sync::Arc;

use fleet_rpc::recovery_client::RecoveryClient;
use manager_db::CellRow;
use manager_lifecycle::LifecycleState;
use manager_lifecycle::cells::CellChannel;
use tonic::Status;

/// Runs the loops of this module. Never returns. Run it under the lease.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    tokio::join!(backups::run(&state), lost_clusters::run(&state), histories::run(&state));
}

/// Returns a client for a cell that can write now. Otherwise it fails as the cell does when it refuses a request.
fn recovery_client(state: &LifecycleState, cell: &CellRow) -> Result<RecoveryClient<CellChannel>, Status> {
    if !state.observed.can_write(cell.id) {
        return Err(Status::failed_precondition(
            "it is unreachable or its disk is stalled, but it is not lost; bring it back, or stop it and run \
             `roadstead cell replace`",
        ));
    }
    let channel =
        state.cells.channel(cell).map_err(|error| Status::failed_precondition(error.to_string()))?;
    Ok(RecoveryClient::new(channel))
}
