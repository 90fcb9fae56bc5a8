//! Whether a volume is what a claim asks for.

use std::collections::BTreeSet;

use api_machinery::Quantity;

use crate::draft::Draft;
use crate::volumes::{REQUESTED, class_of};

/// What a claim asks for, or a volume offers.
pub(super) struct Terms {
    pub class: String,
    pub is_block: bool,
    size: Quantity,
    attributes_class: String,
    access_modes: BTreeSet<String>,
}

impl Terms {
    pub fn of_claim(claim: &Draft<'_>) -> Terms {
        Terms::read(claim, REQUESTED)
    }
    pub fn of_volume(volume: &Draft<'_>) -> Terms {
        Terms::read(volume, "spec.capacity.storage")
    }

    /// Why this offer does not do for what is `asked`, in upstream's words.
    pub fn mismatch(&self, asked: &Terms) -> Option<&'static str> {
        let checks = [
            (self.size >= asked.size, "requested PV is too small"),
            (self.class == asked.class, "storageClassName does not match"),
            (self.attributes_class == asked.attributes_class, "volumeAttributesClassName does not match"),
            (self.is_block == asked.is_block, "incompatible volumeMode"),
            (self.access_modes.is_superset(&asked.access_modes), "incompatible accessMode"),
        ];
        checks.into_iter().find(|(holds, _)| !holds).map(|(_, why)| why)
    }

    /// Orders offers, the least generous first: the others are left for claims that need them.
    pub fn generosity(&self) -> (usize, Quantity) {
        (self.access_modes.len(), self.size)
    }

    fn read(object: &Draft<'_>, size: &str) -> Terms {
        let modes = object.get_array("spec.accessModes").iter();
        Terms {
            class: class_of(object).unwrap_or_default().to_owned(),
            is_block: object.text("spec.volumeMode") == "Block",
            size: object.quantity(size),
            attributes_class: object.text("spec.volumeAttributesClassName").to_owned(),
            access_modes: modes.filter_map(|mode| mode.as_str().map(str::to_owned)).collect(),
        }
    }
}
