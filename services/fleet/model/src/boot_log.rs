//! The boot log of a node pool's machine, and the query with which the manager gets it from the cluster's leader.

use std::time::Duration;

use base_ids::NodePoolId;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ClusterQuery;

/// The end of a machine's console output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BootLog {
    /// The machine's name.
    pub machine: String,
    /// The last 16 KiB, without join tokens, and without control characters other than newline and tab. A cloud may
    /// need some minutes to show new output.
    pub log: String,
    /// The time at which the log was read from the provider.
    #[schema(value_type = String, format = "date-time")]
    pub read_at: Timestamp,
}

/// Asks the leader for the boot log of a pool's machine.
#[derive(Debug, Serialize, Deserialize)]
pub struct BootLogQuery {
    pub pool: NodePoolId,
    /// `None` selects the pool's last machine that failed to join.
    pub machine: Option<String>,
}

impl ClusterQuery for BootLogQuery {
    const NAME: &'static str = "boot_log";
    type Response = BootLogResponse;
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BootLogResponse {
    Found(BootLog),
    NotFound,
    /// Another log of the cluster has just been read. The caller may try again after this time.
    RateLimited(Duration),
}
