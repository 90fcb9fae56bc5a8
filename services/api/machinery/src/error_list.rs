//! [`ErrorList`], a bounded list of validation errors.
//!
//! Upstream: `field.ErrorList` in `apimachinery/pkg/util/validation/field`, which has no bound.

use std::ops::Deref;

use serde_json::Value;

use crate::field::FieldError;

/// Maximum number of errors kept. Three bytes of a request can cause several errors, and no user reads more.
const MAX_ERRORS: usize = 1000;
/// No further error is kept once the list has this size. Errors repeat paths and values.
const MAX_BYTES: usize = 4 << 20;

/// The validation errors of one request. It keeps the first 1,000 errors or 4 MiB, and drops the rest.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ErrorList {
    errors: Vec<FieldError>,
    bytes: usize,
    reported: usize,
}

impl ErrorList {
    pub fn new() -> ErrorList {
        ErrorList::default()
    }

    /// Adds an error, unless the list is full.
    pub fn push(&mut self, error: FieldError) {
        self.reported += 1;
        if !self.is_full() {
            self.bytes += error.field.len() + error.detail.len() + memory_size(&error.value);
            self.errors.push(error);
        }
    }

    /// Returns true if further errors are dropped. A loop that builds expensive errors should then stop.
    pub fn is_full(&self) -> bool {
        self.errors.len() >= MAX_ERRORS || self.bytes >= MAX_BYTES
    }

    /// Returns a number that grows whenever errors are added, even to a full list. Compare it before and after a check
    /// to learn whether the check failed.
    pub fn reported(&self) -> usize {
        self.reported
    }
}

fn memory_size(value: &Value) -> usize {
    let content = match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(memory_size).sum(),
        Value::Object(members) => members.iter().map(|(key, member)| key.len() + memory_size(member)).sum(),
        _ => 0,
    };
    size_of::<Value>() + content
}

impl Deref for ErrorList {
    type Target = [FieldError];

    fn deref(&self) -> &[FieldError] {
        &self.errors
    }
}

impl Extend<FieldError> for ErrorList {
    /// Stops reading `errors` when the list is full.
    fn extend<I: IntoIterator<Item = FieldError>>(&mut self, errors: I) {
        for error in errors {
            self.push(error);
            if self.is_full() {
                break;
            }
        }
    }
}

impl FromIterator<FieldError> for ErrorList {
    fn from_iter<I: IntoIterator<Item = FieldError>>(errors: I) -> ErrorList {
        let mut list = ErrorList::new();
        list.extend(errors);
        list
    }
}

impl From<FieldError> for ErrorList {
    fn from(error: FieldError) -> ErrorList {
        ErrorList::from_iter([error])
    }
}

impl IntoIterator for ErrorList {
    type Item = FieldError;
    type IntoIter = std::vec::IntoIter<FieldError>;

    fn into_iter(self) -> Self::IntoIter {
        self.errors.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::FieldPath;

    #[test]
    fn endless_errors_are_cut_off_but_still_noticed() {
        for (value, expected) in [(json!("a"), MAX_ERRORS), (json!({"a": ["a".repeat(1 << 20)]}), 4)] {
            let error = FieldPath::new("spec").invalid(value, "");
            let mut list: ErrorList = std::iter::repeat(error.clone()).collect();
            let reported = list.reported();
            list.extend([error]);
            assert_eq!((list.len(), list.reported()), (expected, reported + 1));
        }
    }
}
