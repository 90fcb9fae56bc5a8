//! Creates volumes, snapshots and snapshot sets, and removes unfinished ones.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use cloud_interface::{
    ClientToken, CloudError, CloudResource, DesiredResource, ResourceKind, ResourceSpec, ResourceState,
    SnapshotSetSpec,
};

use super::{MAX_SNAPSHOTS, MAX_VOLUMES, StorageRecord, VolumeStore, invalid, storage_id};
use crate::volume_copy::{self, FileCopy};

/// Exists beside an unfinished snapshot, and holds the ID of the volume that may be frozen for it.
const FROZEN_FILE: &str = "frozen";
/// A smaller ext4 file system has almost no room next to its journal.
const MIN_VOLUME_BYTES: u64 = 16 << 20;

/// A volume or a snapshot that is about to be created.
struct NewResource {
    record: StorageRecord,
    /// The ID of the volume or snapshot whose data it gets.
    source: Option<String>,
}

impl VolumeStore {
    pub(super) fn create(&self, spec: &ResourceSpec, id: String) -> Result<StorageRecord> {
        let new = self.prepare(spec, id, None)?;
        self.create_together(vec![new])?.pop().context("nothing was created")
    }

    pub(super) fn ensure_set(&self, spec: &SnapshotSetSpec) -> Result<Vec<CloudResource>> {
        spec.validate()?;
        let _devices = self.devices.lock();

        let mut records = Vec::new();
        let mut missing = Vec::new();
        for member in &spec.members {
            let member = spec.member_spec(member);
            let id = storage_id(&member);
            match self.read_owned(spec.cluster, ResourceKind::Snapshot, &id)? {
                Some(record) => records.push(record),
                None => missing.push((member, id)),
            }
        }

        if records.is_empty() {
            let prepare =
                |(member, id): (ResourceSpec, String)| self.prepare(&member, id, Some(&spec.set_token));
            let members = missing.into_iter().map(prepare).collect::<Result<Vec<_>>>()?;
            records = self.create_together(members)?;
        }

        let is_whole = records.len() == spec.members.len()
            && records.iter().all(|record| record.set_token.as_ref() == Some(&spec.set_token));
        ensure!(is_whole, spec.not_whole());
        Ok(records.into_iter().map(|record| record.resource).collect())
    }

    /// Checks a request, without changing anything.
    fn prepare(
        &self,
        spec: &ResourceSpec,
        id: String,
        set_token: Option<&ClientToken>,
    ) -> Result<NewResource> {
        let (source, zone, retain) = match &spec.desired {
            DesiredResource::Volume(volume) => {
                if let Some(key) = volume.parameters.keys().next() {
                    return Err(invalid(format!("the StorageClass parameter {key} is not supported")).into());
                }
                let owner = volume.snapshot_owner.unwrap_or(spec.cluster);
                let source = volume.snapshot_id.as_deref().map(|id| (owner, ResourceKind::Snapshot, id));
                (source, volume.zone.clone(), volume.retain)
            }
            DesiredResource::Snapshot { volume_id, retain } => {
                (Some((spec.cluster, ResourceKind::Volume, volume_id.as_str())), String::new(), *retain)
            }
            DesiredResource::Network => return Err(invalid("a network is not storage".to_owned()).into()),
        };

        if let Some((owner, kind, source)) = source {
            let is_owned = self.read_owned(owner, kind, source)?.is_some();
            ensure!(is_owned, invalid(format!("the cluster has no volume or snapshot {source}")));
        }
        // The ID follows from the token, and two volumes must not share it.
        ensure!(!self.handed_over_dir().join(&id).try_exists()?, CloudError::handed_over(&id));

        let resource = CloudResource {
            kind: spec.desired.kind(),
            id,
            cluster: spec.cluster,
            client_token: spec.client_token.clone(),
            state: ResourceState::Ready,
            message: String::new(),
            created_at: self.clock.now(),
            size_bytes: 0,
            zone,
            attachment: None,
        };
        let record = StorageRecord { resource, retain, set_token: set_token.cloned() };
        Ok(NewResource { record, source: source.map(|(_, _, source)| source.to_owned()) })
    }

    /// Creates all of `resources`, which have one kind and cluster, or none. Their data is from one moment.
    fn create_together(&self, mut resources: Vec<NewResource>) -> Result<Vec<StorageRecord>> {
        let Some(first) = resources.first() else { return Ok(Vec::new()) };
        let _span = tracing::info_span!("create_storage", cluster = %first.record.resource.cluster).entered();
        self.require_room(first.record.resource.kind, resources.len())?;

        let created = self.fill(&resources).and_then(|()| self.commit(&mut resources));
        // A partial copy may have filled the host's disk. Every source is thawed, even if a removal fails.
        if let Err(error) = created {
            let discard = |new: &NewResource| self.discard(&self.dir.join(&new.record.resource.id));
            let outcomes: Vec<Result<()>> = resources.iter().map(discard).collect();
            return outcomes.into_iter().collect::<Result<()>>().and(Err(error));
        }
        Ok(resources.into_iter().map(|new| new.record).collect())
    }

    fn require_room(&self, kind: ResourceKind, new_count: usize) -> Result<()> {
        let (max_count, noun) = if kind == ResourceKind::Volume {
            (MAX_VOLUMES, "volumes")
        } else {
            (MAX_SNAPSHOTS, "snapshots")
        };
        let count = self.records()?.iter().filter(|record| record.resource.kind == kind).count();
        let limit = format!("this provider supports at most {max_count} {noun}");
        ensure!(count + new_count <= max_count, CloudError::Exhausted(limit));
        Ok(())
    }

    /// Creates the data file of each resource, empty or as a copy of that of its source.
    fn fill(&self, resources: &[NewResource]) -> Result<()> {
        let mut copies = Vec::new();
        let mut markers = Vec::new();
        for NewResource { record, source } in resources {
            let dir = self.dir.join(&record.resource.id);
            base_files::ensure_private_dir(&dir)?;
            let target = File::create_new(self.data(&record.resource.id))?;
            match source {
                Some(source) => {
                    copies.push(FileCopy {
                        source: self.data(source),
                        device: self.open_device(source)?,
                        target,
                    });
                    markers.push((dir.join(FROZEN_FILE), source));
                }
                None => target.set_len(MIN_VOLUME_BYTES)?,
            }
        }

        let record_freeze = |index: usize| fs::write(&markers[index].0, markers[index].1);
        let is_from_one_moment = volume_copy::copy(&copies, &record_freeze)?;
        for (marker, _) in &markers {
            base_files::remove_if_present(marker)?;
        }

        // The caller can pause the pod that writes to a raw block device.
        let reason =
            "a raw block volume was written to during the copy, so its pod must be paused or stopped";
        ensure!(is_from_one_moment, CloudError::Unsupported(reason.to_owned()));
        Ok(())
    }

    /// Makes the data of all resources durable, and then writes their records.
    fn commit(&self, resources: &mut [NewResource]) -> Result<()> {
        for NewResource { record, .. } in &mut *resources {
            let data = File::open(self.data(&record.resource.id))?;
            data.sync_all()?;
            record.resource.size_bytes = data.metadata()?.len();
        }
        File::open(&self.dir)?.sync_all()?;

        resources.iter().try_for_each(|new| self.write(&new.record))
    }

    /// Removes the directory of an unfinished creation or deletion, and thaws the volume that was being copied into it.
    pub(super) fn discard(&self, dir: &Path) -> Result<()> {
        if !dir.try_exists()? {
            return Ok(());
        }
        if let Some(source) = base_files::read_text(&dir.join(FROZEN_FILE))?
            && let Some(device) = self.open_device(&source)?
        {
            volume_copy::thaw(&device, dir);
        }
        Ok(fs::remove_dir_all(dir)?)
    }

    /// Opens the volume's loop device, if it has one. A machine may still use it after a detachment has begun.
    fn open_device(&self, id: &str) -> Result<Option<File>> {
        let path = self.loop_device(id)?;
        if path.is_empty() {
            return Ok(None);
        }
        let device = File::open(&path)?;
        Ok((self.loop_device(id)? == path).then_some(device))
    }
}
