//! gRPC types for communication between the manager, cells, gateways and edges, generated from
//! `proto/fleet/v1`.
//!
//! Not here: any implementation of the services.

#![allow(clippy::all)]

mod codec;

tonic::include_proto!("roadstead.fleet.v1");

/// Maximum size of a message of `BackupObjects`. An object has up to about 8 MiB, and the names of the largest backup
/// about 16 MiB.
pub const MAX_BACKUP_MESSAGE_BYTES: usize = 32 << 20;

/// Maximum size of a `LinkUpdate`. A cluster's links and sessions are never divided between messages.
pub const MAX_LINK_UPDATE_BYTES: usize = 32 << 20;

/// Maximum number of clusters in the usage of a `ReportEdgeRequest`, which the manager records in one call. An edge
/// sends more in further reports.
pub const MAX_USAGE_PER_REPORT: usize = 1000;

/// Metadata key on a cell's `UNAVAILABLE` status. It means that the cluster's data is intact but its
/// encryption key is unavailable.
pub const KEY_UNAVAILABLE: &str = "roadstead-key-unavailable";

/// Metadata key on a cell's `UNAVAILABLE` status. It means that the message comes from the cluster's own API, so
/// the cluster's users may see it. The value is the HTTP status code.
pub const CLUSTER_API_ERROR: &str = "roadstead-cluster-api-error";

/// Metadata key on a cell's `ABORTED` status. It means that the backup store is unreachable or full, which says nothing
/// about the cluster's backup.
pub const BACKUP_STORE_UNAVAILABLE: &str = "roadstead-backup-store-unavailable";

/// Metadata key on a cell's refusal of an assignment. See [`unknown_assignment`].
const UNKNOWN_ASSIGNMENT: &str = "roadstead-unknown-assignment";

/// Builds the status with which a cell refuses a manager that does not know the assignment that the cell has
/// stored.
pub fn unknown_assignment(stored_generation: i64) -> tonic::Status {
    let mut status = tonic::Status::failed_precondition(format!(
        "the cell holds generation {stored_generation} of the assignment, which is newer than the manager's rows"
    ));
    status.metadata_mut().insert(UNKNOWN_ASSIGNMENT, stored_generation.into());
    status
}

/// Returns true for a status from [`unknown_assignment`].
pub fn is_unknown_assignment(status: &tonic::Status) -> bool {
    status.metadata().contains_key(UNKNOWN_ASSIGNMENT)
}
