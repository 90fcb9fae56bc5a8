//! Plans the next binding step for a claim.

use std::cmp::Reverse;

use api_reconcile::ReconcileAction;

use super::matching::VolumeProperties;
use super::volume::enter_phase;
use super::{BIND_COMPLETED, BOUND_BY_CONTROLLER, PersistentVolumeBinder};
use crate::cache::InformerCache;
use crate::catalog::res;
use crate::controller::ObjectKey;
use crate::convert;
use crate::draft::ObjectDraft;
use crate::volumes::{IS_DEFAULT_CLASS, SELECTED_NODE, STORAGE_PROVISIONER, claim_reference, class_of};

/// Maximum number of pod names in one Event.
const MAX_PODS_PER_EVENT: usize = 10;

impl PersistentVolumeBinder {
    pub(super) fn plan_claim(
        &self,
        cache: &InformerCache,
        key: &ObjectKey,
        mut claim: ObjectDraft<'_>,
    ) -> Vec<ReconcileAction> {
        let name = claim.text("spec.volumeName").to_owned();
        let volume = ObjectDraft::load_by_name(cache, res::VOLUMES, &name);
        if claim.annotation(BIND_COMPLETED).is_some() {
            return sync_bound_claim(claim, volume);
        }

        match volume {
            _ if claim.is_deleting() => Vec::new(),
            // The claim has lost its annotation. The scheduler selects no node for it while it is Lost.
            None if claim.text("status.phase") == "Lost" => {
                claim.set("status.phase", "Pending");
                vec![claim.update_status()]
            }
            None if name.is_empty() => self.find_volume(cache, key, claim),
            None => Vec::new(),
            Some(volume) if is_reserved_for(&volume, &claim) => bind(claim, volume),
            Some(volume) if volume.get("spec.claimRef").is_some() => {
                vec![claim.warning_event(
                    "FailedBinding",
                    format!("volume {name:?} already bound to a different claim."),
                )]
            }
            Some(volume) => {
                let message = match VolumeProperties::from_volume(&volume)
                    .mismatch(&VolumeProperties::from_claim(&claim))
                {
                    _ if volume.is_deleting() => format!("the volume is marked for deletion {name:?}"),
                    Some(message) => message.to_owned(),
                    None => return bind(claim, volume),
                };
                vec![claim.warning_event(
                    "VolumeMismatch",
                    format!("Cannot bind to requested volume {name:?}: {message}"),
                )]
            }
        }
    }

    fn find_volume(
        &self,
        cache: &InformerCache,
        key: &ObjectKey,
        mut claim: ObjectDraft<'_>,
    ) -> Vec<ReconcileAction> {
        let requested = VolumeProperties::from_claim(&claim);
        let class = ObjectDraft::load_by_name(cache, res::STORAGE_CLASSES, &requested.class);
        // With delayed binding, the scheduler chooses by reserving a volume or selecting a node.
        let is_delayed =
            class.as_ref().is_some_and(|class| class.text("volumeBindingMode") == "WaitForFirstConsumer");

        let reserved =
            self.volumes.referrers(key).filter_map(|volume| ObjectDraft::load(cache, &volume)).find(
                |volume| {
                    // A reservation takes precedence over the class and the selector.
                    let mut offer = VolumeProperties::from_volume(volume);
                    offer.class.clone_from(&requested.class);
                    is_reserved_for(volume, &claim)
                        && !volume.is_deleting()
                        && offer.mismatch(&requested).is_none()
                },
            );
        if let Some(volume) =
            reserved.or_else(|| if is_delayed { None } else { self.best_match(cache, &claim, &requested) })
        {
            return bind(claim, volume);
        }

        if class_of(&claim).is_none()
            && let Some(default) = default_class(cache)
        {
            claim.set("spec.storageClassName", default);
            return vec![claim.update()];
        }

        vec![match class {
            Some(_) if is_delayed && claim.annotation(SELECTED_NODE).is_none() => {
                self.wait_for_pod(key, &claim)
            }
            Some(class) => request_provisioning(claim, class.text("provisioner")),
            None if requested.class.is_empty() => {
                let message = "no persistent volumes available for this claim and no storage class is set";
                claim.normal_event("FailedBinding", message)
            }
            None => claim.warning_event(
                "ProvisioningFailed",
                format!("storageclass.storage.k8s.io {:?} not found", requested.class),
            ),
        }]
    }

    fn best_match<'a>(
        &self,
        cache: &'a InformerCache,
        claim: &ObjectDraft<'_>,
        requested: &VolumeProperties,
    ) -> Option<ObjectDraft<'a>> {
        let selector = convert::parse_selector(claim.get("spec.selector"));
        let is_selected = |key: &ObjectKey| {
            selector.as_ref().is_none_or(|selector| {
                cache.get_by_key(key).is_some_and(|volume| selector.matches(&volume.header.labels))
            })
        };
        let candidates = self
            .available
            .iter()
            .filter(|(key, offer)| offer.mismatch(requested).is_none() && is_selected(key));
        ObjectDraft::load(cache, candidates.min_by_key(|(_, offer)| offer.best_fit_key())?.0)
    }

    fn wait_for_pod(&self, key: &ObjectKey, claim: &ObjectDraft<'_>) -> ReconcileAction {
        let pods: Vec<_> =
            self.unscheduled.referrers(key).take(MAX_PODS_PER_EVENT).map(|pod| pod.name).collect();
        if pods.is_empty() {
            return claim.normal_event(
                "WaitForFirstConsumer",
                "waiting for first consumer to be created before binding",
            );
        }
        let noun = if pods.len() == 1 { "pod" } else { "pods" };
        claim.normal_event(
            "WaitForPodScheduled",
            format!("waiting for {noun} {} to be scheduled", pods.join(",")),
        )
    }
}

fn is_reserved_for(volume: &ObjectDraft<'_>, claim: &ObjectDraft<'_>) -> bool {
    volume.text("spec.claimRef.namespace") == claim.namespace()
        && volume.text("spec.claimRef.name") == claim.name()
        && ["", claim.uid()].contains(&volume.text("spec.claimRef.uid"))
}

/// Returns the newest StorageClass that is marked as default, the same one that admission chooses.
fn default_class(cache: &InformerCache) -> Option<&str> {
    let defaults = cache.all(res::STORAGE_CLASSES).filter(|class| {
        let annotations = class.field("metadata.annotations").unwrap_or_default();
        [IS_DEFAULT_CLASS, "storageclass.beta.kubernetes.io/is-default-class"]
            .iter()
            .any(|key| annotations[key] == "true")
    });
    defaults.min_by_key(|class| Reverse(class.header.created)).map(|class| &*class.header.name)
}

fn request_provisioning(mut claim: ObjectDraft<'_>, provisioner: &str) -> ReconcileAction {
    if provisioner.starts_with("kubernetes.io/") {
        return claim
            .warning_event("ProvisioningFailed", format!("no volume plugin matched name: {provisioner}"));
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
    claim.normal_event("ExternalProvisioning", message)
}

/// Reconciles a claim that has been bound: repairs the binding, or marks the claim as Lost.
fn sync_bound_claim(mut claim: ObjectDraft<'_>, volume: Option<ObjectDraft<'_>>) -> Vec<ReconcileAction> {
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
    vec![claim.update_status(), claim.warning_event(reason, message)]
}

/// Returns the first of a binding's four writes that has not been made yet.
fn bind(mut claim: ObjectDraft<'_>, mut volume: ObjectDraft<'_>) -> Vec<ReconcileAction> {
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

    let old_status = claim.status().cloned();
    let mut copied_fields = vec![("spec.accessModes", "status.accessModes")];
    // After binding, the resizer owns these two fields, because it knows when the file system has been
    // resized.
    if claim.text("status.phase") != "Bound" {
        copied_fields.push(("spec.capacity", "status.capacity"));
        copied_fields.push(("spec.volumeAttributesClassName", "status.currentVolumeAttributesClassName"));
    }
    for (from, to) in copied_fields {
        if let Some(value) = volume.get(from) {
            claim.set(to, value.clone());
        }
    }

    claim.set("status.phase", "Bound");
    if claim.status() == old_status.as_ref() { Vec::new() } else { vec![claim.update_status()] }
}
