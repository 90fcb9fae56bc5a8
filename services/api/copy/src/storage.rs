//! Keeps a copy from binding or deleting what its source still uses.

use api_machinery::Document;
use serde_json::json;

use crate::claims::BIND_COMPLETED;
use crate::kind::CopyRules;
use crate::marks::{Hold, LOST_VOLUME_ANNOTATION, SHARED_VOLUME_ANNOTATION};
use crate::object::{ANNOTATIONS, api_group, built_in_kind, remove_key, set_key};
use crate::state::is_declared;

/// An object with this annotation keeps its [`DeletionPolicy`], unless `kubectl patch` or `kubectl edit` changes it. The
/// value is `true`. In stock Kubernetes, the admission policies of a load enforce it.
pub const RETAINED_ANNOTATION: &str = "roadstead.dev/retained-by-copy";

const CLAIM_UID: &str = "spec.claimRef.uid";
const MANAGEMENT_POLICIES: &str = "spec.managementPolicies";

/// The UID in the `claimRef` of a reserved volume in a fork. No claim has it.
const RESERVED_IN_STORE: &str = "00000000-0000-0000-0000-000000000000";
/// The same in an export or an import, where the volume is bound once its source has handed it over.
const AWAITING_HANDOVER: &str = "awaiting-handover";

/// The API groups of volume snapshots, group snapshots and buckets.
const STORAGE_GROUPS: [&str; 3] =
    ["snapshot.storage.k8s.io", "groupsnapshot.storage.k8s.io", "objectstorage.k8s.io"];

/// The operators that delete a cloud resource with its object, unless the object has an annotation: the end of their API
/// groups, the annotation and its value. These are AWS Controllers for Kubernetes, and Google's Config Connector.
const RETAINING_ANNOTATIONS: [(&str, &str, &str); 2] = [
    (".services.k8s.aws", "services.k8s.aws/deletion-policy", "retain"),
    (".cnrm.cloud.google.com", "cnrm.cloud.google.com/deletion-policy", "abandon"),
];

/// The field that decides whether deleting an object also deletes the storage or the cloud resource behind it.
#[derive(Debug, Clone, Copy)]
pub struct DeletionPolicy {
    /// The path of the map that has the field.
    pub parent: &'static str,
    /// The name of the field. Unlike a path, it may contain dots.
    pub key: &'static str,
    /// `None` for a list of allowed actions, which retains the resource if it lacks `Delete`.
    pub retaining_value: Option<&'static str>,
}

impl DeletionPolicy {
    /// Returns `None` if `object` is of a kind that has no such field.
    pub fn of(object: &Document) -> Option<DeletionPolicy> {
        let group = api_group(object);
        let has_policy = object.get("spec.deletionPolicy").is_some();
        // A managed resource of Crossplane. Its providers have groups of their own.
        let is_managed = object.get("spec.forProvider").is_some();

        let (parent, key, retaining_value) = if built_in_kind(object) == "PersistentVolume" {
            ("spec", "persistentVolumeReclaimPolicy", Some("Retain"))
        } else if has_policy && STORAGE_GROUPS.contains(&group) {
            ("spec", "deletionPolicy", Some("Retain"))
        } else if has_policy && is_managed {
            ("spec", "deletionPolicy", Some("Orphan"))
        } else if is_managed && object.get(MANAGEMENT_POLICIES).is_some() {
            // The namespaced resources of Crossplane 2 have only this list.
            ("spec", "managementPolicies", None)
        } else {
            let (_, key, value) =
                RETAINING_ANNOTATIONS.into_iter().find(|(suffix, ..)| group.ends_with(suffix))?;
            (ANNOTATIONS, key, Some(value))
        };
        Some(DeletionPolicy { parent, key, retaining_value })
    }

    /// Returns true if deleting `object` leaves the resource behind it.
    pub fn retains(self, object: &Document) -> bool {
        match self.retaining_value {
            Some(value) => object.get(self.parent).is_some_and(|parent| parent[self.key] == value),
            None => !allows_action(object, "Delete"),
        }
    }

    /// Makes `object` retain its resource, even if its manifest is applied again.
    pub fn retain(self, object: &mut Document) {
        if let Some(value) = self.retaining_value {
            set_key(object, self.parent, self.key, value);
        } else {
            let actions = ["Observe", "Create", "Update", "LateInitialize"].into_iter();
            let kept: Vec<&str> = actions.filter(|action| allows_action(object, action)).collect();
            object.set(MANAGEMENT_POLICIES, kept);
        }
        set_key(object, ANNOTATIONS, RETAINED_ANNOTATION, "true");
    }
}

/// Returns true if Crossplane may do this with the cloud resource of `object`. By default, it may do everything.
fn allows_action(object: &Document, action: &str) -> bool {
    object.get(MANAGEMENT_POLICIES).is_none()
        || object.get_array(MANAGEMENT_POLICIES).iter().any(|policy| policy == action || policy == "*")
}

/// Changes `object` so that deleting it leaves the storage or the cloud resource behind it, which the source still uses.
/// Returns true if `object` is of such a kind.
pub fn protect_source(object: &mut Document) -> bool {
    let Some(policy) = DeletionPolicy::of(object) else { return false };
    policy.retain(object);
    true
}

/// Gives a PersistentVolume the policy `Retain`, so that it lasts even if its manifest is applied again. A released volume
/// would otherwise be deleted at once.
pub fn retain_volume(volume: &mut Document) {
    volume.set("spec.persistentVolumeReclaimPolicy", "Retain");
    if is_declared(volume) {
        set_key(volume, ANNOTATIONS, RETAINED_ANNOTATION, "true");
    }
}

/// Makes a PersistentVolume refer to a claim's UID that no claim has, so that nothing binds to it, and labels it.
///
/// Leaving the volume out would be less safe. The next `helm upgrade` would create it again, and its claim would bind to
/// the source's storage.
pub fn reserve_volume(volume: &mut Document, rules: CopyRules) {
    let (uid, placeholder) = match rules.writes_to_store {
        true => (RESERVED_IN_STORE, json!({"namespace": "kube-system", "name": "reserved-by-fork"})),
        false => (AWAITING_HANDOVER, json!({"namespace": "default", "name": AWAITING_HANDOVER})),
    };
    volume.set_default("spec.claimRef", placeholder);
    volume.set(CLAIM_UID, uid);
    if rules.writes_to_store {
        volume.set("status", json!({"phase": "Released"}));
    }

    // The source may be a fork that shares the volume.
    remove_key(volume, ANNOTATIONS, SHARED_VOLUME_ANNOTATION);
    Hold::SharedVolume.mark(volume);
}

/// Returns true for a volume that any kind of copy has reserved.
pub fn is_reserved(volume: &Document) -> bool {
    matches!(volume.get_str(CLAIM_UID), Some(RESERVED_IN_STORE | AWAITING_HANDOVER))
}

/// Returns true for a reserved volume that the user's consent frees. Forks of release 0.2.0 have not labeled theirs. The
/// cloud disks of an export have no label either, and only their handover frees them.
pub(crate) fn can_be_shared(volume: &Document) -> bool {
    let is_labeled = Hold::of(volume) == Some(Hold::SharedVolume);
    volume.get_str(CLAIM_UID) == Some(RESERVED_IN_STORE) || (is_reserved(volume) && is_labeled)
}

/// Returns the namespace and name of the claim that a volume refers to, unless that is the placeholder of a reservation.
pub(crate) fn reserved_claim(volume: &Document) -> Option<(&str, &str)> {
    match volume.get_str("spec.claimRef.name")? {
        "reserved-by-fork" | AWAITING_HANDOVER => None,
        name => Some((volume.get_str("spec.claimRef.namespace").unwrap_or_default(), name)),
    }
}

/// Records the user's consent that the copy uses a volume's storage too. It ends a reservation that the source had.
pub fn share_volume(volume: &mut Document) {
    if is_reserved(volume) {
        let path = if reserved_claim(volume).is_some() { CLAIM_UID } else { "spec.claimRef" };
        volume.remove(path);
    }

    set_key(volume, ANNOTATIONS, SHARED_VOLUME_ANNOTATION, "true");
    Hold::SharedVolume.unmark(volume);
}

/// Unbinds and labels a claim whose volume is reserved or lost. A claim that names its volume gets no other one.
///
/// Through an API, a claim's volume cannot be unnamed later. A claim without one is therefore marked as bound, which makes
/// it `Lost` in any cluster. It gets no volume, and no pod that uses it is scheduled, until the annotation is removed.
pub fn hold_claim(claim: &mut Document, hold: Hold, rules: CopyRules) {
    if rules.writes_to_store || claim.get_str("spec.volumeName").is_some_and(|name| !name.is_empty()) {
        remove_key(claim, ANNOTATIONS, BIND_COMPLETED);
    } else {
        set_key(claim, ANNOTATIONS, BIND_COMPLETED, "yes");
    }

    hold.mark(claim);
    if rules.writes_to_store {
        claim.set("status", json!({"phase": "Pending"}));
    } else {
        // The claim is new, so it can get a volume as it is.
        remove_key(claim, ANNOTATIONS, LOST_VOLUME_ANNOTATION);
    }
}
