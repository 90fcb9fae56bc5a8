//! A cluster's store: how full it is, and the keys it is sealed with.

use base_ids::TenantId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How much a cluster stores, and how much it may.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoreStatus {
    pub revision: u64,
    pub bytes: QuotaUse,
    /// One for each object, and a few of the cluster's own.
    pub keys: QuotaUse,
}

/// At the quota nothing more is created; reads and deletes go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaUse {
    pub used: u64,
    pub quota: u64,
    /// On while nine tenths of the quota or more are used.
    pub alarm: bool,
}

/// What is absent stays as it is. A quota below what is used deletes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateStore {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 1_073_741_824)]
    pub quota_bytes: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::whole_number")]
    #[schema(minimum = 1, maximum = 1_073_741_824)]
    pub quota_keys: Option<u32>,
}

impl UpdateStore {
    /// The largest quota: a snapshot, history included, has to stay within the 2 GiB that a replica takes.
    pub const MOST: u32 = 1 << 30;
}

/// Every replica has a new data key, and the old ones are destroyed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeysRotated {
    pub replicas: usize,
}

/// One step of wrapping a cell's data keys with the provider's newest key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RewrapKeys {
    /// `continue_after` of the last answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub after: Option<TenantId>,
}

/// What one step did.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeysRewrapped {
    pub rewrapped: u32,
    /// Those that had the newest key already.
    pub current: u32,
    /// One for each cluster that may still need an old key.
    pub problems: Vec<String>,
    /// Present while there is more to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub continue_after: Option<TenantId>,
}
