//! Returns a machine's boot log to the manager. The query does not wake a cluster, because a hibernated one keeps no
//! log.
//!
//! Not here: reading and keeping the logs (`cloud-controllers`).

use cloud_controllers::{BootLogError, MachineBootLog};
use fleet_model::boot_log::{BootLog, BootLogQuery, BootLogResponse};
use tenant_management::truncate_message;
use tonic::Status;

use crate::rpc::dry_run::awake_leader;
use crate::rpc::service::CellService;

/// Handles a [`BootLogQuery`].
pub(crate) async fn read(
    service: &CellService,
    id: &str,
    query: BootLogQuery,
) -> Result<BootLogResponse, Status> {
    let Some(hosted) = awake_leader(service, id)? else { return Ok(BootLogResponse::NotFound) };
    let error = match hosted.cloud_state().control.boot_log(query.pool, query.machine.as_deref()).await {
        Ok(MachineBootLog { machine, log, read_at }) => {
            return Ok(BootLogResponse::Found(BootLog { machine, log, read_at }));
        }
        Err(error) => error,
    };

    let message = truncate_message(&error.to_string());
    match error {
        BootLogError::NotFound => Ok(BootLogResponse::NotFound),
        BootLogError::RateLimited(wait) => Ok(BootLogResponse::RateLimited(wait)),
        // A client retries only the second status.
        BootLogError::Provider(cause) if cause.is_outcome_certain() => Err(Status::out_of_range(message)),
        BootLogError::Provider(_) | BootLogError::NotRunning => Err(Status::aborted(message)),
    }
}
