//! Releases the locks whose holders do not come back, and removes what an unfinished Helm operation would have removed.

use api_copy::{LEADER_ANNOTATION, ReleasedLock, is_temporary_hook, release_lock};
use base_fair_cpu::pace;
use store_mvcc::StoreKey;
use tenant_registry::DECLARED_LEASES;

use super::{PlanKind, Review, document_at, documents};
use crate::{declared_leases, namespace_of};

/// The collections of a Helm hook's work and of the objects that it needs.
const HOOK_COLLECTIONS: [&str; 10] = [
    "clusterrolebindings",
    "clusterroles",
    "configmaps",
    "jobs",
    "networkpolicies",
    "pods",
    "rolebindings",
    "roles",
    "secrets",
    "serviceaccounts",
];

impl Review<'_> {
    /// With the consent to run Jobs, a hook runs, and needs its objects.
    pub(super) fn leave_out_temporary_hooks(&mut self) {
        if self.options.run_jobs {
            return;
        }

        for collection in HOOK_COLLECTIONS {
            for (key, object) in documents(&self.written(collection)) {
                if is_temporary_hook(&object) && self.covers_namespace_of(key) {
                    self.keep_current(key);
                }
            }
        }
    }

    /// An unfinished Helm revision is released even if the plan would not change it, because its process may have died.
    pub(super) fn release_locks(&mut self) {
        for collection in ["configmaps", "endpoints", "secrets"] {
            for (key, mut object) in documents(&self.desired_entries(collection)) {
                let Some(lock) = release_lock(&mut object) else { continue };

                // The present leader of an election keeps running.
                let current = document_at(self.current, key).unwrap_or_default();
                let leader = current.annotation(LEADER_ANNOTATION);
                if let (ReleasedLock::LeaderElection, Some(leader)) = (lock, leader) {
                    object
                        .object_mut("metadata.annotations")
                        .insert(LEADER_ANNOTATION.to_owned(), leader.into());
                }
                self.write(key, &object);
            }
        }

        self.restore_declared_leases();
    }

    /// Creates the missing Leases of manifests, each with its record. One that exists may have a holder, so it stays.
    fn restore_declared_leases(&mut self) {
        for lease in declared_leases(self.past) {
            pace();
            if self.covers_namespace_of(&lease.key) && !self.current.contains_key(&lease.key) {
                let record = StoreKey::new(DECLARED_LEASES, lease.key.name.clone());
                self.desired.extend(self.past.get(&record).map(|entry| (record.clone(), entry.clone())));
                self.desired.insert(lease.key.clone(), lease);
            }
        }

        for record in self.desired_entries(DECLARED_LEASES) {
            pace();
            if !self.desired.contains_key(&StoreKey::new("leases", record.key.name.clone())) {
                self.desired.remove(&record.key);
            }
        }
    }

    /// Returns false if the plan is an undelete of less than the namespace of `key`.
    fn covers_namespace_of(&self, key: &StoreKey) -> bool {
        match self.kind {
            PlanKind::Undelete(deleted) => {
                namespace_of(key).is_some_and(|namespace| deleted.contains(&namespace))
            }
            PlanKind::Restore | PlanKind::Fork => true,
        }
    }
}
