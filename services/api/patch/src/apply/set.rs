//! Field sets, as stored in `managedFields` (`FieldsV1`).
//!
//! A path is a list of serialized elements: `f:name` for a field, `k:{"name":"x"}` for a list item identified
//! by its keys, and `v:"x"` for an item of a set. Elements are compared as text, so equal elements must be
//! serialized identically. See `key_element` and `value_element`.

use std::collections::BTreeMap;

use api_machinery::truncate_text;
use serde_json::{Map, Value};

/// Maximum nesting depth of a set. The JSON parser's own limit already prevents deeper ones.
const MAX_DEPTH: usize = 128;

/// Maximum length of a path in a message. Real paths are shorter. A key can be as large as a request, and
/// every path below it repeats it.
const MAX_PATH_BYTES: usize = 4096;
/// Maximum total size of the paths that `FieldSet::paths` returns.
const MAX_PATHS_BYTES: usize = 1 << 20;

/// A set of field paths. A path and the paths below it are members independently of each other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet(BTreeMap<String, FieldSetNode>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct FieldSetNode {
    member: bool,
    children: FieldSet,
}

pub(super) fn field_element(name: &str) -> String {
    format!("f:{name}")
}

/// Returns the element for a list item, given its key fields. The keys are sorted by name.
pub(super) fn key_element(keys: &BTreeMap<&str, Value>) -> String {
    let object: Map<String, Value> =
        keys.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
    format!("k:{}", to_sorted_json(&Value::Object(object)))
}

/// Returns the element for an item of a set.
pub(super) fn value_element(value: &Value) -> String {
    format!("v:{}", to_sorted_json(value))
}

/// Serializes JSON with sorted keys, regardless of the map's own order.
fn to_sorted_json(value: &Value) -> String {
    match value {
        Value::Object(map) => {
            let members: BTreeMap<&String, &Value> = map.iter().collect();
            let serialized: Vec<String> = members
                .into_iter()
                .map(|(key, value)| format!("{}:{}", Value::from(key.as_str()), to_sorted_json(value)))
                .collect();
            format!("{{{}}}", serialized.join(","))
        }
        other => other.to_string(),
    }
}

impl FieldSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds one path, without its ancestors or descendants.
    pub(super) fn insert(&mut self, path: &[String]) {
        let Some((first, rest)) = path.split_first() else { return };
        let node = self.0.entry(first.clone()).or_default();
        if rest.is_empty() { node.member = true } else { node.children.insert(rest) }
    }

    /// Adds a new element with its children. Does nothing if it is not a member and has no children.
    pub(super) fn put(&mut self, element: &str, member: bool, children: FieldSet) {
        if member || !children.is_empty() {
            self.0.insert(element.to_owned(), FieldSetNode { member, children });
        }
    }

    pub(super) fn has(&self, element: &str) -> bool {
        self.0.get(element).is_some_and(|node| node.member)
    }
    /// Returns the children of an element, or `None` if it has none.
    pub(super) fn children(&self, element: &str) -> Option<&FieldSet> {
        self.0.get(element).map(|node| &node.children).filter(|children| !children.is_empty())
    }
    pub(super) fn has_path(&self, path: &[String]) -> bool {
        match path.split_first() {
            Some((first, [])) => self.has(first),
            Some((first, rest)) => self.children(first).is_some_and(|children| children.has_path(rest)),
            None => false,
        }
    }

    pub fn union(mut self, other: &FieldSet) -> FieldSet {
        self.add(other);
        self
    }
    pub(super) fn add(&mut self, other: &FieldSet) {
        for (element, that) in &other.0 {
            let this = self.0.entry(element.clone()).or_default();
            this.member |= that.member;
            this.children.add(&that.children);
        }
    }
    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        self.combined(other, |in_self, in_other| in_self && in_other)
    }
    pub fn difference(&self, other: &FieldSet) -> FieldSet {
        let keeps = |this: bool, that: bool| this && !that;
        let mut nodes = BTreeMap::new();
        for (element, this) in &self.0 {
            let node = match other.0.get(element) {
                Some(that) => FieldSetNode {
                    member: keeps(this.member, that.member),
                    children: this.children.difference(&that.children),
                },
                None => this.clone(),
            };
            if node.member || !node.children.is_empty() {
                nodes.insert(element.clone(), node);
            }
        }
        FieldSet(nodes)
    }
    /// Removes the path and all paths below it.
    pub(super) fn without(mut self, path: &[String]) -> FieldSet {
        match path {
            [] => {}
            [last] => drop(self.0.remove(last)),
            [first, rest @ ..] => {
                if let Some(node) = self.0.remove(first) {
                    let node = FieldSetNode { children: node.children.without(rest), ..node };
                    if node.member || !node.children.is_empty() {
                        self.0.insert(first.clone(), node);
                    }
                }
            }
        }
        self
    }

    /// Replaces the children of each atomic element with the element itself. `classify` returns whether an
    /// element is atomic, and the context for the next level.
    pub(super) fn collapse_atomic<T: Copy>(
        &self,
        context: T,
        classify: &impl Fn(T, &str) -> (bool, T),
    ) -> FieldSet {
        let merged = self.0.iter().map(|(element, node)| {
            let (is_atomic, next) = classify(context, element);
            let node = if is_atomic && !node.children.is_empty() {
                FieldSetNode { member: true, children: FieldSet::default() }
            } else {
                FieldSetNode { member: node.member, children: node.children.collapse_atomic(next, classify) }
            };
            (element.clone(), node)
        });
        FieldSet(merged.collect())
    }

    fn combined(&self, other: &FieldSet, keeps: fn(bool, bool) -> bool) -> FieldSet {
        let mut nodes = BTreeMap::new();
        for (element, this) in &self.0 {
            let Some(that) = other.0.get(element) else { continue };
            let node = FieldSetNode {
                member: keeps(this.member, that.member),
                children: this.children.combined(&that.children, keeps),
            };
            if node.member || !node.children.is_empty() {
                nodes.insert(element.clone(), node);
            }
        }
        FieldSet(nodes)
    }

    /// Makes each named field that has children a member. `named` returns whether an element is a named
    /// field, and the context for the next level.
    pub(super) fn mark_parents<T: Copy>(
        &self,
        context: T,
        named: &impl Fn(T, &str) -> (bool, T),
    ) -> FieldSet {
        let mut marked = BTreeMap::new();
        for (element, node) in &self.0 {
            let (is_named, next) = named(context, element);
            let children = node.children.mark_parents(next, named);
            marked.insert(
                element.clone(),
                FieldSetNode { member: node.member || (is_named && !children.is_empty()), children },
            );
        }
        FieldSet(marked)
    }

    /// Returns the paths in the set, formatted like `.spec.containers[name="web"].image`. The result is
    /// truncated at 1 MiB.
    ///
    /// The order matches upstream's error messages: on each level, members come first and their descendants
    /// follow.
    pub fn paths(&self) -> Vec<String> {
        let (mut paths, mut remaining) = (Vec::new(), MAX_PATHS_BYTES);
        self.collect_paths("", &mut paths, &mut remaining);
        paths
    }
    fn collect_paths(&self, parent_path: &str, paths: &mut Vec<String>, remaining: &mut usize) {
        let mut elements: Vec<(&String, &FieldSetNode)> = self.0.iter().collect();
        // Only numbers sort differently from their text, and they occur only in keys and values.
        if elements.iter().any(|(element, _)| !element.starts_with("f:")) {
            elements.sort_by_cached_key(|(element, _)| ElementSortKey::from_element(element));
        }
        for (element, _) in elements.iter().filter(|(_, node)| node.member) {
            let path = append_path(parent_path, &format_element(element));
            *remaining = remaining.saturating_sub(path.len());
            if *remaining == 0 {
                return;
            }
            paths.push(path);
        }
        for (element, node) in elements.into_iter().filter(|(_, node)| !node.children.is_empty()) {
            if *remaining == 0 {
                return;
            }
            node.children.collect_paths(
                &append_path(parent_path, &format_element(element)),
                paths,
                remaining,
            );
        }
    }

    /// Encodes the set as `FieldsV1`, for example `{"f:metadata":{"f:labels":{".":{},"f:app":{}}}}`.
    pub fn to_fields_v1(&self) -> Value {
        let mut object = Map::new();
        for (element, node) in &self.0 {
            let mut encoded = node.children.to_fields_v1();
            if node.member && !node.children.is_empty() {
                encoded["."] = Value::Object(Map::new());
            }
            object.insert(element.clone(), encoded);
        }
        Value::Object(object)
    }

    /// Decodes `FieldsV1`. Returns `None` if the value is not a valid field set.
    pub fn from_fields_v1(value: &Value) -> Option<FieldSet> {
        FieldSet::parse(value, 0)
    }
    fn parse(value: &Value, depth: usize) -> Option<FieldSet> {
        if depth > MAX_DEPTH {
            return None;
        }
        let mut set = BTreeMap::new();
        for (element, child) in value.as_object()? {
            if element == "." {
                continue;
            }
            let element = canonical_element(element)?;
            let members = child.as_object()?;
            let child = FieldSet::parse(child, depth + 1)?;
            let member = child.is_empty() || members.contains_key(".");
            set.insert(element, FieldSetNode { member, children: child });
        }
        Some(FieldSet(set))
    }
}

/// The order of elements in error messages: fields, then items by key, by value and by index. Numbers sort
/// before strings.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ElementSortKey(u8, Vec<(String, SortValue)>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortValue {
    Number(i64),
    Text(String),
    Other(String),
}

impl ElementSortKey {
    fn from_element(element: &str) -> ElementSortKey {
        let (kind, rest) = element.split_once(':').unwrap_or(("f", element));
        let scalar = |value: Value| match value {
            Value::Number(number) if number.is_i64() => {
                SortValue::Number(number.as_i64().unwrap_or_default())
            }
            Value::String(text) => SortValue::Text(text),
            other => SortValue::Other(other.to_string()),
        };
        match (kind, serde_json::from_str(rest)) {
            ("k", Ok(Value::Object(keys))) => {
                let keys: BTreeMap<String, Value> = keys.into_iter().collect();
                ElementSortKey(1, keys.into_iter().map(|(key, value)| (key, scalar(value))).collect())
            }
            ("v", Ok(value)) => ElementSortKey(2, vec![(String::new(), scalar(value))]),
            ("i", Ok(value)) => ElementSortKey(3, vec![(String::new(), scalar(value))]),
            _ => ElementSortKey(0, vec![(rest.to_owned(), SortValue::Number(0))]),
        }
    }
}

/// Returns the canonical form of an element that a client may have serialized differently.
fn canonical_element(element: &str) -> Option<String> {
    let (kind, rest) = element.split_once(':')?;
    match kind {
        "f" => Some(element.to_owned()),
        "k" | "v" => {
            let value: Value = serde_json::from_str(rest).ok()?;
            (kind == "v" || value.is_object()).then(|| format!("{kind}:{}", to_sorted_json(&value)))
        }
        "i" => rest.parse::<usize>().ok().map(|index| format!("i:{index}")),
        _ => None,
    }
}

/// Appends `step` to `path`, and truncates the result to `MAX_PATH_BYTES`.
pub(super) fn append_path(path: &str, step: &str) -> String {
    truncate_text(&format!("{path}{step}"), MAX_PATH_BYTES).into_owned()
}

/// Formats an element as `.name`, `[name="x"]` or `[="x"]`.
pub(super) fn format_element(element: &str) -> String {
    let (kind, rest) = element.split_once(':').unwrap_or(("f", element));
    match kind {
        "f" => format!(".{rest}"),
        "k" => {
            let keys: Map<String, Value> = serde_json::from_str(rest).unwrap_or_default();
            let keys: BTreeMap<String, Value> = keys.into_iter().collect();
            let pairs: Vec<String> = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
            format!("[{}]", pairs.join(","))
        }
        "v" => format!("[={rest}]"),
        _ => format!("[{rest}]"),
    }
}
