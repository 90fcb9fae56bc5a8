//! Finds the claims and snapshots whose data is gone, and gives claims new volumes if the user has agreed.
//!
//! The cloud ledger says exactly which cloud volumes exist. For other volumes there is only their reclaim policy, and a
//! restore removes objects without applying it. Their loss is therefore probable, but not certain, and a claim is never
//! unbound from such a volume while its object exists.
//!
//! Not here: the volumes that a plan must not delete or hide (`retention`).

use std::collections::{BTreeMap, HashSet};

use api_copy::{BIND_COMPLETED, CLOUD_DRIVER, IGNORE_DATA_SOURCE_ANNOTATION};
use api_machinery::Document;
use serde_json::Value;
use store_mvcc::StoreKey;

use super::ledger::LedgerIndex;
use super::snapshots::NewVolumes;
use super::{PlanKind, Review, copy_field, document_at, documents, str_at};
use crate::entries_of;
use crate::warnings::WarningReason;

pub(super) const CLAIMS: &str = "persistentvolumeclaims";
pub(super) const VOLUMES: &str = "persistentvolumes";
const SNAPSHOTS: &str = "snapshot.storage.k8s.io/volumesnapshots";
pub(super) const SNAPSHOT_CONTENTS: &str = "snapshot.storage.k8s.io/volumesnapshotcontents";

/// Volume annotation: the node that holds the directory of a `local-path` volume.
const NODE: &str = "roadstead.dev/node";
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// The path of the provider's ID in a PersistentVolume.
pub(super) const VOLUME_ID: &str = "spec.csi.volumeHandle";
pub(super) const RECLAIM_POLICY: &str = "spec.persistentVolumeReclaimPolicy";
pub(super) const DELETION_POLICY: &str = "spec.deletionPolicy";
pub(super) const RETAIN: &str = "Retain";

const HOST_PATH_TYPE: &str = "spec.hostPath.type";
/// With this type, a node replaces a missing directory with an empty one.
const CREATES_DIRECTORY: &str = "DirectoryOrCreate";
const REQUIRES_DIRECTORY: &str = "Directory";

impl Review<'_> {
    /// Makes ordinary claims of those whose deletion was only waiting for their pods. These pods do not come back, so
    /// the deletion would finish at once, and a StatefulSet would start on a new, empty volume.
    pub(super) fn cancel_deletion_of_used_claims(&mut self) {
        let claims = match self.options.with_volumes {
            true => entries_of(&self.desired, CLAIMS).cloned().collect(),
            false => self.written(CLAIMS),
        };
        let mut deleting: Vec<_> = documents(&claims).filter(|(_, claim)| claim.is_deleting()).collect();
        if deleting.is_empty() {
            return;
        }

        let pods = documents(entries_of(self.past, "pods")).filter(|(_, pod)| !pod.is_deleting());
        let used: HashSet<String> = pods.flat_map(|(_, pod)| crate::claims_of(&pod)).collect();
        deleting.retain(|(key, _)| used.contains(&*key.name));
        for (key, mut claim) in deleting {
            claim.remove("metadata.deletionTimestamp");
            claim.remove("metadata.deletionGracePeriodSeconds");
            self.write(key, &claim);
            self.warnings.add(WarningReason::ClaimDeletionCanceled, key);
        }
    }

    pub(super) fn check_volumes(&mut self) -> NewVolumes {
        let cloud_volumes = LedgerIndex::read(self.current, "volume");
        let fates = self.claim_fates(&cloud_volumes);
        let mut claims = self.bound_claims();
        let mut new_volumes = NewVolumes::default();
        if self.is_fork() {
            self.report_claims_without_data();
        }
        if self.options.with_volumes && !self.is_undelete() {
            self.replace_cloud_volumes(&mut claims, &fates, &cloud_volumes, &mut new_volumes);
        }

        let mut snapshots = self.snapshots_of_deleted_volumes(&fates);
        for (key, volume) in documents(entries_of(self.past, VOLUMES)) {
            let claim = claims.remove(&binding_of(&volume));
            let is_recreated = self.desired.contains_key(key) && !self.current.contains_key(key);
            let is_restored_again = || {
                self.desired.contains_key(key)
                    && document_at(self.current, key).is_some_and(|current| was_lost(&current, &volume))
            };
            if claim.is_none() && !is_recreated && !is_restored_again() {
                continue;
            }

            match (claim, self.loss_of(key, &volume, &cloud_volumes)) {
                (Some(claim), Some(WarningReason::VolumeStateUnknown)) => {
                    self.bind_again(key);
                    self.warnings.add(WarningReason::VolumeStateUnknown, &claim);
                }
                (Some(claim), Some(loss)) => match snapshots.remove(&*claim.name) {
                    Some(_) if self.keep_recreated_claim(&claim) => {
                        self.keep_current(key);
                        self.warnings.add(WarningReason::SnapshotNotUsed, &claim);
                    }
                    Some(Some(planned)) => {
                        self.fill_claim(&claim, &volume, planned, &mut new_volumes);
                        self.abandon_volume(key);
                    }
                    Some(None) => self.handle_loss(&claim, key, WarningReason::VolumeNotFromOneMoment),
                    None => self.handle_loss(&claim, key, loss),
                },
                (Some(claim), None) if self.is_fork() => {
                    self.warnings.add(WarningReason::VolumeShared, &claim)
                }
                (Some(claim), None) if self.switches_volume(&claim) => {
                    self.warnings.add_with_detail(WarningReason::VolumeSwitched, &claim, &key.name);
                }
                (Some(claim), None) => {
                    self.bind_again(key);
                    self.warnings.add(WarningReason::VolumeContentsNotRestored, &claim);
                }
                (None, None | Some(WarningReason::VolumeStateUnknown)) => {}
                // No pod has written to it. Its claim would bind to it, and never get a volume that exists.
                (None, Some(_)) if is_recreated && self.is_about_to_be_bound(&volume) => {
                    self.keep_current(key)
                }
                (None, Some(_)) => {
                    self.set_directory_type(key, REQUIRES_DIRECTORY);
                    if !self.is_fork() {
                        self.warnings.add(WarningReason::UnclaimedVolumeLost, key);
                    }
                }
            }
        }

        // These claims had already lost their volume in the past state.
        for ((volume, _), claim) in claims {
            let volume = StoreKey::new(VOLUMES, volume);
            if self.past.contains_key(&volume) {
                self.handle_loss(&claim, &volume, WarningReason::VolumeTaken);
            } else if self.current.contains_key(&volume) {
                self.keep_current(&volume);
                self.warnings.add(WarningReason::VolumeStateUnknown, &claim);
            } else {
                self.handle_loss(&claim, &volume, WarningReason::VolumeDeleted);
            }
        }

        for claim in self.claims_with_lost_source() {
            self.handle_loss(&claim, &StoreKey::new(VOLUMES, ""), WarningReason::DataSourceLost);
        }

        if matches!(self.kind, PlanKind::Restore) {
            self.keep_newer_volumes(&mut new_volumes);
            self.retain_volumes(&cloud_volumes);
            self.restart_pods_of_changed_claims(&new_volumes);
        }
        self.keep_capacities(&cloud_volumes);
        self.keep_handovers();
        new_volumes
    }

    /// Returns the keys of each written volume and of the claim that is bound to it. A claim without its volume becomes
    /// Lost, and a volume without its claim is released.
    pub(super) fn bindings(&self) -> Vec<Vec<StoreKey>> {
        let mut claims = self.bound_claims();
        documents(&self.written(VOLUMES))
            .filter_map(|(key, volume)| Some(vec![claims.remove(&binding_of(&volume))?, key.clone()]))
            .collect()
    }

    /// Returns the keys of the desired claims that are bound, by the name of their volume and their own UID. The
    /// claim of an ephemeral volume is left out, because it is replaced with its pod.
    pub(super) fn bound_claims(&self) -> BTreeMap<(String, String), StoreKey> {
        let is_bound = |claim: &Document| claim.annotation(BIND_COMPLETED).is_some() && outlives_pods(claim);
        documents(entries_of(&self.desired, CLAIMS))
            .filter(|(_, claim)| is_bound(claim))
            .map(|(key, claim)| {
                ((str_at(&claim, "spec.volumeName").to_owned(), claim.uid().to_owned()), key.clone())
            })
            .collect()
    }

    /// Returns true if a provisioner had created the `past` volume for a desired claim that does not name it yet.
    fn is_about_to_be_bound(&self, past: &Document) -> bool {
        let is_waiting = |claim: Document| {
            claim.uid() == str_at(past, "spec.claimRef.uid") && str_at(&claim, "spec.volumeName").is_empty()
        };
        past.annotation(PROVISIONED_BY).is_some()
            && document_at(&self.desired, &claim_key_of(past)).is_some_and(is_waiting)
    }

    /// Returns the reason why the data of the `past` volume may not be available, or `None` if it is.
    pub(super) fn loss_of(
        &self,
        key: &StoreKey,
        past: &Document,
        cloud_volumes: &LedgerIndex,
    ) -> Option<WarningReason> {
        let node = past.annotation(NODE);
        if self.is_fork() {
            return (is_cloud(past) || node.is_some()).then_some(WarningReason::VolumeNotForked);
        }

        let current = document_at(self.current, key);
        if self.is_undelete() && current.as_ref().is_some_and(|current| has_other_claim(current, past)) {
            return Some(WarningReason::VolumeTaken);
        }
        if is_cloud(past) {
            return match cloud_volumes.exists(str_at(past, VOLUME_ID), str_at(past, "spec.claimRef.uid")) {
                Some(true) => None,
                Some(false) => Some(WarningReason::VolumeDeleted),
                None => Some(WarningReason::VolumeStateUnknown),
            };
        }

        let is_node_gone = node.is_some_and(|node| !self.current.contains_key(&StoreKey::new("nodes", node)));
        let Some(current) = current else {
            return match is_node_gone {
                true => Some(WarningReason::VolumeNodeGone),
                false => is_deleted_with_claim(past).then_some(WarningReason::VolumeProbablyDeleted),
            };
        };

        let is_being_deleted = is_deleted_with_claim(&current)
            && matches!(str_at(&current, "status.phase"), "Released" | "Failed");
        if was_lost(&current, past) || (is_being_deleted && is_directory(past)) {
            return Some(WarningReason::VolumeProbablyDeleted);
        }
        (is_node_gone || is_being_deleted).then_some(WarningReason::VolumeStateUnknown)
    }

    fn handle_loss(&mut self, claim: &StoreKey, volume: &StoreKey, loss: WarningReason) {
        let may_replace = self.options.replace_lost_volumes;
        let is_certain = loss != WarningReason::VolumeProbablyDeleted;
        let is_taken = loss == WarningReason::VolumeTaken;
        if (may_replace || is_certain) && self.keep_recreated_claim(claim) {
            if !is_taken {
                self.keep_current(volume);
            }
            self.warnings.add(WarningReason::ClaimKept, claim);
            return;
        }

        self.warnings.add(loss, claim);
        self.set_lost(claim, !may_replace);
        if !is_certain {
            self.bind_again(volume);
        }

        // A directory stays in use if it exists, so neither answer of the user can lose its data.
        if !may_replace {
            if !is_taken {
                self.set_directory_type(volume, REQUIRES_DIRECTORY);
            }
        } else if is_certain || !self.set_directory_type(volume, CREATES_DIRECTORY) {
            self.give_empty_volume(claim);
            if !is_taken {
                self.abandon_volume(volume);
            }
        }
    }

    /// Returns the claim that has taken the place of the desired one, if there is one.
    fn recreated_claim(&self, key: &StoreKey) -> Option<Document> {
        let current = document_at(self.current, key)?;
        let volume = StoreKey::new(VOLUMES, str_at(&current, "spec.volumeName"));
        let is_other = current.uid() != document_at(&self.desired, key)?.uid();
        (is_other && !current.is_deleting() && !self.past.contains_key(&volume)).then_some(current)
    }

    /// Keeps the [`Self::recreated_claim`] with its volume. Returns false if there is none.
    fn keep_recreated_claim(&mut self, key: &StoreKey) -> bool {
        let (Some(mut current), Some(desired)) = (self.recreated_claim(key), document_at(&self.desired, key))
        else {
            return false;
        };
        let volume = StoreKey::new(VOLUMES, str_at(&current, "spec.volumeName"));

        // Its present owner may not survive the restore, and the garbage collector would then delete the data.
        copy_field(&mut current, &desired, "metadata.ownerReferences");
        self.write(key, &current);
        self.keep_current(&volume);
        true
    }

    /// Makes an undelete bind a volume to its past claim. The volume's provisioner could otherwise delete a released
    /// volume before the binder has seen the claim. A restore writes the past volume anyway.
    fn bind_again(&mut self, key: &StoreKey) {
        let Some(past) = self.past.get(key).filter(|_| self.is_undelete()) else { return };
        let Some(mut current) = document_at(self.current, key) else {
            self.desired.insert(key.clone(), past.clone());
            return;
        };

        copy_field(&mut current, &document_at(self.past, key).unwrap_or_default(), "spec.claimRef");
        current.set("status.phase", "Bound");
        for path in ["status.message", "metadata.deletionTimestamp", "metadata.deletionGracePeriodSeconds"] {
            current.remove(path);
        }
        self.write(key, &current);
    }

    /// Sets the `hostPath` type of a desired volume. Returns false if the volume is not a directory.
    fn set_directory_type(&mut self, key: &StoreKey, path_type: &str) -> bool {
        let Some(mut volume) = document_at(&self.desired, key).filter(is_directory) else { return false };
        volume.set(HOST_PATH_TYPE, path_type);
        self.write(key, &volume);
        true
    }

    /// Reports the VolumeSnapshots that come back without their data. An undelete also restores the contents of the
    /// others, which are not in a namespace.
    pub(super) fn check_snapshots(&mut self) {
        let available = self.available_contents();
        for (key, snapshot) in documents(&self.written(SNAPSHOTS)) {
            if !is_ready(&snapshot) || snapshot.is_deleting() {
                continue;
            }

            let content = content_key_of(&snapshot);
            if !available.contains(&content) {
                self.warnings.add(WarningReason::SnapshotLost, key);
            } else if self.is_undelete() && !self.current.contains_key(&content) {
                self.desired.extend(self.past.get(&content).map(|entry| (content.clone(), entry.clone())));
            }
        }
    }

    /// Returns the keys of the past VolumeSnapshotContents whose data the cluster can use.
    fn available_contents(&self) -> HashSet<StoreKey> {
        let cloud_snapshots = LedgerIndex::read(self.current, "snapshot");
        let has_data = |key: &StoreKey, content: &Document| match str_at(content, "spec.driver") {
            CLOUD_DRIVER => {
                cloud_snapshots.exists(str_at(content, "status.snapshotHandle"), content.uid()) != Some(false)
            }
            _ => {
                self.is_fork()
                    || self.current.contains_key(key)
                    || str_at(content, DELETION_POLICY) != "Delete"
            }
        };
        documents(entries_of(self.past, SNAPSHOT_CONTENTS))
            .filter(|(key, content)| has_data(key, content))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Returns the written claims that have never had a volume, and would wait forever for a snapshot without data.
    fn claims_with_lost_source(&self) -> Vec<StoreKey> {
        let written = self.written(CLAIMS);
        let waiting: Vec<_> = documents(&written)
            .filter_map(|(key, claim)| Some((key, awaited_snapshot(&claim)?, claim.uid().to_owned())))
            .collect();
        if waiting.is_empty() {
            return Vec::new();
        }

        // A claim that has got its volume since then gets it again.
        let provisioned: HashSet<String> =
            documents(entries_of(self.current, VOLUMES)).map(|(_, volume)| binding_of(&volume).1).collect();
        let available = self.available_contents();
        let is_lost = |snapshot: Document| {
            // A snapshot that is still being taken can only become ready in its own cluster.
            let content = content_key_of(&snapshot);
            (is_ready(&snapshot) || (self.is_fork() && self.past.contains_key(&content)))
                && !available.contains(&content)
        };

        let lost = waiting.into_iter().filter(|(_, snapshot, uid)| {
            !provisioned.contains(uid) && document_at(self.past, snapshot).is_some_and(is_lost)
        });
        lost.map(|(key, ..)| key.clone()).collect()
    }
}

fn is_ready(snapshot: &Document) -> bool {
    snapshot.get("status.readyToUse") == Some(&Value::Bool(true))
}

fn content_key_of(snapshot: &Document) -> StoreKey {
    StoreKey::new(SNAPSHOT_CONTENTS, str_at(snapshot, "status.boundVolumeSnapshotContentName"))
}

/// Returns the key of the VolumeSnapshot from which a claim without a volume is to be filled.
fn awaited_snapshot(claim: &Document) -> Option<StoreKey> {
    let is_waiting = str_at(claim, "spec.volumeName").is_empty()
        && str_at(claim, "spec.dataSource.kind") == "VolumeSnapshot"
        && claim.annotation(IGNORE_DATA_SOURCE_ANNOTATION).is_none()
        && outlives_pods(claim);
    let name = str_at(claim, "spec.dataSource.name");
    is_waiting.then(|| StoreKey::new(SNAPSHOTS, format!("{}/{name}", claim.namespace())))
}

/// Returns false for a claim that is being deleted, or is replaced with its pod.
fn outlives_pods(claim: &Document) -> bool {
    !claim.is_deleting() && !claim.owners().iter().any(|owner| owner.kind == "Pod")
}

pub(super) fn is_cloud(volume: &Document) -> bool {
    str_at(volume, "spec.csi.driver") == CLOUD_DRIVER
}

/// Returns a volume's key in [`Review::bound_claims`].
pub(super) fn binding_of(volume: &Document) -> (String, String) {
    (volume.name().to_owned(), str_at(volume, "spec.claimRef.uid").to_owned())
}

/// Returns the key of the claim that a volume refers to.
pub(super) fn claim_key_of(volume: &Document) -> StoreKey {
    let namespace = str_at(volume, "spec.claimRef.namespace");
    StoreKey::new(CLAIMS, format!("{namespace}/{}", str_at(volume, "spec.claimRef.name")))
}

/// Returns true if an earlier plan has found the loss of a directory, and the user has not agreed to an empty one since.
fn was_lost(current: &Document, past: &Document) -> bool {
    str_at(current, HOST_PATH_TYPE) == REQUIRES_DIRECTORY && str_at(past, HOST_PATH_TYPE) == CREATES_DIRECTORY
}

fn is_directory(volume: &Document) -> bool {
    matches!(str_at(volume, HOST_PATH_TYPE), CREATES_DIRECTORY | REQUIRES_DIRECTORY)
}

/// Returns true if a provisioner deletes the volume's data when its claim is deleted.
pub(super) fn is_deleted_with_claim(volume: &Document) -> bool {
    str_at(volume, RECLAIM_POLICY) == "Delete"
        && (volume.get("spec.csi").is_some() || volume.annotation(PROVISIONED_BY).is_some())
}

/// Returns true if the `current` volume is bound to, or reserved for, another claim than the `past` one.
fn has_other_claim(current: &Document, past: &Document) -> bool {
    ["spec.claimRef.namespace", "spec.claimRef.name", "spec.claimRef.uid"]
        .into_iter()
        .any(|path| !["", str_at(past, path)].contains(&str_at(current, path)))
}
