//! Reports a past state that is inside a deletion. The controllers would finish that deletion after the restore.

use std::collections::HashSet;

use api_machinery::ObjectStamp;
use base_fair_cpu::pace;
use uuid::Uuid;

use super::Review;
use crate::parse_object;
use crate::rules::{self, RestoreClass};
use crate::warnings::WarningReason;

impl Review<'_> {
    pub(super) fn check_deletions(&mut self) {
        // An undelete reads the state before the deletion began.
        if self.is_undelete() {
            return;
        }

        // Owners such as nodes are not restored, so the present ones count too.
        let stamps = self.past.values().chain(self.desired.values()).filter_map(|entry| {
            pace();
            ObjectStamp::decode(&entry.value.stamp).ok()
        });
        let uids: HashSet<Uuid> = stamps.map(|stamp| stamp.uid).collect();

        for (key, entry) in self.past {
            let Some(object) = parse_object(entry) else { continue };
            let owners = &object.header.owners;
            let is_missing = |uid: &str| uid.parse().is_ok_and(|uid: Uuid| !uids.contains(&uid));
            let detail = match owners.first() {
                _ if object.header.deleting_since.is_some() => String::new(),
                Some(owner) if owners.iter().all(|owner| is_missing(&owner.uid)) => {
                    format!("with {} {}", owner.kind, owner.name)
                }
                _ => continue,
            };

            // Controllers replace their pods all the time.
            let is_routine = match rules::classify(entry) {
                RestoreClass::KeepCurrent | RestoreClass::Token | RestoreClass::Allocation => true,
                RestoreClass::Pod => object.controller().is_some() && detail.is_empty(),
                RestoreClass::Rbac | RestoreClass::Ordinary => false,
            };
            if !is_routine {
                self.warnings.add_with_detail(WarningReason::DeletionInProgress, key, &detail);
            }
        }
    }
}
