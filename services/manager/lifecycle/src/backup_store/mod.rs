//! The manager's access to the fleet's backup store. Start reading at [`bucket`].
//!
//! Not here: the choice of the store, the journal and the dumps (`manager-recovery`), and the contents of the clusters'
//! backups (`cell-backup`).

pub mod bucket;
pub mod shard_prefixes;
pub mod store_check;
mod store_copy;

use base_ids::{ClusterId, FleetId};
use fleet_model::fleet::BackupSettings;
use fleet_model::shard::ShardName;
use manager_core::error::ManagerError;

use self::bucket::ManagerBucket;
use crate::LifecycleState;

const STORE_NOT_IN_USE: &str = "the fleet's backups are moving, or are not where this manager's file says; restart \
     the manager with the fleet's `backup` section";

/// A failed use of the bucket.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("the backup settings are invalid")]
    Settings(#[from] base_object_store::OpenError),
    #[error("failed to list the bucket; check `backup.url`, the credentials and the network")]
    Unreachable(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("a request to the bucket failed")]
    Request(#[from] object_store::Error),
    #[error("the bucket is full; free up space or raise its quota. Changes wait in the database until then")]
    Full(#[source] object_store::Error),
    #[error(
        "{path} in the bucket is damaged or was encrypted with another fleet key; check the key file, which must \
         have the newest key, or delete that object to continue without its changes"
    )]
    Unreadable { path: String },
    #[error("failed to rewrap the backup key of cluster {0}")]
    Rewrap(ClusterId, #[source] std::io::Error),
    #[error(
        "the backup in {prefix}/ {problem}; repair it, or delete that prefix to continue without its restore points"
    )]
    UnusableBackup { prefix: String, problem: &'static str },
    #[error("failed to list the prefix of shard {0}")]
    Shard(ShardName, #[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("{STORE_NOT_IN_USE}")]
    StoreNotInUse,
}

impl From<BucketError> for ManagerError {
    fn from(error: BucketError) -> ManagerError {
        ManagerError::Recovery(Box::new(error))
    }
}

/// One manager's view of the backup store.
#[derive(Default)]
pub struct BackupStore {
    /// The bucket, and the owner ID under which this database's objects are stored.
    pub bucket: Option<(ManagerBucket, FleetId)>,
    /// True if the settings of the bucket come from the fleet, because those in this manager's file differ.
    pub is_adopted: bool,
    pub health: parking_lot::Mutex<store_check::StoreHealth>,
}

pub fn is_same_store(first: Option<&BackupSettings>, second: Option<&BackupSettings>) -> bool {
    first.map(BackupSettings::location) == second.map(BackupSettings::location)
}

/// Returns false if this manager must leave its store alone, because the backups are moving or the fleet has got another
/// store since this manager started.
pub fn is_in_use(state: &LifecycleState) -> bool {
    let settings = state.settings();
    !settings.is_moving_backups && is_same_store(settings.backup.as_ref(), state.config.backup.as_ref())
}
