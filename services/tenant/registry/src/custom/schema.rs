//! The structural schema of one CRD version: pruning, defaulting and validation.

use std::sync::Arc;

use api_machinery::{Document, FieldError};
use api_structural::{PruneOptions, SchemaSource, SharedValue, StructuralSchema, UpdateScope};
use serde_json::{Map, Value};

/// The compiled schema of one CRD version. The underlying structural schema is shared.
#[derive(Debug)]
pub struct CrdSchema(SharedValue<StructuralSchema>);

impl CrdSchema {
    /// Returns `None` if `source` has no schema.
    pub(super) fn compile(source: &SchemaSource) -> Result<Option<CrdSchema>, String> {
        Ok(source.parse()?.map(CrdSchema))
    }

    /// Removes fields that the schema does not define and returns a `fieldValidation` message for each.
    ///
    /// # Errors
    /// Fails if the body is unusable, for example because its metadata is malformed.
    pub fn prune(&self, document: &mut Document) -> Result<Vec<String>, String> {
        let options = PruneOptions { report_unknown: true, ..PruneOptions::default() };
        let unknown_paths =
            with_value(document, |value| self.0.prune(value, options)).map_err(|error| error.to_string())?;
        Ok(unknown_paths.into_iter().map(|path| format!("unknown field {path:?}")).collect())
    }

    /// Like [`CrdSchema::prune`], but leaves the nulls that a server-side apply has set for validation to
    /// reject. Upstream drops such nulls only when it decodes a whole object.
    pub(crate) fn prune_keeping_nulls(&self, document: &mut Document) -> Result<(), String> {
        let options = PruneOptions { keep_nulls: true, ..PruneOptions::default() };
        with_value(document, |value| self.0.prune(value, options))
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Prunes a stored object, which may have been written under an older schema.
    pub(super) fn prune_stored(&self, document: &mut Document) {
        let options = PruneOptions { from_store: true, ..PruneOptions::default() };
        // In this mode malformed metadata is dropped instead of causing an error, because an object that
        // cannot be read could not be repaired either.
        let _pruned = with_value(document, |value| self.0.prune(value, options));
        with_value(document, write_whole_numbers_as_integers);
    }

    /// Applies the schema's defaults. Defaults that would exceed the maximum object size are skipped, and the
    /// storage size limit then rejects the object.
    pub(super) fn apply_defaults(&self, document: &mut Document) {
        with_value(document, |value| self.0.apply_defaults(value));
        with_value(document, write_whole_numbers_as_integers);
    }

    /// Applies the defaults that a stored object lacks, up to a limit that depends on its stored size.
    pub(super) fn apply_read_defaults(&self, document: &mut Document, stored_bytes: usize) {
        with_value(document, |value| self.0.apply_read_defaults(value, stored_bytes));
    }

    /// Returns the errors and warnings. Returns `None` if `inline_only` is set and validation would be slow.
    pub(super) fn validate(
        &self,
        new: &Document,
        old: Option<&Document>,
        scope: UpdateScope,
        inline_only: bool,
    ) -> Option<(Vec<FieldError>, Vec<String>)> {
        let value = |document: &Document| Value::Object(document.0.clone());
        let new = value(new);
        let old = old.map(value);
        let verdict = match inline_only {
            true => self.0.try_validate_inline(&new, old.as_ref(), scope)?,
            false => self.0.validate(&new, old.as_ref(), scope),
        };
        Some((verdict.errors, verdict.warnings))
    }

    /// Returns the structural schema, which server-side apply needs for list and map merge rules.
    pub(crate) fn structural(&self) -> &Arc<StructuralSchema> {
        self.0.as_arc()
    }
}

/// Turns `3.0` into `3`, as Go's encoder does. A Go client cannot decode `3.0` into an integer, so one such object
/// would break its lists.
fn write_whole_numbers_as_integers(value: &mut Value) {
    match value {
        Value::Object(members) => members.values_mut().for_each(write_whole_numbers_as_integers),
        Value::Array(items) => items.iter_mut().for_each(write_whole_numbers_as_integers),
        Value::Number(number) if number.is_f64() => {
            let whole = number.as_f64().filter(|float| float.fract() == 0.0 && float.abs() < i64::MAX as f64);
            if let Some(integer) = whole.and_then(|float| float.to_string().parse::<i64>().ok()) {
                *number = integer.into();
            }
        }
        _ => {}
    }
}

/// Runs `work` on the document as a `Value`, without copying it.
fn with_value<T>(document: &mut Document, work: impl FnOnce(&mut Value) -> T) -> T {
    let mut value = Value::Object(std::mem::take(&mut document.0));
    let output = work(&mut value);
    document.0 = match value {
        Value::Object(members) => members,
        _ => Map::new(),
    };
    output
}
