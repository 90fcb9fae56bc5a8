//! The error of backups and restores.

use store_backup::{BackupError, RestorePoint};
use store_raft::WriteError;
use tenant_restore::{SnapshotError, UndeleteError};

/// A failed backup or restore operation. The messages are safe to show to the tenant.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("backups are not enabled in this fleet")]
    Disabled,
    #[error(transparent)]
    Backup(BackupError),
    #[error("the backup store is full; the operator must free up space or raise its quota")]
    BackupStoreFull(#[source] std::io::Error),
    #[error(transparent)]
    Undelete(#[from] UndeleteError),
    #[error("{0} is in the future")]
    Future(RestorePoint),
    #[error("the restored state would exceed the cluster's storage quota")]
    OverQuota,
    #[error("the past state does not fit into the cluster's memory budget")]
    OverBudget,
    #[error("reading the backup took too long")]
    TimedOut,
    #[error("the state exceeds the storage quota of a new cluster; only the operator can fork it")]
    TooLargeToFork,
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
    #[error(
        "the new volumes or snapshots need {needed_gib} GiB, but only {free_gib} GiB of the cluster's quota for volume_gib are free; delete volumes or VolumeSnapshots, shorten the retention of automatic snapshots, or ask the operator for a larger plan"
    )]
    OverVolumeQuota { needed_gib: u64, free_gib: u64 },
    #[error("volumes can be copied only from a cluster that is running on its cells")]
    SourceNotRunning,
    #[error("the backup does not contain the cluster's keys, so it can only be used for a fork")]
    NoKeys,
    #[error("an earlier restore of this cluster has not finished")]
    Unfinished,
    #[error("the cluster is hibernated; wake it first")]
    Hibernated,
    #[error("the cluster's backup is being moved; try again in a minute")]
    Moving,
    #[error("this replica is not the cluster's leader")]
    NotLeader,
    #[error(transparent)]
    Store(#[from] WriteError),
    #[error("the operation was interrupted on the cluster's cell")]
    Interrupted,
}

impl From<BackupError> for RestoreError {
    fn from(error: BackupError) -> RestoreError {
        match error {
            BackupError::Full(cause) => RestoreError::BackupStoreFull(cause),
            other => RestoreError::Backup(other),
        }
    }
}

impl RestoreError {
    /// Converts the error for a client of the Kubernetes API.
    pub(crate) fn into_status(self) -> api_machinery::Status {
        match &self {
            Self::OverBudget => {
                api_machinery::Status::insufficient_storage(format!("{self}; read it in a fork"))
            }
            Self::TimedOut => api_machinery::Status::timeout(self.to_string()),
            _ if self.is_transient() => api_machinery::Status::unavailable(self.to_string()),
            _ => api_machinery::Status::gone(self.to_string()),
        }
    }

    /// Returns true if a later retry may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Backup(error) => error.is_transient(),
            Self::Disabled
            | Self::Undelete(_)
            | Self::Future(_)
            | Self::OverQuota
            | Self::OverBudget
            | Self::TimedOut
            | Self::TooLargeToFork
            | Self::Snapshots(_)
            | Self::OverVolumeQuota { .. }
            | Self::SourceNotRunning
            | Self::NoKeys
            | Self::Hibernated => false,
            Self::BackupStoreFull(_)
            | Self::Unfinished
            | Self::Moving
            | Self::NotLeader
            | Self::Store(_)
            | Self::Interrupted => true,
        }
    }
}
