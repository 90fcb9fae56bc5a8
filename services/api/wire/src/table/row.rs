//! Access to one object while its row is built, and formatting helpers that several kinds share.

use std::collections::BTreeSet;

use api_machinery::Object;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::duration::since;

pub(super) const NONE: &str = "<none>";
pub(super) const UNSET: &str = "<unset>";
pub(super) const UNKNOWN: &str = "<unknown>";

/// The parsed object for one row. Paths are dot-separated. Missing values read as empty, zero or `None`.
pub(super) struct RowSource<'a> {
    pub object: &'a Object,
    pub body: Value,
    pub now: Timestamp,
}

impl<'a> RowSource<'a> {
    pub fn new(object: &'a Object, now: Timestamp) -> RowSource<'a> {
        RowSource { object, body: serde_json::from_slice(object.body()).unwrap_or_default(), now }
    }
    pub fn name(&self) -> Value {
        json!(self.object.header.name)
    }
    pub fn age(&self) -> Value {
        since(self.object.header.created, self.now).into()
    }
    pub fn is_deleting(&self) -> bool {
        self.object.header.deleting_since.is_some()
    }
    pub fn at(&self, path: &str) -> &Value {
        at(&self.body, path)
    }
    pub fn str(&self, path: &str) -> &str {
        str_at(&self.body, path)
    }
    pub fn int(&self, path: &str) -> i64 {
        self.at(path).as_i64().unwrap_or_default()
    }
    pub fn flag(&self, path: &str) -> bool {
        self.at(path).as_bool().unwrap_or_default()
    }
    pub fn list(&self, path: &str) -> &[Value] {
        list_at(&self.body, path)
    }
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.at("metadata.annotations").get(key)?.as_str()
    }
    /// Returns the string at `path`, or `otherwise` if it is missing or empty.
    pub fn str_or<'b>(&'b self, path: &str, otherwise: &'b str) -> &'b str {
        or(self.str(path), otherwise)
    }
    /// Formats the time since a timestamp in the object.
    pub fn since(&self, time: &Value) -> String {
        time.as_str().and_then(time_of).map_or_else(|| UNKNOWN.to_owned(), |then| since(then, self.now))
    }
    /// Returns the entry of `status.conditions` with this type.
    pub fn condition(&self, typ: &str) -> Option<&Value> {
        self.list("status.conditions").iter().find(|condition| condition["type"] == typ)
    }
    /// Returns the names and the images of the containers at `path`, each joined by commas.
    pub fn containers(&self, path: &str) -> (Value, Value) {
        let containers = self.list(path);
        let joined = |key: &str| join(containers.iter().map(|one| one[key].as_str().unwrap_or_default()));
        (joined("name").into(), joined("image").into())
    }
}

pub(super) fn at<'v>(value: &'v Value, path: &str) -> &'v Value {
    path.split('.').fold(value, |value, part| &value[part])
}
pub(super) fn str_at<'v>(value: &'v Value, path: &str) -> &'v str {
    at(value, path).as_str().unwrap_or_default()
}
pub(super) fn list_at<'v>(value: &'v Value, path: &str) -> &'v [Value] {
    at(value, path).as_array().map_or(&[], Vec::as_slice)
}
pub(super) fn or<'v>(text: &'v str, otherwise: &'v str) -> &'v str {
    if text.is_empty() { otherwise } else { text }
}
pub(super) fn time_of(text: &str) -> Option<Timestamp> {
    text.parse().ok()
}

pub(super) fn join<'v>(parts: impl IntoIterator<Item = &'v str>) -> String {
    parts.into_iter().collect::<Vec<_>>().join(",")
}

/// Formats an int-or-string, a quantity or a number.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => "0".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats the first `max` of `count` items, followed by the number of omitted items. `some` must hold at
/// least the first `max`.
pub(super) fn first_few(some: &[String], count: usize, max: usize, empty: &str) -> String {
    match count {
        0 => empty.to_owned(),
        count if count > max => format!("{} + {} more...", some[..max].join(","), count - max),
        _ => some.join(","),
    }
}

/// Formats labels as `a=b,c=d`, or `<none>` if there are none.
pub(super) fn labels(map: &Value) -> String {
    let pairs = map.as_object().into_iter().flatten();
    let mut pairs: Vec<String> =
        pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    pairs.sort();
    or(&pairs.join(","), NONE).to_owned()
}

/// Formats a `LabelSelector` on one line. The result is empty if the selector is empty or missing.
pub(super) fn selector(value: &Value) -> String {
    let none = Map::new();
    let mut parts: Vec<(String, String)> = Vec::new();
    for (key, label_value) in value["matchLabels"].as_object().unwrap_or(&none) {
        parts.push((key.clone(), format!("{key}={}", label_value.as_str().unwrap_or_default())));
    }
    for rule in list_at(value, "matchExpressions") {
        let key = str_at(rule, "key");
        let values: BTreeSet<&str> = list_at(rule, "values").iter().filter_map(Value::as_str).collect();
        let values = join(values);
        let shown = match str_at(rule, "operator") {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.to_owned(),
            "DoesNotExist" => format!("!{key}"),
            _ => continue,
        };
        parts.push((key.to_owned(), shown));
    }
    parts.sort_by(|a, b| a.0.cmp(&b.0));
    join(parts.iter().map(|(_, shown)| shown.as_str()))
}

/// Like `selector`, but returns `<none>` for an empty selector.
pub(super) fn selector_or_none(value: &Value) -> String {
    or(&selector(value), NONE).to_owned()
}

/// Formats an optional bool as `True`, `False` or `<unset>`.
pub(super) fn format_optional_bool(value: &Value) -> &'static str {
    match value.as_bool() {
        Some(true) => "True",
        Some(false) => "False",
        None => UNSET,
    }
}
