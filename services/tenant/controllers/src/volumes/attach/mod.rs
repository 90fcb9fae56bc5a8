//! Attaches CSI volumes to the nodes of their pods, and detaches them when it is safe.
//!
//! A VolumeAttachment requests the attachment from the driver's attacher. The Node's `status.volumesAttached`
//! informs the kubelet, which reports possibly mounted volumes in `status.volumesInUse`. The work queue key
//! is a *device*, `kubernetes.io/csi/<driver>^<handle>`, because several PersistentVolumes may refer to the
//! same one. This file collects the observed state of a device, and `plan` decides on the actions.
//!
//! Upstream: `pkg/controller/volume/attachdetach`; the CSI design proposal; KEP-2268 (non-graceful node
//! shutdown).

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::ReconcilePlan;

use super::{ClaimUse, claim_of, claims_of};
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::draft::ObjectDraft;
use crate::references::{ReferenceIndex, body_contains, key_from_field};
use crate::workloads::pods::PodView;
use plan::{CsiDevice, DesiredAttachment};

const CSI_DEVICE_PREFIX: &str = "kubernetes.io/csi/";

/// For each node, the time since which no pod on it needs the device.
type UnusedSince = BTreeMap<Arc<str>, Duration>;

#[derive(Default)]
pub struct AttachDetachController {
    /// Pods by claim.
    pods: ReferenceIndex,
    /// PersistentVolumes by device.
    volumes: ReferenceIndex,
    /// VolumeAttachments by PersistentVolume.
    attachments: ReferenceIndex,
    /// Nodes by the devices that their status lists.
    nodes: ReferenceIndex,
    /// The claims of each pod, the volume of each claim and the device of each volume. With them, an event finds its
    /// devices without parsing other objects.
    targets: HashMap<ObjectKey, Vec<ObjectKey>>,
    /// Attachments that are no longer needed, by device.
    unused_since: BTreeMap<ObjectKey, UnusedSince>,
}

impl Controller for AttachDetachController {
    fn name(&self) -> &'static str {
        "attachdetach-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::PODS, res::CLAIMS, res::VOLUMES, res::NODES, res::ATTACHMENTS, res::CSI_DRIVERS]
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let affected = match change.resource {
            res::PODS => {
                self.record_targets(change, claims_of(change.object));
                self.pods.update(change, claims_of)
            }
            res::CLAIMS => {
                let volume = Vec::from_iter(key_from_field(change.object, "spec.volumeName", res::VOLUMES));
                self.record_targets(change, volume.clone());
                volume
            }
            res::VOLUMES => {
                self.record_targets(change, Vec::from_iter(device_of(change.object)));
                self.volumes.update(change, device_of)
            }
            res::ATTACHMENTS => {
                let source =
                    |item: &Object| key_from_field(item, "spec.source.persistentVolumeName", res::VOLUMES);
                self.attachments.update(change, source)
            }
            res::NODES => {
                let mut affected = self.nodes.update(change, devices_on);
                if self.volumes.targets().next().is_some() {
                    let pods = cache.pods_on(&change.object.header.name);
                    affected.extend(pods.map(|pod| ObjectKey::for_object(res::PODS, pod)));
                }
                affected
            }
            _ => self.volumes.targets().collect(),
        };
        self.enqueue_devices(&affected, enqueue);
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let previous_unused_since = self.unused_since.remove(key).unwrap_or_default();
        let Some(device) = self.observe_device(cache, key) else { return ReconcilePlan::empty() };
        let (plan, unused_since) = device.plan(cache, &previous_unused_since, now.mono);
        if !unused_since.is_empty() {
            self.unused_since.insert(key.clone(), unused_since);
        }
        plan
    }
}

impl AttachDetachController {
    fn record_targets(&mut self, change: &ObjectChange<'_>, targets: Vec<ObjectKey>) {
        let key = ObjectKey::for_object(change.resource, change.object);
        if change.kind == ChangeKind::Deleted || targets.is_empty() {
            self.targets.remove(&key);
        } else {
            self.targets.insert(key, targets);
        }
    }

    /// Enqueues the devices among `keys`, and those to which the pods, claims and volumes among them lead.
    fn enqueue_devices(&self, keys: &[ObjectKey], enqueue: &mut dyn FnMut(ObjectKey)) {
        let mut pending: Vec<&ObjectKey> = keys.iter().rev().collect();
        let mut visited = HashSet::new();
        while let Some(key) = pending.pop() {
            if key.resource == res::ATTACHMENTS {
                enqueue(key.clone());
            } else if let Some(targets) = self.targets.get(key).filter(|_| visited.insert(key)) {
                pending.extend(targets.iter().rev());
            }
        }
    }

    fn observe_device<'a>(&self, cache: &InformerCache, key: &'a ObjectKey) -> Option<CsiDevice<'a>> {
        let (driver, handle) = key.name.strip_prefix(CSI_DEVICE_PREFIX)?.split_once('^')?;
        let needs_attachment = cache
            .get(res::CSI_DRIVERS, "", driver)
            .and_then(|driver| driver.field("spec.attachRequired"))
            .is_none_or(|required| required != false);

        let mut nodes: BTreeMap<Arc<str>, Option<DesiredAttachment>> =
            self.nodes.referrers(key).map(|node| (node.name, None)).collect();
        for volume_key in self.volumes.referrers(key) {
            let attachments = self.attachments.referrers(&volume_key);
            for node in attachments
                .filter_map(|item| key_from_field(cache.get_by_key(&item)?, "spec.nodeName", res::NODES))
            {
                nodes.entry(node.name).or_default();
            }

            let Some(volume) = ObjectDraft::load(cache, &volume_key).filter(|_| needs_attachment) else {
                continue;
            };
            let modes = volume.get_array("spec.accessModes");
            let is_shared = modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
            for (node, pod) in self.pods_using(cache, &volume).unwrap_or_default() {
                let desired =
                    || DesiredAttachment { volume: volume_key.name.clone(), is_shared, pods: Vec::new() };
                nodes.entry(node).or_default().get_or_insert_with(desired).pods.push(pod);
            }
        }
        Some(CsiDevice { name: &key.name, driver, handle, nodes })
    }

    /// Returns the pods that currently need a volume, as (node, pod) pairs.
    fn pods_using(
        &self,
        cache: &InformerCache,
        volume: &ObjectDraft<'_>,
    ) -> Option<Vec<(Arc<str>, ObjectKey)>> {
        let claim_key = claim_of(volume.object)?;
        let claim = ObjectDraft::load(cache, &claim_key).filter(|claim| {
            claim.uid() == volume.text("spec.claimRef.uid") && claim.text("spec.volumeName") == volume.name()
        })?;
        let users = self.pods.referrers(&claim_key).filter_map(|key| {
            let pod = cache.get_by_key(&key).filter(|pod| !PodView::from_object(pod).is_terminated())?;
            let uses = ClaimUse::all(pod).iter().any(|claim_use| claim_use.refers_to(pod, claim.object));
            Some((cache.node_of(pod).filter(|_| uses)?.clone(), key))
        });
        Some(users.collect())
    }
}

fn device_of(volume: &Object) -> Option<ObjectKey> {
    let csi = volume.field("spec.csi")?;
    let name = format!("{CSI_DEVICE_PREFIX}{}^{}", csi["driver"].as_str()?, csi["volumeHandle"].as_str()?);
    Some(ObjectKey::new(res::ATTACHMENTS, "", &name))
}

/// Returns the devices that a Node lists as attached or in use.
fn devices_on(node: &Object) -> Vec<ObjectKey> {
    let Some(status) = body_contains(node, CSI_DEVICE_PREFIX).then(|| node.field("status")).flatten() else {
        return Vec::new();
    };
    let list = |name: &str| status[name].as_array().into_iter().flatten();
    let names = list("volumesAttached").map(|item| &item["name"]).chain(list("volumesInUse"));
    names.filter_map(|name| Some(ObjectKey::new(res::ATTACHMENTS, "", name.as_str()?))).collect()
}
