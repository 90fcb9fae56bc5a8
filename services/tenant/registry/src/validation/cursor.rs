//! [`FieldCursor`] pairs a value with its field path, so that validation errors name the right field.
//!
//! It takes the role of upstream's `field.Path` (`apimachinery/pkg/util/validation/field/path.go`).

use std::collections::{HashMap, HashSet};

pub(crate) use api_machinery::ErrorList;
use api_machinery::{Document, FieldError, FieldPath, go, truncate_value};
use serde_json::{Map, Value};

static NULL: Value = Value::Null;

/// A value in the object being validated, with its field path. A missing field is treated as null, as
/// upstream does.
#[derive(Clone)]
pub(crate) struct FieldCursor<'a> {
    pub(crate) value: &'a Value,
    pub(crate) field: FieldPath,
}

impl<'a> FieldCursor<'a> {
    /// Returns a cursor at a top-level field of a document, such as `spec`.
    pub(crate) fn top(document: &'a Document, name: &str) -> FieldCursor<'a> {
        FieldCursor { value: document.0.get(name).unwrap_or(&NULL), field: FieldPath::new(name) }
    }
    pub(crate) fn new(value: Option<&'a Value>, field: FieldPath) -> FieldCursor<'a> {
        FieldCursor { value: value.unwrap_or(&NULL), field }
    }
    pub(crate) fn get(&self, name: &str) -> FieldCursor<'a> {
        FieldCursor { value: self.value.get(name).unwrap_or(&NULL), field: self.field.child(name) }
    }
    pub(crate) fn items(&self) -> impl Iterator<Item = FieldCursor<'a>> + use<'a> {
        let field = self.field.clone();
        let items = self.value.as_array().map_or(&[][..], Vec::as_slice);
        items.iter().enumerate().map(move |(index, value)| FieldCursor { value, field: field.index(index) })
    }
    /// Indexes the list's items by `name`, keeping the first of any duplicates.
    pub(crate) fn by_name(&self) -> HashMap<&'a str, FieldCursor<'a>> {
        let mut by_name = HashMap::new();
        for item in self.items() {
            by_name.entry(item.get("name").text()).or_insert(item);
        }
        by_name
    }
    /// Returns the values of the string field `name` in all items.
    pub(crate) fn texts(&self, name: &str) -> HashSet<&'a str> {
        self.items().map(|item| item.get(name).text()).collect()
    }
    /// Iterates over the keys and values of a map.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&'a str, FieldCursor<'a>)> + use<'a> {
        let field = self.field.clone();
        let members = self.value.as_object().into_iter().flat_map(Map::iter);
        members.map(move |(key, value)| (key.as_str(), FieldCursor { value, field: field.key(key) }))
    }
    pub(crate) fn is_set(&self) -> bool {
        !self.value.is_null()
    }
    /// Returns true if the value is missing, null, or an empty string, list or map.
    pub(crate) fn is_empty(&self) -> bool {
        match self.value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(members) => members.is_empty(),
            _ => false,
        }
    }
    /// Returns the string value, or an empty string if it is missing.
    pub(crate) fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }
    pub(crate) fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }
    /// Returns the integer value, or 0 if it is missing, like a non-pointer integer in Go.
    pub(crate) fn number(&self) -> i64 {
        self.int().unwrap_or(0)
    }
    pub(crate) fn flag(&self) -> bool {
        self.value.as_bool().unwrap_or(false)
    }
    pub(crate) fn len(&self) -> usize {
        self.value.as_array().map_or(0, Vec::len)
    }

    // ---- error constructors ----

    /// Returns the value as an error shows it. A missing value is shown as an empty string.
    pub(crate) fn display_value(&self) -> Value {
        if self.value.is_null() { Value::from("") } else { truncate_value(self.value) }
    }
    pub(crate) fn invalid(&self, detail: impl Into<String>) -> FieldError {
        self.field.invalid(self.display_value(), detail)
    }
    /// Like [`FieldCursor::invalid`], but shows a missing number as 0.
    pub(crate) fn invalid_number(&self, detail: impl Into<String>) -> FieldError {
        self.field.invalid(self.number(), detail)
    }
    /// Like [`FieldCursor::invalid`] for a struct, which upstream prints with all its Go fields in order.
    /// Each of `members` is the JSON name, the Go name and the zero value.
    pub(crate) fn invalid_struct(&self, members: &[(&str, &str, &str)], detail: &str) -> FieldError {
        let formatted = members.iter().map(|(name, go_name, zero_value)| {
            let member = self.get(name);
            let value = if member.is_set() {
                go::escape_json(&member.value.to_string())
            } else {
                (*zero_value).to_owned()
            };
            format!("{go_name:?}:{value}")
        });
        self.field.invalid_formatted(format!("{{{}}}", formatted.collect::<Vec<_>>().join(",")), detail)
    }
    pub(crate) fn required(&self, detail: &str) -> FieldError {
        self.field.required(detail)
    }
    pub(crate) fn forbidden(&self, detail: impl Into<String>) -> FieldError {
        self.field.forbidden(detail)
    }
    pub(crate) fn unsupported(&self, supported: &[&str]) -> FieldError {
        self.field.not_supported(self.display_value(), supported)
    }
    pub(crate) fn duplicate(&self) -> FieldError {
        self.field.duplicate(truncate_value(self.value))
    }

    // ---- common checks ----

    pub(crate) fn report_invalid(&self, errors: &mut ErrorList, reasons: Vec<String>) {
        errors.extend(reasons.into_iter().map(|detail| self.invalid(detail)));
    }
    pub(crate) fn require(&self, errors: &mut ErrorList) -> bool {
        if self.is_empty() {
            errors.push(self.required(""));
        }
        !self.is_empty()
    }
    pub(crate) fn check_non_negative(&self, errors: &mut ErrorList) {
        if self.int().is_some_and(|number| number < 0) {
            errors.push(self.invalid("must be greater than or equal to 0"));
        }
    }
    pub(crate) fn check_positive(&self, errors: &mut ErrorList) {
        if self.int().is_some_and(|number| number <= 0) {
            errors.push(self.invalid("must be greater than 0"));
        }
    }
    pub(crate) fn check_range(&self, errors: &mut ErrorList, min: i64, max: i64) {
        if !(min..=max).contains(&self.number()) {
            errors.push(self.invalid_number(format!("must be between {min} and {max}, inclusive")));
        }
    }
    pub(crate) fn forbid(&self, errors: &mut ErrorList, detail: &str) {
        if self.is_set() {
            errors.push(self.forbidden(detail));
        }
    }
    /// Checks that the value is one of `supported`, if it is set.
    pub(crate) fn check_one_of(&self, errors: &mut ErrorList, supported: &[&str]) {
        if self.is_set() && !supported.contains(&self.text()) {
            errors.push(self.unsupported(supported));
        }
    }
    /// Checks that the value is set and is one of `supported`.
    pub(crate) fn must_be_one_of(&self, errors: &mut ErrorList, supported: &[&str]) {
        if self.is_empty() {
            errors.push(self.required(""));
        } else {
            self.check_one_of(errors, supported);
        }
    }
    pub(crate) fn require_unchanged(&self, errors: &mut ErrorList, old: &FieldCursor<'_>) {
        if self.value != old.value {
            errors.push(self.invalid(super::meta::IMMUTABLE));
        }
    }
}

/// Returns the list's items. If there are more than `max`, reports `TooMany` and returns none, so that they
/// are not validated.
pub(crate) fn items_up_to<'a>(
    list: &FieldCursor<'a>,
    max: usize,
    errors: &mut ErrorList,
) -> Vec<FieldCursor<'a>> {
    if list.len() > max {
        errors.push(list.field.too_many(list.len(), max));
        return Vec::new();
    }
    list.items().collect()
}
