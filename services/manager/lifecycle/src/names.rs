//! The names under which clients reach clusters.
//!
//! Rows, routes and assignments always use the internal name, [`fleet_model::server_name`]. Only responses use
//! the fleet's domain. Cells get the domain with the fleet's settings and add it to their certificates.

use std::net::SocketAddr;

use base_ids::ClusterId;
use fleet_model::fleet::ClusterSettings;
use fleet_model::{AddressRange, Cluster, HostPort};
use manager_core::error::ManagerError;
use uuid::Uuid;

use crate::LifecycleState;

/// Attempts to find an ID whose address is free. They all fail less than once in a thousand times while a tenth of
/// the range is free.
const MAX_ID_ATTEMPTS: usize = 66;

/// Returns true if an older cluster owns the address of `id`. This scans the routes.
fn is_address_taken(state: &LifecycleState, range: AddressRange, id: ClusterId) -> bool {
    let address = range.address_of(id);
    state.routes.any_cluster(|other| other < id && range.address_of(other) == address)
}

/// Returns an ID for a new resource. If the resource is a cluster, it gets an address that no other cluster has.
pub fn new_id(state: &LifecycleState) -> Uuid {
    let Some(range) = state.settings().clusters.address_range else { return Uuid::now_v7() };
    let mut candidates = std::iter::repeat_with(Uuid::now_v7).take(MAX_ID_ATTEMPTS);
    candidates
        .find(|id| !is_address_taken(state, range, ClusterId::from_uuid(*id)))
        .unwrap_or_else(Uuid::now_v7)
}

/// Returns the address that a client of `gateway` should dial: the cluster's own if it has one, and else `gateway`.
pub fn address_for_client(state: &LifecycleState, id: ClusterId, gateway: SocketAddr) -> SocketAddr {
    let is_usable = |range: &AddressRange| {
        (gateway.ip().is_loopback() || !range.is_loopback()) && !is_address_taken(state, *range, id)
    };
    let range = state.settings().clusters.address_range.filter(is_usable);
    range.map_or(gateway, |range| SocketAddr::new(range.address_of(id), gateway.port()))
}

/// Sets the fields that only responses have: the cluster's name in the fleet's domain, its URL and its expiry.
pub fn with_endpoint(state: &LifecycleState, mut cluster: Cluster) -> Cluster {
    cluster.expires_at = cluster.scheduled_deletion();

    let settings = state.settings();
    if let Some(address) = settings.clusters.cluster_address(&cluster.id) {
        address.host().clone_into(&mut cluster.server_name);
        cluster.endpoint = settings.clusters.cluster_url(&cluster.id);
    }
    cluster
}

/// Checks that `desired` may replace the fleet's settings. A fleet may get a domain and change the port at any
/// time. Replacing the domain would invalidate every kubeconfig and disconnect every node.
pub async fn check_change(state: &LifecycleState, desired: &ClusterSettings) -> Result<(), ManagerError> {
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
