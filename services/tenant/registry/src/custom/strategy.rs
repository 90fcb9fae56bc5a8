//! The strategy of custom resources.
//!
//! Upstream: `apiextensions-apiserver/pkg/registry/customresource/{strategy,status_strategy,validator}.go`.

use std::collections::HashSet;

use api_machinery::{Document, ErrorList, Object};
use api_structural::{ScalePaths, UpdateScope};
use serde_json::Value;

use super::definition::CustomResource;
use crate::kinds::copied_storage;
use crate::strategy::{GenerationPolicy, Strategy, WriteContext, WriteScope, field_text};
use crate::validation::meta;

impl Strategy for CustomResource {
    fn generation_policy(&self) -> GenerationPolicy {
        // Without a status subresource, a status change also increments the generation.
        if self.has_status() { GenerationPolicy::OnContent } else { GenerationPolicy::OnEverything }
    }
    fn defaults(&self, new: &mut Document) {
        if let Some(schema) = self.schema() {
            schema.apply_defaults(new);
        }
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        if self.has_status() {
            new.clear_status();
        }
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        copied_storage::keep_deletion_policy(new, old);
    }
    fn validate_write(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        warnings: &mut Vec<String>,
    ) -> ErrorList {
        self.validate_against_schema(new, old, write, warnings, false).unwrap_or_default()
    }
    fn try_validate_inline(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        warnings: &mut Vec<String>,
    ) -> Option<ErrorList> {
        self.validate_against_schema(new, old, write, warnings, true)
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        let existing: HashSet<&str> = old.map(Document::finalizers).unwrap_or_default().into_iter().collect();
        let added = new.finalizers().into_iter().filter(|finalizer| !existing.contains(finalizer));
        added.filter_map(meta::finalizer_warning).collect()
    }
    fn is_selectable(&self, path: &str) -> bool {
        self.selectable().iter().any(|field| field == path)
    }
    fn field_value(&self, object: &Object, path: &str) -> String {
        field_text(object, path)
    }
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn separates_status(&self) -> bool {
        self.has_status()
    }
    fn has_empty_status(&self) -> bool {
        false
    }
    fn allow_unqualified_finalizers(&self) -> bool {
        true
    }
    fn create_forbidden_reason(&self) -> Option<&'static str> {
        self.is_terminating().then_some("create not allowed while custom resource definition is terminating")
    }
}

impl CustomResource {
    /// Validates a write. Returns `None` if `inline_only` is set and validation would be slow.
    fn validate_against_schema(
        &self,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
        warnings: &mut Vec<String>,
        inline_only: bool,
    ) -> Option<ErrorList> {
        let mut errors = ErrorList::new();
        let scope = if write == WriteScope::Status { UpdateScope::Status } else { UpdateScope::Whole };
        if let Some(schema) = self.schema() {
            let (schema_errors, schema_warnings) = schema.validate(new, old, scope, inline_only)?;
            errors.extend(schema_errors);
            warnings.extend(schema_warnings);
        }
        if let Some(scale) = self.scale() {
            let with_leading_dot = |path: &String| format!(".{path}");
            let spec = with_leading_dot(&scale.spec_replicas);
            let status = with_leading_dot(&scale.status_replicas);
            let selector = scale.selector.as_ref().map(with_leading_dot);
            let paths = ScalePaths {
                spec_replicas: &spec,
                status_replicas: &status,
                label_selector: selector.as_deref(),
            };
            errors.extend(api_structural::validate_scale(&Value::Object(new.0.clone()), paths, scope));
        }
        Some(errors)
    }
}
