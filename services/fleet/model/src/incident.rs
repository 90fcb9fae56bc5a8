//! Incidents: the periods in which clusters were unavailable for one cause.
//!
//! Not here: recording them (`manager-lifecycle`), and the monthly availability (`billing`).

use base_ids::{ClusterId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A period in which clusters were unavailable, or in which nothing observed them. It is kept for 90 days.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Incident {
    #[schema(format = "uuid")]
    pub id: String,
    pub cause: IncidentCause,
    /// The cause and its effect, in words for tenants.
    pub message: String,
    /// In a list for one cluster or one organization, the times are those of its own clusters.
    #[schema(value_type = String, format = "date-time")]
    pub started_at: Timestamp,
    /// Absent while the incident lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "date-time")]
    pub ended_at: Option<Timestamp>,
    /// The number of affected clusters that match the list's filter.
    pub cluster_count: u64,
    /// Up to ten of those clusters, as `ORGANIZATION/NAME`.
    pub clusters: Vec<String>,
    /// The cells that have failed. Tenants do not receive them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<String>,
}

/// The cause of an incident.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub enum IncidentCause {
    CellUnreachable,
    DiskStalled,
    KeyUnavailable,
    DataDamaged,
    NoQuorum,
    GatewayUnreachable,
    RequestsFailing,
    ManagersDown,
    FleetDown,
    /// A value from a newer version.
    #[serde(other)]
    Unknown,
}

impl IncidentCause {
    pub fn as_str(self) -> &'static str {
        match self {
            IncidentCause::CellUnreachable => "CellUnreachable",
            IncidentCause::DiskStalled => "DiskStalled",
            IncidentCause::KeyUnavailable => "KeyUnavailable",
            IncidentCause::DataDamaged => "DataDamaged",
            IncidentCause::NoQuorum => "NoQuorum",
            IncidentCause::GatewayUnreachable => "GatewayUnreachable",
            IncidentCause::RequestsFailing => "RequestsFailing",
            IncidentCause::ManagersDown => "ManagersDown",
            IncidentCause::FleetDown => "FleetDown",
            IncidentCause::Unknown => "Unknown",
        }
    }

    /// The inverse of [`IncidentCause::as_str`].
    pub fn parse(text: &str) -> IncidentCause {
        serde_json::from_value(text.into()).unwrap_or(IncidentCause::Unknown)
    }

    /// Returns the value of [`Incident::message`].
    pub fn describe(self) -> &'static str {
        match self {
            IncidentCause::CellUnreachable => "a server of the control plane was unreachable",
            IncidentCause::DiskStalled => "a disk of the control plane was stalled",
            IncidentCause::KeyUnavailable => "the encryption key was not available",
            IncidentCause::DataDamaged => "the data of the control plane was damaged",
            IncidentCause::NoQuorum => "the replicas of the control plane had no quorum",
            IncidentCause::GatewayUnreachable => "the endpoint of the Kubernetes API was unreachable",
            IncidentCause::RequestsFailing => "requests to the Kubernetes API failed",
            IncidentCause::ManagersDown => {
                "the console and the management API were down; the Kubernetes API was not monitored"
            }
            IncidentCause::FleetDown => "the whole service was down",
            IncidentCause::Unknown => "the Kubernetes API was unavailable",
        }
    }
}

/// Selects incidents. All conditions must hold.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct IncidentFilter {
    /// The ID of an affected cluster.
    #[param(value_type = Option<String>, format = "uuid")]
    pub cluster: Option<ClusterId>,
    /// The name of an organization with an affected cluster.
    #[param(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub organization: Option<Slug>,
    /// The name of a cell that has failed.
    #[param(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub cell: Option<Slug>,
}
