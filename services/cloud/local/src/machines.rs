//! Manages the records of machines, and runs one task per machine that keeps it running or deletes it.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base_child::{ChildHealth, ChildSpec};
use base_clock::SharedClock;
use base_files::write_private;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use cloud_interface::{
    CloudError, JoinParameters, Machine, MachineOptions, MachineSpec, MachineState, MachineType,
};
use node_agent::{BootstrapConfig, NodeSettings, TaintConfig, simulated};
use node_local::{LocalNode, PreparedNode};
use node_network::host::{HostNetwork, MAX_NODES};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::{FIRST_NODE_NUMBER, NAME, REGION, ZONES, resource_id};

/// Maximum machines that start concurrently. Each imports images and starts a container runtime, so on two
/// cores, more would only slow all of them down.
const MAX_CONCURRENT_STARTS: usize = 2;
/// Maximum time that a machine holds a start permit, because some machines never become ready.
const START_PERMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that is not Ready within this time is restarted.
const READY_TIMEOUT: Duration = Duration::from_secs(240);
/// Interval between attempts to set up or tear down a machine.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Time for a machine's node process to exit. `SHUTDOWN_TIMEOUT` is the time for tearing down all machines
/// when the provider stops.
const NODE_EXIT_TIMEOUT: Duration = Duration::from_secs(12);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(17);
/// A spot machine is reported as interrupted once its directory has a file of this name.
const INTERRUPT_FILE: &str = "interrupt";
/// The subdirectory of the provider's data directory that has a directory for each machine.
pub(crate) const MACHINES_DIR: &str = "machines";
/// The node's data directory, inside that of its machine.
const NODE_DIR: &str = "node";
/// The log of a machine's node process, which stands for its console.
const LOG_FILE: &str = "node.log";
/// The part of that log that is returned as the boot log. It is as much as EC2 keeps.
const BOOT_LOG_BYTES: u64 = 64 << 10;
/// A simulated machine takes this long to start, so that a user can still cancel a change to its pool.
const SIMULATED_BOOT_TIME: Duration = Duration::from_secs(3);
/// The message of a simulated machine. It is short because tables repeat it. The CLI recognizes the first word.
const SIMULATED_MESSAGE: &str = "simulated: no container runs. For real nodes, use `cargo xtask up --sudo`";

pub(crate) struct MachineSettings {
    pub dir: PathBuf,
    pub images_dir: PathBuf,
    pub gateway: SocketAddr,
    pub types: Vec<MachineType>,
    pub max_machines: u8,
    pub binary: PathBuf,
}

/// The on-disk record of a machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct MachineRecord {
    machine: Machine,
    /// The machine's node number on the bridge.
    number: u8,
    /// Contains a join token, so the file is readable only by its owner.
    join: JoinParameters,
    #[serde(default)]
    options: MachineOptions,
    deleting: bool,
}

struct MachineSlot {
    record: MachineRecord,
    delete: CancellationToken,
    reboot: Arc<Notify>,
}

impl MachineSlot {
    fn new(record: MachineRecord) -> MachineSlot {
        MachineSlot { record, delete: CancellationToken::new(), reboot: Arc::default() }
    }
}

pub(crate) struct MachineManager {
    settings: MachineSettings,
    /// The bridge. Without one, the machines are simulated.
    host: Option<HostNetwork>,
    clock: SharedClock,
    slots: Mutex<BTreeMap<String, MachineSlot>>,
    start_permits: Semaphore,
    tasks: TaskGroup,
}

impl MachineManager {
    pub(crate) async fn open(
        settings: MachineSettings,
        host: Option<HostNetwork>,
        clock: SharedClock,
        tasks: &TaskGroup,
    ) -> Result<Arc<MachineManager>> {
        base_files::ensure_private_dir(&settings.dir)?;

        let mut slots = BTreeMap::new();
        for entry in std::fs::read_dir(&settings.dir).context("failed to read the machine directory")? {
            let directory = entry?.path();
            match read_record(&directory) {
                Ok(Some(mut record)) => {
                    // A simulated machine gets another address when it becomes a real one.
                    record.machine.addresses = vec![machine_address(host.as_ref(), record.number)?];
                    let slot = MachineSlot::new(record);
                    slots.insert(slot.record.machine.id.clone(), slot);
                }
                // The provider was killed before it wrote the record, so nothing else of this machine exists.
                Ok(None) => std::fs::remove_dir_all(&directory)
                    .with_context(|| format!("failed to remove {}", directory.display()))?,
                Err(error) => tracing::error!(
                    error = %base_error::chain(&*error),
                    "failed to read a machine record; skipping it"
                ),
            }
        }

        let machines = Arc::new(MachineManager {
            start_permits: Semaphore::new(MAX_CONCURRENT_STARTS),
            slots: Mutex::new(slots),
            tasks: tasks.child(),
            settings,
            host,
            clock,
        });

        // Clean up after a killed provider, including machines whose record is lost.
        if let Some(host) = &machines.host {
            for number in host.node_numbers() {
                if number >= FIRST_NODE_NUMBER {
                    host.remove_node(number).await?;
                }
            }
        }

        let recorded: Vec<(String, bool)> = {
            let slots = machines.slots.lock();
            slots.iter().map(|(id, slot)| (id.clone(), slot.record.deleting)).collect()
        };
        for (id, deleting) in recorded {
            if deleting && let Some(slot) = machines.slots.lock().get(&id) {
                slot.delete.cancel();
            }
            machines.clone().spawn_machine_task(id);
        }

        Ok(machines)
    }

    pub(crate) fn create(self: &Arc<Self>, spec: &MachineSpec) -> Result<Machine, CloudError> {
        let requested_type = match spec.machine_type.as_str() {
            "" => self.settings.types.first(),
            name => self.settings.types.iter().find(|item| item.name == name),
        };

        let id = resource_id("m", spec.cluster, &spec.client_token);
        let mut slots = self.slots.lock();
        if let Some(MachineSlot { record: MachineRecord { machine, .. }, .. }) = slots.get(&id) {
            let matches_spec = machine.name == spec.name
                && (spec.machine_type.is_empty() || machine.machine_type == spec.machine_type);
            return match matches_spec {
                true => Ok(machine.clone()),
                false => Err(CloudError::TokenUsed(format!("it belongs to machine {}", machine.name))),
            };
        }

        let Some(machine_type) = requested_type else {
            let names: Vec<&str> = self.settings.types.iter().map(|item| item.name.as_str()).collect();
            let type_name = &spec.machine_type;
            return Err(CloudError::Invalid(format!(
                "unknown machine type {type_name:?}; available types: {names:?}"
            )));
        };
        let zone = check_options(&spec.options, machine_type)?;
        if slots.len() >= usize::from(self.settings.max_machines) {
            let max = self.settings.max_machines;
            return Err(CloudError::Exhausted(format!("this provider supports at most {max} machines")));
        }

        let is_in_use = |number: &u8| slots.values().any(|slot| slot.record.number == *number);
        let number = (FIRST_NODE_NUMBER..MAX_NODES).find(|number| !is_in_use(number));
        let number =
            number.ok_or_else(|| CloudError::Exhausted("the bridge has no free addresses".to_owned()))?;
        let address = machine_address(self.host.as_ref(), number)?;

        let record = MachineRecord {
            machine: Machine {
                id: id.clone(),
                cluster: spec.cluster,
                client_token: spec.client_token.clone(),
                name: spec.name.clone(),
                machine_type: machine_type.name.clone(),
                provider_id: format!("{NAME}:///{id}"),
                state: MachineState::Pending,
                addresses: vec![address],
                zone: zone.to_owned(),
                region: REGION.to_owned(),
                message: String::new(),
                created_at: self.clock.now(),
                tags: spec.tags.clone(),
                spot: spec.options.spot,
                interrupted: false,
            },
            number,
            join: spec.join.clone(),
            options: spec.options.clone(),
            deleting: false,
        };

        self.write(&record)?;
        let machine = record.machine.clone();
        slots.insert(id.clone(), MachineSlot::new(record));
        drop(slots);
        self.clone().spawn_machine_task(id);
        Ok(machine)
    }

    /// Returns the addresses of the node numbers that are reserved for the bridge's creator.
    pub(crate) fn reserved_addresses(&self) -> Vec<IpAddr> {
        (0..FIRST_NODE_NUMBER)
            .filter_map(|number| self.host.as_ref()?.node_address(number).ok())
            .map(IpAddr::V4)
            .collect()
    }

    pub(crate) fn list(&self, cluster: ClusterId) -> Vec<Machine> {
        let slots = self.slots.lock();
        let cluster_machines =
            slots.values().map(|slot| &slot.record.machine).filter(|item| item.cluster == cluster);
        let is_interrupted =
            |item: &Machine| item.spot && self.directory(&item.id).join(INTERRUPT_FILE).exists();
        cluster_machines.map(|item| Machine { interrupted: is_interrupted(item), ..item.clone() }).collect()
    }

    pub(crate) fn inventory(&self) -> Vec<cloud_interface::InventoryItem> {
        let slots = self.slots.lock();
        let machines = slots.values().map(|slot| &slot.record.machine);
        machines
            .map(|item| crate::inventory::item("machine", &item.id, item.cluster, item.created_at))
            .collect()
    }

    pub(crate) fn delete(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let mut slots = self.slots.lock();
        let Some(slot) = slots.get_mut(id).filter(|slot| slot.record.machine.cluster == cluster) else {
            return Ok(());
        };
        if !slot.record.deleting {
            let mut record = slot.record.clone();
            record.deleting = true;
            record.machine.state = MachineState::Deleting;
            // Once this is on disk, the deletion completes even if the provider crashes.
            self.write(&record)?;
            slot.record = record;
        }
        slot.delete.cancel();
        Ok(())
    }

    pub(crate) fn reboot(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let slots = self.slots.lock();
        let is_running =
            |machine: &Machine| machine.cluster == cluster && machine.state == MachineState::Running;
        let slot = slots.get(id).filter(|slot| is_running(&slot.record.machine));
        slot.ok_or_else(|| CloudError::no_running_machine(id))?.reboot.notify_one();
        Ok(())
    }

    pub(crate) async fn boot_log(&self, cluster: ClusterId, id: &str) -> Result<String, CloudError> {
        if self.slots.lock().get(id).is_none_or(|slot| slot.record.machine.cluster != cluster) {
            return Err(CloudError::no_machine(id));
        }
        if self.host.is_none() {
            return Ok(format!("This machine is {}.\n", simulated::NOTICE));
        }

        let read_end = async {
            let mut file = tokio::fs::File::open(self.directory(id).join(LOG_FILE)).await?;
            let start = file.metadata().await?.len().saturating_sub(BOOT_LOG_BYTES);
            file.seek(SeekFrom::Start(start)).await?;
            let mut end = Vec::new();
            file.take(BOOT_LOG_BYTES).read_to_end(&mut end).await?;
            io::Result::Ok(end)
        };
        match read_end.await {
            Ok(end) => Ok(String::from_utf8_lossy(&end).into_owned()),
            // The node process has not started yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(error) => Err(CloudError::Unavailable(format!("failed to read the node's log: {error}"))),
        }
    }

    pub(crate) async fn stop(&self) {
        if !self.tasks.stop(SHUTDOWN_TIMEOUT).await {
            tracing::warn!("timed out stopping machines; the next start cleans them up");
        }
    }

    fn directory(&self, id: &str) -> PathBuf {
        self.settings.dir.join(id)
    }

    fn write(&self, record: &MachineRecord) -> Result<(), CloudError> {
        let directory = self.directory(&record.machine.id);
        let write = || -> Result<()> {
            base_files::ensure_private_dir(&directory)?;
            write_private(&record_file(&directory), &serde_json::to_vec(record)?)?;
            // Sync the parent directory, so that the new directory is durable before the machine is reported.
            std::fs::File::open(&self.settings.dir)?.sync_all()?;
            Ok(())
        };
        write().map_err(|error| CloudError::Unavailable(format!("{error:#}")))
    }

    /// Spawns the task that keeps the machine running until it is deleted or the provider stops.
    fn spawn_machine_task(self: Arc<Self>, id: String) {
        let parts =
            |slot: &MachineSlot| (slot.record.machine.cluster, slot.delete.clone(), slot.reboot.clone());
        let Some((cluster, delete, reboot)) = self.slots.lock().get(&id).map(parts) else { return };
        let stop = self.tasks.stopping();
        let tasks = self.tasks.clone();
        tasks.spawn_graceful(base_telemetry::in_cluster(cluster, async move {
            // Each pass is one boot. The next start removes whatever the previous boot has left.
            while !delete.is_cancelled() && !stop.is_cancelled() {
                let machine_tasks = self.tasks.child();
                tokio::select! {
                    () = delete.cancelled() => {}
                    () = stop.cancelled() => {}
                    () = reboot.notified() => {}
                    () = self.supervise(&id, &machine_tasks) => {}
                }
                machine_tasks.stop(NODE_EXIT_TIMEOUT).await;
            }

            while let Err(error) = self.tear_down(&id, delete.is_cancelled()).await {
                tracing::warn!(
                    machine = id,
                    error = %base_error::chain(&*error),
                    "failed to tear down machine; will retry"
                );
                self.set_status(&id, None, &format!("failed to delete the machine: {error:#}"));
                if stop.is_cancelled() {
                    return;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }));
    }

    /// Starts the machine, with retries, and tracks its health. Never returns.
    async fn supervise(&self, id: &str, tasks: &TaskGroup) {
        let Some(host) = &self.host else { return self.simulate(id, tasks).await };
        loop {
            // The semaphore is never closed.
            let permit = self.start_permits.acquire().await.ok();
            match self.start(id, host, tasks).await {
                Ok(mut health) => {
                    let ready = async {
                        health
                            .wait_for(|health| *health == ChildHealth::Ready || is_killed(health))
                            .await
                            .map(drop)
                    };
                    let _ = tokio::time::timeout(START_PERMIT_TIMEOUT, ready).await;
                    drop(permit);

                    if self.report_health(id, health).await {
                        self.power_off(id, tasks).await;
                    }
                    return std::future::pending().await;
                }
                Err(error) => {
                    drop(permit);
                    self.set_status(id, None, &format!("failed to start the machine: {error:#}"));
                    tracing::warn!(
                        machine = id,
                        error = %base_error::chain(&*error),
                        "failed to start machine; will retry"
                    );
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Runs the machine as a simulated one, with retries. Never returns.
    async fn simulate(&self, id: &str, tasks: &TaskGroup) {
        tokio::time::sleep(SIMULATED_BOOT_TIME).await;
        loop {
            self.set_status(id, Some(MachineState::Running), SIMULATED_MESSAGE);
            let started = async { self.local_node(id)?.simulate(tasks).await };
            let Err(error) = started.await else { return std::future::pending().await };

            self.set_status(id, None, &format!("failed to start the machine: {error:#}"));
            tracing::warn!(machine = id, error = %base_error::chain(&*error), "failed to start machine; will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Ends all processes of a machine whose agent was killed, and then reports it as failed. Its files stay.
    async fn power_off(&self, id: &str, tasks: &TaskGroup) {
        tasks.stop(NODE_EXIT_TIMEOUT).await;
        // Volumes are detached from a failed machine, so nothing on it may write to them anymore.
        while let Err(error) = self.tear_down(id, false).await {
            tracing::warn!(machine = id, error = %base_error::chain(&*error), "failed to stop a killed machine; will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.set_status(id, Some(MachineState::Failed), "its node agent was killed");
    }

    fn local_node(&self, id: &str) -> Result<LocalNode> {
        let record = self.slots.lock().get(id).map(|slot| slot.record.clone());
        let record = record.context("the machine no longer exists")?;
        let machine_type = self.settings.types.iter().find(|item| item.name == record.machine.machine_type);
        let machine_type = machine_type.or(self.settings.types.first()).context("no machine types")?;

        let taint = |item: &cloud_interface::Taint| TaintConfig {
            key: item.key.clone(),
            value: item.value.clone(),
            effect: item.effect.clone(),
        };
        let dir = self.directory(id).join(NODE_DIR);
        let loaded_images = self.settings.images_dir.join(record.machine.cluster.to_string());
        node_local::loaded_images::link(&dir, &loaded_images)?;
        Ok(LocalNode {
            name: record.machine.name.clone(),
            number: record.number,
            cgroup: id.to_owned(),
            dir,
            server: self.settings.gateway,
            tls_server_name: record.join.tls_server_name.clone(),
            bootstrap: BootstrapConfig {
                token: record.join.token.clone(),
                ca_file: None,
                ca_cert_hashes: record.join.ca_cert_hashes.clone(),
            },
            cpu_millis: machine_type.cpu_millis.into(),
            memory_bytes: machine_type.memory_bytes,
            ephemeral_storage_bytes: record
                .options
                .machine
                .disk_gib
                .map_or(node_local::EPHEMERAL_STORAGE_BYTES, |size| u64::from(size) << 30),
            settings: node_settings(&record.options)?,
            labels: record.join.labels.clone(),
            taints: record.join.taints.iter().map(taint).collect(),
        })
    }

    async fn start(
        &self,
        id: &str,
        host: &HostNetwork,
        tasks: &TaskGroup,
    ) -> Result<watch::Receiver<ChildHealth>> {
        let node = self.local_node(id)?;

        // Remove leftovers of an earlier failed attempt.
        node_local::clear(host, node.number, id).await?;
        let PreparedNode { program, arguments, .. } = node.prepare(host, &self.settings.binary).await?;

        let child_spec = ChildSpec {
            name: format!("machine {}", node.name),
            program,
            arguments,
            log: self.directory(id).join(LOG_FILE),
        };
        let health = child_spec.keep_trying(READY_TIMEOUT, tasks);
        self.set_status(id, Some(MachineState::Running), "");
        Ok(health)
    }

    /// Reports the node's health in the machine's message. An agent that exits is restarted, but one that is killed stands
    /// for a loss of power. Returns true once that has happened.
    async fn report_health(&self, id: &str, mut health: watch::Receiver<ChildHealth>) -> bool {
        loop {
            let message = match &*health.borrow_and_update() {
                current if is_killed(current) => return true,
                ChildHealth::Starting => None,
                ChildHealth::Ready => Some(String::new()),
                ChildHealth::Down { reason, .. } => Some(reason.clone()),
            };
            if let Some(message) = message {
                self.set_status(id, None, &message);
            }
            if health.changed().await.is_err() {
                return false;
            }
        }
    }

    fn set_status(&self, id: &str, state: Option<MachineState>, message: &str) {
        if let Some(slot) = self.slots.lock().get_mut(id) {
            let machine = &mut slot.record.machine;
            if !slot.record.deleting {
                machine.state = state.unwrap_or(machine.state);
            }
            machine.message = message.to_owned();
        }
    }

    /// Removes the machine's kernel resources. If `delete` is true, also removes its files and its record.
    #[expect(clippy::disallowed_methods, reason = "a provider removes files, and has no shares")]
    async fn tear_down(&self, id: &str, delete: bool) -> Result<()> {
        let Some(number) = self.slots.lock().get(id).map(|slot| slot.record.number) else { return Ok(()) };
        if let Some(host) = &self.host {
            node_local::clear(host, number, id).await?;
        }
        if delete {
            let directory = self.directory(id);
            // Remove the record last, so that the deletion is resumed after a crash.
            let node = directory.join(NODE_DIR);
            tokio::task::spawn_blocking(move || remove_all(&node).and_then(|()| remove_all(&directory)))
                .await??;
            self.slots.lock().remove(id);
        }
        Ok(())
    }
}

/// Returns the data directories of the nodes of all machines. `data_dir` is the provider's.
pub fn node_dirs(data_dir: &Path) -> Vec<PathBuf> {
    let machines = std::fs::read_dir(data_dir.join(MACHINES_DIR)).into_iter().flatten().flatten();
    machines.map(|machine| machine.path().join(NODE_DIR)).collect()
}

fn machine_address(host: Option<&HostNetwork>, number: u8) -> Result<IpAddr, CloudError> {
    match host {
        Some(host) => host.node_address(number).map(IpAddr::V4).map_err(unavailable),
        None => Ok(node_local::simulated_address(number)),
    }
}

fn is_killed(health: &ChildHealth) -> bool {
    matches!(health, ChildHealth::Down { is_killed: true, .. })
}

fn node_settings(options: &MachineOptions) -> Result<NodeSettings, CloudError> {
    let settings = serde_json::from_value(serde_json::json!(options.node));
    settings.map_err(|error| CloudError::Invalid(format!("invalid node settings: {error}")))
}

/// Refuses the options that a local machine cannot honor, and returns the machine's zone.
fn check_options(options: &MachineOptions, machine_type: &MachineType) -> Result<&'static str, CloudError> {
    let machine = &options.machine;
    let node = &options.node;
    if machine.image.is_some() || machine.instance_profile.is_some() || machine.user_data.is_some() {
        return Err(CloudError::Invalid(
            "local machines have no image, instance profile or user data".to_owned(),
        ));
    }
    node_settings(options)?;
    let reserved_mib: u64 =
        [node.reserved_memory_mib, node.eviction_memory_mib].into_iter().flatten().map(u64::from).sum();
    if node.reserved_cpu_millis.unwrap_or(0) >= machine_type.cpu_millis
        || (reserved_mib << 20) >= machine_type.memory_bytes
    {
        let name = &machine_type.name;
        return Err(CloudError::Invalid(format!(
            "the reserved resources leave nothing for pods on the type {name}"
        )));
    }
    let zone = ZONES.into_iter().find(|zone| options.zone.is_empty() || options.zone == *zone);
    zone.ok_or_else(|| {
        CloudError::Invalid(format!("unknown zone {:?}; available zones: {ZONES:?}", options.zone))
    })
}

fn unavailable(error: impl std::fmt::Display) -> CloudError {
    CloudError::Unavailable(error.to_string())
}

fn record_file(directory: &Path) -> PathBuf {
    directory.join("machine.json")
}

fn read_record(directory: &Path) -> Result<Option<MachineRecord>> {
    let path = record_file(directory);
    let Some(text) = base_files::read_text(&path)? else { return Ok(None) };
    let mut record: MachineRecord =
        serde_json::from_str(&text).with_context(|| format!("failed to parse {}", path.display()))?;
    // No machine is running when the provider starts.
    record.machine.state = if record.deleting { MachineState::Deleting } else { MachineState::Pending };
    Ok(Some(record))
}

fn remove_all(directory: &Path) -> Result<()> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", directory.display()))
        }
        _ => Ok(()),
    }
}
