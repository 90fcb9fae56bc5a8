//! What becomes of each kind of object when its cluster goes back in time, or is copied.

use std::sync::Arc;

use api_machinery::Document;
use serde_json::json;
use store_mvcc::{Entry, Key, Value};
use uuid::Uuid;

use crate::{document, object, unwritten};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Describes the world outside the store, or the cluster's identity; neither goes back in time.
    Present,
    /// A Secret that lets somebody into the cluster. Deleting it was a revocation.
    Token,
    Rbac,
    Pod,
    /// An address or node port that is held for a Service.
    Allocation,
    Ordinary,
}

/// Whether a collection goes into the archive. Internal ones do not, so private keys stay in the cluster's own
/// group. Nor do Leases: an old one is of no use, and heartbeats would keep an idle cluster's archive busy.
pub fn is_archived(collection: &str) -> bool {
    !collection.starts_with('_') && collection != "leases"
}

/// Whether a read-only view of the past has `entry`: what an aggregated API server held then is not known.
pub fn viewable(entry: &Entry) -> bool {
    !is_aggregated(entry)
}

pub(crate) fn class(entry: &Entry) -> Class {
    let name = &*entry.key.name;
    match &*entry.key.collection {
        "_nodeports" => Class::Allocation,
        "ipaddresses" if is(entry, "spec.parentRef.resource", &["services"]) => Class::Allocation,
        collection if !is_archived(collection) => Class::Present,
        "nodes" | "csinodes" | "volumeattachments" | "csistoragecapacities" | "resourceslices" => {
            Class::Present
        }
        "certificatesigningrequests" | "events" => Class::Present,
        "configmaps" if name.ends_with("/kube-root-ca.crt") || CA_BUNDLES.contains(&name) => Class::Present,
        "secrets" if is(entry, "type", &TOKEN_TYPES) => Class::Token,
        "roles" | "rolebindings" | "clusterroles" | "clusterrolebindings" => Class::Rbac,
        "pods" => Class::Pod,
        _ => Class::Ordinary,
    }
}

const CA_BUNDLES: [&str; 2] = ["kube-public/cluster-info", "kube-system/extension-apiserver-authentication"];
const TOKEN_TYPES: [&str; 2] = ["bootstrap.kubernetes.io/token", "kubernetes.io/service-account-token"];

/// Whether a write to `key` is only right for the entry that it was planned against.
pub(crate) fn is_guarded(key: &Key) -> bool {
    matches!(&*key.collection, "serviceaccounts" | "secrets" | "services" | "ipaddresses" | "_nodeports")
}

/// What is written for `past` where `current` is now; `None` if it does not come back.
///
/// Objects keep their uid, which owner references and claims name. But tokens are bound to the uids of
/// ServiceAccounts, Secrets and Pods, and ended with them: those come back with a new one.
pub(crate) fn revived(past: &Arc<Entry>, current: Option<&Arc<Entry>>) -> Option<Arc<Entry>> {
    let uid = || {
        let current = current.and_then(|entry| object(entry));
        current.map_or_else(Uuid::new_v4, |object| object.header.uid).to_string()
    };
    match class(past) {
        Class::Present | Class::Token | Class::Allocation => None,
        Class::Pod if is_controlled(past) || !crate::is_live(past) => None,
        Class::Pod => edited(past, |pod| {
            pod.set("metadata.uid", uid());
            pod.remove("spec.nodeName");
            // One that had finished does not run a second time.
            if !matches!(pod.get_str("status.phase"), Some("Succeeded" | "Failed")) {
                let class = pod.remove("status.qosClass");
                pod.set("status", json!({"phase": "Pending"}));
                class.into_iter().for_each(|class| pod.set("status.qosClass", class));
            }
        }),
        Class::Ordinary if matches!(&*past.key.collection, "serviceaccounts" | "secrets") => {
            edited(past, |object| {
                object.set("metadata.uid", uid());
                // Tokens end when the deletion begins, however long a finalizer holds it up.
                let deleting =
                    current.and_then(|entry| document(entry)?.remove("metadata.deletionTimestamp"));
                if deleting.is_some() && !object.is_deleting() {
                    object.set("metadata.uid", Uuid::new_v4().to_string());
                }
            })
        }
        Class::Rbac | Class::Ordinary => Some(past.clone()),
    }
}

/// `entry` for a fork, which must not call the source's webhooks, claim its balancers or delete its disks.
pub(crate) fn detached(entry: &Arc<Entry>) -> Option<Arc<Entry>> {
    match &*entry.key.collection {
        "mutatingwebhookconfigurations" | "validatingwebhookconfigurations" => None,
        _ if is_aggregated(entry) => None,
        "customresourcedefinitions" => edited(entry, |definition| {
            // Conversion then fails and says why. Without a webhook it would succeed, and be wrong.
            if definition.remove("spec.conversion.webhook.clientConfig.url").is_some() {
                let nobody =
                    json!({"namespace": "kube-system", "name": "webhook-removed-by-fork", "port": 443});
                definition.set("spec.conversion.webhook.clientConfig.service", nobody);
            }
        }),
        "services" | "ingresses" => {
            edited(entry, |object| drop(object.remove("status.loadBalancer.ingress")))
        }
        "persistentvolumes" => {
            edited(entry, |volume| volume.set("spec.persistentVolumeReclaimPolicy", "Retain"))
        }
        _ => Some(entry.clone()),
    }
}

pub(crate) fn is_controlled(entry: &Entry) -> bool {
    object(entry).is_some_and(|object| object.controller().is_some())
}

fn is_aggregated(entry: &Entry) -> bool {
    &*entry.key.collection == "apiservices"
        && object(entry).and_then(|one| one.field("spec.service.name")).is_some()
}

fn is(entry: &Entry, path: &str, any_of: &[&str]) -> bool {
    let found = object(entry).and_then(|object| object.field(path));
    found.is_some_and(|found| any_of.iter().any(|one| found == *one))
}

fn edited(entry: &Arc<Entry>, edit: impl FnOnce(&mut Document)) -> Option<Arc<Entry>> {
    let before = document(entry)?;
    let mut after = before.clone();
    edit(&mut after);
    if after == before {
        return Some(entry.clone());
    }
    let (body, stamp) = after.to_stored();
    Some(unwritten(entry.key.clone(), Value { body, stamp: stamp.encode() }))
}
