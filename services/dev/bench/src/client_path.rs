//! The ways in which a client's bytes can reach a replica of its cluster.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{Kubeconfig, TestFleet};

const ROUTE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ClientPath {
    /// Clients connect through the gateway to the leader's cell
    Gateway,
    /// Clients connect to a follower's cell, as they stay connected after a change of leader
    Follower,
}

impl ClientPath {
    /// Returns `config`, changed so that its clients take this path.
    pub async fn apply(self, fleet: &TestFleet, config: Kubeconfig) -> Result<Kubeconfig> {
        match self {
            ClientPath::Gateway => Ok(config),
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
