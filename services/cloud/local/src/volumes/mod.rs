//! Volumes and snapshots as sparse files, which are attached as loop devices.
//!
//! Each has a directory with its record and its data. An attached volume also has a link to its device, named after the
//! machine. Nodes use only that link, because the kernel gives the number of a released device to the next volume.
//! The kernel releases a device when its last user closes it, so even a killed provider leaves none behind.
//!
//! A resource exists only once it has its record, which is written after its data. The directory of a volume that is
//! handed over moves to [`HANDED_OVER_DIR`].
//!
//! Not here: creating a resource (`creation`), and copying the data of volumes that are in use (`volume_copy`).

mod creation;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base_clock::SharedClock;
use base_ids::ClusterId;
use cloud_interface::{
    ClientToken, CloudError, CloudResource, DesiredResource, InventoryItem, Machine, ResourceKind,
    ResourceSpec, SnapshotSetSpec, VolumeAttachment, VolumeSpec,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{LocalProvider, resource_id};

const RECORD_FILE: &str = "record.json";
const DATA_FILE: &str = "data.img";
/// It is beside the store's directory, so that no release of the provider lists or removes its contents.
const HANDED_OVER_DIR: &str = "handed-over";

/// Files are sparse, so these limits only stop a runaway script.
const MAX_VOLUMES: usize = 512;
/// A deleted volume leaves its last snapshot for a week, so snapshots far outnumber volumes.
const MAX_SNAPSHOTS: usize = 16_384;
const MAX_VOLUME_BYTES: u64 = 1 << 40;

#[derive(Serialize, Deserialize)]
struct StorageRecord {
    resource: CloudResource,
    retain: bool,
    /// The set with which a snapshot was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    set_token: Option<ClientToken>,
}

/// The open loop devices, by volume ID.
type LoopDevices = BTreeMap<String, File>;

/// The provider's volumes and snapshots. All methods block.
pub(crate) struct VolumeStore {
    dir: PathBuf,
    clock: SharedClock,
    /// The lock is held during every change.
    devices: Mutex<LoopDevices>,
}

impl LocalProvider {
    pub(crate) async fn ensure_storage(&self, spec: &ResourceSpec) -> Result<CloudResource, CloudError> {
        self.refuse_if_simulated()?;
        let spec = spec.clone();
        let machines = self.machines()?.list(spec.cluster);
        self.with_volumes(move |store| store.ensure(&spec, &machines)).await
    }

    pub(crate) async fn ensure_set(&self, spec: &SnapshotSetSpec) -> Result<Vec<CloudResource>, CloudError> {
        self.refuse_if_simulated()?;
        let spec = spec.clone();
        self.with_volumes(move |store| store.ensure_set(&spec)).await
    }

    pub(crate) async fn list_storage(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
    ) -> Result<Vec<CloudResource>, CloudError> {
        let records = self.with_volumes(|store| store.records()).await?;
        let resources = records.into_iter().map(|record| record.resource);
        Ok(resources.filter(|item| item.cluster == cluster && item.kind == kind).collect())
    }

    pub(crate) async fn delete_storage(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
        id: &str,
    ) -> Result<(), CloudError> {
        let machines = self.machines.as_ref().map(|machines| machines.list(cluster)).unwrap_or_default();
        let id = id.to_owned();
        self.with_volumes(move |store| store.delete(cluster, kind, &id, &machines)).await
    }

    pub(crate) async fn hand_over_storage(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        let id = id.to_owned();
        self.with_volumes(move |store| store.hand_over(cluster, &id)).await
    }

    pub(crate) fn storage_inventory(&self) -> Vec<InventoryItem> {
        let item = |StorageRecord { resource, retain, .. }| InventoryItem {
            kind: if resource.kind == ResourceKind::Volume { "volume" } else { "snapshot" }.to_owned(),
            id: resource.id,
            cluster: Some(resource.cluster),
            organization: None,
            retained: retain,
            created_at: Some(resource.created_at),
        };
        self.volumes.records().unwrap_or_default().into_iter().map(item).collect()
    }

    /// Runs `work` to its end, even if the caller gives up. Any error but a [`CloudError`] is temporary.
    async fn with_volumes<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VolumeStore) -> Result<T> + Send + 'static,
    ) -> Result<T, CloudError> {
        let store = self.volumes.clone();
        #[expect(clippy::disallowed_methods, reason = "file I/O of a provider, which has no shares")]
        let result = tokio::task::spawn_blocking(move || work(&store)).await;
        result.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            error
                .downcast::<CloudError>()
                .unwrap_or_else(|error| CloudError::Unavailable(format!("{error:#}")))
        })
    }
}

impl VolumeStore {
    /// Returns true if this host has loop devices.
    pub(crate) fn is_supported() -> bool {
        Path::new("/dev/loop-control").exists()
    }

    /// Attaches the volumes that were attached when the provider stopped. Call it before any machine starts.
    pub(crate) fn open(dir: &Path, clock: SharedClock) -> Result<Arc<VolumeStore>> {
        base_files::ensure_private_dir(dir)?;
        let store = VolumeStore { dir: dir.canonicalize()?, clock, devices: Mutex::default() };
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            // A creation or a deletion was interrupted.
            if path.is_dir() && !path.join(RECORD_FILE).try_exists()? {
                store.discard(&path)?;
            }
        }
        for StorageRecord { resource, .. } in store.records()? {
            if let Some(VolumeAttachment { machine_id, device_path: Some(_) }) = &resource.attachment
                && let Err(error) = store.attach(&mut store.devices.lock(), &resource.id, machine_id)
            {
                tracing::error!(
                    cluster = %resource.cluster,
                    volume = resource.id,
                    error = %base_error::chain(&*error),
                    "failed to attach volume"
                );
            }
        }
        Ok(Arc::new(store))
    }

    /// Closes all devices. The records keep their attachments for the next start.
    pub(crate) fn close(&self) {
        self.devices.lock().clear();
    }

    fn records(&self) -> Result<Vec<StorageRecord>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            records.extend(read_record(&self.dir, &entry?.file_name().to_string_lossy())?);
        }
        Ok(records)
    }

    fn read_owned(&self, cluster: ClusterId, kind: ResourceKind, id: &str) -> Result<Option<StorageRecord>> {
        let record = read_record(&self.dir, id)?;
        Ok(record.filter(|record| record.resource.cluster == cluster && record.resource.kind == kind))
    }

    fn handed_over_dir(&self) -> PathBuf {
        self.dir.with_file_name(HANDED_OVER_DIR)
    }

    fn write(&self, record: &StorageRecord) -> Result<()> {
        let path = self.dir.join(&record.resource.id).join(RECORD_FILE);
        base_files::write_private(&path, &serde_json::to_vec(record)?)
    }

    fn data(&self, id: &str) -> PathBuf {
        self.dir.join(id).join(DATA_FILE)
    }

    fn ensure(&self, spec: &ResourceSpec, machines: &[Machine]) -> Result<CloudResource> {
        let mut devices = self.devices.lock();
        let kind = spec.desired.kind();
        let id = storage_id(spec);
        if let DesiredResource::Volume(desired) = &spec.desired {
            ensure!(
                desired.size_bytes <= MAX_VOLUME_BYTES,
                invalid("a local volume has at most 1 TiB".to_owned())
            );
        }

        let mut record = match (self.read_owned(spec.cluster, kind, &id)?, &spec.id) {
            (Some(record), _) => record,
            (None, Some(id)) => return Err(invalid(format!("{id} no longer exists")).into()),
            (None, None) => self.create(spec, id)?,
        };

        match &spec.desired {
            DesiredResource::Volume(desired) => {
                record.retain = desired.retain;
                self.expand(&devices, &mut record.resource, desired.size_bytes)?;
                self.update_attachment(&mut devices, &mut record, desired, machines)?;
            }
            DesiredResource::Snapshot { retain, .. } => record.retain = *retain,
            DesiredResource::Network => {}
        }

        self.write(&record)?;
        Ok(record.resource)
    }

    fn expand(&self, devices: &LoopDevices, volume: &mut CloudResource, size_bytes: u64) -> Result<()> {
        if size_bytes <= volume.size_bytes {
            return Ok(());
        }
        let file = File::options().write(true).open(self.data(&volume.id))?;
        // After a crash, the file can be larger than its record says.
        volume.size_bytes = size_bytes.next_multiple_of(1 << 20).max(file.metadata()?.len());
        file.set_len(volume.size_bytes)?;
        file.sync_all()?;
        if devices.contains_key(&volume.id) {
            run(Command::new("losetup").arg("--set-capacity").arg(self.loop_device(&volume.id)?))?;
        }
        Ok(())
    }

    fn update_attachment(
        &self,
        devices: &mut LoopDevices,
        record: &mut StorageRecord,
        desired: &VolumeSpec,
        machines: &[Machine],
    ) -> Result<()> {
        let current = record.resource.attachment.as_ref().map(|attachment| &attachment.machine_id);
        if current != desired.attached_to.as_ref() && !self.detach(devices, record)? {
            return Ok(());
        }
        let Some(machine_id) = &desired.attached_to else { return Ok(()) };
        let CloudResource { id, zone, .. } = &record.resource;
        let is_valid = machines.iter().any(|machine| machine.id == *machine_id && machine.zone == *zone);
        ensure!(is_valid, invalid(format!("the cluster has no machine {machine_id} in zone {zone}")));
        let link = self.dir.join(id).join(machine_id);
        let id = id.clone();
        let device_path = Some(link.display().to_string());
        record.resource.attachment = Some(VolumeAttachment { machine_id: machine_id.clone(), device_path });
        // Save the attachment before creating the device's symbolic link, so that the provider knows of every
        // link after a crash.
        self.write(record)?;
        if !devices.contains_key(&id) {
            self.attach(devices, &id, machine_id)?;
        }
        Ok(())
    }

    fn attach(&self, devices: &mut LoopDevices, id: &str, machine_id: &str) -> Result<()> {
        let link = self.dir.join(id).join(machine_id);
        remove_link(&link)?;
        // A device that is still in use is reused. Two devices for one file would corrupt its file system.
        let path = run(Command::new("losetup").args(["--find", "--show", "--nooverlap"]).arg(self.data(id)))?;
        let device = File::open(&path)?;
        // For an open device, this only makes the kernel release it after its last use.
        run(Command::new("losetup").arg("--detach").arg(&path))?;
        ensure!(self.loop_device(id)? == path, "{path} was released while it was being attached");
        std::os::unix::fs::symlink(&path, &link)?;
        devices.insert(id.to_owned(), device);
        Ok(())
    }

    /// Starts detaching a volume. Returns false while its machine still uses it.
    fn detach(&self, devices: &mut LoopDevices, record: &mut StorageRecord) -> Result<bool> {
        let CloudResource { id, attachment, .. } = &mut record.resource;
        let Some(current) = attachment.as_mut() else { return Ok(true) };
        remove_link(&self.dir.join(id.as_str()).join(&current.machine_id))?;
        current.device_path = None;
        devices.remove(id.as_str());
        let is_released = self.loop_device(id)?.is_empty();
        if is_released {
            *attachment = None;
        }
        self.write(record)?;
        Ok(is_released)
    }

    /// Returns the path of the volume's loop device, or an empty string.
    fn loop_device(&self, id: &str) -> Result<String> {
        run(Command::new("losetup")
            .args(["--noheadings", "--output", "NAME", "--associated"])
            .arg(self.data(id)))
    }

    fn delete(&self, cluster: ClusterId, kind: ResourceKind, id: &str, machines: &[Machine]) -> Result<()> {
        let mut devices = self.devices.lock();
        let Some(mut record) = self.read_owned(cluster, kind, id)? else { return Ok(()) };
        let attachment = record.resource.attachment.as_ref();
        let is_attached =
            machines.iter().any(|machine| attachment.is_some_and(|item| item.machine_id == machine.id));
        ensure!(!is_attached && self.detach(&mut devices, &mut record)?, "{id} is in use");
        fs::remove_file(self.dir.join(id).join(RECORD_FILE))?;
        Ok(fs::remove_dir_all(self.dir.join(id))?)
    }

    fn hand_over(&self, cluster: ClusterId, id: &str) -> Result<()> {
        let _devices = self.devices.lock();
        let target = self.handed_over_dir();
        match self.read_owned(cluster, ResourceKind::Volume, id)? {
            Some(record) => {
                ensure!(record.resource.attachment.is_none(), CloudError::still_attached(id));
                base_files::ensure_private_dir(&target)?;
                fs::rename(self.dir.join(id), target.join(id))?;
                base_files::sync_parent(&target.join(id))?;
            }
            None => {
                let earlier = read_record(&target, id)?.filter(|record| record.resource.cluster == cluster);
                ensure!(earlier.is_some(), CloudError::no_volume(id));
            }
        }

        // An earlier call may have ended between the rename and these.
        for dir in [&target, &target.with_file_name(""), &self.dir] {
            File::open(dir)?.sync_all()?;
        }
        Ok(())
    }
}

fn storage_id(spec: &ResourceSpec) -> String {
    let prefix = if spec.desired.kind() == ResourceKind::Volume { "vol" } else { "snap" };
    resource_id(prefix, spec.cluster, &spec.client_token)
}

/// Reads the record of `id` below `dir`.
fn read_record(dir: &Path, id: &str) -> Result<Option<StorageRecord>> {
    if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
        return Ok(None);
    }
    let text = base_files::read_text(&dir.join(id).join(RECORD_FILE))?;
    text.map(|text| serde_json::from_str(&text)).transpose().with_context(|| format!("failed to read {id}"))
}

fn invalid(message: String) -> CloudError {
    CloudError::Invalid(message)
}

fn remove_link(link: &Path) -> std::io::Result<()> {
    if link.is_symlink() { fs::remove_file(link) } else { Ok(()) }
}

/// Runs a program and returns its trimmed output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    check_output(&program, command.env("PATH", node_network::search_path()).output())
}

/// Returns the trimmed output of `program`, or its error output as an error.
pub(crate) fn check_output(program: &str, output: std::io::Result<Output>) -> Result<String> {
    let output = output.with_context(|| format!("failed to run {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use base_clock::SystemClock;

    use super::*;

    #[test]
    fn snapshots_take_no_room_from_volumes() {
        for (kind, has_room) in [(ResourceKind::Snapshot, true), (ResourceKind::Volume, false)] {
            let dir = tempfile::tempdir().unwrap();
            let store = VolumeStore::open(&dir.path().join("volumes"), SystemClock::shared()).unwrap();
            let create_volume = |token: &str| {
                let spec = ResourceSpec {
                    cluster: ClusterId::generate(),
                    client_token: token.parse().unwrap(),
                    id: None,
                    name: token.to_owned(),
                    tags: Default::default(),
                    desired: DesiredResource::Volume(VolumeSpec::default()),
                };
                store.create(&spec, token.to_owned())
            };

            let mut record = create_volume("first").unwrap();
            record.resource.kind = kind;
            for index in 0..MAX_VOLUMES {
                let copy = store.dir.join(format!("copy-{index}"));
                fs::create_dir(&copy).unwrap();
                fs::write(copy.join(RECORD_FILE), serde_json::to_vec(&record).unwrap()).unwrap();
            }
            assert_eq!(create_volume("second").is_ok(), has_room, "{kind:?}");
        }
    }
}
