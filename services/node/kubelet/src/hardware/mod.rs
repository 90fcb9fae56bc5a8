//! What containers have to themselves: CPUs, memory of NUMA nodes, devices, huge pages.
//!
//! [`grant::admit`] chooses for a new pod (`node-pinning`) and writes the choice down; [`equip`] puts it into each
//! container's configuration; [`run`] takes back what ended pods held. A pod that asks for none of it, on a node with
//! default settings, costs no call and no write.

pub mod grant;
pub mod huge_pages;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use base_net::tasks::Tasks;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_csi::proto::PluginInfo;
use node_devices::dra::Drivers;
use node_devices::plugins::Plugins;
use node_devices::proto::plugin::Allocation;
use node_devices::{Checkpoint, edits};
use node_pinning::{Grant, HugePages, Ids, Machine, Topology};
use node_runtime::cri::{CdiDevice, ContainerConfig, ContainerState, LinuxContainerResources};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::config::Config;
use crate::lifecycle::observed::label;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::resources::cgroups::Cgroups;
use crate::shared::Shared;

/// One node's.
pub struct Hardware {
    pub plugins: Arc<Plugins>,
    pub drivers: Arc<Drivers>,
    pub huge_pages: Vec<HugePages>,
    machine: Machine,
    /// By the pod's uid and the container's name.
    held: Checkpoint<BTreeMap<String, BTreeMap<String, Held>>>,
    /// One pod chooses at a time.
    choosing: Mutex<()>,
    /// The shared pool that running containers were last given, if they all have the same.
    applied_pool: Mutex<Option<Ids>>,
}

/// What one container was granted, and what its devices' plug-ins answered.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Held {
    grant: Grant,
    allocations: Vec<Allocation>,
}

impl Hardware {
    /// The cgroup of all pods must exist.
    pub fn start(config: &Config, cgroups: &Cgroups, tasks: &Tasks) -> Result<Hardware> {
        let machine = match config.machine.pinning.needs_topology() {
            true => read_machine(config, cgroups)?,
            false => Machine::default(),
        };
        Ok(Hardware {
            machine,
            held: Checkpoint::open(config.root_dir.join("hardware.json"))?,
            drivers: Drivers::open(&config.root_dir, &config.node_name, config.client.clone(), tasks)?,
            plugins: Plugins::start(&config.root_dir, tasks)?,
            huge_pages: huge_pages::offered(&config.capacity),
            choosing: Mutex::default(),
            applied_pool: Mutex::default(),
        })
    }

    /// Whether a container of the pod has CPUs to itself.
    pub fn has_own_cpus(&self, pod_uid: &str, container: &str) -> bool {
        !self.held(pod_uid, container).grant.cpus.is_empty()
    }

    fn held(&self, pod_uid: &str, container: &str) -> Held {
        self.held.read().get(pod_uid).and_then(|all| all.get(container)).cloned().unwrap_or_default()
    }

    fn shared_pool(&self) -> Ids {
        self.machine.shared_pool(self.held.read().values().flatten().map(|(_, one)| &one.grant))
    }

    fn forget_ended(&self, pods: &Pods) -> Result<()> {
        let mut ended = Vec::from_iter(self.held.read().keys().cloned());
        ended.retain(|uid| pods.has_ended(uid));
        self.held.change(|held| held.retain(|uid, _| !ended.contains(uid)))
    }
}

impl node_csi::OtherPlugins for Hardware {
    fn add(&self, socket: &Path, info: &PluginInfo, endpoint: PathBuf) -> Option<Result<(), String>> {
        let added = match info.r#type.as_str() {
            "DRAPlugin" => self.drivers.add(socket, &info.name, endpoint, &info.supported_versions),
            "DevicePlugin" => self.plugins.add(&info.name, endpoint, &info.supported_versions),
            _ => return None,
        };
        Some(added.map_err(|error| format!("{error:#}")))
    }

    fn remove(&self, socket: &Path) {
        self.drivers.remove(socket);
    }
}

/// Readies all that the container has to itself, and names it in `config`. Gives the shared pool if it is to run
/// there, for [`started`].
pub async fn equip(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
    config: &mut ContainerConfig,
) -> Result<Option<Ids>> {
    let hardware = &shared.hardware;
    let Held { grant, allocations } = hardware.held(pod.uid(), &container.name);
    for (resource, ids) in &grant.devices {
        hardware.plugins.pre_start(resource, ids).await?;
    }
    for allocation in allocations {
        edits::apply(allocation, &shared.config.root_dir, config);
    }
    config
        .cdi_devices
        .extend(hardware.drivers.cdi_devices(pod, container).into_iter().map(|name| CdiDevice { name }));
    if !config.cdi_devices.is_empty() && !edits::knows_cdi(&shared.cri.version().await?.runtime_version) {
        edits::resolve_cdi(&edits::CDI_FOLDERS, config)?;
    }

    hold_pod(shared, pod)?;
    let resources = config.linux.get_or_insert_default().resources.get_or_insert_default();
    resources.hugepage_limits = huge_pages::of_container(&hardware.huge_pages, pod, container);
    resources.cpuset_mems = grant.memory_nodes.to_string();
    if grant.cpus.is_empty() {
        let pool = shared.config.machine.pinning.pins_cpus().then(|| hardware.shared_pool());
        resources.cpuset_cpus = pool.as_ref().map(Ids::to_string).unwrap_or_default();
        return Ok(pool);
    }
    // The others leave before it comes.
    apply_pool(shared).await;
    (resources.cpuset_cpus, resources.cpu_quota) = (grant.cpus.to_string(), NO_QUOTA);
    Ok(None)
}

/// On CPUs of a container's own, a quota could only throttle it for nobody's good.
pub const NO_QUOTA: i64 = -1;

/// Completes the limits of the pod's cgroup, whenever those were set.
pub fn hold_pod(shared: &Shared, pod: &Pod) -> std::io::Result<()> {
    if pod.containers().any(|(_, one)| shared.hardware.has_own_cpus(pod.uid(), &one.name)) {
        shared.cgroups.lift_quota(pod)?;
    }
    let limits = huge_pages::of_pod(&shared.hardware.huge_pages, pod);
    limits.iter().try_for_each(|one| shared.cgroups.hold_huge_pages(pod, &one.page_size, one.limit))
}

/// A container runs now, in a `pool` that may have changed while it was being started.
pub async fn started(shared: &Shared, pool: Option<Ids>) {
    if pool.is_some() {
        shared.hardware.applied_pool.lock().await.take_if(|applied| Some(&*applied) != pool.as_ref());
        apply_pool(shared).await;
    }
}

/// Takes back what pods held that have ended, for ever.
pub async fn run(shared: Arc<Shared>, pods: Pods) {
    let every = shared.config.machine.interval();
    let pinned = async {
        loop {
            if let Err(error) = shared.hardware.forget_ended(&pods) {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to release CPUs and devices of terminated pods; will retry"
                );
            }
            apply_pool(&shared).await;
            tokio::time::sleep(every).await;
        }
    };
    // Apart, since a driver may hang.
    let claimed = async {
        loop {
            for uid in shared.hardware.drivers.pods().into_iter().filter(|uid| pods.has_ended(uid)) {
                if let Err(error) = unprepare_if_gone(&shared, &uid).await {
                    tracing::warn!(
                        uid,
                        error = format!("{error:#}"),
                        "failed to unprepare a pod's claims; will retry"
                    );
                }
            }
            tokio::time::sleep(every).await;
        }
    };
    tokio::join!(pinned, claimed);
}

/// For a pod that was deleted while the kubelet was away; others' workers see to it.
async fn unprepare_if_gone(shared: &Shared, uid: &str) -> Result<()> {
    if shared.cri.list_pod_sandboxes([(label::POD_UID.to_owned(), uid.to_owned())].into()).await?.is_empty() {
        shared.hardware.drivers.unprepare(uid).await?;
    }
    Ok(())
}

/// Moves running containers without CPUs of their own to the shared pool as it is now. Failures are left to the next call.
async fn apply_pool(shared: &Shared) {
    if !shared.config.machine.pinning.pins_cpus() {
        return;
    }
    let mut applied = shared.hardware.applied_pool.lock().await;
    let pool = shared.hardware.shared_pool();
    if applied.as_ref() == Some(&pool) {
        return;
    }
    *applied = None;
    let Ok(containers) = shared.cri.list_containers(HashMap::new()).await else { return };
    let mut all_moved = true;
    for one in containers.iter().filter(|one| one.state() == ContainerState::ContainerRunning) {
        let whose = one.labels.get(label::POD_UID).zip(one.labels.get(label::CONTAINER));
        if whose.is_none_or(|(uid, name)| shared.hardware.has_own_cpus(uid, name)) {
            continue;
        }
        // What is left out stays as it is.
        let resources = LinuxContainerResources { cpuset_cpus: pool.to_string(), ..Default::default() };
        if let Err(error) = shared.cri.update_container_resources(&one.id, resources).await {
            tracing::warn!(id = one.id, %error, "failed to move a container to the shared CPU pool; will retry");
            all_moved = false;
        }
    }
    *applied = all_moved.then_some(pool);
}

fn read_machine(config: &Config, cgroups: &Cgroups) -> Result<Machine> {
    let name = if cgroups.is_v2() { "cpuset.cpus.effective" } else { "cpuset.effective_cpus" };
    let Some(file) = cgroups.control_file(&cgroups.pods_path(), name) else {
        bail!("the CPU, memory and topology managers need the cgroup controller cpuset");
    };
    let allowed: Ids = std::fs::read_to_string(file)?.parse().map_err(anyhow::Error::msg)?;
    let topology = Topology::read(Path::new("/sys/devices/system"), &allowed)
        .context("failed to read the CPU and memory topology from sysfs")?;
    let (all, left) = (&config.capacity, config.machine.allocatable(&config.capacity));
    Machine::new(
        config.machine.pinning.clone(),
        topology,
        all.cpu_millis - left.cpu_millis,
        all.memory_bytes - left.memory_bytes,
    )
    .map_err(anyhow::Error::msg)
}
