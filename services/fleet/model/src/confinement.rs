//! The settings that keep a fork from acting on the outside world.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Limits on the effects of a cluster's workloads. A new fork starts with the first two, because it has its source's
/// Secrets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Confinement {
    /// True if pods cannot open connections to anything outside the cluster. Nodes still pull images.
    #[schema(value_type = Option<bool>)]
    pub block_outbound: bool,
    /// True if every load balancer is internal, whatever its Service asks for.
    #[schema(value_type = Option<bool>)]
    pub internal_load_balancers: bool,
    /// True if pods may start although `block_outbound` cannot be enforced for them, such as those with `hostNetwork`.
    #[schema(value_type = Option<bool>)]
    pub allow_unconfined_pods: bool,
}
