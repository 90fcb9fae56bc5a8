//! Reads parts of a JSON value. A missing value, or one of another type, reads as empty, like a zero value in Go.
//!
//! Paths are separated by dots, like those of [`Document`](crate::Document).

use std::collections::BTreeMap;

use serde_json::Value;

use crate::document::split_path;

/// Returns the items of an array.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the text of a string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the members of an object whose values are strings.
pub fn string_map(value: &Value) -> BTreeMap<String, String> {
    let members = value.as_object().into_iter().flatten();
    members.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

/// Returns the value at `path`, or null.
pub fn value_at<'v>(value: &'v Value, path: &str) -> &'v Value {
    split_path(path).fold(value, |value, part| &value[part])
}

/// Returns the text of the string at `path`.
pub fn str_at<'v>(value: &'v Value, path: &str) -> &'v str {
    text(value_at(value, path))
}

/// Returns the items of the array at `path`.
pub fn list_at<'v>(value: &'v Value, path: &str) -> &'v [Value] {
    items(value_at(value, path))
}
