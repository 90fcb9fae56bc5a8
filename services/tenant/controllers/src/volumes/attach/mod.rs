//! Attaches CSI volumes to the nodes of their pods, and detaches them when it is safe.
//!
//! A VolumeAttachment asks the driver's attacher; `status.volumesAttached` of the Node tells the kubelet, which says
//! in `status.volumesInUse` what it may have mounted. The key is a *device*, `kubernetes.io/csi/<driver>^<handle>`,
//! since several PersistentVolumes may name one. This file finds what is known of a device, `plan` decides.
//!
//! Source: the CSI design proposal; KEP-2268 (non-graceful node shutdown).

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::Plan;

use super::{ClaimUse, claim_of, claims_of};
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, Now};
use crate::draft::Draft;
use crate::references::{References, mentions, named_at};
use crate::workloads::pods::PodView;
use crate::world::World;
use plan::{Demand, Device};

const CSI: &str = "kubernetes.io/csi/";

/// By node: since when no pod there needs the device.
type Unwanted = BTreeMap<Arc<str>, Duration>;

#[derive(Default)]
pub struct AttachDetach {
    /// By claim.
    pods: References,
    /// By device.
    volumes: References,
    /// By volume.
    attachments: References,
    /// By the devices that their status lists.
    nodes: References,
    /// By device.
    unwanted: BTreeMap<Key, Unwanted>,
}

impl Controller for AttachDetach {
    fn name(&self) -> &'static str {
        "attachdetach-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::PODS, res::CLAIMS, res::VOLUMES, res::NODES, res::ATTACHMENTS, res::CSI_DRIVERS]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let of_volume = |volume: Key| device_of(world.at(&volume)?);
        let of_claim = |claim: &Object| of_volume(named_at(claim, "spec.volumeName", res::VOLUMES)?);
        let of_claim_at = |claim: Key| of_claim(world.at(&claim)?);
        match change.of {
            res::PODS => {
                self.pods.follow(change, claims_of).into_iter().filter_map(of_claim_at).for_each(wake)
            }
            res::CLAIMS => of_claim(change.object).into_iter().for_each(wake),
            res::VOLUMES => self.volumes.follow(change, device_of).into_iter().for_each(wake),
            res::ATTACHMENTS => {
                let source = |one: &Object| named_at(one, "spec.source.persistentVolumeName", res::VOLUMES);
                self.attachments.follow(change, source).into_iter().filter_map(of_volume).for_each(wake);
            }
            res::NODES => {
                self.nodes.follow(change, devices_on).into_iter().for_each(&mut *wake);
                if self.volumes.targets().next().is_some() {
                    let claims = world.pods_on(&change.object.header.name).flat_map(|pod| claims_of(pod));
                    claims.filter_map(of_claim_at).for_each(wake);
                }
            }
            _ => self.volumes.targets().for_each(wake),
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let before = self.unwanted.remove(key).unwrap_or_default();
        let Some(device) = self.observe(world, key) else { return Plan::nothing() };
        let (plan, unwanted) = device.plan(world, &before, now.mono);
        if !unwanted.is_empty() {
            self.unwanted.insert(key.clone(), unwanted);
        }
        plan
    }
}

impl AttachDetach {
    fn observe<'a>(&self, world: &World, key: &'a Key) -> Option<Device<'a>> {
        let (driver, handle) = key.name.strip_prefix(CSI)?.split_once('^')?;
        let needs_attachment = world
            .get(res::CSI_DRIVERS, "", driver)
            .and_then(|driver| driver.field("spec.attachRequired"))
            .is_none_or(|required| required != false);
        let mut nodes: BTreeMap<Arc<str>, Option<Demand>> =
            self.nodes.to(key).map(|node| (node.name, None)).collect();
        for at in self.volumes.to(key) {
            let attachments = self.attachments.to(&at);
            for node in attachments.filter_map(|one| named_at(world.at(&one)?, "spec.nodeName", res::NODES)) {
                nodes.entry(node.name).or_default();
            }
            let Some(volume) = Draft::at(world, &at).filter(|_| needs_attachment) else { continue };
            let modes = volume.get_array("spec.accessModes");
            let is_shared = modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany");
            for (node, pod) in self.users(world, &volume).unwrap_or_default() {
                let demand = || Demand { volume: at.name.clone(), is_shared, pods: Vec::new() };
                nodes.entry(node).or_default().get_or_insert_with(demand).pods.push(pod);
            }
        }
        Some(Device { name: &key.name, driver, handle, nodes })
    }

    /// The pods that need a volume now, each after its node.
    fn users(&self, world: &World, volume: &Draft<'_>) -> Option<Vec<(Arc<str>, Key)>> {
        let at = claim_of(volume.object)?;
        let claim = Draft::at(world, &at).filter(|claim| {
            claim.uid() == volume.text("spec.claimRef.uid") && claim.text("spec.volumeName") == volume.name()
        })?;
        let users = self.pods.to(&at).filter_map(|key| {
            let pod = world.at(&key).filter(|pod| !PodView::of(pod).is_over())?;
            let uses = ClaimUse::all(pod).iter().any(|used| used.means(pod, claim.object));
            Some((world.node_of(pod).filter(|_| uses)?.clone(), key))
        });
        Some(users.collect())
    }
}

fn device_of(volume: &Object) -> Option<Key> {
    let csi = volume.field("spec.csi")?;
    let name = format!("{CSI}{}^{}", csi["driver"].as_str()?, csi["volumeHandle"].as_str()?);
    Some(Key::new(res::ATTACHMENTS, "", &name))
}

/// What a Node lists as attached or in use.
fn devices_on(node: &Object) -> Vec<Key> {
    let Some(status) = mentions(node, CSI).then(|| node.field("status")).flatten() else { return Vec::new() };
    let list = |name: &str| status[name].as_array().into_iter().flatten();
    let names = list("volumesAttached").map(|one| &one["name"]).chain(list("volumesInUse"));
    names.filter_map(|name| Some(Key::new(res::ATTACHMENTS, "", name.as_str()?))).collect()
}
