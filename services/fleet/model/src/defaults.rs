//! The values that apply to an organization's clusters and node pools where their settings are unset.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ControlPlaneSettings, NodePoolConfig};

/// The effective values of unset settings, and the choices of cloud providers. A value is null if it has no default, or
/// if a cloud provider or a machine decides it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Defaults {
    pub settings: ControlPlaneSettings,
    /// `autoscaling` has the values that apply once it is turned on.
    pub node_pool: NodePoolConfig,
    /// The cloud providers that the organization may use.
    pub providers: Vec<ProviderChoice>,
    /// Set if the organization may have no machines at all. It says why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines_refusal: Option<String>,
    /// Set if the fleet offers no links. It says why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub links_refusal: Option<String>,
    /// Set if the organization or its plan forbids public links. It says which.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_links_refusal: Option<String>,
}

/// A cloud provider that an organization may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProviderChoice {
    pub name: String,
    /// True if clusters get this provider unless they request another.
    pub default: bool,
    /// The zones in which the organization can have machines. Empty if the provider has none, or does not respond.
    pub zones: Vec<String>,
}
