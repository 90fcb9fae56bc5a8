//! Checks whether a volume satisfies a claim.

use std::collections::BTreeSet;

use api_machinery::Quantity;

use crate::draft::ObjectDraft;
use crate::volumes::{REQUESTED_STORAGE_PATH, class_of};

/// The properties that a claim requests or a volume provides.
pub(super) struct VolumeProperties {
    pub class: String,
    pub is_block: bool,
    size: Quantity,
    attributes_class: String,
    access_modes: BTreeSet<String>,
}

impl VolumeProperties {
    pub fn from_claim(claim: &ObjectDraft<'_>) -> VolumeProperties {
        VolumeProperties::read(claim, REQUESTED_STORAGE_PATH)
    }
    pub fn from_volume(volume: &ObjectDraft<'_>) -> VolumeProperties {
        VolumeProperties::read(volume, "spec.capacity.storage")
    }

    /// Returns the reason, in upstream's wording, why this volume does not satisfy `requested`. `None` if it
    /// does.
    pub fn mismatch(&self, requested: &VolumeProperties) -> Option<&'static str> {
        let checks = [
            (self.size >= requested.size, "requested PV is too small"),
            (self.class == requested.class, "storageClassName does not match"),
            (self.attributes_class == requested.attributes_class, "volumeAttributesClassName does not match"),
            (self.is_block == requested.is_block, "incompatible volumeMode"),
            (self.access_modes.is_superset(&requested.access_modes), "incompatible accessMode"),
        ];
        checks.into_iter().find(|(passed, _)| !passed).map(|(_, message)| message)
    }

    /// Returns a sort key that prefers fewer access modes and then smaller sizes, which leaves the other
    /// volumes for claims that need them.
    pub fn best_fit_key(&self) -> (usize, Quantity) {
        (self.access_modes.len(), self.size)
    }

    fn read(object: &ObjectDraft<'_>, size_path: &str) -> VolumeProperties {
        let modes = object.get_array("spec.accessModes").iter();
        VolumeProperties {
            class: class_of(object).unwrap_or_default().to_owned(),
            is_block: object.text("spec.volumeMode") == "Block",
            size: object.quantity(size_path),
            attributes_class: object.text("spec.volumeAttributesClassName").to_owned(),
            access_modes: modes.filter_map(|mode| mode.as_str().map(str::to_owned)).collect(),
        }
    }
}
