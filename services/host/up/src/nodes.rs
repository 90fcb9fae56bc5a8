//! The demo cluster's local worker nodes, each in its own network, mount and UTS namespaces. Where containers
//! cannot run, they are simulated.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_child::ChildSpec;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use client_cli::layout::DataDirLayout;
use client_rest::ManagerClient;
use fleet_model::Cluster;
use host_node::NodeReady;
use node_agent::{BootstrapConfig, NodeConfig};
use node_local::{LocalNode, PreparedNode};
use node_network::host::{DEFAULT_RANGE, HostNetwork};
use node_network::{RunId, Subnet};

use super::progress;
use crate::UpArgs;

/// Time limit for a simulated node to join. It allows for a cluster that is still loading.
const SIMULATED_JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The bridge to which the nodes are attached.
#[derive(Debug, Clone)]
pub struct NodeNetwork {
    host: HostNetwork,
    /// The directory from which the bridge's name is derived.
    pub named_after: PathBuf,
    /// The host's address on the bridge, at which nodes reach the gateway.
    pub host_address: IpAddr,
}

/// Creates the network for nodes and node pool machines. Returns `None` if they must be simulated.
///
/// Only the probe decides that. Any later failure is an error, because simulation would hide it.
pub async fn prepare(layout: &DataDirLayout) -> Result<Option<NodeNetwork>> {
    if let Err(reason) = node_probe::check() {
        // Node pools would replace the machines that do not start, and delete their volumes.
        ensure!(
            !has_real_nodes(layout),
            "{} has real nodes, which cannot start because {reason}. They and their volumes are unchanged. {} For \
             simulated nodes, pass another directory with --data",
            layout.root().display(),
            reason.advice()
        );
        progress(&format!("nodes are simulated, and no container runs, because {reason}"));
        progress(&format!("logs, exec, volumes and load balancers need real nodes. {}", reason.advice()));
        return Ok(None);
    }

    let range: Subnet = DEFAULT_RANGE.parse().context("invalid node address range")?;
    let host = HostNetwork::create(&RunId::from_data_dir(layout.root()), range).await.context(
        "failed to create the node network (it needs a kernel with bridges, veth and nftables; for simulated \
             nodes, start as an ordinary user with another --data)",
    )?;
    let host_address = IpAddr::V4(host.gateway());
    Ok(Some(NodeNetwork { host, named_after: layout.root().to_owned(), host_address }))
}

/// Returns true if a node of the demo cluster or a machine of the local provider has been started with containers.
fn has_real_nodes(layout: &DataDirLayout) -> bool {
    let demo_nodes = std::fs::read_dir(layout.root().join("nodes")).into_iter().flatten().flatten();
    let machines = cloud_local::node_dirs(&layout.cloud_local());
    demo_nodes.map(|entry| entry.path()).chain(machines).any(|dir| node_local::is_real_node(&dir))
}

impl NodeNetwork {
    /// Removes the network that [`prepare`] created. Call it after the last node has stopped.
    pub async fn remove(&self) {
        if let Err(error) = self.host.remove().await {
            tracing::warn!(
                error = %base_error::chain(&error),
                "failed to remove the node network; the next start cleans it up"
            );
        }
    }
}

/// Starts all nodes and waits until they are Ready. Without a network, they are simulated.
pub async fn start(
    options: &UpArgs,
    layout: &DataDirLayout,
    network: Option<&NodeNetwork>,
    client: &ManagerClient,
    cluster: &Cluster,
    binary: &Path,
    tasks: &TaskGroup,
) -> Result<()> {
    let server = match network {
        Some(network) => SocketAddr::new(network.host_address, options.gateway.port()),
        None => super::gateway_address(options),
    };
    let starting = (1..=options.nodes).map(|number| async move {
        let name = format!("node-{number}");
        start_node(number, &name, layout, network, client, cluster, server, binary, tasks)
            .await
            .with_context(|| match network {
                Some(_) => format!("{name} failed to start (see {})", layout.log(&name).display()),
                None => format!("{name} failed to start"),
            })?;
        progress(&format!("{name} ready{}", if network.is_some() { "" } else { " (simulated)" }));
        Ok::<_, anyhow::Error>(())
    });
    futures::future::try_join_all(starting).await.map(drop)
}

#[allow(clippy::too_many_arguments, reason = "one caller, right above; a struct would only rename them")]
async fn start_node(
    number: u8,
    name: &str,
    layout: &DataDirLayout,
    network: Option<&NodeNetwork>,
    client: &ManagerClient,
    cluster: &Cluster,
    server: SocketAddr,
    binary: &Path,
    tasks: &TaskGroup,
) -> Result<()> {
    let dir = layout.node(name);
    switch_directory(&dir, cluster.id)?;
    let loaded_images = layout.cloud_local().join(cloud_local::IMAGES_DIR).join(cluster.id.to_string());
    node_local::loaded_images::link(&dir, &loaded_images)?;

    // Create a token at every start. A node that already has credentials ignores it, and it expires on its
    // own.
    let token = client.join_token(&cluster.organization, &cluster.name).await?;

    let node = LocalNode {
        name: name.to_owned(),
        number,
        cgroup: name.to_owned(),
        dir,
        server,
        tls_server_name: cluster.server_name.clone(),
        bootstrap: BootstrapConfig {
            token: token.token,
            ca_file: None,
            ca_cert_hashes: vec![token.ca_cert_hash],
        },
        cpu_millis: 1000 * std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
        memory_bytes: node_local::MEMORY_BYTES,
        ephemeral_storage_bytes: node_local::EPHEMERAL_STORAGE_BYTES,
        settings: node_agent::NodeSettings::default(),
        labels: BTreeMap::new(),
        taints: Vec::new(),
    };

    let Some(network) = network else {
        let joined = tokio::time::timeout(SIMULATED_JOIN_TIMEOUT, node.simulate(tasks)).await;
        return joined.context("timed out waiting for the node to join")?;
    };
    let PreparedNode { program, arguments, .. } = node.prepare(&network.host, binary).await?;
    let child_spec = ChildSpec { name: name.to_owned(), program, arguments, log: layout.log(name) };
    let (NodeReady { .. }, _running) = child_spec.keep_running(tasks).await?;
    Ok(())
}

/// Makes `dir` the directory of a node of `cluster`.
///
/// After a deletion or a rename, the name `demo` belongs to another cluster. The previous one may return, and its
/// local-path volumes are in `dir`. Its directory is therefore kept under the name `node-N.CLUSTER_ID` until then.
fn switch_directory(dir: &Path, cluster: ClusterId) -> Result<()> {
    let rename = |from: &Path, to: &Path| {
        base_files::rename_durably(from, to)
            .with_context(|| format!("failed to rename {} to {}", from.display(), to.display()))
    };

    if let Some(previous) = cluster_of_directory(dir).filter(|previous| *previous != cluster) {
        let saved = dir.with_extension(previous.to_string());
        rename(dir, &saved)?;
        progress(&format!("moved a node of the previous demo cluster to {}", saved.display()));
    }

    let saved = dir.with_extension(cluster.to_string());
    if saved.exists() {
        rename(&saved, dir)?;
    }
    Ok(())
}

/// Returns the cluster for which the node in `dir` was last started, or `None` if its configuration cannot be read.
/// The agent refuses another cluster's identity in that case too.
fn cluster_of_directory(dir: &Path) -> Option<ClusterId> {
    let files = [node_local::CONFIG_FILE, node_agent::simulated::CONFIG_FILE];
    let server_name = files.iter().find_map(|file| NodeConfig::read(&dir.join(file)).ok())?.tls_server_name?;
    ClusterId::from_dns_label(server_name.split('.').next()?)
}
