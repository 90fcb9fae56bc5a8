//! Validates lists of `metav1.Condition`, which newer kinds have in their status.
//!
//! Upstream: `ValidateConditions` in `apimachinery/pkg/apis/meta/v1/validation/validation.go`.

use std::collections::HashSet;

use api_machinery::Document;

use super::cursor::{ErrorList, FieldCursor};
use super::names;

const MAX_REASON_BYTES: usize = 1024;
const MAX_MESSAGE_BYTES: usize = 32 * 1024;
const REASON: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";

pub(crate) fn validate(conditions: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for condition in conditions.items() {
        let kind = condition.get("type");
        if !seen.insert(kind.text()) {
            errors.push(kind.duplicate());
        }
        kind.report_invalid(errors, names::qualified_name(kind.text()));

        let status = condition.get("status");
        if !matches!(status.text(), "True" | "False" | "Unknown") {
            errors.push(status.unsupported(&["False", "True", "Unknown"]));
        }
        let generation = condition.get("observedGeneration");
        if generation.int().is_some_and(|generation| generation < 0) {
            errors.push(generation.invalid("must be greater than or equal to zero"));
        }
        condition.get("lastTransitionTime").require(errors);

        let reason = condition.get("reason");
        if reason.require(errors) {
            if !is_reason(reason.text()) {
                errors.push(reason.invalid(REASON));
            }
            if reason.text().len() > MAX_REASON_BYTES {
                errors.push(reason.field.too_long(MAX_REASON_BYTES));
            }
        }

        let message = condition.get("message");
        if message.text().len() > MAX_MESSAGE_BYTES {
            errors.push(message.field.too_long(MAX_MESSAGE_BYTES));
        }
    }
}

pub(crate) fn is_true(object: &Document, kind: &str) -> bool {
    let mut conditions = object.get_array("status.conditions").iter();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn is_reason(text: &str) -> bool {
    let is_word_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let bytes = text.as_bytes();
    bytes.first().is_some_and(u8::is_ascii_alphabetic)
        && bytes.last().is_some_and(|b| is_word_byte(*b))
        && bytes.iter().all(|b| is_word_byte(*b) || matches!(b, b',' | b':'))
}
