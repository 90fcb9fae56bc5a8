//! Types for a cluster's storage usage, quota and encryption keys.

use base_ids::ClusterId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::{ObjectBuilder, OneOfBuilder, Type};

/// A cluster's storage usage and quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StorageStatus {
    pub revision: u64,
    pub bytes: QuotaUsage,
    /// Number of keys: one for each object, plus a few internal ones.
    pub keys: QuotaUsage,
    /// Memory use and budget of one replica, in bytes. Its alarm turns on at 75%, when caches are evicted. Absent
    /// if the cell runs a release without memory budgets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<QuotaUsage>,
}

/// Usage of one quota. When the quota is reached, creating objects fails, but reads and deletes still work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaUsage {
    pub used: u64,
    pub quota: u64,
    /// True while at least 90% of the quota is used.
    pub alarm: bool,
}

/// Changes to a cluster's storage quota. Absent fields stay unchanged. Setting a quota below the current
/// usage deletes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateStorage {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 1_073_741_824)]
    pub quota_bytes: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 1_073_741_824)]
    pub quota_keys: Option<u32>,
    /// The memory budget of each replica in MiB, at least 16. 0 returns the cluster to the cells' default.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(schema_with = memory_mib_schema)]
    pub quota_memory_mib: Option<u32>,
}

/// The valid values have a gap, which attributes cannot express.
fn memory_mib_schema() -> OneOfBuilder {
    let range = |min: u32, max: u32| {
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(min)).maximum(Some(max))
    };
    OneOfBuilder::new()
        .description(Some("The memory budget of each replica in MiB, at least 16. 0 returns the cluster to the cells' default."))
        .item(ObjectBuilder::new().schema_type(Type::Null))
        .item(range(0, 0))
        .item(range(UpdateStorage::MIN_MEMORY_MIB, UpdateStorage::MAX_QUOTA))
}

impl UpdateStorage {
    /// The maximum quota. A snapshot, including its history, must fit into the 2 GiB that a replica accepts.
    pub const MAX_QUOTA: u32 = 1 << 30;
    /// The smallest memory budget. An empty cluster's API server and controllers need a good part of it.
    pub const MIN_MEMORY_MIB: u32 = 16;
}

/// The result of a key rotation. Every replica has a new data key, and the old keys are destroyed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RotateKeyResult {
    pub replicas: usize,
}

/// Request to rewrap the next batch of a cell's data keys with the newest key-encryption key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RewrapKeys {
    /// The `continue_after` value from the previous response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub after: Option<ClusterId>,
}

/// The result of rewrapping one batch of data keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RewrapKeysResult {
    pub rewrapped: u32,
    /// Number of data keys that were already wrapped with the newest key.
    pub current: u32,
    /// One message for each cluster that may still depend on an old key.
    pub problems: Vec<String>,
    /// Present if more keys remain. Pass it as `after` in the next request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub continue_after: Option<ClusterId>,
}
