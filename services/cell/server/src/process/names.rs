//! The names under which clients reach a cluster.
//!
//! Every cluster keeps the internal name from its assignment. If the fleet has a domain, it also has a name in
//! DNS. The domain comes from the fleet's settings, so a change reaches all clusters without new assignments.

use std::net::IpAddr;

use base_ids::ClusterId;
use fleet_model::HostPort;
use fleet_model::fleet::FleetSettings;
use tokio::sync::watch;

use crate::assignments::{self, ClusterAssignment};

/// The fleet's current domain and port for clusters.
#[derive(Clone)]
pub(crate) struct ClusterDomain(watch::Receiver<FleetSettings>);

impl ClusterDomain {
    pub(crate) fn new(settings: watch::Receiver<FleetSettings>) -> ClusterDomain {
        ClusterDomain(settings)
    }

    /// Returns the cluster's DNS name and port, or `None` if the fleet has no domain.
    pub(crate) fn address(&self, cluster: ClusterId) -> Option<HostPort> {
        self.0.borrow().clusters.cluster_address(&cluster)
    }

    /// Returns the cluster's own IP address, or `None` if the fleet has no address range.
    pub(crate) fn ip_address(&self, cluster: ClusterId) -> Option<IpAddr> {
        self.0.borrow().clusters.address_range.map(|range| range.address_of(cluster))
    }

    /// Resolves when the cluster's address is no longer `known`.
    pub(crate) async fn address_changed(&self, cluster: ClusterId, known: &Option<HostPort>) {
        let differs = |settings: &FleetSettings| settings.clusters.cluster_address(&cluster) != *known;
        let is_closed = self.0.clone().wait_for(differs).await.is_err();
        if is_closed {
            // The settings are fixed.
            std::future::pending().await
        }
    }

    /// Returns the DNS names and IP addresses for the cluster's serving certificate.
    pub(crate) fn serving_names(&self, assignment: &ClusterAssignment) -> (Vec<String>, Vec<IpAddr>) {
        let mut names = vec![assignment.server_name.clone()];
        names.extend(self.address(assignment.cluster).map(|address| address.host().to_owned()));
        let gateways = assignment.gateway_addresses.iter().map(|address| address.ip());
        let mut addresses: Vec<IpAddr> = gateways.chain(self.ip_address(assignment.cluster)).collect();
        // The API server adds the name and the address of the Service `kubernetes` only for the default network.
        let network = assignments::network(&assignment.spec);
        if network != tenant_controllers::ClusterNetwork::default() {
            names.push(format!("kubernetes.default.svc.{}", network.dns_domain));
            addresses.push(network.api_address().into());
        }
        (names, addresses)
    }
}
