//! Local nodes: several nodes on one machine, each in its own namespaces and with a configured capacity.
//!
//! [`check`] verifies that this machine can run them. [`LocalNode::prepare`] writes a node's files, creates
//! its network, and returns the command that runs it. `roadstead up` uses this for the demo cluster's nodes,
//! and the `local` cloud provider for its machines.
//!
//! Not here: supervising the process (`base-child`), removing the host network (`node_network::host`), the
//! node itself (`node-agent`).

pub mod loaded_images;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use base_files::ensure_private_dir;
use futures::future::BoxFuture;
use node_agent::{BootstrapConfig, CapacityConfig, NodeConfig, TaintConfig};
use node_network::host::HostNetwork;
use node_network::{cgroups, cni, launch, requirements};
use node_runtime::images;

/// Default capacity of a local node. It is not the machine's, because several nodes share the machine and the
/// scheduler should see the same capacity on every laptop.
pub const MEMORY_BYTES: u64 = 4 << 30;
pub const EPHEMERAL_STORAGE_BYTES: u64 = 20 << 30;
pub const PODS: u32 = 110;

/// The file in a node's directory to which [`LocalNode::prepare`] writes its [`NodeConfig`].
pub const CONFIG_FILE: &str = "run.yaml";

/// Checks that this machine can run local nodes. The error says which package to install.
pub fn check() -> Result<()> {
    requirements::check()?;
    cni::check_plugins(&node_agent::default_cni_bin_dir())?;
    if !Path::new(images::BUSYBOX).exists() {
        bail!("{} is missing: `apt-get install busybox-static`", images::BUSYBOX);
    }
    Ok(())
}

/// The specification of a local node.
#[derive(Debug, Clone)]
pub struct LocalNode {
    /// The node's name in its cluster.
    pub name: String,
    /// The node's number, unique on the bridge.
    pub number: u8,
    /// The name of its cgroup. It must be unique on the bridge, which node names are not.
    pub cgroup: String,
    /// The node's data directory.
    pub dir: PathBuf,
    /// The address of the API server or gateway.
    pub server: SocketAddr,
    pub tls_server_name: String,
    /// Used only until the node has an identity.
    pub bootstrap: BootstrapConfig,
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub ephemeral_storage_bytes: u64,
    pub settings: node_agent::NodeSettings,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<TaintConfig>,
}

/// The command that runs a prepared node, and the node's address.
#[derive(Debug, Clone)]
pub struct PreparedNode {
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub address: IpAddr,
}

impl LocalNode {
    /// Writes the node's configuration and images, and creates its network on `host`, where it must not exist
    /// yet. `binary` is the `roadstead` executable.
    pub fn prepare<'a>(
        &'a self,
        host: &'a HostNetwork,
        binary: &'a Path,
    ) -> BoxFuture<'a, Result<PreparedNode>> {
        Box::pin(async move {
            ensure_private_dir(&self.dir)?;
            let server = format!("https://{}", self.server);
            let mut config = NodeConfig::new(self.name.clone(), self.dir.clone(), server);
            config.tls_server_name = Some(self.tls_server_name.clone());
            config.bootstrap = Some(self.bootstrap.clone());
            config.own_namespaces = true;

            // Place it under this run's cgroup, so that the next start finds anything left by a killed run.
            config.cgroup_root = Some(cgroups::node_cgroup(host.run_id(), &self.cgroup));
            config.stop_containers_on_exit = true;
            config.labels = self.labels.clone();
            config.taints = self.taints.clone();
            config.capacity = Some(CapacityConfig {
                cpu_millis: self.cpu_millis,
                memory_bytes: self.memory_bytes,
                ephemeral_storage_bytes: self.ephemeral_storage_bytes,
                pods: PODS,
            });
            self.settings.apply(&mut config)?;

            let images_dir = config.images_dir();
            ensure_private_dir(&images_dir)?;
            for version in [1, 2] {
                let archive = images::demo_from_host_busybox(version).await?;
                archive
                    .write_to(&images_dir)
                    .with_context(|| format!("failed to write {}", images_dir.display()))?;
            }

            let node_network = host.add_node(self.number).await?;
            // The first label of the server name identifies the cluster.
            host.isolate_node(self.number, self.tls_server_name.split('.').next().unwrap_or_default())
                .await?;
            let address = IpAddr::V4(node_network.address);
            config.node_ip = Some(address);
            if node_agent::loopback_only_resolver().is_some() {
                config.resolvers = Some(vec![IpAddr::V4(host.gateway())]);
            }

            let config_file = self.dir.join(CONFIG_FILE);
            config.write(&config_file)?;
            let (program, arguments) = launch::command_line(&node_network, binary, &config_file);
            let arguments =
                arguments.into_iter().map(|argument| argument.to_string_lossy().into_owned()).collect();
            Ok(PreparedNode { program, arguments, address })
        })
    }
}

/// Removes the processes, namespace and cgroups of node `number` on `host`. Succeeds if there are none.
pub fn clear<'a>(host: &'a HostNetwork, number: u8, cgroup: &'a str) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        host.remove_node(number).await?;
        cgroups::cleanup(&cgroups::node_cgroup(host.run_id(), cgroup)).await;
        Ok(())
    })
}
