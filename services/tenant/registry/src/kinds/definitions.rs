//! The strategy of CustomResourceDefinitions.
//!
//! Not here: conditions and finalization (`tenant-controllers`), and serving the custom resources (`custom`).
//!
//! Upstream: `apiextensions-apiserver/pkg/registry/customresourcedefinition/{strategy,etcd}.go`.

use api_machinery::Document;
use base_clock::rfc3339;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::strategy::{GenerationPolicy, Strategy, WriteContext, WriteScope};
use crate::validation::cursor::ErrorList;

pub(crate) struct CrdStrategy;

/// The finalizer that keeps a deleted CRD until all its objects are deleted.
const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

impl Strategy for CrdStrategy {
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnSpec
    }
    fn defaults(&self, new: &mut Document) {
        let mut value = Value::Object(std::mem::take(&mut new.0));
        api_structural::default_definition(&mut value);
        if let Value::Object(members) = value {
            new.0 = members;
        }
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        new.set("status", Map::new());
        record_storage_version(new);
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, _old: &Document) {
        record_storage_version(new);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        api_structural::validate_definition(&to_value(new), None).into_iter().collect()
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        api_structural::validate_definition(&to_value(new), Some(&to_value(old))).into_iter().collect()
    }
    fn validate_status_update(&self, new: &Document, _old: &Document) -> ErrorList {
        // Copy only the status, because the schemas are large.
        api_structural::validate_definition_status(&json!({"status": new.status()})).into_iter().collect()
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        api_structural::definition_warnings(&to_value(new), old.map(to_value).as_ref())
    }
    fn try_validate_inline(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        warnings: &mut Vec<String>,
    ) -> Option<ErrorList> {
        // Any other write compiles the CRD's CEL rules, which is slow.
        (write == WriteScope::Status).then(|| self.validate_write(new, old, write, warnings))
    }
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn allow_unqualified_finalizers(&self) -> bool {
        true
    }
    fn deletion_finalizer(&self) -> Option<&'static str> {
        Some(CLEANUP_FINALIZER)
    }
    fn mark_for_deletion(&self, object: &mut Document, now: Timestamp) {
        let mut conditions = object.get_array("status.conditions").to_vec();
        if conditions
            .iter()
            .any(|condition| condition["type"] == "Terminating" && condition["status"] == "True")
        {
            return;
        }
        conditions.retain(|condition| condition["type"] != "Terminating");
        conditions.push(json!({
            "type": "Terminating", "status": "True", "lastTransitionTime": rfc3339(now),
            "reason": "InstanceDeletionPending",
            "message": "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
        }));
        object.set("status.conditions", conditions);
    }
}

fn storage_version(new: &Document) -> Option<&str> {
    new.get_array("spec.versions").iter().find(|version| version["storage"] == true)?["name"].as_str()
}

/// Adds the storage version to `status.storedVersions`. A version stays there until a client removes it after
/// migrating all objects.
fn record_storage_version(new: &mut Document) {
    let Some(storage) = storage_version(new).map(str::to_owned) else { return };
    let mut stored = new.get_array("status.storedVersions").to_vec();
    if !stored.iter().any(|version| *version == storage) {
        stored.push(storage.into());
        if !new.0.get("status").is_some_and(Value::is_object) {
            new.set("status", Map::new());
        }
        new.set("status.storedVersions", stored);
    }
}

fn to_value(definition: &Document) -> Value {
    Value::Object(definition.0.clone())
}
