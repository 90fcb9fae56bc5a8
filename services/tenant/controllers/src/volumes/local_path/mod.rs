//! The built-in provisioner, which backs a claim with a directory on the node of its first pod.
//!
//! It follows the external provisioner protocol, so the binder and the scheduler have no special code for it.
//! The volume is a `hostPath` that the kubelet creates on first mount, and `reclaim` requests its removal.
//! `cluster::defaults` creates the StorageClass.
//!
//! Not here: size enforcement, snapshots, clones, block devices.

mod reclaim;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use api_copy::{IGNORE_DATA_SOURCE_ANNOTATION, TAKEN_OVER_ANNOTATION};
use api_machinery::Object;
use api_reconcile::{ReconcileAction, ReconcilePlan};
use serde_json::{Value, json};

use super::{
    IS_DEFAULT_CLASS, PROVISIONED_BY, REQUESTED_STORAGE_PATH, SELECTED_NODE, STORAGE_PROVISIONER, claim_of,
    claim_reference, class_of, expansion,
};
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::draft::{ObjectDraft, create};
use crate::references::{ReferenceIndex, body_contains};

/// The provisioner name, which is also the finalizer on its volumes.
pub(super) const PROVISIONER: &str = "roadstead.dev/local-path";
pub(crate) const STORAGE_CLASS: &str = "local-path";
/// Volume annotation: the node that holds the volume's directory.
const NODE_ANNOTATION: &str = "roadstead.dev/node";
const ROOT: &str = "/var/lib/roadstead/local-path";
const HOSTNAME: &str = "kubernetes.io/hostname";

#[derive(Default)]
pub struct LocalPathProvisioner {
    /// This provisioner's volumes by node.
    volumes_by_node: ReferenceIndex,
    /// This provisioner's volumes by claim.
    volumes_by_claim: ReferenceIndex,
    /// For each volume, when its node was first observed to have failed to remove it.
    failed_at: BTreeMap<ObjectKey, Duration>,
}

impl Controller for LocalPathProvisioner {
    fn name(&self) -> &'static str {
        "local-path-provisioner"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLAIMS, res::VOLUMES, res::STORAGE_CLASSES, res::NODES]
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let key = ObjectKey::for_object(change.resource, change.object);
        match change.resource {
            res::CLAIMS => self.volumes_by_claim.referrers(&key).chain([key]).for_each(enqueue),
            res::STORAGE_CLASSES => {
                let unbound = cache.all(res::CLAIMS).filter(|claim| !body_contains(claim, "\"volumeName\""));
                unbound.for_each(|claim| enqueue(ObjectKey::for_object(res::CLAIMS, claim)));
            }
            res::VOLUMES => {
                self.volumes_by_claim.update(change, |volume| node_of(volume).and_then(|_| claim_of(volume)));
                let nodes = self.volumes_by_node.update(change, node_of);
                if !nodes.is_empty() {
                    nodes.into_iter().chain(claim_of(change.object)).chain([key]).for_each(enqueue);
                }
            }
            _ => {
                let mut versions = change.old.into_iter().chain([change.object]);
                if change.kind == ChangeKind::Deleted
                    || versions.any(|node| body_contains(node, reclaim::REQUEST_PREFIX))
                {
                    self.volumes_by_node.referrers(&key).chain([key]).for_each(enqueue);
                }
            }
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let failed_at = self.failed_at.remove(key).unwrap_or(now.mono);
        let Some(object) = ObjectDraft::load(cache, key) else { return ReconcilePlan::empty() };
        match key.resource {
            res::CLAIMS => plan_claim(cache, object),
            res::NODES => reclaim::prune_requests(cache, &object),
            _ => {
                let plan = reclaim::plan(cache, object, now.mono.saturating_sub(failed_at));
                if plan.requeue_after.is_some() {
                    self.failed_at.insert(key.clone(), failed_at);
                }
                plan
            }
        }
    }
}

/// Returns the node of a volume, or `None` if this provisioner did not create it.
fn node_of(volume: &Object) -> Option<ObjectKey> {
    let annotations =
        volume.field("metadata.annotations").filter(|all| all[PROVISIONED_BY] == PROVISIONER)?;
    Some(ObjectKey::new(res::NODES, "", annotations[NODE_ANNOTATION].as_str()?))
}

fn plan_claim(cache: &InformerCache, claim: ObjectDraft<'_>) -> ReconcilePlan {
    if claim.is_deleting() {
        return ReconcilePlan::empty();
    }
    if !claim.text("spec.volumeName").is_empty() {
        return ReconcilePlan::from_actions(expand(cache, claim).into_iter().flatten().collect());
    }
    ReconcilePlan::from_actions(provision(cache, claim))
}

/// Returns the built-in StorageClass.
pub(crate) fn storage_class(is_default: bool) -> Value {
    json!({
        "metadata": {"name": STORAGE_CLASS, "annotations": {IS_DEFAULT_CLASS: is_default.to_string()}},
        "provisioner": PROVISIONER, "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    })
}

fn provision(cache: &InformerCache, mut claim: ObjectDraft<'_>) -> Vec<ReconcileAction> {
    let name = format!("pvc-{}", claim.uid());
    // Any user who can create claims can set the annotation, so check the class too.
    let class = ObjectDraft::load_by_name(cache, res::STORAGE_CLASSES, class_of(&claim).unwrap_or_default());
    let Some(class) = class.filter(|class| class.text("provisioner") == PROVISIONER) else {
        return Vec::new();
    };
    if claim.annotation(STORAGE_PROVISIONER) != Some(PROVISIONER)
        || claim.annotation(TAKEN_OVER_ANNOTATION).is_some()
        || cache.get(res::VOLUMES, "", &name).is_some()
    {
        return Vec::new();
    }

    let provisioning_failed = |cause: &str| {
        let message = format!("failed to provision volume with StorageClass {:?}: {cause}", class.name());
        vec![claim.warning_event("ProvisioningFailed", message)]
    };
    if let Some(cause) = unsupported_reason(&claim, &class) {
        return provisioning_failed(cause);
    }

    let Some(selected) = claim.annotation(SELECTED_NODE) else { return Vec::new() };
    let Some(node) = cache.get(res::NODES, "", selected) else {
        // Removing the annotation makes the scheduler select another node.
        claim.remove_annotation(SELECTED_NODE);
        return vec![claim.update()];
    };
    let Some(hostname) = node.header.labels.get(HOSTNAME) else {
        return provisioning_failed(&format!("node {selected} has no label {HOSTNAME}"));
    };

    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]});
    let volume = json!({
        "metadata": {
            "name": name, "annotations": {PROVISIONED_BY: PROVISIONER, NODE_ANNOTATION: selected}, "finalizers": [PROVISIONER],
        },
        "spec": {
            "accessModes": claim.get("spec.accessModes"),
            "capacity": {"storage": claim.get(REQUESTED_STORAGE_PATH)},
            "claimRef": claim_reference(&claim),
            "hostPath": {"path": format!("{ROOT}/{name}"), "type": "DirectoryOrCreate"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "persistentVolumeReclaimPolicy": class.get_str("reclaimPolicy").unwrap_or("Delete"),
            "storageClassName": class.name(),
        },
    });

    let success_event =
        claim.normal_event("ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));
    vec![create(cache, res::VOLUMES, volume), success_event]
}

fn unsupported_reason(claim: &ObjectDraft<'_>, class: &ObjectDraft<'_>) -> Option<&'static str> {
    let has_field = |path: &str| claim.get(path).is_some_and(Value::is_object);
    let is_shared = |mode: &Value| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
    let has_source = has_field("spec.dataSource") || has_field("spec.dataSourceRef");
    let checks = [
        (
            class.text("volumeBindingMode") != "WaitForFirstConsumer",
            "volumeBindingMode must be WaitForFirstConsumer",
        ),
        (
            claim.get_array("spec.accessModes").iter().any(is_shared),
            "only ReadWriteOnce and ReadWriteOncePod are supported",
        ),
        (claim.text("spec.volumeMode") == "Block", "volumeMode Block is not supported"),
        (has_field("spec.selector"), "a selector is not supported"),
        (
            has_source && claim.annotation(IGNORE_DATA_SOURCE_ANNOTATION).is_none(),
            "a data source is not supported",
        ),
        (
            !claim.text("spec.volumeAttributesClassName").is_empty(),
            "a VolumeAttributesClass is not supported",
        ),
    ];
    checks.into_iter().find(|(fails, _)| *fails).map(|(_, message)| message)
}

/// Expands a volume. A directory has no size limit, so this only records the new size.
fn expand(cache: &InformerCache, mut claim: ObjectDraft<'_>) -> Option<[ReconcileAction; 3]> {
    let mut volume =
        expansion::volume_to_expand(cache, &claim).filter(|volume| node_of(volume.object).is_some())?;
    let size = claim.quantity(REQUESTED_STORAGE_PATH).to_string();
    volume.set("spec.capacity.storage", size.as_str());
    claim.set("status.capacity.storage", size);
    Some([
        volume.update(),
        claim.update_status(),
        claim.normal_event("VolumeResizeSuccessful", "Resize volume succeeded"),
    ])
}
