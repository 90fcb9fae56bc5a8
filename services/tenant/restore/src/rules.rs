//! Defines how each kind of object is treated in a restore or fork.

use std::sync::Arc;

use api_copy::{is_token_secret, protect_source, renew_token, runtime_state_test};
use api_machinery::Document;
use serde_json::json;
use store_mvcc::{EntryMap, StoreKey, StoredEntry};
use tenant_registry::DECLARED_LEASES;
use uuid::Uuid;

use crate::{built_in_kind, entries_of, entry_from, namespace_of, new_entry, parse_document, parse_object};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreClass {
    /// Describes external state or the cluster's identity, so it is never restored.
    KeepCurrent,
    /// A Secret with a ServiceAccount's token. Deleting it revoked that token, so it comes back with a new one.
    Token,
    Rbac,
    Pod,
    /// An address or node port that is allocated to a Service.
    Allocation,
    Ordinary,
}

/// Returns true if a collection is included in backups. That includes the internal collections, such as the
/// private keys, the quota and the cloud ledger: a restore or fork ignores them, but the recovery of a lost
/// cluster needs them. Leases and the wake time are left out, because old ones are useless and their writes
/// would keep an idle cluster's backup busy. Those of a manifest come back from [`declared_leases`].
pub fn is_backed_up(collection: &str) -> bool {
    !matches!(collection, "leases" | "_idle")
}

/// Returns true for the backed-up collections whose changes must not wait for a regular flush: the private keys, the
/// cloud ledger and the control plane's other records. No client could write them again after a recovery.
pub fn is_essential(collection: &str) -> bool {
    is_internal(collection)
        && is_backed_up(collection)
        && !matches!(collection, "_nodeports" | DECLARED_LEASES)
}

/// Returns the Leases that manifests have declared in a backed-up state, without their holders.
///
/// Release 0.2.0 keeps a record when it deletes the Lease, so a record can outlive its namespace.
pub fn declared_leases(entries: &EntryMap) -> Vec<Arc<StoredEntry>> {
    let records = entries_of(entries, DECLARED_LEASES);
    records
        .map(|record| new_entry(StoreKey::new("leases", record.key.name.clone()), record.value.clone()))
        .filter(|lease| namespace_of(&lease.key).is_some_and(|namespace| entries.contains_key(&namespace)))
        .collect()
}

/// Returns true for the collections that the API does not expose.
pub fn is_internal(collection: &str) -> bool {
    collection.starts_with('_')
}

/// Returns true if a read-only view of the past includes `entry`. Aggregated APIServices are left out,
/// because their past content is unknown, and so are internal entries.
pub fn is_viewable(entry: &StoredEntry) -> bool {
    !is_aggregated(entry) && !is_internal(&entry.key.collection)
}

pub(crate) fn classify(entry: &StoredEntry) -> RestoreClass {
    match &*entry.key.collection {
        "_nodeports" => RestoreClass::Allocation,
        "ipaddresses" if is_runtime_state(entry) => RestoreClass::Allocation,
        collection if is_internal(collection) || !is_backed_up(collection) => RestoreClass::KeepCurrent,
        collection if is_rbac(collection) => RestoreClass::Rbac,
        "pods" => RestoreClass::Pod,
        // No controller of ours generates token Secrets, so each is hand-written, whatever its name.
        "secrets" => match parse_document(entry) {
            Some(secret) if is_token_secret(&secret) => RestoreClass::Token,
            Some(secret) if api_copy::is_runtime_state(&secret) => RestoreClass::KeepCurrent,
            _ => RestoreClass::Ordinary,
        },
        _ if is_runtime_state(entry) => RestoreClass::KeepCurrent,
        _ => RestoreClass::Ordinary,
    }
}

pub(crate) fn is_rbac(collection: &str) -> bool {
    matches!(collection, "roles" | "rolebindings" | "clusterroles" | "clusterrolebindings")
}

fn is_runtime_state(entry: &StoredEntry) -> bool {
    let collection = &*entry.key.collection;
    let group = collection.split_once('/').map_or("", |(group, _)| group);
    let test = runtime_state_test(group, built_in_kind(collection).unwrap_or_default());
    test.is_some_and(|test| parse_document(entry).is_some_and(|object| test(&object)))
}

/// Returns the key of a token Secret's ServiceAccount. The token controller deletes the Secret with it.
pub(crate) fn account_of(entry: &StoredEntry) -> Option<StoreKey> {
    let secret = parse_document(entry).filter(is_token_secret)?;
    let account = secret.annotation("kubernetes.io/service-account.name")?;
    Some(StoreKey::new("serviceaccounts", format!("{}/{account}", secret.namespace())))
}

/// Returns true if a write to `key` is only correct while the entry is unchanged since planning.
pub(crate) fn is_guarded(key: &StoreKey) -> bool {
    matches!(&*key.collection, "serviceaccounts" | "secrets" | "services" | "ipaddresses" | "_nodeports")
}

/// Returns the entry to write when `past` is restored over `current`, or `None` if it is not restored.
///
/// Objects keep their UID, because owner references and claims refer to it. Deleted ServiceAccounts, Secrets
/// and Pods get a new UID, because tokens bound to the old one must stay invalid.
pub(crate) fn restored_entry(
    past: &Arc<StoredEntry>,
    current: Option<&Arc<StoredEntry>>,
) -> Option<Arc<StoredEntry>> {
    let uid = || {
        let current = current.and_then(|entry| parse_object(entry));
        current.map_or_else(Uuid::new_v4, |object| object.header.uid).to_string()
    };

    match classify(past) {
        RestoreClass::KeepCurrent | RestoreClass::Allocation => None,
        RestoreClass::Token if !crate::is_live(past) => None,
        RestoreClass::Token => edited_entry(past, |secret| {
            secret.set("metadata.uid", Uuid::new_v4().to_string());
            renew_token(secret);
        }),
        RestoreClass::Pod if is_controlled(past) || !crate::is_live(past) => None,
        RestoreClass::Pod => edited_entry(past, |pod| {
            pod.set("metadata.uid", uid());
            pod.remove("spec.nodeName");
            // A finished pod must not run again.
            if !matches!(pod.get_str("status.phase"), Some("Succeeded" | "Failed")) {
                let class = pod.remove("status.qosClass");
                pod.set("status", json!({"phase": "Pending"}));
                class.into_iter().for_each(|class| pod.set("status.qosClass", class));
            }
        }),
        RestoreClass::Ordinary if matches!(&*past.key.collection, "serviceaccounts" | "secrets") => {
            edited_entry(past, |object| {
                object.set("metadata.uid", uid());
                // Tokens become invalid when deletion begins, even if a finalizer delays it.
                let deleting =
                    current.and_then(|entry| parse_document(entry)?.remove("metadata.deletionTimestamp"));
                if deleting.is_some() && !object.is_deleting() {
                    object.set("metadata.uid", Uuid::new_v4().to_string());
                }
            })
        }
        RestoreClass::Rbac | RestoreClass::Ordinary => Some(past.clone()),
    }
}

/// Adapts `entry` for a fork, which must not claim the source's load balancers or delete its storage. Returns `None` to
/// leave it out. The changes that depend on other objects or on options are in `review::confinement`.
pub(crate) fn entry_for_fork(entry: &Arc<StoredEntry>) -> Option<Arc<StoredEntry>> {
    match &*entry.key.collection {
        "services" | "ingresses" => {
            edited_entry(entry, |object| drop(object.remove("status.loadBalancer.ingress")))
        }
        collection if collection == "persistentvolumes" || collection.contains('/') => {
            edited_entry(entry, |object| {
                protect_source(object);
                remove_cloud_finalizer(object);
            })
        }
        _ => Some(entry.clone()),
    }
}

/// Removes the finalizer of cloud volumes and snapshots. A fork does not own them, and may never run their controller.
fn remove_cloud_finalizer(object: &mut Document) {
    if let Some(finalizers) = object.get_mut("metadata.finalizers").and_then(|value| value.as_array_mut()) {
        finalizers.retain(|finalizer| finalizer != "disk.roadstead.dev/cleanup");
    }
}

pub(crate) fn is_controlled(entry: &StoredEntry) -> bool {
    parse_object(entry).is_some_and(|object| object.controller().is_some())
}

fn is_aggregated(entry: &StoredEntry) -> bool {
    &*entry.key.collection == "apiservices"
        && parse_object(entry).and_then(|api_service| api_service.field("spec.service.name")).is_some()
}

fn edited_entry(entry: &Arc<StoredEntry>, edit: impl FnOnce(&mut Document)) -> Option<Arc<StoredEntry>> {
    let before = parse_document(entry)?;
    let mut after = before.clone();
    edit(&mut after);
    if after == before {
        return Some(entry.clone());
    }
    Some(entry_from(&entry.key, &after))
}
