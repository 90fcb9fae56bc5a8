//! Defines how each kind of object is treated in a restore or fork.

use std::sync::Arc;

use api_machinery::Document;
use serde_json::json;
use store_mvcc::{StoreKey, StoredEntry};
use uuid::Uuid;

use crate::{entry_from, parse_document, parse_object};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreClass {
    /// Describes external state or the cluster's identity, so it is never restored.
    KeepCurrent,
    /// A Secret that grants access to the cluster. Deleting it revoked that access.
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
/// would keep an idle cluster's backup busy.
pub fn is_backed_up(collection: &str) -> bool {
    !matches!(collection, "leases" | "_idle")
}

/// Returns true for the backed-up collections whose changes must not wait for a regular flush: the private keys, the
/// cloud ledger and the control plane's other records. No client could write them again after a recovery.
pub fn is_essential(collection: &str) -> bool {
    is_internal(collection) && is_backed_up(collection) && collection != "_nodeports"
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
    let name = &*entry.key.name;
    match &*entry.key.collection {
        "_nodeports" => RestoreClass::Allocation,
        "ipaddresses" if field_is_one_of(entry, "spec.parentRef.resource", &["services"]) => {
            RestoreClass::Allocation
        }
        collection if is_internal(collection) || !is_backed_up(collection) => RestoreClass::KeepCurrent,
        "nodes" | "csinodes" | "volumeattachments" | "csistoragecapacities" | "resourceslices" => {
            RestoreClass::KeepCurrent
        }
        "certificatesigningrequests" | "events" | "podcertificaterequests" | "storageversionmigrations" => {
            RestoreClass::KeepCurrent
        }
        "configmaps" if name.ends_with("/kube-root-ca.crt") || CA_BUNDLES.contains(&name) => {
            RestoreClass::KeepCurrent
        }
        "clustertrustbundles" if name.starts_with("kubernetes.io:kube-apiserver-serving:") => {
            RestoreClass::KeepCurrent
        }
        // A copy of the cluster's settings. An old one would switch the network of all nodes for a moment.
        "configmaps" if name == "kube-system/roadstead-network" => RestoreClass::KeepCurrent,
        "configmaps" if name == TOKEN_TRACKING => RestoreClass::KeepCurrent,
        "secrets" if field_is_one_of(entry, "type", &TOKEN_TYPES) => RestoreClass::Token,
        "roles" | "rolebindings" | "clusterroles" | "clusterrolebindings" => RestoreClass::Rbac,
        "pods" => RestoreClass::Pod,
        _ => RestoreClass::Ordinary,
    }
}

const CA_BUNDLES: [&str; 2] = ["kube-public/cluster-info", "kube-system/extension-apiserver-authentication"];
/// The date of the cluster's creation, which a fork does not inherit.
const TOKEN_TRACKING: &str = "kube-system/kube-apiserver-legacy-service-account-token-tracking";
const TOKEN_TYPES: [&str; 2] = ["bootstrap.kubernetes.io/token", "kubernetes.io/service-account-token"];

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
        RestoreClass::KeepCurrent | RestoreClass::Token | RestoreClass::Allocation => None,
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

/// Adapts `entry` for a fork, which must not claim the source's load balancers or delete its disks. Returns `None` to
/// leave it out. The changes that depend on other objects or on options are in `review::confinement`.
pub(crate) fn entry_for_fork(entry: &Arc<StoredEntry>) -> Option<Arc<StoredEntry>> {
    match &*entry.key.collection {
        "services" | "ingresses" => {
            edited_entry(entry, |object| drop(object.remove("status.loadBalancer.ingress")))
        }
        "persistentvolumes" => edited_entry(entry, |volume| {
            volume.set("spec.persistentVolumeReclaimPolicy", "Retain");
            remove_cloud_finalizer(volume);
        }),
        collection if collection.contains("volumesnapshot") => edited_entry(entry, remove_cloud_finalizer),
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

fn field_is_one_of(entry: &StoredEntry, path: &str, any_of: &[&str]) -> bool {
    let value = parse_object(entry).and_then(|object| object.field(path));
    value.is_some_and(|value| any_of.iter().any(|candidate| value == *candidate))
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
