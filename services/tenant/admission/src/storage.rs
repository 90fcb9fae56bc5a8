//! The storage plug-ins: StorageObjectInUseProtection, DefaultStorageClass and PersistentVolumeClaimResize.
//!
//! Upstream: `plugin/pkg/admission/storage`.

use api_machinery::{Document, Gvr, Quantity, Status};
use async_trait::async_trait;
use serde_json::{Value, json};

use crate::attributes::{AdmissionAttributes, AdmissionOperation, SideWrite};
use crate::chain::AdmissionPlugin;

const CLASSES: Gvr = Gvr::new("storage.k8s.io", "v1", "storageclasses");

/// Adds the finalizers that the protection controllers remove when the object is no longer in use.
pub(crate) struct StorageObjectInUseProtection;

#[async_trait]
impl AdmissionPlugin for StorageObjectInUseProtection {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        if attributes.operation != AdmissionOperation::Create {
            return Ok(());
        }
        let finalizer = if attributes.is_resource("", "persistentvolumeclaims") {
            "kubernetes.io/pvc-protection"
        } else if attributes.is_resource("", "persistentvolumes") {
            "kubernetes.io/pv-protection"
        } else if attributes.is_resource("storage.k8s.io", "volumeattributesclasses") {
            "kubernetes.io/vac-protection"
        } else {
            return Ok(());
        };
        let Some(object) = object else { return Ok(()) };
        let finalizers = object.metadata_mut().entry("finalizers").or_insert_with(|| json!([]));
        if let Value::Array(finalizers) = finalizers
            && !finalizers.iter().any(|existing| existing == finalizer)
        {
            finalizers.push(finalizer.into());
        }
        Ok(())
    }
}

/// Sets the default StorageClass on a claim that has none. If several classes are marked as default, the
/// newest wins.
pub(crate) struct DefaultStorageClass;

const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const IS_DEFAULT_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";

#[async_trait]
impl AdmissionPlugin for DefaultStorageClass {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        let applies = attributes.is_resource("", "persistentvolumeclaims")
            && attributes.operation == AdmissionOperation::Create;
        let Some(claim) = object.filter(|_| applies) else { return Ok(()) };
        // An empty class name is an explicit choice: it disables dynamic provisioning.
        let has_class = claim.get("spec.storageClassName").is_some()
            || claim.annotation("volume.beta.kubernetes.io/storage-class").is_some();
        if has_class {
            return Ok(());
        }
        let classes = attributes.lookup.list(&CLASSES, None);
        let defaults = classes.iter().filter(|class| {
            let annotations = class.field("metadata.annotations").unwrap_or_default();
            [IS_DEFAULT, IS_DEFAULT_BETA].iter().any(|key| annotations[key] == "true")
        });
        let newest = defaults.max_by(|a, b| {
            a.header.created.cmp(&b.header.created).then_with(|| b.header.name.cmp(&a.header.name))
        });
        if let Some(class) = newest {
            claim.set("spec.storageClassName", class.header.name.to_string());
        }
        Ok(())
    }
}

/// Allows a claim to grow only if its StorageClass has `allowVolumeExpansion`.
pub(crate) struct PersistentVolumeClaimResize;

#[async_trait]
impl AdmissionPlugin for PersistentVolumeClaimResize {
    async fn validate(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Vec<SideWrite>, Status> {
        let applies = attributes.is_resource("", "persistentvolumeclaims")
            && attributes.operation == AdmissionOperation::Update;
        let (Some(new), Some(old)) = (object.filter(|_| applies), old) else { return Ok(Vec::new()) };
        let size = |claim: &Document| {
            claim.get("spec.resources.requests.storage").and_then(|size| Quantity::from_json(size).ok())
        };
        let (Some(requested), Some(before)) = (size(new), size(old)) else { return Ok(Vec::new()) };
        if requested <= before {
            return Ok(Vec::new());
        }
        if old.get_str("status.phase") != Some("Bound") {
            return Err(attributes.forbidden("Only bound persistent volume claims can be expanded"));
        }
        let class = class_of(new);
        let is_same_class = !class.is_empty() && class == class_of(old);
        let class = is_same_class.then(|| attributes.lookup.get(&CLASSES, None, class)).flatten();
        if class.and_then(|class| class.field("allowVolumeExpansion")) != Some(Value::Bool(true)) {
            return Err(attributes.forbidden(
                "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
            ));
        }
        Ok(Vec::new())
    }
}

/// Returns the claim's class, from the legacy annotation or from `spec.storageClassName`.
pub(crate) fn class_of(claim: &Document) -> &str {
    let annotation = claim.annotation("volume.beta.kubernetes.io/storage-class");
    annotation.or_else(|| claim.get_str("spec.storageClassName")).unwrap_or_default()
}
