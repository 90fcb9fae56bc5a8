//! Field paths and field validation errors.
//!
//! The wording follows upstream's `k8s.io/apimachinery/pkg/util/validation/field`, because users and tests
//! depend on it.

use std::borrow::Cow;
use std::fmt;

use serde_json::Value;

use crate::go;
use crate::status::StatusCause;

/// Maximum length of a field path. Longer paths are truncated; no realistic path is this long.
const MAX_PATH_BYTES: usize = 4096;

/// Truncates `text` to at most `bytes` bytes at a character boundary, and appends `…` if it was truncated.
pub fn truncate_text(text: &str, bytes: usize) -> Cow<'_, str> {
    if text.len() <= bytes {
        return Cow::Borrowed(text);
    }
    let end = (0..=bytes).rev().find(|&end| text.is_char_boundary(end)).unwrap_or_default();
    Cow::Owned(format!("{}…", &text[..end]))
}

/// Returns `value` for use in an error message, truncated or replaced by `…` if it exceeds about 4 KiB. The
/// limit matters because a thousand errors may all include the same large value.
pub fn truncate_value(value: &Value) -> Value {
    const MAX_BYTES: usize = 4096;
    /// Approximate serialized size of brackets, commas and short scalars.
    const NODE_BYTES: usize = 4;
    fn remaining_budget(value: &Value, bytes: usize) -> Option<usize> {
        let bytes = bytes.checked_sub(NODE_BYTES)?;
        match value {
            Value::String(text) => bytes.checked_sub(text.len()),
            Value::Array(items) => items.iter().try_fold(bytes, |bytes, item| remaining_budget(item, bytes)),
            Value::Object(members) => members.iter().try_fold(bytes, |bytes, (name, member)| {
                remaining_budget(member, bytes.checked_sub(name.len())?)
            }),
            _ => Some(bytes),
        }
    }
    match value {
        Value::String(text) => truncate_text(text, MAX_BYTES).into(),
        _ if remaining_budget(value, MAX_BYTES).is_some() => value.clone(),
        _ => Value::from("…"),
    }
}

/// The path to a field, such as `spec.containers[0].name`.
///
/// Build a path with `child`, `index` and `key`. Then call `required`, `invalid`, `forbidden` or a similar
/// method to create a [`FieldError`] for that field.
///
/// Upstream: `field.Path` in `apimachinery/pkg/util/validation/field/path.go`.
#[derive(Clone)]
pub struct FieldPath(PathText);

/// Maximum length of a path that needs no allocation. Validating a pod builds hundreds of paths, nearly all of
/// which are shorter and never appear in an error.
const INLINE_PATH_BYTES: usize = 94;

#[derive(Clone)]
enum PathText {
    Inline { length: u8, bytes: [u8; INLINE_PATH_BYTES] },
    Heap(String),
}

impl Default for FieldPath {
    fn default() -> FieldPath {
        FieldPath(PathText::Inline { length: 0, bytes: [0; INLINE_PATH_BYTES] })
    }
}

impl PartialEq for FieldPath {
    fn eq(&self, other: &FieldPath) -> bool {
        self.as_str() == other.as_str()
    }
}
impl Eq for FieldPath {}

impl fmt::Debug for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FieldPath").field(&self.as_str()).finish()
    }
}

impl FieldPath {
    pub fn new(root: &str) -> FieldPath {
        match root.len() {
            0..=INLINE_PATH_BYTES => FieldPath::default().child(root),
            _ => FieldPath(PathText::Heap(root.to_owned())),
        }
    }
    pub fn child(&self, name: &str) -> FieldPath {
        match self.0 {
            PathText::Inline { length: 0, .. } => self.append(["", name, ""]),
            _ => self.append([".", name, ""]),
        }
    }
    pub fn index(&self, index: usize) -> FieldPath {
        match index {
            0..10 => self.key(&"0123456789"[index..=index]),
            _ => self.key(&index.to_string()),
        }
    }
    pub fn key(&self, key: &str) -> FieldPath {
        self.append(["[", key, "]"])
    }
    #[inline(always)]
    fn append(&self, parts: [&str; 3]) -> FieldPath {
        let added = parts[0].len() + parts[1].len() + parts[2].len();
        match self.0 {
            PathText::Inline { length, mut bytes } if usize::from(length) + added <= INLINE_PATH_BYTES => {
                let mut end = usize::from(length);
                for part in parts {
                    bytes[end..end + part.len()].copy_from_slice(part.as_bytes());
                    end += part.len();
                }
                FieldPath(PathText::Inline { length: end as u8, bytes })
            }
            _ => self.append_long(parts),
        }
    }
    /// Appends `parts` to the path. The length is limited because a key can be as long as the request, and
    /// every error repeats it.
    fn append_long(&self, parts: [&str; 3]) -> FieldPath {
        let text = self.as_str();
        let length = text.len() + parts.iter().map(|part| part.len()).sum::<usize>();
        if text.len() >= MAX_PATH_BYTES {
            return self.clone();
        }
        let mut path = String::with_capacity(length.min(MAX_PATH_BYTES + 8));
        path.push_str(text);
        for part in parts {
            path.push_str(truncate_text(part, MAX_PATH_BYTES - path.len().min(MAX_PATH_BYTES)).as_ref());
        }
        FieldPath(PathText::Heap(path))
    }
    pub fn as_str(&self) -> &str {
        match &self.0 {
            // The bytes consist of whole strings, so they are valid.
            PathText::Inline { length, bytes } => {
                str::from_utf8(&bytes[..usize::from(*length)]).unwrap_or_default()
            }
            PathText::Heap(text) => text,
        }
    }

    pub fn required(&self, detail: impl Into<String>) -> FieldError {
        self.error(FieldErrorKind::Required, Value::Null, detail)
    }
    pub fn invalid(&self, value: impl Into<Value>, detail: impl Into<String>) -> FieldError {
        self.error(FieldErrorKind::Invalid, value.into(), detail)
    }
    /// Like [`FieldPath::invalid`], but omits the value. Use it when the value is too large or not
    /// informative.
    pub fn invalid_without_value(&self, detail: impl Into<String>) -> FieldError {
        self.error(FieldErrorKind::InvalidWithoutValue, Value::Null, detail)
    }
    /// Like [`FieldPath::invalid`], but takes an already formatted value, such as a struct in Go syntax.
    pub fn invalid_formatted(&self, formatted: impl Into<String>, detail: impl Into<String>) -> FieldError {
        self.error(FieldErrorKind::InvalidFormatted, Value::from(formatted.into()), detail)
    }
    pub fn forbidden(&self, detail: impl Into<String>) -> FieldError {
        self.error(FieldErrorKind::Forbidden, Value::Null, detail)
    }
    pub fn duplicate(&self, value: impl Into<Value>) -> FieldError {
        self.error(FieldErrorKind::Duplicate, value.into(), "")
    }
    /// Like [`FieldPath::duplicate`], but omits the value. Use it when the value is too large.
    pub fn duplicate_without_value(&self) -> FieldError {
        self.error(FieldErrorKind::DuplicateWithoutValue, Value::Null, "")
    }
    pub fn not_found(&self, value: impl Into<Value>) -> FieldError {
        self.error(FieldErrorKind::NotFound, value.into(), "")
    }
    pub fn not_supported(&self, value: impl Into<Value>, supported: &[&str]) -> FieldError {
        let quoted: Vec<String> = supported.iter().map(|choice| format!("{choice:?}")).collect();
        self.error(
            FieldErrorKind::NotSupported,
            value.into(),
            format!("supported values: {}", quoted.join(", ")),
        )
    }
    pub fn too_long(&self, max: usize) -> FieldError {
        self.error(FieldErrorKind::TooLong, Value::Null, format!("may not be more than {max} bytes"))
    }
    pub fn too_many(&self, actual: usize, max: usize) -> FieldError {
        let noun = if max == 1 { "item" } else { "items" };
        self.error(FieldErrorKind::TooMany, Value::from(actual), format!("must have at most {max} {noun}"))
    }
    pub fn internal(&self, detail: impl Into<String>) -> FieldError {
        self.error(FieldErrorKind::Internal, Value::Null, detail)
    }

    fn error(&self, kind: FieldErrorKind, value: Value, detail: impl Into<String>) -> FieldError {
        FieldError { kind, field: self.as_str().to_owned(), value, detail: detail.into() }
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldErrorKind {
    NotFound,
    Required,
    Duplicate,
    DuplicateWithoutValue,
    Invalid,
    /// Like `Invalid`, but the value is omitted (`field.OmitValueType` upstream).
    InvalidWithoutValue,
    /// Like `Invalid`, but the value is a string that is printed verbatim, without quotes.
    InvalidFormatted,
    NotSupported,
    Forbidden,
    TooLong,
    TooMany,
    TypeInvalid,
    Internal,
}

impl FieldErrorKind {
    /// The machine-readable reason of a `StatusCause`.
    pub fn cause(self) -> &'static str {
        match self {
            FieldErrorKind::NotFound => "FieldValueNotFound",
            FieldErrorKind::Required => "FieldValueRequired",
            FieldErrorKind::Duplicate | FieldErrorKind::DuplicateWithoutValue => "FieldValueDuplicate",
            FieldErrorKind::Invalid
            | FieldErrorKind::InvalidWithoutValue
            | FieldErrorKind::InvalidFormatted => "FieldValueInvalid",
            FieldErrorKind::NotSupported => "FieldValueNotSupported",
            FieldErrorKind::Forbidden => "FieldValueForbidden",
            FieldErrorKind::TooLong => "FieldValueTooLong",
            FieldErrorKind::TooMany => "FieldValueTooMany",
            FieldErrorKind::TypeInvalid => "FieldValueTypeInvalid",
            FieldErrorKind::Internal => "InternalError",
        }
    }

    fn description(self) -> &'static str {
        match self {
            FieldErrorKind::NotFound => "Not found",
            FieldErrorKind::Required => "Required value",
            FieldErrorKind::Duplicate | FieldErrorKind::DuplicateWithoutValue => "Duplicate value",
            FieldErrorKind::Invalid
            | FieldErrorKind::InvalidWithoutValue
            | FieldErrorKind::InvalidFormatted
            | FieldErrorKind::TypeInvalid => "Invalid value",
            FieldErrorKind::NotSupported => "Unsupported value",
            FieldErrorKind::Forbidden => "Forbidden",
            FieldErrorKind::TooLong => "Too long",
            FieldErrorKind::TooMany => "Too many",
            FieldErrorKind::Internal => "Internal error",
        }
    }
}

/// A validation error for one field. It becomes one cause of an `Invalid` (422) status.
///
/// Upstream: `field.Error`.
#[derive(Debug, Clone, PartialEq)]
pub struct FieldError {
    pub kind: FieldErrorKind,
    pub field: String,
    pub value: Value,
    pub detail: String,
}

impl FieldError {
    /// Returns the message without the field path, as used in a `StatusCause`.
    pub fn body(&self) -> String {
        let description = self.kind.description();
        let formatted = match self.kind {
            FieldErrorKind::Required
            | FieldErrorKind::DuplicateWithoutValue
            | FieldErrorKind::InvalidWithoutValue
            | FieldErrorKind::Forbidden
            | FieldErrorKind::TooLong
            | FieldErrorKind::Internal => description.to_owned(),
            FieldErrorKind::InvalidFormatted => {
                format!("{description}: {}", self.value.as_str().unwrap_or_default())
            }
            _ => format!("{description}: {}", format_error_value(&self.value)),
        };
        if self.detail.is_empty() { formatted } else { format!("{formatted}: {}", self.detail) }
    }

    pub fn to_cause(&self) -> StatusCause {
        StatusCause { reason: self.kind.cause().to_owned(), message: self.body(), field: self.field.clone() }
    }
}

/// Formats strings with quotes and other values as JSON, like Go's `%q` and `json.Marshal`.
fn format_error_value(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{text:?}"),
        // Go omits a fractional part of zero.
        Value::Number(number) if number.is_f64() => match number.as_f64() {
            Some(float) if float.fract() == 0.0 && float.abs() < 1e21 => format!("{float:.0}"),
            _ => number.to_string(),
        },
        Value::Array(_) | Value::Object(_) => go::escape_json(&value.to_string()),
        other => other.to_string(),
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn path_length_is_limited() {
        let path = FieldPath::new("spec").child("a").index(3).key("x/y");
        assert_eq!(path.as_str(), "spec.a[3][x/y]");
        assert_eq!(FieldPath::default().child("a").as_str(), "a");
        let long = path.key(&"é".repeat(1 << 20));
        assert!(long.as_str().len() <= MAX_PATH_BYTES + 8 && long.as_str().starts_with("spec.a[3][x/y][éé"));
        assert_eq!(long.child("b").index(1), long);
    }

    #[test]
    fn short_and_long_paths_have_the_same_text() {
        for length in 1..2 * INLINE_PATH_BYTES {
            let root = "a".repeat(length);
            let path = FieldPath::new(&root).child("é").index(9).index(10).key("k");
            assert_eq!(path.as_str(), format!("{root}.é[9][10][k]"));
        }
    }

    #[test]
    fn large_values_are_truncated() {
        for small in [json!("a"), json!({"a": [1, null, "b"]}), json!(vec![1; 1000])] {
            assert_eq!(truncate_value(&small), small);
        }
        for large in [json!("é".repeat(1 << 20)), json!(vec!["a"; 1 << 20]), json!({"a".repeat(5000): 1})] {
            assert!(truncate_value(&large).to_string().len() <= 4200, "{}", truncate_value(&large));
        }
    }
}
