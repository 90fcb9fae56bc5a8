//! What a kubelet is told.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base_clock::SharedClock;
use base_net::pki::Issued;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Pod, Taint};
use tokio::sync::watch;

/// The version this kubelet reports and is measured by.
pub const KUBELET_VERSION: &str = "v1.36.0";

#[derive(Clone)]
pub struct Config {
    pub node_name: String,
    /// The kubelet's own folder: `pods/` and `logs/` are below it.
    pub root_dir: PathBuf,
    /// Reaches the cluster as `system:node:<node_name>`.
    pub client: kube::Client,
    /// containerd's socket.
    pub cri_socket: PathBuf,
    /// `/roadstead/<node>`: pods' cgroups are below it; `/` on a machine of its own.
    pub cgroup_root: String,
    /// The node's addresses, the one that others should use first.
    pub node_ips: Vec<IpAddr>,
    /// What pods of DNS policy ClusterFirst ask.
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    /// The resolver configuration of pods of DNS policy Default, and the upstream part of the others'.
    pub resolv_conf: PathBuf,
    pub capacity: Capacity,
    /// Beside those that the kubelet knows itself.
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    pub pods: PodSettings,
    pub machine: crate::MachineConfig,
    pub on_addresses: Option<OnAddresses>,
    pub serving: Serving,
    pub clock: SharedClock,
}

/// What the node offers; configured, since several nodes may share one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capacity {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub ephemeral_storage_bytes: u64,
    pub pods: u32,
}

impl Capacity {
    /// All of this machine, as `/proc` and the file system of `data_dir` say.
    pub fn of_this_machine(data_dir: &Path) -> Capacity {
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64);
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kib = meminfo
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:")?.trim().split(' ').next()?.parse().ok());
        let disk = nix::sys::statvfs::statvfs(data_dir).map(|fs| fs.blocks() * fs.fragment_size());
        Capacity {
            cpu_millis: cpus * 1000,
            memory_bytes: kib.unwrap_or(1 << 20_u64) * 1024,
            ephemeral_storage_bytes: disk.unwrap_or(1 << 30),
            pods: 110,
        }
    }
}

/// Hears a pod's addresses before its first container starts, which waits for the answer: network policies must be
/// in force by then.
pub type OnAddresses = Arc<dyn Fn(&Pod, Vec<IpAddr>) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// How pods are run. The names are those of upstream's KubeletConfiguration.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct PodSettings {
    /// The folder of static pods; a relative one is below the kubelet's.
    pub static_pod_path: PathBuf,
    /// Names, or beginnings that end in `*`, beside the sysctls that are safe.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The most processes and threads in one pod.
    pub pod_pids_limit: Option<u64>,
    /// One by one is upstream's habit; a few keep a slow registry from holding up all others.
    pub max_parallel_image_pulls: NonZeroUsize,
    pub swap_behavior: SwapBehavior,
    /// A CredentialProviderConfig, or a folder of them (KEP-2133). Upstream has this and the next as flags.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_credential_provider_config: Option<PathBuf>,
    /// The folder of the programs that it names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_credential_provider_bin_dir: Option<PathBuf>,
}

/// Whether pods may use the machine's swap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum SwapBehavior {
    NoSwap,
    /// Burstable containers may, by their share of the node's memory. Needs cgroups of version 2.
    LimitedSwap,
}

impl Default for PodSettings {
    fn default() -> PodSettings {
        PodSettings {
            static_pod_path: "manifests".into(),
            allowed_unsafe_sysctls: Vec::new(),
            pod_pids_limit: None,
            max_parallel_image_pulls: const { NonZeroUsize::new(4).unwrap() },
            swap_behavior: SwapBehavior::NoSwap,
            image_credential_provider_config: None,
            image_credential_provider_bin_dir: None,
        }
    }
}

/// The kubelet's own HTTPS server.
#[derive(Clone)]
pub struct Serving {
    /// Usually `0.0.0.0:10250`.
    pub listen: SocketAddr,
    /// The serving certificate, as soon as there is one, and again whenever it is renewed.
    pub identity: watch::Receiver<Option<Issued>>,
    /// Who may have signed a client's certificate: the cluster's CA, PEM.
    pub client_ca_pem: String,
}
