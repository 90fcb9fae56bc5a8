//! Plans the writes that take a cluster back to an earlier state, or bring back a part of one.
//!
//! [`restore`], [`fork`] and [`undelete`] compare the entries of then with those of now and answer with ordinary
//! puts and deletes. Revisions therefore go on, and watchers see a restore as they see any change. A plan that
//! was applied in part is finished by planning again. What each kind of object gets is in `rules`; start there.
//!
//! Not here: I/O. Where the past comes from is `store/archive`, who applies a plan `fleet/cell`.

mod rules;
#[cfg(test)]
mod tests;
mod undelete;

use std::sync::Arc;

use api_machinery::{Document, Object};
use jiff::Timestamp;
use store_mvcc::{Entries, Entry, Expect, Key, Mark, Memo, Op, Revision, Value};

pub use rules::{is_archived, viewable};
pub use undelete::{UndeleteError, check_undelete, is_live, key_of, undelete};

use rules::Class;

/// What has to be written.
#[derive(Debug, Default)]
pub struct Plan {
    /// Those that free room first, so that a cluster at its quota can apply them in several commands.
    pub ops: Vec<Op>,
    /// By how many bytes of its quota the cluster grows, and by how many keys.
    pub growth_bytes: i64,
    pub growth_keys: i64,
    /// Roles and bindings that were otherwise then, and stay as they are.
    pub rbac_withheld: usize,
}

/// Takes a cluster back to its own `past`. Its roles and bindings go back only `with_rbac`: a right that was
/// taken away must not return because somebody wanted a ConfigMap back.
pub fn restore(current: &Entries, past: &Entries, with_rbac: bool, now: Timestamp) -> Plan {
    let stays = |entry: &Entry| match rules::class(entry) {
        Class::Present | Class::Token => true,
        Class::Rbac => !with_rbac,
        // One that runs is not disturbed. Those with a controller are that one's to replace.
        Class::Pod => past.contains_key(&entry.key) || rules::is_controlled(entry),
        Class::Allocation | Class::Ordinary => false,
    };
    let mut wanted = current.clone();
    wanted.retain(|key, entry| {
        stays(entry) && namespace_of(key).is_none_or(|namespace| past.contains_key(&namespace))
    });
    let mut rbac_withheld = 0;
    for (key, entry) in past {
        if rules::class(entry) == Class::Rbac && !with_rbac {
            rbac_withheld +=
                usize::from(current.get(key).is_none_or(|now| now.value.body != entry.value.body));
        } else if !wanted.contains_key(key) {
            wanted.extend(rules::revived(entry, current.get(key)).map(|entry| (key.clone(), entry)));
        }
    }
    for allocation in allocations(&wanted, now) {
        let held = current.get(&allocation.key).filter(|held| held.value.body == allocation.value.body);
        wanted.insert(allocation.key.clone(), held.cloned().unwrap_or(allocation));
    }
    Plan { rbac_withheld, ..difference(current, &wanted) }
}

/// Fills a new cluster from another one's `past`, without anything that would act on the other's behalf.
pub fn fork(current: &Entries, past: &Entries, now: Timestamp) -> Plan {
    let detached = past.values().filter_map(rules::detached).map(|entry| (entry.key.clone(), entry));
    restore(current, &detached.collect(), true, now)
}

/// The writes that make `current` into `wanted`.
fn difference(current: &Entries, wanted: &Entries) -> Plan {
    let cost = |entry: Option<&Arc<Entry>>| entry.map_or(0, |entry| entry.cost().cast_signed());
    let mut plan = Plan { growth_keys: wanted.len() as i64 - current.len() as i64, ..Plan::default() };
    let mut growing = Vec::new();
    for key in current.keys().filter(|key| !wanted.contains_key(key)).chain(wanted.keys()) {
        let (before, after) = (current.get(key), wanted.get(key));
        // Clients go on writing. Their changes are overwritten, but where that would undo a revocation or
        // give an address to two Services, the plan is to be made again.
        let expect = match before {
            None => Expect::Absent,
            Some(entry) if rules::is_guarded(key) => Expect::At(entry.modified),
            Some(_) => Expect::Any,
        };
        // Volumes are written right after claims: one that is back before its claim would be released and deleted.
        let is_storage =
            after.is_some() && matches!(&*key.collection, "persistentvolumeclaims" | "persistentvolumes");
        let key = key.clone();
        let op = match after {
            None => Op::Delete { key, expect },
            Some(after) if before.is_some_and(|before| before.value == after.value) => continue,
            Some(after) => {
                let (expires_at_ms, shared) = (after.expires_at_ms, after.shared);
                Op::Put { key, value: after.value.clone(), expect, expires_at_ms, shared }
            }
        };
        let growth_bytes = cost(after) - cost(before);
        plan.growth_bytes += growth_bytes;
        if growth_bytes > 0 || is_storage { growing.push(op) } else { plan.ops.push(op) }
    }
    plan.ops.append(&mut growing);
    plan
}

/// The addresses and node ports of the Services among `entries`. They are derived, not copied: a Service's
/// resourceVersion is a revision at which it exists and they do not yet.
fn allocations(entries: &Entries, now: Timestamp) -> Vec<Arc<Entry>> {
    let services = entries.values().filter(|entry| &*entry.key.collection == "services");
    let services = services.filter_map(|entry| document(entry));
    let held = services.flat_map(|service| tenant_registry::service_allocations(&service, now));
    held.map(|(key, value)| unwritten(key, value)).collect()
}

/// The key of the Namespace that `key` is in.
fn namespace_of(key: &Key) -> Option<Key> {
    let (namespace, _) = key.name.split_once('/').filter(|_| !key.collection.starts_with('_'))?;
    Some(Key::new("namespaces", namespace))
}

/// `None` for internal entries, which are no objects.
fn object(entry: &Entry) -> Option<Object> {
    Object::from_stored(entry.value.body.clone(), &entry.value.stamp, entry.modified.0).ok()
}

fn document(entry: &Entry) -> Option<Document> {
    let object = object(entry)?;
    let mut document = object.to_document().ok()?;
    document.set("apiVersion", &*object.header.api_version);
    Some(document)
}

fn unwritten(key: Key, value: Value) -> Arc<Entry> {
    Arc::new(Entry {
        key,
        value,
        created: Revision(0),
        modified: Revision(0),
        expires_at_ms: None,
        shared: false,
        memo: Memo::default(),
        mark: Mark::default(),
    })
}
