//! The next step for a claim.

use std::cmp::Reverse;

use api_reconcile::Action;

use super::matching::Terms;
use super::volume::enter_phase;
use super::{BIND_COMPLETED, BOUND_BY_CONTROLLER, Binder};
use crate::catalog::res;
use crate::controller::Key;
use crate::convert;
use crate::draft::Draft;
use crate::volumes::{IS_DEFAULT_CLASS, SELECTED_NODE, STORAGE_PROVISIONER, claim_reference, class_of};
use crate::world::World;

/// Pods that an Event names.
const PODS_NAMED: usize = 10;

impl Binder {
    pub(super) fn plan_claim(&self, world: &World, key: &Key, claim: Draft<'_>) -> Vec<Action> {
        let name = claim.text("spec.volumeName").to_owned();
        let volume = Draft::named(world, res::VOLUMES, &name);
        if claim.annotation(BIND_COMPLETED).is_some() {
            return keep_bound(claim, volume);
        }
        match volume {
            _ if claim.is_deleting() => Vec::new(),
            None if name.is_empty() => self.find_volume(world, key, claim),
            None => Vec::new(),
            Some(volume) if is_reserved_for(&volume, &claim) => bind(claim, volume),
            Some(volume) if volume.get("spec.claimRef").is_some() => {
                vec![
                    claim.warning(
                        "FailedBinding",
                        format!("volume {name:?} already bound to a different claim."),
                    ),
                ]
            }
            Some(volume) => {
                let why = match Terms::of_volume(&volume).mismatch(&Terms::of_claim(&claim)) {
                    _ if volume.is_deleting() => format!("the volume is marked for deletion {name:?}"),
                    Some(why) => why.to_owned(),
                    None => return bind(claim, volume),
                };
                vec![
                    claim.warning(
                        "VolumeMismatch",
                        format!("Cannot bind to requested volume {name:?}: {why}"),
                    ),
                ]
            }
        }
    }

    fn find_volume(&self, world: &World, key: &Key, mut claim: Draft<'_>) -> Vec<Action> {
        let asked = Terms::of_claim(&claim);
        let class = Draft::named(world, res::STORAGE_CLASSES, &asked.class);
        // Then the scheduler chooses, by reserving a volume or by selecting a node.
        let is_delayed =
            class.as_ref().is_some_and(|class| class.text("volumeBindingMode") == "WaitForFirstConsumer");
        let reserved = self.volumes.to(key).filter_map(|volume| Draft::at(world, &volume)).find(|volume| {
            // A reservation goes before class and selector.
            let mut offer = Terms::of_volume(volume);
            offer.class.clone_from(&asked.class);
            is_reserved_for(volume, &claim) && !volume.is_deleting() && offer.mismatch(&asked).is_none()
        });
        if let Some(volume) =
            reserved.or_else(|| if is_delayed { None } else { self.best(world, &claim, &asked) })
        {
            return bind(claim, volume);
        }
        if class_of(&claim).is_none()
            && let Some(default) = default_class(world)
        {
            claim.set("spec.storageClassName", default);
            return vec![claim.update()];
        }
        vec![match class {
            Some(_) if is_delayed && claim.annotation(SELECTED_NODE).is_none() => {
                self.wait_for_pod(key, &claim)
            }
            Some(class) => ask_provisioner(claim, class.text("provisioner")),
            None if asked.class.is_empty() => {
                let why = "no persistent volumes available for this claim and no storage class is set";
                claim.normal("FailedBinding", why)
            }
            None => claim.warning(
                "ProvisioningFailed",
                format!("storageclass.storage.k8s.io {:?} not found", asked.class),
            ),
        }]
    }

    fn best<'a>(&self, world: &'a World, claim: &Draft<'_>, asked: &Terms) -> Option<Draft<'a>> {
        let selector = convert::selector(claim.get("spec.selector"));
        let is_selected = |key: &Key| {
            selector
                .as_ref()
                .is_none_or(|selector| world.at(key).is_some_and(|one| selector.matches(&one.header.labels)))
        };
        let fitting =
            self.available.iter().filter(|(key, offer)| offer.mismatch(asked).is_none() && is_selected(key));
        Draft::at(world, fitting.min_by_key(|(_, offer)| offer.generosity())?.0)
    }

    fn wait_for_pod(&self, key: &Key, claim: &Draft<'_>) -> Action {
        let pods: Vec<_> = self.unscheduled.to(key).take(PODS_NAMED).map(|pod| pod.name).collect();
        if pods.is_empty() {
            return claim
                .normal("WaitForFirstConsumer", "waiting for first consumer to be created before binding");
        }
        let noun = if pods.len() == 1 { "pod" } else { "pods" };
        claim.normal("WaitForPodScheduled", format!("waiting for {noun} {} to be scheduled", pods.join(",")))
    }
}

fn is_reserved_for(volume: &Draft<'_>, claim: &Draft<'_>) -> bool {
    volume.text("spec.claimRef.namespace") == claim.namespace()
        && volume.text("spec.claimRef.name") == claim.name()
        && ["", claim.uid()].contains(&volume.text("spec.claimRef.uid"))
}

/// The newest of those that say they are, as admission chooses.
fn default_class(world: &World) -> Option<&str> {
    let defaults = world.all(res::STORAGE_CLASSES).filter(|class| {
        let annotations = class.field("metadata.annotations").unwrap_or_default();
        [IS_DEFAULT_CLASS, "storageclass.beta.kubernetes.io/is-default-class"]
            .iter()
            .any(|key| annotations[key] == "true")
    });
    defaults.min_by_key(|class| Reverse(class.header.created)).map(|class| &*class.header.name)
}

fn ask_provisioner(mut claim: Draft<'_>, provisioner: &str) -> Action {
    if provisioner.starts_with("kubernetes.io/") {
        return claim.warning("ProvisioningFailed", format!("no volume plugin matched name: {provisioner}"));
    }
    if claim.annotation(STORAGE_PROVISIONER) != Some(provisioner) {
        claim.annotate(STORAGE_PROVISIONER, provisioner);
        claim.annotate("volume.beta.kubernetes.io/storage-provisioner", provisioner);
        return claim.update();
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
         system administrator. If volume creation is delayed, please verify that the provisioner is running and \
         correctly registered."
    );
    claim.normal("ExternalProvisioning", message)
}

/// For a claim that has been bound: mends the binding, or says that it is lost.
fn keep_bound(mut claim: Draft<'_>, volume: Option<Draft<'_>>) -> Vec<Action> {
    let (reason, message) = match volume {
        Some(volume) if volume.get("spec.claimRef").is_none() || is_reserved_for(&volume, &claim) => {
            return bind(claim, volume);
        }
        _ if claim.text("status.phase") == "Lost" => return Vec::new(),
        Some(_) => {
            ("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
        }
        None if claim.text("spec.volumeName").is_empty() => {
            ("ClaimLost", "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!")
        }
        None => ("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!"),
    };
    claim.set("status.phase", "Lost");
    for field in ["status.accessModes", "status.capacity", "status.currentVolumeAttributesClassName"] {
        claim.remove(field);
    }
    vec![claim.update_status(), claim.warning(reason, message)]
}

/// The first of a binding's four writes that has not been made.
fn bind(mut claim: Draft<'_>, mut volume: Draft<'_>) -> Vec<Action> {
    if volume.text("spec.claimRef.uid") != claim.uid() {
        if volume.get("spec.claimRef").is_none() {
            volume.annotate(BOUND_BY_CONTROLLER, "yes");
        }
        volume.set("spec.claimRef", claim_reference(&claim));
        return vec![volume.update()];
    }
    if volume.text("status.phase") != "Bound" {
        return enter_phase(volume, "Bound");
    }
    if claim.annotation(BIND_COMPLETED).is_none() {
        if claim.text("spec.volumeName").is_empty() {
            claim.set("spec.volumeName", volume.name());
            claim.annotate(BOUND_BY_CONTROLLER, "yes");
        }
        claim.annotate(BIND_COMPLETED, "yes");
        return vec![claim.update()];
    }
    let before = claim.status().cloned();
    let mut copied = vec![("spec.accessModes", "status.accessModes")];
    // From then on these two are the resizer's, which knows when the file system has followed.
    if claim.text("status.phase") != "Bound" {
        copied.push(("spec.capacity", "status.capacity"));
        copied.push(("spec.volumeAttributesClassName", "status.currentVolumeAttributesClassName"));
    }
    for (from, to) in copied {
        if let Some(value) = volume.get(from) {
            claim.set(to, value.clone());
        }
    }
    claim.set("status.phase", "Bound");
    if claim.status() == before.as_ref() { Vec::new() } else { vec![claim.update_status()] }
}
