//! Runs the pods of one node: what the cluster wants on one side, containerd on the other.
//!
//! Start at [`Kubelet::run`]. `pods` knows which pods there are and `admission` which of them may run. Each has a
//! worker (`lifecycle`) that looks at the runtime, decides with a pure function, acts and tells the cluster; `images`,
//! `translate` and `resources` turn its spec into what the runtime and the kernel are told. `node` keeps the Node object and its
//! Lease, `server` answers the API server on port 10250. Beside the workers, `eviction`, `gc`, `storage` and
//! `shutdown` look after the machine, by the figures of `stats` and the settings of [`MachineConfig`].
//! `hardware` gives containers CPUs, memory and devices of their own.
//!
//! All paths and names come from [`Config`], so that several nodes can share a machine. The kubelet reaches its
//! cluster over the API alone, as `system:node:<name>`.
//!
//! Not here: joining a cluster and certificates (`node-agent`), pod addresses and Services (`node-network`,
//! `node-proxy`), containerd's process (`node-runtime`).

mod admission;
mod cluster;
mod collectors;
mod config;
mod events;
mod eviction;
mod gc;
mod hardware;
mod images;
mod lenient;
mod lifecycle;
mod logs;
mod machine;
mod node;
mod pod;
mod pod_file;
mod pods;
mod resources;
mod server;
mod shared;
mod shutdown;
mod stats;
mod storage;
mod translate;

use std::collections::HashMap;
use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::Tasks;
use node_runtime::{Cri, CriError};
use node_volumes::Volumes;
use tokio::sync::{Semaphore, watch};

pub use config::{Capacity, Config, KUBELET_VERSION, OnAddresses, PodSettings, Serving, SwapBehavior};
pub use lenient::Lenient;
pub use machine::MachineConfig;
pub use resources::cgroups::Cgroups;
pub use server::ServerError;

#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    #[error("failed to access {}", path.display())]
    Folder {
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("failed to use the container runtime at {}", socket.display())]
    Runtime {
        socket: PathBuf,
        #[source]
        cause: CriError,
    },
    #[error("invalid machine settings: {0}")]
    Settings(&'static str),
    #[error("{0:#}")]
    Hardware(anyhow::Error),
    #[error("failed to load image credential providers: {0:#}")]
    CredentialProviders(anyhow::Error),
    #[error("failed to set up cgroups")]
    Cgroups(#[source] io::Error),
    #[error(transparent)]
    Server(#[from] ServerError),
}

/// A running kubelet. It ends with the task group it was given; its pods run on.
#[derive(Clone)]
pub struct Kubelet {
    shared: Arc<shared::Shared>,
    pods: pods::Pods,
    tasks: Tasks,
    address: SocketAddr,
    ready: watch::Receiver<bool>,
}

impl Kubelet {
    /// Starts everything and returns once the node is registered and the server listens.
    ///
    /// The runtime must answer. Pods that run already are recognised and left alone.
    pub async fn run(config: Config, tasks: &Tasks) -> Result<Kubelet, KubeletError> {
        config.machine.check().map_err(KubeletError::Settings)?;
        let credential_providers = images::providers::load(&config.root_dir, &config.pods)
            .map_err(KubeletError::CredentialProviders)?;
        let logs = config.root_dir.join("logs/pods");
        for path in [config.root_dir.join("pods"), logs.clone(), config.root_dir.join(collectors::LINKS)] {
            std::fs::create_dir_all(&path).map_err(|cause| KubeletError::Folder { path, cause })?;
        }
        // Volumes are open to every user, for containers' sake; the machine's own users must not get that far.
        std::fs::set_permissions(&config.root_dir, Permissions::from_mode(0o750))
            .map_err(|cause| KubeletError::Folder { path: config.root_dir.clone(), cause })?;
        let unusable = |cause| KubeletError::Runtime { socket: config.cri_socket.clone(), cause };
        let cri = Cri::connect(&config.cri_socket).map_err(unusable)?;
        let runtime = cri.features().await.map_err(unusable)?;
        let path = config.root_dir.join("image-pulls.json");
        let image_access = images::access::Access::open(path.clone())
            .map_err(|cause| KubeletError::Folder { path, cause })?;
        image_access.keep_only(&cri.list_images().await.map_err(unusable)?);
        let cgroups = Cgroups::detect(&config.cgroup_root).map_err(KubeletError::Cgroups)?;
        // Refused while pods of an earlier run use more; eviction sees to them.
        if let Err(error) = cgroups.hold_all(&config.machine.for_pods(&config.capacity)) {
            tracing::warn!(%error, "failed to limit the pods cgroup to the node's allocatable");
        }
        let resolv_conf = std::fs::read_to_string(&config.resolv_conf).unwrap_or_else(|cause| {
            tracing::warn!(path = %config.resolv_conf.display(), %cause, "failed to read the resolver configuration for pods");
            String::new()
        });

        let tasks = tasks.child();
        let (client, clock) = (config.client.clone(), config.clock.clone());
        let hardware =
            Arc::new(hardware::Hardware::start(&config, &cgroups, &tasks).map_err(KubeletError::Hardware)?);
        let allocatable = node::allocatable(&config, &hardware.huge_pages);
        let cluster = cluster::Cluster::start(client.clone(), clock.clone(), allocatable, &tasks);
        let csi = node_csi::Csi::open(
            &config.root_dir,
            &config.node_name,
            client.clone(),
            cluster.node(),
            cluster.clone(),
        );
        let csi =
            Arc::new(csi.map_err(|cause| KubeletError::Folder { path: config.root_dir.clone(), cause })?);
        let shared = Arc::new(shared::Shared {
            cri,
            cluster,
            events: events::Events::start(client, config.node_name.clone(), clock, &tasks),
            volumes: Volumes::new(&config.root_dir).with_drivers(csi.clone()),
            csi,
            hardware,
            pressure: Default::default(),
            stats: stats::Stats::new(config.clock.now()),
            unused_images: Default::default(),
            cgroups,
            around: translate::sandbox::Surroundings {
                logs,
                cluster_dns: config.cluster_dns.clone(),
                cluster_domain: config.cluster_domain.clone(),
                resolv_conf,
            },
            tasks: tasks.clone(),
            runtime,
            ledger: Default::default(),
            image_access,
            credential_providers,
            pulls: Semaphore::new(config.pods.max_parallel_image_pulls.get()),
            sandbox_starts: Semaphore::new(shared::SANDBOX_STARTS),
            config,
        });

        let pods = pods::Pods::start(shared.clone());
        let uid = node::register(&shared).await;
        let address = server::start(shared.clone(), pods.clone()).await?;
        tasks.spawn(shared.cluster.clone().follow_node(shared.config.node_name.clone()));
        tasks.spawn(shared.csi.clone().run(shared.hardware.clone()));
        tasks.spawn(hardware::run(shared.clone(), pods.clone()));
        tasks.spawn(storage::delete_local_paths(shared.clone()));
        tasks.spawn(storage::maintain_csi_volumes(shared.clone(), pods.clone()));
        tasks.spawn(eviction::run(shared.clone(), pods.clone()));
        tasks.spawn(gc::run(shared.clone(), pods.clone()));
        tasks.spawn(gc::rotate_logs(shared.clone(), pods.clone()));
        let (ready_to, ready) = watch::channel(false);
        tasks.spawn(node::keep_lease(shared.clone(), uid));
        tasks.spawn(node::keep_status(shared.clone(), address.port(), ready_to));
        let name = &shared.config.node_name;
        shared.events.node(name, events::Kind::Normal, "Starting", "Starting kubelet.");
        Ok(Kubelet { shared, pods, tasks, address, ready })
    }

    /// Where the kubelet's server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Whether the API server has been told that this node is ready.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.ready.clone()
    }

    /// For a machine that shuts down: ends all pods for good within `shutdownGracePeriod`, if there is one, and
    /// refuses new ones.
    pub async fn shut_down(&self) {
        shutdown::run(&self.shared, &self.pods).await;
    }

    /// Stops the kubelet; containers run on and are recognised by the next one.
    pub async fn stop(&self, patience: Duration) {
        self.tasks.stop(patience).await;
    }

    /// Stops the kubelet and then every pod of the node, `grace` at most for each container, as a machine does
    /// that is shut down: sandboxes are down, volumes and cgroups gone, and the ended containers stay on the
    /// disk. The cluster's objects are not touched; the next kubelet tells how the containers ended and starts
    /// those that their pods' policies want started again.
    pub async fn stop_pods(&self, grace: Duration) -> Result<(), CriError> {
        self.stop(Duration::from_secs(5)).await;
        let cri = &self.shared.cri;
        let grace_s = i64::try_from(grace.as_secs()).unwrap_or(i64::MAX);
        let containers = cri.list_containers(HashMap::new()).await?;
        futures::future::join_all(containers.iter().map(|one| async {
            if let Err(error) = cri.stop_container(&one.id, grace_s).await {
                tracing::warn!(id = one.id, %error, "failed to stop container");
            }
        }))
        .await;
        let sandboxes = cri.list_pod_sandboxes(HashMap::new()).await?;
        let stopped =
            futures::future::join_all(sandboxes.iter().map(|sandbox| cri.stop_pod_sandbox(&sandbox.id)))
                .await;
        let uids = sandboxes.iter().filter_map(|one| one.labels.get(lifecycle::observed::label::POD_UID));
        for uid in uids {
            if let Err(error) = self.shared.volumes.tear_down(uid) {
                tracing::warn!(uid, %error, "failed to tear down volumes");
            }
        }
        if let Err(error) = self.shared.cgroups.remove_all() {
            tracing::warn!(%error, "failed to remove cgroups");
        }
        stopped.into_iter().collect()
    }
}

impl std::fmt::Debug for Kubelet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kubelet")
            .field("node", &self.shared.config.node_name)
            .field("address", &self.address)
            .finish()
    }
}
