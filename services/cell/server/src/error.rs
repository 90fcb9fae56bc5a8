//! The errors of a cell and of its replicas, and their gRPC statuses for the manager.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::io::Errno;
use tenant_outbound::NetworkError;
use tenant_registry::bootstrap;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::assignments::AssignmentError;
use crate::limits::BOOTSTRAP_TIMEOUT;
use crate::migrate::FormatError;

/// An error that prevents a cell from starting.
#[derive(Debug, thiserror::Error)]
pub enum CellError {
    #[error("cannot listen on {address}: {cause}; is another cell running there?")]
    Listen { address: SocketAddr, cause: std::io::Error },
    #[error("failed to open the store in {}", path.display())]
    Store { path: PathBuf, source: store_raft::HostError },
    #[error("failed to load the key-encryption key from {}", path.display())]
    KeyEncryptionKey { path: PathBuf, source: std::io::Error },
    #[error("failed to delete the previous cluster's files in {}", path.display())]
    Wipe { path: PathBuf, source: std::io::Error },
    #[error("invalid cloud provider configuration: {0}")]
    Providers(String),
    #[error("failed to load cluster assignments")]
    Assignments(#[from] AssignmentError),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("failed to open the record of faults in {}", path.display())]
    FaultRecords { path: PathBuf, source: std::io::Error },
    #[error("failed to start the watchdog")]
    Watchdog(#[source] std::io::Error),
    #[error("invalid egress rules")]
    Egress(#[from] NetworkError),
}

/// An error while opening, creating or removing a cluster's replica on this cell.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error("failed to store the cluster's assignment")]
    Assignment(#[from] AssignmentError),
    #[error("failed to access the cluster's store")]
    Store(#[from] store_raft::HostError),
    #[error("failed to load the cluster's keys")]
    Keys(#[from] tenant_auth::PkiEntryError),
    #[error("failed to start the cluster's API server")]
    ApiServer(#[from] tenant_apiserver::StartError),
    #[error("failed to create the cluster's bootstrap objects")]
    Bootstrap(#[from] bootstrap::BootstrapError),
    #[error("{} has no data for a cluster that is assigned to this cell", store.display())]
    NoData { store: PathBuf },
    #[error("this cell is not a replica of the cluster")]
    NotAReplica,
    #[error(
        "the cluster's first replica did not send its keys within {BOOTSTRAP_TIMEOUT:?}; it may be \
     unavailable"
    )]
    BootstrapTimeout,
    #[error("{0}")]
    RemovedFromGroup(String),
    #[error("the replica must be rebuilt from its peers: {0}")]
    Joining(String),
    /// This cell has no readable copy, and no peer has admitted a new replica.
    #[error("the replica must be rebuilt from its peers: {0}")]
    NotAdmitted(String),
    #[error("the replica has a set-aside copy; it is deleted after `roadstead fleet cluster dismiss-copy`")]
    UnreviewedCopy,
    /// `transient` is true if a later attempt may succeed.
    #[error("failed to recover the cluster from its backup: {reason}")]
    Recovery { reason: String, transient: bool },
}

impl ReplicaError {
    /// Recovery advice appended to errors about damaged data.
    pub(crate) const RECOVERY_ADVICE: &'static str = "if the cluster has no other replica, rebuild it from a backup with `roadstead fleet \
     cluster rebuild`, or stop the cell and restore its data directory";

    /// Returns true if the error persists until the replica's files are restored.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            _ if self.is_resource_exhausted() || self.is_disk_full() => false,
            ReplicaError::NoData { .. } | ReplicaError::Keys(_) | ReplicaError::RemovedFromGroup(_) => true,
            ReplicaError::Store(
                store_raft::HostError::Key { .. } | store_raft::HostError::Rotation { .. },
            ) => false,
            ReplicaError::Store(cause) => {
                !matches!(cause, store_raft::HostError::Closed | store_raft::HostError::Bootstrap { .. })
            }
            ReplicaError::Assignment(_)
            | ReplicaError::ApiServer(_)
            | ReplicaError::Bootstrap(_)
            | ReplicaError::Joining(_)
            | ReplicaError::NotAdmitted(_)
            | ReplicaError::UnreviewedCopy
            | ReplicaError::NotAReplica
            | ReplicaError::Recovery { .. }
            | ReplicaError::BootstrapTimeout => false,
        }
    }

    /// Returns true if the process ran out of file descriptors or memory. This does not indicate damaged
    /// files.
    pub(crate) fn is_resource_exhausted(&self) -> bool {
        self.io_causes().any(|cause| {
            matches!(Errno::from_io_error(cause), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
        })
    }

    /// Returns true if the disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.causes().any(|cause| matches!(cause.downcast_ref(), Some(store_raft::WriteError::NoSpace)))
            || self.io_causes().any(|cause| {
                matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            })
    }

    /// Formats the error with its whole chain of causes.
    pub(crate) fn full_message(&self) -> String {
        base_error::chain(self).to_string()
    }

    fn causes(&self) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
        std::iter::successors(Some(self as &dyn std::error::Error), |error| error.source())
    }

    fn io_causes(&self) -> impl Iterator<Item = &io::Error> {
        self.causes().filter_map(|cause| {
            cause.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref).or(cause.downcast_ref())
        })
    }
}

/// If `error` is caused by a missing key, returns a message that names the key and the remedy.
pub(crate) fn missing_key_message(error: &ReplicaError) -> Option<String> {
    let advice = match error {
        _ if error.is_disk_full() => return None,
        ReplicaError::Store(store_raft::HostError::Key { .. }) => {
            "the cluster will be served again when that key is available"
        }
        ReplicaError::Store(store_raft::HostError::DataKey { .. }) => {
            "restore that file; a replica that has peers is rebuilt from them"
        }
        _ => return None,
    };
    Some(format!("{}; {advice}", error.full_message()))
}

/// Builds the gRPC status that reports a missing key to the manager.
pub(crate) fn key_unavailable_status(reason: String) -> Status {
    let mut status = Status::unavailable(reason);
    status.metadata_mut().insert(fleet_rpc::KEY_UNAVAILABLE, MetadataValue::from_static("true"));
    status
}

/// Runs `operation` to completion even if the caller disconnects. An operation canceled at an arbitrary point
/// could leave work running, such as a data key write that lands after the next attempt's write.
pub(crate) async fn run_to_completion<T: Send + 'static>(
    operation: impl Future<Output = Result<T, ReplicaError>> + Send + 'static,
) -> Result<T, Status> {
    match tokio::spawn(base_telemetry::inherit(operation)).await {
        Ok(outcome) => outcome.map_err(to_status),
        Err(cause) => Err(Status::internal(cause.to_string())),
    }
}

pub(crate) fn to_status(error: ReplicaError) -> Status {
    tracing::error!(error = %base_error::chain(&error), "failed to handle manager request");
    // Include the whole error chain: the operator reads this message on the manager, without the cell's log.
    if let Some(reason) = missing_key_message(&error) {
        return key_unavailable_status(reason);
    }
    if let ReplicaError::Recovery { transient, .. } = error {
        return Status::new(if transient { Code::Aborted } else { Code::OutOfRange }, error.to_string());
    }
    if error.is_damage() {
        return Status::data_loss(format!("{}; {}", error.full_message(), ReplicaError::RECOVERY_ADVICE));
    }
    if error.is_disk_full() {
        return Status::resource_exhausted(error.full_message());
    }
    Status::unavailable(error.full_message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_exhaustion_is_not_damage() {
        for (errno, is_damage) in [
            (Errno::MFILE, false),
            (Errno::NOMEM, false),
            (Errno::NOSPC, false),
            (Errno::IO, true),
            (Errno::NOENT, true),
        ] {
            let error =
                store_raft::HostError::Io { operation: "read", path: PathBuf::new(), source: errno.into() };
            let error = ReplicaError::from(error);
            assert_eq!(
                (error.is_damage(), error.is_disk_full()),
                (is_damage, errno == Errno::NOSPC),
                "{errno}"
            );
        }
    }
}
