//! Finds the roles and bindings with which a restore brings back a deleted namespace.
//!
//! A restore leaves RBAC in its present state. For a deleted namespace, that is the state in which its deletion began.
//! The state at the restore point could have permissions that were revoked in between.

use std::collections::{BTreeMap, BTreeSet};

use base_fair_cpu::pace;
use store_mvcc::{EntryMap, StoreKey, StoredEntry};

use crate::{entries_of, is_live, namespace_of, new_entry, rules};

/// Returns the keys of the namespaces whose deletion has begun between `past` and `current`.
pub fn deleted_namespaces(past: &EntryMap, current: &EntryMap) -> BTreeSet<StoreKey> {
    let deleted = entries_of(past, "namespaces").filter(|namespace| {
        is_live(namespace) && !current.get(&namespace.key).is_some_and(|now| is_live(now))
    });
    deleted.map(|namespace| namespace.key.clone()).collect()
}

/// Follows the backup from the generation of a restore point to its end.
pub struct DeletedNamespaces(BTreeMap<StoreKey, NamespaceRbac>);

#[derive(Default)]
struct NamespaceRbac {
    is_live: bool,
    /// The roles and bindings after the last record.
    entries: EntryMap,
    /// The roles and bindings in the last state in which the namespace was live.
    last_live: EntryMap,
}

impl NamespaceRbac {
    fn set_live(&mut self, is_live: bool) {
        if self.is_live && !is_live {
            self.last_live = self.entries.clone();
        }
        self.is_live = is_live;
    }
}

impl DeletedNamespaces {
    /// Returns `None` if a restore of `past` brings back no namespace.
    pub fn find(past: &EntryMap, current: &EntryMap) -> Option<DeletedNamespaces> {
        let keys = deleted_namespaces(past, current).into_iter();
        let namespaces: BTreeMap<_, _> = keys.map(|key| (key, NamespaceRbac::default())).collect();
        (!namespaces.is_empty()).then_some(DeletedNamespaces(namespaces))
    }

    /// Returns the keys of these namespaces.
    pub fn into_keys(self) -> BTreeSet<StoreKey> {
        self.0.into_keys().collect()
    }

    /// Applies an entry of a generation's snapshot, or a change. `entry` is `None` for a deletion.
    pub fn apply(&mut self, key: &StoreKey, entry: Option<&StoredEntry>) {
        if let Some(namespace) = self.0.get_mut(key) {
            namespace.set_live(entry.is_some_and(is_live));
        } else if let Some(namespace) = rbac_namespace(key).and_then(|namespace| self.0.get_mut(&namespace)) {
            match entry.filter(|entry| is_live(entry)) {
                Some(entry) => {
                    namespace.entries.insert(key.clone(), new_entry(key.clone(), entry.value.clone()))
                }
                None => namespace.entries.remove(key),
            };
        }
    }

    /// Call this after the last record of each generation. The next snapshot also has the changes in a gap of the backup.
    pub fn end_generation(&mut self) {
        for namespace in self.0.values_mut() {
            pace();
            namespace.set_live(false);
            namespace.entries.clear();
        }
    }

    /// Replaces the roles and bindings of these namespaces in `past` with their last versions, and removes those that
    /// were deleted before their namespace.
    pub fn update_rbac(&self, past: &mut EntryMap) {
        past.retain(|key, entry| {
            pace();
            let Some(namespace) = rbac_namespace(key).and_then(|namespace| self.0.get(&namespace)) else {
                return true;
            };
            let Some(last) = namespace.last_live.get(key) else { return false };

            *entry = last.clone();
            true
        });
    }
}

/// Returns the key of the namespace, if `key` is that of a Role or a RoleBinding.
fn rbac_namespace(key: &StoreKey) -> Option<StoreKey> {
    rules::is_rbac(&key.collection).then(|| namespace_of(key))?
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::{applied, cluster, describe, key};
    use crate::{RestoreOptions, parse_document, restore};

    const NAMESPACE: &str = "namespaces b";
    const ROLE: &str = "roles b/x";
    const BINDING: &str = "rolebindings b/x";

    #[test]
    fn a_namespace_returns_with_the_permissions_that_it_had_last() {
        let past = cluster(&[(NAMESPACE, json!({})), (ROLE, json!({"rules": [1, 2]})), (BINDING, json!({}))]);
        let current = cluster(&[]);
        let terminating = json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}});
        let deletion =
            [(NAMESPACE, terminating), (BINDING, Value::Null), (ROLE, Value::Null), (NAMESPACE, Value::Null)];
        let all = "+rolebindings b/x, +roles b/x, +namespaces b";

        // Null stands for a deletion.
        for (change, expected, rules) in [
            (("configmaps b/x", json!({})), all, json!([1, 2])),
            (("rolebindings b/later", json!({})), all, json!([1, 2])),
            ((ROLE, json!({"rules": [1]})), all, json!([1])),
            ((BINDING, Value::Null), "+roles b/x, +namespaces b", json!([1, 2])),
        ] {
            let mut namespaces = DeletedNamespaces::find(&past, &current).unwrap();
            past.iter().for_each(|(key, entry)| namespaces.apply(key, Some(entry)));
            for (location, body) in [&change].into_iter().chain(&deletion) {
                let state =
                    if body.is_null() { EntryMap::new() } else { cluster(&[(*location, body.clone())]) };
                namespaces.apply(&key(location), state.get(&key(location)).map(|entry| &**entry));
            }
            namespaces.end_generation();
            let mut past = past.clone();
            namespaces.update_rbac(&mut past);

            let plan = restore(&current, &past, RestoreOptions::default(), Timestamp::UNIX_EPOCH);
            let role = parse_document(&applied(current.clone(), &plan.ops)[&key(ROLE)]).unwrap();
            assert_eq!(describe(&plan), expected, "{change:?}");
            assert_eq!(role.get("rules"), Some(&rules), "{change:?}");
        }
    }
}
