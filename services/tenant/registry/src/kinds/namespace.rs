//! The strategy of Namespaces.
//!
//! A deleted namespace stays until `spec.finalizers` is empty. The namespace controller clears it through the
//! `finalize` subresource after deleting the namespace's content.
//!
//! Upstream: `pkg/registry/core/namespace/strategy.go` and `pkg/registry/core/namespace/storage/storage.go`.

use api_machinery::{Document, ErrorList};
use serde_json::{Value, json};

use crate::strategy::{NameRule, Strategy, WriteContext};
use crate::validation::meta;

pub(crate) struct NamespaceStrategy;

/// The label that holds a namespace's own name, so that selectors can match it.
const NAME_LABEL: &str = "kubernetes.io/metadata.name";

impl Strategy for NamespaceStrategy {
    fn name_rule(&self) -> NameRule {
        NameRule::DnsLabel
    }
    fn defaults(&self, new: &mut Document) {
        if !new.name().is_empty() {
            let name = new.name().to_owned();
            new.object_mut("metadata.labels").insert(NAME_LABEL.to_owned(), name.into());
        }
        if new.get("spec").is_none() {
            new.set("spec", json!({}));
        }
        new.set_default("status.phase", "Active");
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        new.set("status", json!({"phase": "Active"}));
        let finalizers = new.object_mut("spec").entry("finalizers").or_insert_with(|| json!([]));
        if let Value::Array(names) = finalizers
            && !names.iter().any(|name| name == "kubernetes")
        {
            names.push("kubernetes".into());
        }
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        // Only `finalize` changes finalizers.
        match old.get("spec.finalizers") {
            Some(finalizers) => new.set("spec.finalizers", finalizers.clone()),
            None => {
                new.remove("spec.finalizers");
            }
        }
        new.keep_status_of(old);
    }
    fn validate_status_update(&self, new: &Document, _old: &Document) -> ErrorList {
        let field = api_machinery::FieldPath::new("status.Phase");
        let phase = new.get_str("status.phase").unwrap_or_default();
        match (phase, new.is_deleting()) {
            ("Terminating", true) | ("Active" | "", false) => ErrorList::new(),
            (_, false) => {
                ErrorList::from(field.invalid(phase, "may only be 'Active' if `deletionTimestamp` is empty"))
            }
            (_, true) => ErrorList::from(
                field.invalid(phase, "may only be 'Terminating' if `deletionTimestamp` is not empty"),
            ),
        }
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let field = api_machinery::FieldPath::new("spec.finalizers");
        let names = new.get_array("spec.finalizers").iter().filter_map(Value::as_str);
        names.flat_map(|name| meta::validate_finalizer_name(name, &field)).collect()
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["status.phase"]
    }
    fn can_remove(&self, object: &Document) -> bool {
        object.get_array("spec.finalizers").is_empty()
    }
    fn mark_for_deletion(&self, object: &mut Document, _now: jiff::Timestamp) {
        object.set("status.phase", "Terminating");
        // A namespace has no grace period. The objects in it have their own.
        object.metadata_mut().remove("deletionGracePeriodSeconds");
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}
