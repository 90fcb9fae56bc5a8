//! Controllers of volumes and claims, and the readings they share.
//!
//! In the order of a volume's life: `ephemeral` makes a pod's claims, `binder` finds a claim its volume or asks a
//! provisioner (such as `local_path`) for one, `attach` brings it to a node, `expansion` sees it grow, `protection`
//! keeps it while in use, and `binder` releases it.
//!
//! Not here: in-tree volume plugins and their migration to CSI; choosing a node (the scheduler); mounting (kubelets).

pub(crate) mod attach;
pub(crate) mod binder;
pub(crate) mod ephemeral;
pub(crate) mod expansion;
pub(crate) mod local_path;
pub(crate) mod protection;

use api_machinery::{Document, Object};
use serde_json::{Value, json};

use crate::catalog::res;
use crate::controller::Key;
use crate::draft::Draft;
use crate::references::mentions;
use crate::world::World;

/// On a claim, by the scheduler: where its volume is to be made.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a claim, by the binder: who is to make its volume.
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// On a volume: who made it, and will delete it.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const IS_DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const REQUESTED: &str = "spec.resources.requests.storage";

/// The StorageClass of a claim or a volume. A claim without one takes the default; an empty one is a choice.
fn class_of(object: &Document) -> Option<&str> {
    object
        .annotation("volume.beta.kubernetes.io/storage-class")
        .or_else(|| object.get_str("spec.storageClassName"))
}

/// A volume's `claimRef`.
fn claim_reference(claim: &Document) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace(), "name": claim.name(),
        "uid": claim.uid(), "resourceVersion": claim.resource_version(),
    })
}

/// The claim that a volume's `claimRef` names.
fn claim_of(volume: &Object) -> Option<Key> {
    let reference = volume.field("spec.claimRef").filter(Value::is_object)?;
    let text = |name: &str| reference[name].as_str().unwrap_or_default();
    Some(Key::new(res::CLAIMS, text("namespace"), text("name")))
}

/// The volume of a claim, if both agree that they are bound.
fn bound_volume<'a>(world: &'a World, claim: &Draft<'_>) -> Option<Draft<'a>> {
    let volume = Draft::named(world, res::VOLUMES, claim.text("spec.volumeName"))?;
    (claim.text("status.phase") == "Bound" && volume.text("spec.claimRef.uid") == claim.uid())
        .then_some(volume)
}

/// A volume of a pod that has a claim behind it.
struct ClaimUse {
    claim: Key,
    /// The `volumeClaimTemplate` of a generic ephemeral volume.
    template: Option<Value>,
}

impl ClaimUse {
    fn all(pod: &Object) -> Vec<ClaimUse> {
        if !mentions(pod, "\"claimName\"") && !mentions(pod, "\"volumeClaimTemplate\"") {
            return Vec::new();
        }
        let Some(Value::Array(volumes)) = pod.field("spec.volumes") else { return Vec::new() };
        let read = |volume: &Value| {
            let template = volume["ephemeral"].get("volumeClaimTemplate").cloned();
            let name = match template {
                Some(_) => format!("{}-{}", pod.header.name, volume["name"].as_str()?),
                None => volume["persistentVolumeClaim"]["claimName"].as_str()?.to_owned(),
            };
            Some(ClaimUse { claim: Key::new(res::CLAIMS, pod.header.namespace.as_deref()?, &name), template })
        };
        volumes.iter().filter_map(read).collect()
    }

    /// Whether `claim` is the one meant. An ephemeral volume's must be the pod's own: its name could be anybody's.
    fn means(&self, pod: &Object, claim: &Object) -> bool {
        let is_own = || claim.controller().is_some_and(|owner| owner.uid == pod.header.uid.to_string());
        *self.claim.name == *claim.header.name && (self.template.is_none() || is_own())
    }
}

/// The claims that a pod names.
fn claims_of(pod: &Object) -> Vec<Key> {
    ClaimUse::all(pod).into_iter().map(|used| used.claim).collect()
}
