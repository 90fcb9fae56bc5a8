//! The whole node, from first to last.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base_clock::SystemClock;
use base_net::tasks::Tasks;
use k8s_openapi::api::core::v1::Taint;
use node_kubelet::{Capacity, Kubelet, Serving};
use node_network::cni;
use node_network::node as ground;
use node_network::{RunId, cgroups, requirements};
use node_runtime::{Containerd, ContainerdConfig};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::certificates;
use crate::config::{AgentError, NodeConfig};
use crate::connect::{Connector, Identity, Target};
use crate::join::{self, Membership};
use crate::lock::Lock;
use crate::network;
use crate::resolvers::Resolvers;
use crate::tunnel;

/// How long containers may take to stop with the node.
const CONTAINER_GRACE: Duration = Duration::from_secs(5);
/// For each other part.
pub(crate) const PART_PATIENCE: Duration = Duration::from_secs(5);

/// Runs a node until `stop`, then takes down what it made. `on_ready` is called with the node's address
/// once the cluster knows that the node is Ready.
pub async fn run(
    config: NodeConfig,
    stop: CancellationToken,
    on_ready: impl FnOnce(IpAddr) + Send,
) -> Result<(), AgentError> {
    requirements::check()?;
    base_net::tls::install_crypto_provider();
    // A local node's folder is locked by whoever starts it, who also ends its predecessor.
    let _lock = if config.own_namespaces { None } else { Some(Lock::take(&config.data_dir)?) };
    let tasks = Tasks::new();
    let started = tokio::select! {
        () = stop.cancelled() => None,
        started = Agent::start(config.clone(), &tasks) => Some(started),
    };
    let result = match started {
        None => Ok(()),
        Some(Err(error)) => Err(error),
        Some(Ok(agent)) => {
            info!(node = %config.name, address = %agent.address, "node is registered");
            let mut ready = agent.kubelet.ready();
            // What `wait_for` answers is a lock on the value, against which the kubelet's next word would
            // block for ever: let go of it before anything is awaited.
            let became_ready = async { ready.wait_for(|ready| *ready).await.map(drop) };
            tokio::select! {
                () = stop.cancelled() => {}
                Ok(()) = became_ready => {
                    info!(node = %config.name, "node is ready");
                    on_ready(agent.address);
                    stop.cancelled().await;
                }
            }
            info!(node = %config.name, "stopping node");
            agent.stop(&tasks).await;
            Ok(())
        }
    };
    if !tasks.stop(PART_PATIENCE).await {
        warn!("timed out waiting for some node components to stop");
    }
    result
}

/// Resolves when this process is asked to stop: SIGTERM, SIGINT, or with `with_parent` the end of
/// standard input.
pub async fn stop_signal(with_parent: bool) {
    use tokio::signal::unix::{SignalKind, signal};
    let wait = |kind: SignalKind| async move {
        match signal(kind) {
            Ok(mut signals) => drop(signals.recv().await),
            Err(error) => {
                warn!(%error, "failed to install signal handler");
                std::future::pending::<()>().await;
            }
        }
    };
    let parent = async {
        if !with_parent {
            std::future::pending::<()>().await;
        }
        let mut stdin = tokio::io::stdin();
        let mut buffer = [0; 64];
        while stdin.read(&mut buffer).await.is_ok_and(|len| len > 0) {}
    };
    tokio::select! {
        () = wait(SignalKind::terminate()) => {}
        () = wait(SignalKind::interrupt()) => {}
        () = parent => {}
    }
}

/// Whether this process is being stopped because the machine is, as against a restart of the node alone.
async fn is_shutting_down() -> bool {
    let asked =
        tokio::process::Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    let answer = tokio::time::timeout(PART_PATIENCE, asked).await;
    matches!(answer, Ok(Ok(said)) if said.stdout.trim_ascii() == b"stopping")
}

/// A node that runs.
struct Agent {
    config: NodeConfig,
    address: IpAddr,
    kubelet: Kubelet,
    containerd: Containerd,
}

impl Agent {
    async fn start(mut config: NodeConfig, tasks: &Tasks) -> Result<Agent, AgentError> {
        // Read before /run is our own, where systemd keeps the real list.
        let resolvers = resolvers(&config);
        if config.own_namespaces {
            ground::isolate(&config.name, &config.data_dir.join("cni/cache"))?;
        }
        ground::prepare().await?;
        cni::check_plugins(&config.cni_bin_dir)?;
        cni::check_folder(&network::conf_dir(&config))?;
        cgroups::prepare(&config.cgroup_root())?;
        if config.own_namespaces {
            sweep(&config).await;
        }

        let target = Target::of(&config)?;
        let (membership, containerd) =
            tokio::try_join!(join::obtain(&config, &target), start_containerd(&config, tasks))?;
        let identity = Arc::new(Identity::default());
        identity.set(&membership.client)?;
        let connector = Connector::trusting(target.clone(), &membership.ca_pem, Some(identity.clone()))?;
        let client = connector.client(None)?;
        let address = match config.node_ip {
            Some(address) => address,
            None => target.local_address().await.map_err(|cause| AgentError::Unreachable {
                server: target.server(),
                cause: Box::new(cause),
            })?,
        };
        let second = network::dual_stack::second_address(&config, &connector, address);
        let (second, ()) = tokio::join!(second, warn_of_skew(&client, &target));
        config.node_ipv6 = second?;

        let api_at = tunnel::start(&config, &connector, &client, address, tasks).await?;
        let network = network::start(&config, &connector, address, api_at, &resolvers, tasks).await?;

        let (serving_to, serving) = watch::channel(None);
        tasks.spawn(certificates::keep_serving(config.clone(), address, client.clone(), serving_to));
        tasks.spawn(certificates::keep_client(config.clone(), membership.clone(), identity, client.clone()));

        let resolv_conf = config.data_dir.join("resolv.conf");
        std::fs::write(&resolv_conf, resolvers.render()).map_err(|cause| AgentError::File {
            what: "the pods' resolver configuration",
            path: resolv_conf.clone(),
            cause,
        })?;
        let settings =
            kubelet_config(&config, &membership, client, &containerd, address, resolv_conf, serving);
        let settings = node_kubelet::Config { on_addresses: network.on_addresses(), ..settings };
        let kubelet = Kubelet::run(settings, tasks).await?;
        Ok(Agent { config, address, kubelet, containerd })
    }

    async fn stop(self, tasks: &Tasks) {
        if self.config.machine.is_some() && is_shutting_down().await {
            self.kubelet.shut_down().await;
        }
        if !self.config.stop_containers_on_exit {
            self.kubelet.stop(PART_PATIENCE).await;
            self.containerd.stop().await;
            return;
        }
        let patience = CONTAINER_GRACE + PART_PATIENCE;
        match tokio::time::timeout(patience, self.kubelet.stop_pods(CONTAINER_GRACE)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "failed to stop some pods"),
            Err(_) => warn!("timed out waiting for pods to stop"),
        }
        self.containerd.stop().await;
        tasks.stop(PART_PATIENCE).await;
        sweep(&self.config).await;
        cgroups::sweep(&self.config.cgroup_root()).await;
        if let Err(error) = network::clean().await {
            warn!(%error, "failed to remove some network rules");
        }
    }
}

pub(crate) fn resolvers(config: &NodeConfig) -> Resolvers {
    let mut resolvers = Resolvers::of_this_machine(!config.own_namespaces);
    if let Some(servers) = &config.resolvers {
        resolvers.servers = servers.clone();
    }
    // Asking ourselves for what we do not know would go round in circles.
    resolvers
        .servers
        .retain(|server| *server != config.cluster.dns_service && Some(*server) != config.node_ip);
    if resolvers.servers.is_empty() {
        warn!("no resolver for names outside the cluster: pods resolve the cluster's names only");
    }
    resolvers
}

/// Short, because a socket's path ends at 107 bytes; named after the data directory, because shims of
/// several nodes are told apart by it.
pub(crate) fn containerd_state(config: &NodeConfig) -> PathBuf {
    PathBuf::from(format!("/run/roadstead-{}", RunId::of(&config.data_dir)))
}

fn containerd_config(config: &NodeConfig) -> ContainerdConfig {
    let state = containerd_state(config);
    ContainerdConfig {
        root: config.data_dir.join("containerd"),
        socket: state.join("containerd.sock"),
        state: state.join("state"),
        config_file: config.data_dir.join("containerd.toml"),
        log_file: config.data_dir.join("containerd.log"),
        cni_conf_dir: network::conf_dir(config),
        cni_bin_dir: config.cni_bin_dir.clone(),
        images_dir: config.images_dir(),
        search_path: node_network::search_path(),
    }
}

pub(crate) async fn start_containerd(config: &NodeConfig, tasks: &Tasks) -> Result<Containerd, AgentError> {
    Ok(Containerd::start(containerd_config(config), tasks).await?)
}

/// Ends what a killed run of this node left: its shims live in namespaces that are lost, so nobody can
/// take them over.
pub(crate) async fn sweep(config: &NodeConfig) {
    let runtime = containerd_config(config);
    // Not all of the kubelet's folder: its owner may have mounted a disk for local-path volumes there.
    let [pods, staged] = ["kubelet/pods", "kubelet/plugins"].map(|name| config.data_dir.join(name));
    let folders = [pods, staged, runtime.state.clone(), runtime.root.clone()];
    let folders: Vec<&std::path::Path> = folders.iter().map(PathBuf::as_path).collect();
    match node_runtime::sweep(&runtime.socket, &folders).await {
        Ok(0) => {}
        Ok(ended) => info!(ended, "killed processes left by an earlier run"),
        Err(error) => warn!(%error, "failed to clean up after an earlier run"),
    }
    if let Err(error) = cni::forget_addresses(&config.data_dir.join("cni/state")) {
        warn!(%error, "failed to release the addresses of removed pods");
    }
}

/// Not fatal for a node that was a member already: its pods should run while somebody sets the clock.
async fn warn_of_skew(client: &kube::Client, target: &Target) {
    match join::check_clock(client, target).await {
        Ok(()) => {}
        Err(error @ AgentError::Skew { .. }) => warn!("{error}"),
        Err(error) => info!(%error, "the API server is not reachable yet"),
    }
}

pub(crate) async fn listen<T, Fut>(
    what: &'static str,
    address: IpAddr,
    port: u16,
    bind: impl Fn(SocketAddr) -> Fut,
) -> Result<T, AgentError>
where
    Fut: Future<Output = io::Result<T>>,
{
    match bind(SocketAddr::new(address, port)).await {
        Ok(bound) => Ok(bound),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let any = SocketAddr::new(address, 0);
            bind(any).await.map_err(|cause| AgentError::Listen { what, address: any, cause })
        }
        Err(cause) => Err(AgentError::Listen { what, address: (address, port).into(), cause }),
    }
}

fn kubelet_config(
    config: &NodeConfig,
    membership: &Membership,
    client: kube::Client,
    containerd: &Containerd,
    address: IpAddr,
    resolv_conf: PathBuf,
    identity: watch::Receiver<Option<base_net::pki::Issued>>,
) -> node_kubelet::Config {
    let capacity = match &config.capacity {
        None => Capacity::of_this_machine(&config.data_dir),
        Some(given) => Capacity {
            cpu_millis: given.cpu_millis,
            memory_bytes: given.memory_bytes,
            ephemeral_storage_bytes: given.ephemeral_storage_bytes,
            pods: given.pods,
        },
    };
    let taints = config.taints.iter().map(|taint| Taint {
        key: taint.key.clone(),
        value: Some(taint.value.clone()).filter(|value| !value.is_empty()),
        effect: taint.effect.clone(),
        ..Taint::default()
    });
    node_kubelet::Config {
        node_name: config.name.clone(),
        root_dir: config.data_dir.join("kubelet"),
        client,
        cri_socket: containerd.socket().to_path_buf(),
        cgroup_root: config.cgroup_root(),
        node_ips: [address].into_iter().chain(config.node_ipv6).collect(),
        cluster_dns: vec![config.cluster.dns_service],
        cluster_domain: config.cluster.domain.clone(),
        resolv_conf,
        capacity,
        labels: config.labels.clone(),
        taints: taints.collect(),
        pods: config.pods.clone().unwrap_or_default(),
        machine: config.machine.clone().unwrap_or_default(),
        on_addresses: None,
        serving: Serving {
            listen: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), config.kubelet_port),
            identity,
            client_ca_pem: membership.ca_pem.clone(),
        },
        clock: SystemClock::shared(),
    }
}
