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
    /// The number of rows read so far, while the responding manager dumps its database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dumped_rows: Option<u64>,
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
    /// The shard whose prefix has the cluster's backup.
    #[serde(default)]
    #[schema(value_type = String)]
    pub shard: crate::shard::ShardName,
    /// False while the cluster waits for enough cells to join.
    pub placed: bool,
    /// The reason why its backup could not be read. The manager keeps trying.
    pub error: Option<String>,
}

/// The clusters that have half or more of their replicas on cells that the operator has marked as lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuorumRecoveryPlan {
    /// The cells that are marked as lost and are unreachable.
    #[schema(value_type = Vec<String>)]
    pub lost_cells: Vec<Slug>,
    /// Up to 1,000 of the clusters.
    pub clusters: Vec<ClusterWithoutQuorum>,
    /// The number of further clusters.
    pub unlisted: u64,
}

/// A cluster of a `QuorumRecoveryPlan`. It has either a `survivor` or an `obstacle`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterWithoutQuorum {
    #[schema(value_type = String, format = "uuid")]
    pub id: ClusterId,
    #[schema(value_type = String)]
    pub organization: Slug,
    #[schema(value_type = String)]
    pub name: Slug,
    pub replicas: u32,
    pub lost_replicas: u32,
    /// The most advanced of the remaining replicas. Writes after its revision may be lost.
    pub survivor: Option<SurvivingReplica>,
    /// The reason why the cluster cannot be recovered from a replica now.
    pub obstacle: Option<String>,
    /// The last revision in the cluster's backup, if that can be read. If it is after the survivor's, the backup has
    /// writes that the survivor has not applied.
    pub backup_revision: Option<u64>,
    /// The time of that revision.
    #[schema(value_type = Option<String>, format = "date-time")]
    pub backup_at: Option<Timestamp>,
}

/// The replica from which a cluster continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SurvivingReplica {
    #[schema(value_type = String, format = "uuid")]
    pub cluster: ClusterId,
    /// The number of times that the cluster has been recovered from one replica before.
    pub epoch: u32,
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub cell: Slug,
    /// The revision that the replica has applied, or 0 if it is not known.
    pub revision: u64,
}

/// Request to continue clusters from the survivors that a `QuorumRecoveryPlan` has named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoverQuorum {
    /// A cluster is refused if a new plan would name another survivor, or none.
    #[schema(max_items = 64)]
    pub survivors: Vec<SurvivingReplica>,
}

impl RecoverQuorum {
    /// The clusters of a request are recovered at the same time, so that it ends within a few seconds.
    pub const MAX_CLUSTERS: usize = 64;
}

/// The outcome of a `RecoverQuorum` request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuorumRecoveryResult {
    /// The requested clusters that are not listed here have been recovered.
    pub failures: Vec<QuorumRecoveryFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuorumRecoveryFailure {
    #[schema(value_type = String, format = "uuid")]
    pub cluster: ClusterId,
    pub reason: String,
}

/// Request to continue a cluster from one of its replicas, when they differ and no state has a majority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChooseReplica {
    /// The cell that has the chosen replica.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub cell: Slug,
}
