//! Gives a claim another volume, and keeps its manifest applicable although most of a claim's spec is immutable.
//!
//! Any user who can write a claim can set these annotations. They can only keep that claim's fields as they are, or make
//! it start empty.

use api_machinery::Document;
use serde_json::{Map, Value};

use crate::marks::Hold;
use crate::object::{ANNOTATIONS, set_key};

/// The first `spec.volumeName` that the claim had. See [`original_fields`].
pub const ORIGINAL_VOLUME_ANNOTATION: &str = "disk.roadstead.dev/original-volume-name";

/// The first values of the fields that [`request_empty_volume`] has changed, as a JSON object.
const ORIGINAL_SPEC_ANNOTATION: &str = "disk.roadstead.dev/original-spec";
const CHANGEABLE_FIELDS: [&str; 4] = ["dataSource", "dataSourceRef", "selector", CLASS];
const CLASS: &str = "storageClassName";

/// A claim with this annotation gets an empty cloud or `local-path` volume, although it has a data source.
/// The value is `true`.
pub const IGNORE_DATA_SOURCE_ANNOTATION: &str = "disk.roadstead.dev/ignore-data-source";

/// Marks a claim of the class `local-path` that gets a cloud volume, because it was waiting when its cluster got a pool.
/// A claim's class cannot change, so the cloud driver provisions the claim instead of the local-path provisioner.
pub const TAKEN_OVER_ANNOTATION: &str = "disk.roadstead.dev/replaces-local-path";

/// The annotation of a claim that has been bound. Such a claim is `Lost` while it has no volume.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

/// The annotations that a claim gets while it is provisioned and bound.
pub const BINDING_ANNOTATIONS: [&str; 6] = [
    BIND_COMPLETED,
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-resizer",
];

/// The annotations that tell `cloud-controllers` which snapshot a claim gets.
pub mod snapshot_source {
    /// The ID of one of the cluster's snapshots.
    pub const FROM_SNAPSHOT: &str = "disk.roadstead.dev/from-snapshot";
    /// In a fork, the ID of the source's volume.
    pub const COPY_OF: &str = "disk.roadstead.dev/copy-of";
    /// The file system of the volume whose data the claim gets.
    pub const PREVIOUS_FS_TYPE: &str = "disk.roadstead.dev/fs-type";
    /// The reclaim policy of that volume.
    pub const PREVIOUS_POLICY: &str = "disk.roadstead.dev/reclaim-policy";
    /// The namespace of the version 5 UUID that is the claim's UID. Its name is one of the two IDs above.
    pub const NONCE: &str = "disk.roadstead.dev/restore-nonce";
    pub(super) const ALL: [&str; 5] = [FROM_SNAPSHOT, COPY_OF, PREVIOUS_FS_TYPE, PREVIOUS_POLICY, NONCE];

    /// Returns the size of a new volume that needs `needed_bytes`, and gets the data of one with `granted_bytes`.
    ///
    /// A provider has granted the earlier size, so it meets that provider's minimum and shows its unit. Clouds allocate
    /// whole GiB, and the provider `local` whole MiB. The planner and the provisioner both round, so a preview is
    /// exact.
    pub fn new_volume_bytes(granted_bytes: u64, needed_bytes: u64) -> u64 {
        if needed_bytes <= granted_bytes {
            return granted_bytes;
        }
        let unit = if granted_bytes.is_multiple_of(1 << 30) { 1 << 30 } else { 1 << 20 };
        needed_bytes.checked_next_multiple_of(unit).unwrap_or(needed_bytes)
    }
}

/// The name of the CSI driver of cloud volumes.
pub const CLOUD_DRIVER: &str = "disk.roadstead.dev";
/// The annotations that make a StorageClass the default. Their value is `true`.
pub const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
const LEGACY_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const CLOUD_CLASS: &str = "cloud";
const LOCAL_PATH_PROVISIONER: &str = "roadstead.dev/local-path";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Returns the fields of a claim's spec that a copy has changed, with their first values. An update that asks for such a
/// value leaves the present one, so a manifest with it still applies.
pub fn original_fields(claim: &Document) -> Map<String, Value> {
    let mut fields = original_spec(claim);
    if let Some(volume) = claim.annotation(ORIGINAL_VOLUME_ANNOTATION) {
        fields.insert("volumeName".to_owned(), volume.into());
    }
    fields
}

fn original_spec(claim: &Document) -> Map<String, Value> {
    let recorded =
        claim.annotation(ORIGINAL_SPEC_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
    let mut fields: Map<String, Value> = recorded.unwrap_or_default();
    fields.retain(|field, _| CHANGEABLE_FIELDS.contains(&field.as_str()));
    fields
}

/// Removes all that ties `claim` to its volume, and records the volume's name. The claim also needs a new UID.
pub fn unbind_claim(claim: &mut Document) {
    Hold::LostVolume.unmark(claim);
    let volume = claim.remove("spec.volumeName");

    let annotations = claim.object_mut(ANNOTATIONS);
    for name in BINDING_ANNOTATIONS.into_iter().chain(snapshot_source::ALL) {
        annotations.remove(name);
    }
    if let Some(volume) = volume {
        annotations.entry(ORIGINAL_VOLUME_ANNOTATION).or_insert(volume);
    }
}

/// Changes a new, unbound claim so that a provisioner gives it an empty volume.
///
/// `lost_driver` is the CSI driver of the volume that it replaces, or empty. `provisioner_of` returns the provisioner of
/// the StorageClass with a name, if the cluster has that class.
pub fn request_empty_volume(
    claim: &mut Document,
    lost_driver: &str,
    provisioner_of: impl Fn(&str) -> Option<String>,
) {
    // A class in the legacy annotation takes precedence, and cannot change.
    let legacy_class = claim.annotation(LEGACY_CLASS_ANNOTATION);
    let may_change_class = legacy_class.is_none();
    let mut provisioner = legacy_class.or(claim.get_str("spec.storageClassName")).and_then(&provisioner_of);

    // A claim for a hand-written volume has a class that provisions nothing. Without one, it gets the default class.
    if may_change_class && provisioner.as_deref().is_none_or(|name| name == NO_PROVISIONER) {
        if lost_driver == CLOUD_DRIVER && provisioner_of(CLOUD_CLASS).as_deref() == Some(CLOUD_DRIVER) {
            remove_field(claim, CLASS);
            claim.set("spec.storageClassName", CLOUD_CLASS);
            provisioner = Some(CLOUD_DRIVER.to_owned());
        } else if provisioner.is_none() {
            remove_field(claim, CLASS);
        }
    }

    // Provisioners refuse a claim with a selector.
    if provisioner.as_deref() != Some(NO_PROVISIONER) {
        remove_field(claim, "selector");
    }

    if claim.get("spec.dataSource").is_none() && claim.get("spec.dataSourceRef").is_none() {
        return;
    }
    if matches!(provisioner.as_deref(), None | Some(CLOUD_DRIVER | LOCAL_PATH_PROVISIONER)) {
        set_key(claim, ANNOTATIONS, IGNORE_DATA_SOURCE_ANNOTATION, "true");
    } else {
        // Another driver does not know the annotation, and would wait forever for a source that is gone.
        remove_field(claim, "dataSource");
        remove_field(claim, "dataSourceRef");
    }
}

/// Returns true if one of a cluster's `classes` gives an unbound claim a new volume.
pub(crate) fn is_provisioned<'a>(claim: &Document, mut classes: impl Iterator<Item = &'a Document>) -> bool {
    let name = claim.annotation(LEGACY_CLASS_ANNOTATION).or(claim.get_str("spec.storageClassName"));
    let is_its_class = |class: &Document| match name {
        Some(name) => class.name() == name,
        None => DEFAULT_CLASS_ANNOTATIONS.iter().any(|key| class.annotation(key) == Some("true")),
    };

    claim.get("spec.selector").is_none()
        && classes.any(|class| is_its_class(class) && class.get_str("provisioner") != Some(NO_PROVISIONER))
}

/// Removes a field of the claim's spec, and records its first value.
fn remove_field(claim: &mut Document, field: &str) {
    let Some(value) = claim.remove(&format!("spec.{field}")) else { return };

    let mut originals = original_spec(claim);
    originals.entry(field).or_insert(value);
    set_key(claim, ANNOTATIONS, ORIGINAL_SPEC_ANNOTATION, &Value::Object(originals).to_string());
}
