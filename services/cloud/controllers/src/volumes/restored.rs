//! Provisions the claims that a restore, an undelete or a fork has given the data of a snapshot.
//!
//! `tenant-restore` binds such a claim in advance to the name that its volume will have. No other provisioner, and no
//! earlier release, can therefore give it an empty volume. Its annotations say which data it gets. Anyone who can write
//! a claim can set them, so they count only if the claim's UID was derived from them. No user can choose a UID.
//!
//! The claim's `dataSource` is ignored. It only named the first contents of the earlier volume.
//!
//! A check of the claim's name alone would let a new namespace read the snapshots of an earlier one with that name.

use api_copy::BIND_COMPLETED;
use api_copy::snapshot_source::{
    COPY_OF, FROM_SNAPSHOT, NONCE, PREVIOUS_FS_TYPE, PREVIOUS_POLICY, new_volume_bytes,
};
use api_machinery::Document;
use base_ids::ClusterId;
use cloud_interface::{ClientToken, ResourceKind, VolumeSpec};
use uuid::Uuid;

use super::claims::{FILE_SYSTEMS, FS_TYPE, NewVolume, parameters_of};
use super::objects::{bytes_at, str_at};
use super::resources::{fields_of, resting_spec};
use super::snapshots::require_block_mode;
use super::{JobProgress, JobResult, StorageError, VolumeController, VolumeKey};
use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource};

/// The snapshot from which a claim's volume is filled.
struct SnapshotSource {
    id: String,
    /// `None` if the snapshot is the cluster's own.
    owner: Option<ClusterId>,
    provider: String,
    zone: String,
    size_bytes: u64,
    is_block: bool,
}

/// Returns true if the claim waits for a volume from a snapshot. One that has lost its volume since does not.
pub fn is_being_restored(claim: &Document) -> bool {
    let id = claim.annotation(FROM_SNAPSHOT).or(claim.annotation(COPY_OF));
    let nonce = claim.annotation(NONCE).and_then(|nonce| Uuid::parse_str(nonce).ok());
    let expected_uid = nonce.zip(id).map(|(nonce, id)| Uuid::new_v5(&nonce, id.as_bytes()).to_string());

    expected_uid.as_deref() == Some(claim.uid())
        && str_at(claim, "spec.volumeName").strip_prefix("pvc-") == Some(claim.uid())
        && claim.annotation(BIND_COMPLETED).is_none()
        && !claim.is_deleting()
}

pub(super) fn waits_for_snapshot(claim: &Document, id: &str) -> bool {
    is_being_restored(claim) && claim.annotation(FROM_SNAPSHOT) == Some(id)
}

impl VolumeController {
    /// Creates the volume at once, without waiting for a pod: its zone is given, and the snapshot may not stay.
    pub(super) async fn provision_restored(
        &mut self,
        claim: &Document,
        token: ClientToken,
        entry: Option<LedgerEntry>,
    ) -> JobResult {
        let class = self.class_of(claim).await?.unwrap_or_default();
        let mut parameters = parameters_of(&class);
        parameters.remove(FS_TYPE);
        let fs_type =
            claim.annotation(PREVIOUS_FS_TYPE).filter(|name| FILE_SYSTEMS.contains(name)).unwrap_or("ext4");

        // With an ID, the call creates nothing. Without one, it must never be made without the snapshot.
        let (entry, desired) = match entry {
            Some(entry) if entry.id().is_some() => {
                let desired = resting_spec(&entry);
                (entry, desired)
            }
            intent => {
                let Some(source) = self.source_of(claim)? else { return Ok(JobProgress::Waiting) };
                if source.is_block {
                    require_block_mode(claim)?;
                }

                let size_bytes =
                    new_volume_bytes(source.size_bytes, bytes_at(claim, "spec.resources.requests.storage"));
                let entry = intent.unwrap_or_else(|| LedgerEntry {
                    token,
                    provider: source.provider,
                    resource: LedgerResource::Volume {
                        claim: format!("{}/{}", claim.namespace(), claim.name()),
                        size_bytes,
                        zone: source.zone,
                        retain: claim.annotation(PREVIOUS_POLICY) == Some("Retain"),
                        owner: None,
                        idle_since: None,
                    },
                    phase: LedgerPhase::Intended,
                    created_at: self.context.now(),
                });
                let desired = VolumeSpec {
                    size_bytes,
                    parameters,
                    snapshot_id: Some(source.id),
                    snapshot_owner: source.owner,
                    ..resting_spec(&entry)
                };
                (entry, desired)
            }
        };

        let class_name = match class.name() {
            "" => str_at(claim, "spec.storageClassName"),
            name => name,
        };
        self.create_volume(claim, entry, NewVolume { desired, fs_type, class_name, class: &class }).await
    }

    /// Returns `None` while the source of a fork is taking the snapshot.
    fn source_of(&mut self, claim: &Document) -> Result<Option<SnapshotSource>, StorageError> {
        let name = format!("{}/{}", claim.namespace(), claim.name());
        let unavailable = |reason: &str| {
            let advice = "to start with an empty volume, delete the claim and create it again";
            StorageError::new("SnapshotUnavailable", format!("{reason}; {advice}"))
        };

        if let Some(id) = claim.annotation(FROM_SNAPSHOT) {
            let entry = self.entry_with_id(ResourceKind::Snapshot, id).filter(|entry| !entry.is_deleting());
            let found = entry.as_ref().and_then(|entry| Some((entry, entry.snapshot_origin()?)));
            let Some((entry, origin)) = found.filter(|(_, origin)| origin.claim == name && origin.is_ready)
            else {
                return Err(unavailable("this cluster has no such snapshot of the claim"));
            };
            return Ok(Some(SnapshotSource {
                id: id.to_owned(),
                owner: None,
                provider: entry.provider.clone(),
                zone: origin.zone.clone(),
                size_bytes: fields_of(entry).size_bytes,
                is_block: origin.is_block,
            }));
        }

        let incoming = self.context.desired.borrow().volume_copies.incoming.clone();
        let copy = incoming
            .into_iter()
            .find(|copy| copy.claim == name && Some(&*copy.volume_id) == claim.annotation(COPY_OF));
        let Some(copy) = copy else {
            return Err(unavailable("the fork has not been granted a snapshot of the source's volume"));
        };
        let Some(id) = copy.snapshot_id else {
            let namespace = claim.namespace().to_owned();
            let name = claim.name().to_owned();
            self.claims_without_grant.insert(VolumeKey::Claim {
                namespace,
                name,
                uid: claim.uid().to_owned(),
            });
            return match copy.problem {
                Some(problem) => Err(StorageError::new(
                    "SnapshotFailed",
                    format!("the source's snapshot is retried: {problem}"),
                )),
                None => Ok(None),
            };
        };
        Ok(Some(SnapshotSource {
            id,
            owner: Some(copy.source),
            provider: copy.provider,
            zone: copy.zone,
            size_bytes: copy.size_bytes,
            is_block: copy.is_block,
        }))
    }
}
