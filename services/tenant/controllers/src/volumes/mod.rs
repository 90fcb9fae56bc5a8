//! Controllers for PersistentVolumes and claims, and their shared helpers.
//!
//! In the order of a volume's lifecycle: `ephemeral` creates a pod's claims, `binder` binds a claim to a
//! volume or requests one from a provisioner such as `local_path`, `attach` attaches it to a node,
//! `expansion` handles resizing, `protection` blocks its deletion while in use, and `binder` releases it.
//!
//! Not here: in-tree volume plugins and their migration to CSI; node selection (the scheduler); mounting
//! (kubelets).

pub(crate) mod attach;
pub(crate) mod binder;
pub(crate) mod ephemeral;
pub(crate) mod expansion;
pub(crate) mod local_path;
pub(crate) mod protection;
pub(crate) mod unused;

use api_machinery::{Document, Object};
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::res;
use crate::controller::ObjectKey;
use crate::draft::ObjectDraft;
use crate::references::body_contains;

/// Claim annotation, set by the scheduler: the node for which to provision the volume.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Claim annotation, set by the binder: the provisioner that should create the volume.
const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// Volume annotation: the provisioner that created the volume and will delete it.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const IS_DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const REQUESTED_STORAGE_PATH: &str = "spec.resources.requests.storage";

/// Returns the StorageClass of a claim or volume. For a claim, `None` means the default class and an empty
/// name explicitly means no class.
fn class_of(object: &Document) -> Option<&str> {
    object
        .annotation("volume.beta.kubernetes.io/storage-class")
        .or_else(|| object.get_str("spec.storageClassName"))
}

/// Returns the `claimRef` that binds a volume to `claim`.
fn claim_reference(claim: &Document) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace(), "name": claim.name(),
        "uid": claim.uid(), "resourceVersion": claim.resource_version(),
    })
}

/// Returns the claim in a volume's `claimRef`.
fn claim_of(volume: &Object) -> Option<ObjectKey> {
    let reference = volume.field("spec.claimRef").filter(Value::is_object)?;
    let text = |name: &str| reference[name].as_str().unwrap_or_default();
    Some(ObjectKey::new(res::CLAIMS, text("namespace"), text("name")))
}

/// Returns a claim's volume if both objects record the binding.
fn bound_volume<'a>(cache: &'a InformerCache, claim: &ObjectDraft<'_>) -> Option<ObjectDraft<'a>> {
    let volume = ObjectDraft::load_by_name(cache, res::VOLUMES, claim.text("spec.volumeName"))?;
    (claim.text("status.phase") == "Bound" && volume.text("spec.claimRef.uid") == claim.uid())
        .then_some(volume)
}

/// A pod volume that is backed by a claim.
struct ClaimUse {
    claim: ObjectKey,
    /// The `volumeClaimTemplate` of a generic ephemeral volume.
    template: Option<Value>,
}

impl ClaimUse {
    fn all(pod: &Object) -> Vec<ClaimUse> {
        if !body_contains(pod, "\"claimName\"") && !body_contains(pod, "\"volumeClaimTemplate\"") {
            return Vec::new();
        }
        let Some(Value::Array(volumes)) = pod.field("spec.volumes") else { return Vec::new() };
        let read = |volume: &Value| {
            let template = volume["ephemeral"].get("volumeClaimTemplate").cloned();
            let name = match template {
                Some(_) => format!("{}-{}", pod.header.name, volume["name"].as_str()?),
                None => volume["persistentVolumeClaim"]["claimName"].as_str()?.to_owned(),
            };
            Some(ClaimUse {
                claim: ObjectKey::new(res::CLAIMS, pod.header.namespace.as_deref()?, &name),
                template,
            })
        };
        volumes.iter().filter_map(read).collect()
    }

    /// Returns true if this volume uses `claim`. For an ephemeral volume the pod must own the claim, because
    /// an unrelated claim could have the same name.
    fn refers_to(&self, pod: &Object, claim: &Object) -> bool {
        let is_owned_by_pod =
            || claim.controller().is_some_and(|owner| owner.uid == pod.header.uid.to_string());
        *self.claim.name == *claim.header.name && (self.template.is_none() || is_owned_by_pod())
    }
}

/// Returns the claims that a pod refers to.
fn claims_of(pod: &Object) -> Vec<ObjectKey> {
    ClaimUse::all(pod).into_iter().map(|claim_use| claim_use.claim).collect()
}
