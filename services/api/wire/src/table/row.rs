//! Access to one object while its row is built, and formatting helpers that several kinds share.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;

use api_machinery::json::{list_at, str_at};
use api_machinery::{JsonCursor, Object};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::duration::since;

pub(super) const NONE: &str = "<none>";
pub(super) const UNSET: &str = "<unset>";
pub(super) const UNKNOWN: &str = "<unknown>";

/// The object for one row. Paths are dot-separated. Missing values read as empty, zero or `None`.
pub(super) struct RowSource<'a> {
    pub object: &'a Object,
    /// The row's `conditions`, which a printer may set.
    pub row_conditions: Cell<Option<Value>>,
    /// The top-level members of the body. Each is parsed on first use, and most printers never use the metadata.
    members: OnceCell<Vec<BodyMember<'a>>>,
    now: Timestamp,
    has_read_clock: Cell<bool>,
}

struct BodyMember<'a> {
    key: Cow<'a, [u8]>,
    json: JsonCursor<'a>,
    parsed: OnceCell<Value>,
}

/// Returns true for the result of [`RowSource::age`].
pub(super) fn is_age_placeholder(cell: &Value) -> bool {
    cell.as_array().is_some_and(Vec::is_empty)
}

impl<'a> RowSource<'a> {
    pub fn new(object: &'a Object, now: Timestamp) -> RowSource<'a> {
        RowSource {
            object,
            row_conditions: Cell::new(None),
            members: OnceCell::new(),
            now,
            has_read_clock: Cell::new(false),
        }
    }
    pub fn name(&self) -> Value {
        json!(self.object.header.name)
    }
    /// Returns a placeholder for the object's age, which is filled in last so that a row can be reused later.
    pub fn age(&self) -> Value {
        Value::Array(Vec::new())
    }
    /// Returns the current time. The row can then not be reused.
    pub fn now(&self) -> Timestamp {
        self.has_read_clock.set(true);
        self.now
    }
    pub fn has_read_clock(&self) -> bool {
        self.has_read_clock.get()
    }
    pub fn is_deleting(&self) -> bool {
        self.object.header.deleting_since.is_some()
    }
    pub fn at(&self, path: &str) -> &Value {
        static NULL: Value = Value::Null;
        let mut parts = path.split('.');
        let key = parts.next().unwrap_or_default().as_bytes();
        let members = self.members.get_or_init(|| body_members(self.object));
        let Some(member) = members.iter().find(|member| *member.key == *key) else { return &NULL };
        let value = member.parsed.get_or_init(|| member.json.to_value().unwrap_or_default());
        parts.fold(value, |value, part| &value[part])
    }
    pub fn str(&self, path: &str) -> &str {
        self.at(path).as_str().unwrap_or_default()
    }
    pub fn int(&self, path: &str) -> i64 {
        self.at(path).as_i64().unwrap_or_default()
    }
    pub fn flag(&self, path: &str) -> bool {
        self.at(path).as_bool().unwrap_or_default()
    }
    pub fn list(&self, path: &str) -> &[Value] {
        self.at(path).as_array().map_or(&[], Vec::as_slice)
    }
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.at("metadata.annotations").get(key)?.as_str()
    }
    /// Returns the string at `path`, or `fallback` if it is missing or empty.
    pub fn str_or<'b>(&'b self, path: &str, fallback: &'b str) -> &'b str {
        non_empty_or(self.str(path), fallback)
    }
    /// Formats the time since a timestamp in the object.
    pub fn since(&self, time: &Value) -> String {
        time.as_str().and_then(parse_time).map_or_else(|| UNKNOWN.to_owned(), |then| since(then, self.now()))
    }
    /// Returns the entry of `status.conditions` with this type.
    pub fn condition(&self, typ: &str) -> Option<&Value> {
        self.list("status.conditions").iter().find(|condition| condition["type"] == typ)
    }
    /// Returns the names and the images of the containers at `path`, each joined by commas.
    pub fn containers(&self, path: &str) -> (Value, Value) {
        let containers = self.list(path);
        let joined = |key: &str| {
            join_with_commas(containers.iter().map(|container| container[key].as_str().unwrap_or_default()))
        };
        (joined("name").into(), joined("image").into())
    }
}

fn body_members(object: &Object) -> Vec<BodyMember<'_>> {
    let mut body = JsonCursor::new(object.body());
    let mut members = Vec::new();
    if body.enter_object().is_ok() {
        while let (Ok(Some(key)), Ok(json)) = (body.next_key(), body.skip()) {
            members.push(BodyMember { key, json: JsonCursor::new(json), parsed: OnceCell::new() });
        }
    }
    members
}

pub(super) fn non_empty_or<'v>(text: &'v str, fallback: &'v str) -> &'v str {
    if text.is_empty() { fallback } else { text }
}
pub(super) fn parse_time(text: &str) -> Option<Timestamp> {
    text.parse().ok()
}

pub(super) fn join_with_commas<'v>(parts: impl IntoIterator<Item = &'v str>) -> String {
    parts.into_iter().collect::<Vec<_>>().join(",")
}

/// Formats an int-or-string, a quantity or a number.
pub(super) fn format_scalar(value: &Value) -> String {
    match value {
        Value::Null => "0".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats the first `max` of `count` items, followed by the number of omitted items. `items` must hold at
/// least the first `max`. Returns `empty` if `count` is zero.
pub(super) fn format_truncated_list(items: &[String], count: usize, max: usize, empty: &str) -> String {
    match count {
        0 => empty.to_owned(),
        count if count > max => format!("{} + {} more...", items[..max].join(","), count - max),
        _ => items.join(","),
    }
}

/// Formats labels as `a=b,c=d`, or `<none>` if there are none.
pub(super) fn format_labels(map: &Value) -> String {
    let pairs = map.as_object().into_iter().flatten();
    let mut pairs: Vec<String> =
        pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    pairs.sort();
    non_empty_or(&pairs.join(","), NONE).to_owned()
}

/// Formats a `LabelSelector` on one line. The result is empty if the selector is empty or missing.
pub(super) fn format_selector(value: &Value) -> String {
    let no_labels = Map::new();
    let mut parts: Vec<(String, String)> = Vec::new();
    for (key, label_value) in value["matchLabels"].as_object().unwrap_or(&no_labels) {
        parts.push((key.clone(), format!("{key}={}", label_value.as_str().unwrap_or_default())));
    }
    for rule in list_at(value, "matchExpressions") {
        let key = str_at(rule, "key");
        let values: BTreeSet<&str> = list_at(rule, "values").iter().filter_map(Value::as_str).collect();
        let values = join_with_commas(values);
        let requirement = match str_at(rule, "operator") {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            "DoesNotExist" => format!("!{key}"),
            _ => continue,
        };
        parts.push((key.to_owned(), requirement));
    }
    parts.sort_by(|a, b| a.0.cmp(&b.0));
    join_with_commas(parts.iter().map(|(_, requirement)| requirement.as_str()))
}

/// Like `format_selector`, but returns `<none>` for an empty selector.
pub(super) fn selector_or_none(value: &Value) -> String {
    non_empty_or(&format_selector(value), NONE).to_owned()
}

/// Formats an optional bool as `True`, `False` or `<unset>`.
pub(super) fn format_optional_bool(value: &Value) -> &'static str {
    match value.as_bool() {
        Some(true) => "True",
        Some(false) => "False",
        None => UNSET,
    }
}
