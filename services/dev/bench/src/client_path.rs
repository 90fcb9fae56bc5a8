//! The ways in which a client's bytes can reach a replica of its cluster.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_ids::ClusterId;
use base_poll::Wait;
use dev_testkit::{Kubeconfig, TestFleet};
use fleet_model::AddressRange;

const ROUTE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ClientPath {
    /// The gateway hands the socket to the leader's cell, as it does on the same host
    Handover,
    /// The gateway copies all bytes to and from the leader's cell, as it does on another host
    Copy,
    /// Clients connect to a follower's cell, as they stay connected after a change of leader
    Follower,
}

impl ClientPath {
    /// Returns `config`, changed so that its clients take this path.
    pub async fn apply(self, fleet: &TestFleet, config: Kubeconfig) -> Result<Kubeconfig> {
        match self {
            ClientPath::Handover => Ok(config),
            ClientPath::Copy => {
                // Without a server name, the gateway must tell the cell the cluster, and cannot hand the socket over.
                let label = config.server_name.split('.').next().unwrap_or_default();
                let cluster =
                    ClusterId::from_dns_label(label).context("the server name has no cluster ID")?;
                let ip = AddressRange::LOOPBACK.address_of(cluster);
                let address = SocketAddr::new(ip, config.address.port());
                Ok(Kubeconfig { address, server_name: ip.to_string(), ..config })
            }
            ClientPath::Follower => {
                followers(fleet, &config).await?.pop().context("a cluster with one replica has no follower")
            }
        }
    }
}

/// Returns a variant of `config` for each follower of its cluster.
pub async fn followers(fleet: &TestFleet, config: &Kubeconfig) -> Result<Vec<Kubeconfig>> {
    let addresses = cell_addresses(fleet, config).await?;
    Ok(addresses.into_iter().skip(1).map(|address| Kubeconfig { address, ..config.clone() }).collect())
}

/// Returns the API addresses of a cluster's cells from the gateway's routes. The first one is the leader's.
pub async fn cell_addresses(fleet: &TestFleet, config: &Kubeconfig) -> Result<Vec<SocketAddr>> {
    let path = fleet.data().join("gateway/routes.json");
    let read = async || {
        let mut routes: HashMap<String, Vec<SocketAddr>> = serde_json::from_slice(&std::fs::read(&path)?)?;
        let addresses = routes.remove(&config.server_name).unwrap_or_default();
        ensure!(!addresses.is_empty(), "no route in {}", path.display());
        Ok(addresses)
    };
    Wait::up_to(ROUTE_TIMEOUT).every_ms(100).until_ok("the cluster has a route", read).await
}
