//! The results of the managers' probes, as the fleet's status shows them.
//!
//! Not here: sending probes (`manager-prober`), and comparing cells during an upgrade (`release_check`).

use std::fmt;

use base_ids::Slug;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Marks a `GET /readyz` as a probe. The cell responds to it without involving the cluster's API server.
pub const PROBE_HEADER: &str = "roadstead-probe";

/// The results of the requests that managers send to clusters through each gateway.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProbeStatus {
    /// The shared cells. Empty if no gateway advertises an address.
    pub cells: Vec<CellProbes>,
    /// Up to 50 gateways, cells and pairs of them whose probes have been failing for several seconds.
    pub failures: Vec<ProbeFailure>,
}

/// The latest write to a cell's canary through each gateway that works.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CellProbes {
    #[schema(value_type = String)]
    pub name: Slug,
    /// Number of gateways through which it succeeded.
    pub succeeded: u32,
    /// Number of gateways through which it failed.
    pub failed: u32,
}

/// A gateway, a cell, or the path between them, whose probes fail for every manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProbeFailure {
    /// Absent if the cell's probes fail through all gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub gateway: Option<Slug>,
    /// Absent if all probes through the gateway fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub cell: Option<Slug>,
    pub reason: String,
    /// True if no probe has ever succeeded through the gateway, or through any if none is named.
    #[serde(default)]
    pub gateway_never_worked: bool,
}

impl fmt::Display for ProbeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("probes")?;
        if let Some(cell) = &self.cell {
            write!(f, " of cell {cell}")?;
        }
        if let Some(gateway) = &self.gateway {
            write!(f, " through gateway {gateway}")?;
        }
        write!(f, " fail: {}", self.reason)
    }
}
