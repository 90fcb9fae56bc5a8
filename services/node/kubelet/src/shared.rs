//! What all workers of a node have in common.

use std::net::IpAddr;
use std::sync::Arc;

use base_net::tasks::Tasks;
use k8s_openapi::api::core::v1::Pod;
use node_runtime::{Cri, Features};
use node_volumes::Volumes;
use tokio::sync::Semaphore;

use crate::admission::ledger::Ledger;
use crate::cluster::Cluster;
use crate::config::{Config, SwapBehavior};
use crate::events::Events;
use crate::eviction::PressureWatch;
use crate::gc::images::UnusedImages;
use crate::hardware::Hardware;
use crate::images::access::Access;
use crate::images::providers::Provider;
use crate::lifecycle::observed::Observed;
use crate::pod::PodExt;
use crate::resources::cgroups::Cgroups;
use crate::resources::qos::Host;
use crate::stats::Stats;
use crate::translate::sandbox::Surroundings;

pub struct Shared {
    pub config: Config,
    pub cri: Cri,
    pub cluster: Arc<Cluster>,
    pub events: Events,
    pub volumes: Volumes,
    pub csi: Arc<node_csi::Csi>,
    pub hardware: Arc<Hardware>,
    pub cgroups: Cgroups,
    pub pressure: PressureWatch,
    pub stats: Stats,
    pub unused_images: parking_lot::Mutex<UnusedImages>,
    pub around: Surroundings,
    pub tasks: Tasks,
    pub runtime: Features,
    pub ledger: Ledger,
    pub image_access: Access,
    pub credential_providers: Vec<Provider>,
    /// Turns for pulls, and for new sandboxes.
    pub pulls: Semaphore,
    pub sandbox_starts: Semaphore,
}

/// Sandboxes made at the same time. More would only share the cores and run into containerd's own time limits.
pub const SANDBOX_STARTS: usize = 16;

impl Shared {
    /// The addresses at which a pod is reached now.
    pub fn pod_ips(&self, pod: &Pod, seen: &Observed) -> Vec<String> {
        if pod.is_host_network() {
            return self.host_ips();
        }
        seen.sandboxes.first().map(|sandbox| sandbox.ips.clone()).unwrap_or_default()
    }

    /// What the figures of a pod's containers depend on. The pod's cgroup must exist.
    pub fn host(&self, pod: &Pod) -> Host {
        let swap_bytes = match self.config.pods.swap_behavior {
            SwapBehavior::NoSwap => 0,
            SwapBehavior::LimitedSwap => {
                nix::sys::sysinfo::sysinfo().map_or(0, |machine| machine.swap_total())
            }
        };
        Host {
            memory_bytes: self.config.capacity.memory_bytes,
            cgroup_v2: self.cgroups.is_v2(),
            swap_bytes: self.cgroups.limits_swap(pod).then_some(swap_bytes),
        }
    }

    /// Brings the weights of the QoS classes up to the pods that the node has now.
    pub fn weigh_classes(&self) -> std::io::Result<()> {
        self.cgroups.weigh_classes(self.ledger.burstable_cpu_millis())
    }

    pub fn host_ips(&self) -> Vec<String> {
        self.config.node_ips.iter().map(IpAddr::to_string).collect()
    }
}
