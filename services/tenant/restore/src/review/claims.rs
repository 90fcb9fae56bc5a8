//! Changes a claim so that it gets another volume, or describes the one that it has.
//!
//! The manifests of the past state must still apply afterward. So a claim records the immutable fields that it cannot keep,
//! such as the name of its volume, and the API server also accepts their original values.

use api_copy::{BIND_COMPLETED, Hold, request_empty_volume, unbind_claim};
use api_machinery::{Document, Quantity};
use serde_json::json;
use store_mvcc::StoreKey;
use uuid::Uuid;

use super::ledger::LedgerIndex;
use super::volumes::{VOLUME_ID, VOLUMES, binding_of, is_cloud};
use super::{Review, copy_field, document_at, documents, str_at};
use crate::entries_of;

const VOLUME_NAME: &str = "spec.volumeName";
const CAPACITY: &str = "spec.capacity.storage";
/// The fields of a claim that have its size, and the progress of an expansion.
const SIZE_FIELDS: [&str; 4] =
    ["status.capacity", "status.allocatedResources", "status.allocatedResourceStatuses", "status.conditions"];

impl Review<'_> {
    /// Turns a desired claim into a new one. It gets a new UID, from which provisioners derive the volume's name.
    pub(super) fn unbind(&mut self, key: &StoreKey) {
        let Some(mut claim) = document_at(&self.desired, key) else { return };
        claim.set("metadata.uid", Uuid::new_v4().to_string());
        claim.set("status", json!({"phase": "Pending"}));
        unbind_claim(&mut claim);
        self.write(key, &claim);
    }

    /// Turns a desired claim into a new one that gets an empty volume.
    pub(super) fn give_empty_volume(&mut self, key: &StoreKey) {
        let volume = document_at(&self.desired, key)
            .and_then(|claim| document_at(self.past, &StoreKey::new(VOLUMES, str_at(&claim, VOLUME_NAME))))
            .unwrap_or_default();
        self.unbind(key);
        let Some(mut claim) = document_at(&self.desired, key) else { return };

        let provisioner_of = |name: &str| {
            let class = self.after_plan(&StoreKey::new("storageclasses", name))?;
            Some(str_at(&class, "provisioner").to_owned())
        };
        request_empty_volume(&mut claim, str_at(&volume, "spec.csi.driver"), provisioner_of);
        self.write(key, &claim);
    }

    /// Returns the object that `key` has once the plan is applied.
    fn after_plan(&self, key: &StoreKey) -> Option<Document> {
        document_at(&self.desired, key)
            .or_else(|| document_at(self.current, key).filter(|_| self.is_undelete()))
    }

    /// Adds or removes the label of a desired claim whose data is gone.
    pub(super) fn set_lost(&mut self, key: &StoreKey, is_lost: bool) {
        let Some(mut claim) = document_at(&self.desired, key) else { return };
        if is_lost {
            Hold::LostVolume.mark(&mut claim);
        } else {
            Hold::LostVolume.unmark(&mut claim);
        }
        self.write(key, &claim);
    }

    /// Returns true if a claim names a volume at present, and the desired claim does not name the same one.
    pub(super) fn switches_volume(&self, key: &StoreKey) -> bool {
        document_at(self.current, key).zip(document_at(&self.desired, key)).is_some_and(
            |(current, desired)| {
                !["", str_at(&desired, VOLUME_NAME)].contains(&str_at(&current, VOLUME_NAME))
                    && (current.uid() != desired.uid() || desired.annotation(BIND_COMPLETED).is_some())
            },
        )
    }

    /// Makes the volumes that have grown since the past state, and their claims, show their real size.
    ///
    /// A claim keeps its past request. The API server refuses a lower one, so manifests with either size still apply.
    pub(super) fn keep_capacities(&mut self, cloud_volumes: &LedgerIndex) {
        let mut claims = self.bound_claims();
        let volumes: Vec<_> = entries_of(&self.desired, VOLUMES).cloned().collect();
        for (key, mut volume) in documents(&volumes) {
            let grown = self.grown_capacity(key, &volume, cloud_volumes).map(|capacity| capacity.to_string());
            if let Some(grown) = grown.as_deref().filter(|grown| *grown != str_at(&volume, CAPACITY)) {
                volume.set(CAPACITY, grown);
                self.write(key, &volume);
            }

            let Some(claim_key) = claims.remove(&binding_of(&volume)) else { continue };
            let Some(before) = document_at(&self.desired, &claim_key) else { continue };
            let current = document_at(self.current, &claim_key).filter(|current| {
                current.uid() == before.uid() && str_at(current, "status.phase") == "Bound"
            });

            let mut claim = before.clone();
            match (current, grown) {
                (Some(current), _) => {
                    SIZE_FIELDS.into_iter().for_each(|path| copy_field(&mut claim, &current, path))
                }
                (None, Some(grown)) => claim.set("status.capacity.storage", grown),
                (None, None) => {}
            }
            if claim != before {
                self.write(&claim_key, &claim);
            }
        }
    }

    /// Returns the present capacity of a desired volume, if it is above the past one.
    fn grown_capacity(
        &self,
        key: &StoreKey,
        volume: &Document,
        cloud_volumes: &LedgerIndex,
    ) -> Option<Quantity> {
        let capacity = |volume: &Document| Quantity::from_json(volume.get(CAPACITY)?).ok();
        let past = capacity(&document_at(self.past, key)?)?;

        // The ledger comes second, because it has a new size before the provider has granted it.
        let present = match document_at(self.current, key).filter(|current| current.uid() == volume.uid()) {
            Some(current) => capacity(&current)?,
            None => {
                let bytes =
                    cloud_volumes.sizes.get(str_at(volume, VOLUME_ID)).filter(|_| is_cloud(volume))?;
                Quantity::parse(&format!("{}Ki", bytes / 1024)).ok()?
            }
        };
        (present > past).then_some(present)
    }
}
