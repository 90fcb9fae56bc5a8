//! Manages the records of clusters' networks, and the firewall between machines and the host.
//!
//! A cluster's network is the group of its ports on the bridge. The kernel's part of it is created with each
//! machine (`node_network::isolation`), so the record only says that the cluster uses this provider.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use base_clock::SharedClock;
use base_ids::ClusterId;
use cloud_interface::{ClientToken, CloudError, CloudResource, InventoryItem, ResourceKind, ResourceState};
use node_network::host::HostNetwork;
use node_network::isolation::HostAccess;
use parking_lot::Mutex;

use crate::{LocalProvider, LocalProviderConfig, resource_id};

/// Maximum records. A network is needed only for a machine or a load balancer, whose limits are lower.
const MAX_NETWORKS: usize = 4096;

pub(crate) struct NetworkManager {
    dir: PathBuf,
    clock: SharedClock,
    records: Mutex<BTreeMap<ClusterId, CloudResource>>,
}

impl NetworkManager {
    pub(crate) fn open(dir: &Path, clock: SharedClock) -> Result<NetworkManager> {
        base_files::ensure_private_dir(dir)?;
        let mut records = BTreeMap::new();
        for entry in std::fs::read_dir(dir).context("failed to read the network directory")? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let text = base_files::read_text(&path)?.unwrap_or_default();
            match serde_json::from_str::<CloudResource>(&text) {
                Ok(network) => {
                    records.insert(network.cluster, network);
                }
                Err(error) => tracing::error!(
                    file = %path.display(),
                    error = %base_error::chain(&error),
                    "failed to parse a network record; skipping it"
                ),
            }
        }
        Ok(NetworkManager { dir: dir.to_owned(), clock, records: Mutex::new(records) })
    }

    pub(crate) fn ensure(&self, cluster: ClusterId) -> Result<CloudResource, CloudError> {
        let mut records = self.records.lock();
        if let Some(network) = records.get(&cluster) {
            return Ok(network.clone());
        }
        if records.len() >= MAX_NETWORKS {
            return Err(CloudError::Exhausted(format!(
                "this provider supports at most {MAX_NETWORKS} networks"
            )));
        }

        let id = resource_id("net", cluster, &ClientToken::network());
        let network = CloudResource {
            kind: ResourceKind::Network,
            message: format!("isolated bridge ports {id}"),
            id,
            cluster,
            client_token: ClientToken::network(),
            state: ResourceState::Ready,
            created_at: self.clock.now(),
            size_bytes: 0,
            zone: String::new(),
            attachment: None,
        };

        let write = || -> Result<()> {
            base_files::write_private(&self.path(&network.id), &serde_json::to_vec(&network)?)
        };
        write().map_err(|error| CloudError::Unavailable(format!("{error:#}")))?;
        records.insert(cluster, network.clone());
        Ok(network)
    }

    pub(crate) fn get(&self, cluster: ClusterId) -> Option<CloudResource> {
        self.records.lock().get(&cluster).cloned()
    }

    fn path(&self, id: &str) -> PathBuf {
        self.dir.join(format!("{id}.json"))
    }
}

impl LocalProvider {
    /// Returns the networks of all clusters.
    pub(crate) fn network_inventory(&self) -> Vec<InventoryItem> {
        let item = |network: &CloudResource| InventoryItem {
            kind: "network".to_owned(),
            id: network.id.clone(),
            cluster: Some(network.cluster),
            organization: None,
            retained: false,
            created_at: Some(network.created_at),
        };
        self.networks.records.lock().values().map(item).collect()
    }

    pub(crate) async fn delete_network(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        if self.networks.get(cluster).is_none_or(|network| network.id != id) {
            return Ok(());
        }
        let has_machines = self.machines.as_ref().is_some_and(|machines| !machines.list(cluster).is_empty());
        if has_machines || !self.balancers.list(cluster).await.is_empty() {
            return Err(CloudError::Unavailable(
                "the network still has machines or load balancers".to_owned(),
            ));
        }
        let mut records = self.networks.records.lock();
        match std::fs::remove_file(self.networks.path(id)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(CloudError::Unavailable(format!("failed to remove the network's record: {error}")))
            }
            _ => {
                records.remove(&cluster);
                Ok(())
            }
        }
    }
}

/// Limits what machines can reach on the host. Returns the reason if the kernel cannot do that.
pub(crate) async fn protect_host(host: &HostNetwork, config: &LocalProviderConfig) -> Option<String> {
    // Nodes take their name servers from the same files, and one of those may run on the host.
    let files = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
    let text = files.map(|file| std::fs::read_to_string(file).unwrap_or_default()).join("\n");
    let name_servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok());
    let relay = node_agent::loopback_only_resolver().map(|_| IpAddr::V4(host.gateway()));
    let access = HostAccess {
        gateway: config.gateway,
        edge: config.edge,
        balancer_pool: config.balancer_pool,
        name_servers: name_servers
            .filter(|address: &IpAddr| address.is_ipv4() && !address.is_loopback())
            .chain(relay)
            .collect(),
        ports: config.allowed_host_ports.clone(),
    };
    let error = host.restrict_machines(&access).await.err()?;
    tracing::warn!(error = %base_error::chain(&error), "failed to protect the host; machines are turned off");
    Some(format!("this host's kernel cannot isolate machines (CONFIG_NFT_SOCKET): {error}"))
}
