//! Keeps a plan from deleting storage, and from leaving storage without an object, where it would be billed unseen.

use api_machinery::Document;
use store_mvcc::{EntryMap, StoreKey};

use super::ledger::{LedgerIndex, handed_over_ids};
use super::snapshots::NewVolumes;
use super::volumes::{
    DELETION_POLICY, PROVISIONED_BY, RECLAIM_POLICY, RETAIN, SNAPSHOT_CONTENTS, VOLUME_ID, VOLUMES,
    claim_key_of, is_cloud,
};
use super::{Review, document_at, documents, str_at};
use crate::entries_of;
use crate::warnings::WarningReason;

/// Volume annotation: the ID of the cloud volume, once that has been handed over.
const HANDED_OVER: &str = "disk.roadstead.dev/handed-over";

impl Review<'_> {
    /// Keeps the provisioned volumes that the past state lacks. Those whose claims the restore removes are retained.
    pub(super) fn keep_newer_volumes(&mut self, new_volumes: &mut NewVolumes) {
        for (key, mut volume) in documents(entries_of(self.current, VOLUMES)) {
            let is_provisioned = is_cloud(&volume) || volume.annotation(PROVISIONED_BY).is_some();
            if !is_provisioned || self.desired.contains_key(key) {
                continue;
            }

            // A claim that was waiting for this volume gets it again.
            let was_released = matches!(str_at(&volume, "status.phase"), "Released" | "Failed");
            if was_released || !is_about_to_be_released(&volume, &self.desired) {
                self.keep_current(key);
                continue;
            }

            release(&mut volume);
            self.write(key, &volume);
            self.warnings.add_with_detail(WarningReason::VolumeLeftBehind, key, str_at(&volume, VOLUME_ID));

            // The claim must also stay together with the volume that it returns to.
            let claim = claim_key_of(&volume);
            let restored = document_at(&self.desired, &claim)
                .map(|claim| StoreKey::new(VOLUMES, str_at(&claim, "spec.volumeName")));
            new_volumes.inseparable.push([key.clone(), claim].into_iter().chain(restored).collect());
        }
    }

    /// Leaves out a past volume whose claim gets another one, and whose storage this cluster does not have.
    ///
    /// A cloud volume from a manifest is kept, and stays unbound. Applying the manifest would otherwise create it again,
    /// and a claim could bind to it.
    pub(super) fn abandon_volume(&mut self, key: &StoreKey) {
        let volume = document_at(&self.desired, key).or_else(|| document_at(self.past, key));
        let declared = volume.filter(|volume| is_cloud(volume) && api_copy::is_declared(volume));
        match declared.filter(|_| !self.current.contains_key(key)) {
            Some(mut volume) => {
                release(&mut volume);
                self.write(key, &volume);
            }
            None => self.keep_current(key),
        }
    }

    /// Marks the volumes that have been handed over since the past state. A handover cannot be undone, and an export
    /// releases a volume to its target only if it has the mark.
    pub(super) fn keep_handovers(&mut self) {
        let handed_over = handed_over_ids(self.current);
        for (key, mut volume) in documents(&self.written(VOLUMES)) {
            let id = str_at(&volume, VOLUME_ID).to_owned();
            // The receipt has a limited length, so it may have lost the line.
            let is_marked = document_at(self.current, key)
                .is_some_and(|current| current.annotation(HANDED_OVER) == Some(id.as_str()));
            if is_cloud(&volume) && (is_marked || handed_over.contains(&id)) {
                volume.object_mut("metadata.annotations").insert(HANDED_OVER.to_owned(), id.into());
                volume.set(RECLAIM_POLICY, RETAIN);
                self.write(key, &volume);
            }
        }
    }

    /// Keeps a restore from deleting data that a user has protected or rescued since. The past state may have a
    /// weaker policy, and its claim may have been deleted already.
    pub(super) fn retain_volumes(&mut self, cloud_volumes: &LedgerIndex) {
        for (key, mut volume) in documents(&self.written(VOLUMES)) {
            let is_released = is_about_to_be_released(&volume, &self.desired);
            let is_endangered = match document_at(self.current, key) {
                Some(current) if str_at(&current, RECLAIM_POLICY) == RETAIN => true,
                Some(current) => is_released && !is_about_to_be_released(&current, self.current),
                None => cloud_volumes.sizes.contains_key(str_at(&volume, VOLUME_ID)) && is_released,
            };
            if !is_endangered || str_at(&volume, RECLAIM_POLICY) == RETAIN {
                continue;
            }

            // The manifest of a volume that stays bound may set its policy again.
            if is_released {
                api_copy::retain_volume(&mut volume);
            } else {
                volume.set(RECLAIM_POLICY, RETAIN);
            }
            self.write(key, &volume);
            self.warnings.add(WarningReason::VolumeRetained, key);
        }

        for (key, mut content) in documents(&self.written(SNAPSHOT_CONTENTS)) {
            let current = document_at(self.current, key);
            if current.is_some_and(|current| str_at(&current, DELETION_POLICY) == RETAIN)
                && str_at(&content, DELETION_POLICY) != RETAIN
            {
                content.set(DELETION_POLICY, RETAIN);
                self.write(key, &content);
                self.warnings.add(WarningReason::VolumeRetained, key);
            }
        }
    }
}

fn release(volume: &mut Document) {
    api_copy::retain_volume(volume);
    volume.set("status.phase", "Released");
}

/// Returns true if the claim to which `volume` is bound is missing from `entries`, or is being deleted there.
fn is_about_to_be_released(volume: &Document, entries: &EntryMap) -> bool {
    let Some(uid) = volume.get_str("spec.claimRef.uid") else { return false };
    let namespace = str_at(volume, "spec.claimRef.namespace");

    let claim = document_at(entries, &claim_key_of(volume));
    let namespace = document_at(entries, &StoreKey::new("namespaces", namespace));
    claim.is_none_or(|claim| claim.uid() != uid || claim.is_deleting())
        || namespace.is_some_and(|namespace| namespace.is_deleting())
}
