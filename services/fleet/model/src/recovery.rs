//! The manager's own backups, and the progress of a disaster recovery.
//!
//! Not here: a cluster's restore points (`backup`).

use base_ids::{ClusterId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A dump of the manager's database in the bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ManagerBackup {
    /// The object's path below the bucket's URL.
    pub path: String,
    pub size_bytes: u64,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
}

/// The state of the manager's backups, and the clusters that are being restored from theirs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryStatus {
    /// False if the manager has no bucket.
    pub backups_enabled: bool,
    #[schema(value_type = Option<String>, format = "date-time")]
    pub last_backup_at: Option<Timestamp>,
    /// The time of the oldest change that is not in the bucket yet.
    #[schema(value_type = Option<String>, format = "date-time")]
    pub journal_pending_since: Option<Timestamp>,
    /// The number of clusters that have not been restored yet.
    pub remaining: u64,
    /// Up to 100 of those clusters, starting with the failed ones.
    pub clusters: Vec<RecoveringCluster>,
}

/// A cluster that has lost all of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveringCluster {
    #[schema(value_type = String, format = "uuid")]
    pub id: ClusterId,
    #[schema(value_type = String)]
    pub organization: Slug,
    #[schema(value_type = String)]
    pub name: Slug,
    /// False while the cluster waits for enough cells to join.
    pub placed: bool,
    /// The reason why its backup could not be read. The manager keeps trying.
    pub error: Option<String>,
}
