//! The names under which clients reach clusters.
//!
//! Rows, routes and assignments always use the internal name, [`fleet_model::server_name`]. Only responses use
//! the fleet's domain. Cells get the domain with the fleet's settings and add it to their certificates.

use base_ids::ClusterId;
use fleet_model::fleet::ClusterSettings;
use fleet_model::{Cluster, HostPort};

use crate::{ManagerError, ManagerState};

/// Sets the name and URL of a cluster for a response.
pub(crate) fn with_endpoint(state: &ManagerState, mut cluster: Cluster) -> Cluster {
    let settings = state.settings();
    if let Some(address) = settings.clusters.cluster_address(&cluster.id) {
        address.host().clone_into(&mut cluster.server_name);
        cluster.endpoint = settings.clusters.cluster_url(&cluster.id);
    }
    cluster
}

/// Checks that `desired` may replace the fleet's settings. A fleet may get a domain and change the port at any
/// time. Replacing the domain would invalidate every kubeconfig and disconnect every node.
pub(crate) async fn check_change(
    state: &ManagerState,
    desired: &ClusterSettings,
) -> Result<(), ManagerError> {
    let desired_domain = desired.endpoint.as_ref().map(HostPort::host);
    if let Some(domain) = desired_domain
        && desired.cluster_address(&ClusterId::generate()).is_none()
    {
        return Err(ManagerError::InvalidDomain(domain.to_owned()));
    }
    match state.db.fleet_settings().await?.clusters.endpoint {
        Some(current) if Some(current.host()) != desired_domain && state.db.has_any_cluster().await? => {
            Err(ManagerError::DomainInUse(current.host().to_owned()))
        }
        _ => Ok(()),
    }
}
