//! The built-in provisioner: a claim becomes a directory on the node of its first pod.
//!
//! It keeps to the protocol of external provisioners, so binder and scheduler know nothing of it. The volume is a
//! `hostPath` that the kubelet makes when it first mounts it; `reclaim` has it removed. The StorageClass is made with
//! the first claim that needs it, so that clusters without claims have no object more.
//!
//! Not here: enforcing sizes, snapshots, clones, block devices.

mod reclaim;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::{Action, Plan};
use serde_json::{Value, json};

use super::{
    IS_DEFAULT_CLASS, PROVISIONED_BY, REQUESTED, SELECTED_NODE, STORAGE_PROVISIONER, claim_of,
    claim_reference, class_of, expansion,
};
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::draft::{Draft, create};
use crate::references::{References, mentions};
use crate::world::World;

/// Also the finalizer of its volumes.
pub(super) const PROVISIONER: &str = "roadstead.dev/local-path";
const CLASS: &str = "local-path";
/// On a volume: the node that has its directory.
const NODE: &str = "roadstead.dev/node";
const ROOT: &str = "/var/lib/roadstead/local-path";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Age of a claim before the class is made for it: the same manifest may bring a class or a volume of its own.
const CLASS_AFTER_SECONDS: i64 = 3;

#[derive(Default)]
pub struct LocalPath {
    /// Its volumes, by node.
    volumes: References,
    /// The same, by claim.
    claimed: References,
    /// By volume: since when its node is seen to have failed to remove it.
    failed_at: BTreeMap<Key, Duration>,
}

impl Controller for LocalPath {
    fn name(&self) -> &'static str {
        "local-path-provisioner"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLAIMS, res::VOLUMES, res::STORAGE_CLASSES, res::NODES]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let key = Key::of(change.of, change.object);
        match change.of {
            res::CLAIMS => self.claimed.to(&key).chain([key]).for_each(wake),
            res::STORAGE_CLASSES => {
                let unbound = world.all(res::CLAIMS).filter(|claim| !mentions(claim, "\"volumeName\""));
                unbound.for_each(|claim| wake(Key::of(res::CLAIMS, claim)));
            }
            res::VOLUMES => {
                self.claimed.follow(change, |volume| node_of(volume).and_then(|_| claim_of(volume)));
                let nodes = self.volumes.follow(change, node_of);
                if !nodes.is_empty() {
                    nodes.into_iter().chain(claim_of(change.object)).chain([key]).for_each(wake);
                }
            }
            _ => {
                let mut versions = change.old.into_iter().chain([change.object]);
                if change.kind == ChangeKind::Gone || versions.any(|node| mentions(node, reclaim::REQUEST)) {
                    self.volumes.to(&key).chain([key]).for_each(wake);
                }
            }
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let failed_at = self.failed_at.remove(key).unwrap_or(now.mono);
        let Some(object) = Draft::at(world, key) else { return Plan::nothing() };
        match key.of {
            res::CLAIMS => plan_claim(world, object, now),
            res::NODES => reclaim::tidy(world, &object),
            _ => {
                let plan = reclaim::plan(world, object, now.mono.saturating_sub(failed_at));
                if plan.again_after.is_some() {
                    self.failed_at.insert(key.clone(), failed_at);
                }
                plan
            }
        }
    }
}

/// The node of a volume that is this provisioner's.
fn node_of(volume: &Object) -> Option<Key> {
    let annotations =
        volume.field("metadata.annotations").filter(|all| all[PROVISIONED_BY] == PROVISIONER)?;
    Some(Key::new(res::NODES, "", annotations[NODE].as_str()?))
}

fn plan_claim(world: &World, claim: Draft<'_>, now: Now) -> Plan {
    if claim.is_deleting() {
        return Plan::nothing();
    }
    if !claim.text("spec.volumeName").is_empty() {
        return Plan::of(expand(world, claim).into_iter().flatten().collect());
    }
    let has_no_class = world.count(res::STORAGE_CLASSES) == 0;
    let needs_class = match class_of(&claim) {
        Some(name) => name == CLASS && world.get(res::STORAGE_CLASSES, "", CLASS).is_none(),
        // Whoever has made a class or a volume manages storage themselves.
        None => has_no_class && world.count(res::VOLUMES) == 0,
    };
    if !needs_class {
        return Plan::of(provision(world, claim));
    }
    let left = CLASS_AFTER_SECONDS - convert::seconds_between(claim.object.header.created, now.wall);
    if left > 0 {
        return Plan::after(Duration::from_secs(left.unsigned_abs()));
    }
    let class = json!({
        "metadata": {"name": CLASS, "annotations": {IS_DEFAULT_CLASS: has_no_class.to_string()}},
        "provisioner": PROVISIONER, "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": true,
    });
    Plan::of(vec![create(world, res::STORAGE_CLASSES, class)])
}

fn provision(world: &World, mut claim: Draft<'_>) -> Vec<Action> {
    let name = format!("pvc-{}", claim.uid());
    // Whoever may make claims can write the annotation, so the class has to agree.
    let class = Draft::named(world, res::STORAGE_CLASSES, class_of(&claim).unwrap_or_default());
    let Some(class) = class.filter(|class| class.text("provisioner") == PROVISIONER) else {
        return Vec::new();
    };
    if claim.annotation(STORAGE_PROVISIONER) != Some(PROVISIONER)
        || world.get(res::VOLUMES, "", &name).is_some()
    {
        return Vec::new();
    }
    let refuse = |why: &str| {
        let message = format!("failed to provision volume with StorageClass {:?}: {why}", class.name());
        vec![claim.warning("ProvisioningFailed", message)]
    };
    if let Some(why) = unsupported(&claim, &class) {
        return refuse(why);
    }
    let Some(selected) = claim.annotation(SELECTED_NODE) else { return Vec::new() };
    let Some(node) = world.get(res::NODES, "", selected) else {
        // This tells the scheduler to choose again.
        claim.remove_annotation(SELECTED_NODE);
        return vec![claim.update()];
    };
    let Some(hostname) = node.header.labels.get(HOSTNAME) else {
        return refuse(&format!("node {selected} has no label {HOSTNAME}"));
    };
    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]});
    let volume = json!({
        "metadata": {
            "name": name, "annotations": {PROVISIONED_BY: PROVISIONER, NODE: selected}, "finalizers": [PROVISIONER],
        },
        "spec": {
            "accessModes": claim.get("spec.accessModes"),
            "capacity": {"storage": claim.get(REQUESTED)},
            "claimRef": claim_reference(&claim),
            "hostPath": {"path": format!("{ROOT}/{name}"), "type": "DirectoryOrCreate"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "persistentVolumeReclaimPolicy": class.get_str("reclaimPolicy").unwrap_or("Delete"),
            "storageClassName": class.name(),
        },
    });
    let done = claim.normal("ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));
    vec![create(world, res::VOLUMES, volume), done]
}

fn unsupported(claim: &Draft<'_>, class: &Draft<'_>) -> Option<&'static str> {
    let has = |path: &str| claim.get(path).is_some_and(Value::is_object);
    let is_shared = |mode: &Value| mode == "ReadWriteMany" || mode == "ReadOnlyMany";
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
        (has("spec.selector"), "a selector is not supported"),
        (has("spec.dataSource") || has("spec.dataSourceRef"), "a data source is not supported"),
        (
            !claim.text("spec.volumeAttributesClassName").is_empty(),
            "a VolumeAttributesClass is not supported",
        ),
    ];
    checks.into_iter().find(|(fails, _)| *fails).map(|(_, why)| why)
}

/// A directory has no size, so growing it is writing the new one down.
fn expand(world: &World, mut claim: Draft<'_>) -> Option<[Action; 3]> {
    let mut volume = expansion::outgrown(world, &claim).filter(|volume| node_of(volume.object).is_some())?;
    let size = claim.quantity(REQUESTED).to_string();
    volume.set("spec.capacity.storage", size.as_str());
    claim.set("status.capacity.storage", size);
    Some([
        volume.update(),
        claim.update_status(),
        claim.normal("VolumeResizeSuccessful", "Resize volume succeeded"),
    ])
}
