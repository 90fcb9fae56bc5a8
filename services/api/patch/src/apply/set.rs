//! Field sets, as stored in `managedFields` (`FieldsV1`).
//!
//! A path is a list of serialized elements: `f:name` for a field, `k:{"name":"x"}` for a list item identified
//! by its keys, and `v:"x"` for an item of a set. Elements are compared as text, so equal elements must be
//! serialized identically. See `key_element` and `value_element`.
//!
//! A set is held in its `FieldsV1` form. Every write reads and writes all sets of its object but changes few
//! paths, so it moves the sets out of the document, changes them in place and moves them back.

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

/// The key that marks an element with children as a member. It sorts before all elements.
const MEMBER_MARK: &str = ".";

/// The children of an element, each of which is a node too. An element is a member if it has no children or has
/// the [`MEMBER_MARK`].
type Node = Map<String, Value>;

/// A set of field paths. A path and the paths below it are members independently of each other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet(Node);

/// The paths of a [`FieldSet`] that are below one element.
#[derive(Clone, Copy)]
pub(super) struct FieldSubset<'a>(&'a Node);

impl<'a> FieldSubset<'a> {
    pub(super) fn has(self, element: &str) -> bool {
        child(self.0, element).is_some_and(is_member)
    }
    /// Returns the children of an element, or `None` if it has none.
    pub(super) fn children(self, element: &str) -> Option<FieldSubset<'a>> {
        child(self.0, element).filter(|node| !node.is_empty()).map(FieldSubset)
    }
}

pub(super) fn field_element(name: &str) -> String {
    ["f:", name].concat()
}

/// Returns the element for a list item, given its key fields. They must be sorted by name.
pub(super) fn key_element(keys: &[(&str, &Value)]) -> String {
    let mut element = Vec::with_capacity(48);
    element.extend_from_slice(b"k:{");
    for (index, (key, value)) in keys.iter().enumerate() {
        if index > 0 {
            element.push(b',');
        }
        serde_json::to_writer(&mut element, key).expect("serializing a string cannot fail");
        element.push(b':');
        serde_json::to_writer(&mut element, value).expect("serializing a JSON value cannot fail");
    }
    element.push(b'}');
    String::from_utf8(element).expect("JSON is UTF-8")
}

/// Returns the element for an item of a set.
pub(super) fn value_element(value: &Value) -> String {
    format!("v:{value}")
}

fn is_member(node: &Node) -> bool {
    node.keys().next().is_none_or(|first| first == MEMBER_MARK)
}

/// Records whether a node is a member, after its children have changed. Returns false if it has no paths left.
/// The caller must then remove it.
fn set_member(node: &mut Node, member: bool) -> bool {
    let is_marked = !node.is_empty() && is_member(node);
    let has_children = node.len() > usize::from(is_marked);
    match (is_marked, member && has_children) {
        (true, false) => drop(node.remove(MEMBER_MARK)),
        (false, true) => drop(node.insert(MEMBER_MARK.to_owned(), Node::new().into())),
        _ => {}
    }
    member || has_children
}

fn child<'a>(node: &'a Node, element: &str) -> Option<&'a Node> {
    node.get(element)?.as_object()
}

fn children(node: &Node) -> impl Iterator<Item = (&String, &Node)> {
    let elements = node.iter().filter(|(element, _)| *element != MEMBER_MARK);
    elements.filter_map(|(element, child)| Some((element, child.as_object()?)))
}

fn children_mut(node: &mut Node) -> impl Iterator<Item = (&String, &mut Node)> {
    let elements = node.iter_mut().filter(|(element, _)| *element != MEMBER_MARK);
    elements.filter_map(|(element, child)| Some((element, child.as_object_mut()?)))
}

fn add_children(this: &mut Node, that: &Node) {
    for (element, added) in children(that) {
        let Some(Value::Object(existing)) = this.get_mut(element) else {
            this.insert(element.clone(), added.clone().into());
            continue;
        };
        let member = is_member(existing) || is_member(added);
        add_children(existing, added);
        set_member(existing, member);
    }
}

fn subtract_children(this: &mut Node, that: &Node) {
    if that.is_empty() {
        return;
    }
    this.retain(|element, existing| {
        let removed = child(that, element).filter(|_| element != MEMBER_MARK);
        let (Value::Object(existing), Some(removed)) = (existing, removed) else { return true };
        let member = is_member(existing) && !is_member(removed);
        subtract_children(existing, removed);
        set_member(existing, member)
    });
}

fn common_children(this: &Node, that: &Node) -> FieldSet {
    let mut common = FieldSet::default();
    if that.is_empty() {
        return common;
    }
    for (element, left) in children(this) {
        if let Some(right) = child(that, element) {
            common.put(|| element.clone(), is_member(left) && is_member(right), common_children(left, right));
        }
    }
    common
}

fn remove_path(node: &mut Node, path: &[String]) {
    let Some((first, rest)) = path.split_first() else { return };
    if !rest.is_empty()
        && let Some(Value::Object(inner)) = node.get_mut(first)
    {
        let member = is_member(inner);
        remove_path(inner, rest);
        if set_member(inner, member) {
            return;
        }
    }
    node.remove(first);
}

fn collapse_atomic<T: Copy>(node: &mut Node, context: T, classify: &impl Fn(T, &str) -> (bool, T)) {
    for (element, inner) in children_mut(node).filter(|(_, inner)| !inner.is_empty()) {
        match classify(context, element) {
            (true, _) => inner.clear(),
            (false, next) => collapse_atomic(inner, next, classify),
        }
    }
}

fn mark_parents<T: Copy>(node: &mut Node, context: T, named: &impl Fn(T, &str) -> (bool, T)) {
    for (element, inner) in children_mut(node).filter(|(_, inner)| !inner.is_empty()) {
        let (is_named, next) = named(context, element);
        mark_parents(inner, next, named);
        if is_named {
            set_member(inner, true);
        }
    }
}

/// Returns true if every element of `this` is also in `that`, and `accepts` both nodes.
fn all_pairs(this: &Node, that: &Node, accepts: fn(&Node, &Node) -> bool) -> bool {
    children(this).all(|(element, left)| {
        child(that, element).is_some_and(|right| accepts(left, right) && all_pairs(left, right, accepts))
    })
}

impl FieldSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the set that has only this path, without its ancestors.
    pub(super) fn from_path(path: &[String]) -> FieldSet {
        let mut set = FieldSet::default();
        if let Some((first, rest)) = path.split_first() {
            set.put(|| first.clone(), rest.is_empty(), FieldSet::from_path(rest));
        }
        set
    }

    /// Adds a new element with its children. Does nothing if it is not a member and has no children.
    pub(super) fn put(&mut self, element: impl FnOnce() -> String, member: bool, mut children: FieldSet) {
        if set_member(&mut children.0, member) {
            self.0.insert(element(), children.0.into());
        }
    }

    pub(super) fn root(&self) -> FieldSubset<'_> {
        FieldSubset(&self.0)
    }
    pub(super) fn has_path(&self, path: &[String]) -> bool {
        let node = path.iter().try_fold(&self.0, |node, element| child(node, element));
        !path.is_empty() && node.is_some_and(is_member)
    }
    pub(super) fn is_subset(&self, other: &FieldSet) -> bool {
        all_pairs(&self.0, &other.0, |this, that| !is_member(this) || is_member(that))
    }
    /// Returns true if each member without children is also one without children in `other`.
    pub(super) fn has_leaves_in(&self, other: &FieldSet) -> bool {
        all_pairs(&self.0, &other.0, |this, that| !this.is_empty() || that.is_empty())
    }

    pub fn union(mut self, other: &FieldSet) -> FieldSet {
        self.add(other);
        self
    }
    pub(super) fn add(&mut self, other: &FieldSet) {
        add_children(&mut self.0, &other.0);
    }
    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        common_children(&self.0, &other.0)
    }
    pub fn difference(mut self, other: &FieldSet) -> FieldSet {
        self.subtract(other);
        self
    }
    pub(super) fn subtract(&mut self, other: &FieldSet) {
        subtract_children(&mut self.0, &other.0);
    }
    /// Removes the path and all paths below it.
    pub(super) fn remove_path(&mut self, path: &[String]) {
        remove_path(&mut self.0, path);
    }

    /// Replaces the children of each atomic element with the element itself. `classify` returns whether an
    /// element is atomic, and the context for the next level.
    pub(super) fn collapse_atomic<T: Copy>(&mut self, context: T, classify: &impl Fn(T, &str) -> (bool, T)) {
        collapse_atomic(&mut self.0, context, classify);
    }

    /// Makes each named field that has children a member. `named` returns whether an element is a named
    /// field, and the context for the next level.
    pub(super) fn mark_parents<T: Copy>(
        mut self,
        context: T,
        named: &impl Fn(T, &str) -> (bool, T),
    ) -> FieldSet {
        mark_parents(&mut self.0, context, named);
        self
    }

    /// Returns the paths in the set, formatted like `.spec.containers[name="web"].image`. The result is
    /// truncated at 1 MiB.
    ///
    /// The order matches upstream's error messages: on each level, members come first and their descendants
    /// follow.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        let mut remaining = MAX_PATHS_BYTES;
        collect_paths(&self.0, "", &mut paths, &mut remaining);
        paths
    }

    /// Returns the set as `FieldsV1`, for example `{"f:metadata":{"f:labels":{".":{},"f:app":{}}}}`.
    pub fn into_fields_v1(self) -> Value {
        Value::Object(self.0)
    }

    /// Decodes `FieldsV1`. Returns `None` if the value is not a valid field set.
    pub fn from_fields_v1(value: Value) -> Option<FieldSet> {
        let Value::Object(mut node) = value else { return None };
        canonicalize(&mut node, 0)?;
        set_member(&mut node, false);
        Some(FieldSet(node))
    }
}

fn collect_paths(node: &Node, parent_path: &str, paths: &mut Vec<String>, remaining: &mut usize) {
    let mut elements: Vec<(&String, &Node)> = children(node).collect();
    // Only numbers sort differently from their text, and they occur only in keys and values.
    if elements.iter().any(|(element, _)| !element.starts_with("f:")) {
        elements.sort_by_cached_key(|(element, _)| ElementSortKey::from_element(element));
    }
    for (element, _) in elements.iter().filter(|(_, inner)| is_member(inner)) {
        let path = append_path(parent_path, &format_element(element));
        *remaining = remaining.saturating_sub(path.len());
        if *remaining == 0 {
            return;
        }
        paths.push(path);
    }
    for (element, inner) in elements.into_iter().filter(|(_, inner)| !inner.is_empty()) {
        if *remaining == 0 {
            return;
        }
        collect_paths(inner, &append_path(parent_path, &format_element(element)), paths, remaining);
    }
}

/// Rewrites the parts of a node that a client may have serialized differently. Returns `None` if it is invalid.
fn canonicalize(node: &mut Node, depth: usize) -> Option<()> {
    if depth > MAX_DEPTH {
        return None;
    }
    let mut has_plain_elements = true;
    for (element, inner) in node.iter_mut() {
        if element == MEMBER_MARK {
            *inner = Node::new().into();
            continue;
        }
        has_plain_elements &= is_plain_element(element);
        let inner = inner.as_object_mut()?;
        canonicalize(inner, depth + 1)?;
        if inner.len() == 1 && is_member(inner) {
            inner.clear();
        }
    }
    if !has_plain_elements {
        for (element, inner) in std::mem::take(node) {
            node.insert(if element == MEMBER_MARK { element } else { canonical_element(&element)? }, inner);
        }
    }
    Some(())
}

/// Recognizes the usual canonical elements without parsing them: fields, and keys and values that consist of
/// strings without escapes and of small integers.
fn is_plain_element(element: &str) -> bool {
    match element.as_bytes() {
        [b'f', b':', ..] => true,
        [b'v', b':', value @ ..] => skip_plain_scalar(value).is_some_and(<[u8]>::is_empty),
        [b'k', b':', b'{', keys @ ..] => are_plain_keys(keys).unwrap_or(false),
        _ => false,
    }
}

fn are_plain_keys(mut text: &[u8]) -> Option<bool> {
    let mut previous_name = None;
    loop {
        let (name, rest) = split_plain_string(text)?;
        if previous_name.replace(name) >= Some(name) {
            return Some(false);
        }
        match skip_plain_scalar(rest.strip_prefix(b":")?)? {
            [b',', rest @ ..] => text = rest,
            rest => return Some(rest == b"}"),
        }
    }
}

/// Returns the content of the string at the start of `text`, and the text after it.
fn split_plain_string(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let text = text.strip_prefix(b"\"")?;
    let end = text.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0..0x20))?;
    (text[end] == b'"').then(|| (&text[..end], &text[end + 1..]))
}

fn skip_plain_scalar(text: &[u8]) -> Option<&[u8]> {
    match text.iter().take_while(|byte| byte.is_ascii_digit()).count() {
        0 => split_plain_string(text).map(|(_, rest)| rest),
        digits => (digits == 1 || (digits < 19 && text[0] != b'0')).then(|| &text[digits..]),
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
        match (kind, base_json::from_str(rest)) {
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
            let value: Value = base_json::from_str(rest).ok()?;
            (kind == "v" || value.is_object()).then(|| format!("{kind}:{value}"))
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
            let keys: Map<String, Value> = base_json::from_str(rest).unwrap_or_default();
            let keys: BTreeMap<String, Value> = keys.into_iter().collect();
            let pairs: Vec<String> = keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
            format!("[{}]", pairs.join(","))
        }
        "v" => format!("[={rest}]"),
        _ => format!("[{rest}]"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plain_elements_are_canonical() {
        let scalars = [
            r#""a""#,
            r#""""#,
            r#""é,}""#,
            r#""\u0061""#,
            r#""\/""#,
            "\"\n\"",
            "\"\x7f\"",
            "0",
            "80",
            "080",
            "-0",
            "1.0",
            "1e2",
            " 1",
            "99999999999999999999",
            "true",
            "{}",
            "",
        ];

        let mut elements = vec!["k:{}".to_owned(), "i:03".to_owned(), "f:".to_owned(), "f".to_owned()];
        for scalar in scalars {
            elements.push(format!("v:{scalar}"));
            elements.push(format!("k:{{{scalar}:1}}"));
            for (first, second) in [("a", "b"), ("b", "a"), ("a", "a"), ("a", "a!"), ("a!", "a")] {
                elements.push(format!(r#"k:{{"{first}":{scalar},"{second}":1}}"#));
            }
            elements.extend(["}", "", "}}", ",}"].map(|end| format!(r#"k:{{"a":{scalar}{end}"#)));
        }

        for element in elements.iter().filter(|element| is_plain_element(element)) {
            assert_eq!(canonical_element(element).as_ref(), Some(element));
        }
        assert!(is_plain_element(r#"k:{"containerPort":80,"protocol":"TCP"}"#));
    }

    /// Compares the operations with those of a plain set of paths, for all sets over five paths.
    #[test]
    fn operations_match_those_of_plain_sets() {
        let universe = ["a", "a.b", "a.b.c", "a.d", "e"];
        let elements = |path: &str| path.split('.').map(field_element).collect::<Vec<_>>();
        let build = |paths: &BTreeSet<&str>| {
            paths
                .iter()
                .fold(FieldSet::default(), |set, path| set.union(&FieldSet::from_path(&elements(path))))
        };

        let subsets: Vec<BTreeSet<&str>> = (0..1 << universe.len())
            .map(|bits| {
                (0..universe.len()).filter(|bit| (bits >> bit) & 1 == 1).map(|bit| universe[bit]).collect()
            })
            .collect();

        for left in &subsets {
            let set = build(left);
            let listed: BTreeSet<String> = set.paths().into_iter().collect();
            assert_eq!(listed, left.iter().map(|path| format!(".{path}")).collect::<BTreeSet<String>>());
            assert_eq!(FieldSet::from_fields_v1(set.clone().into_fields_v1()).as_ref(), Some(&set));

            for path in universe {
                assert_eq!(set.has_path(&elements(path)), left.contains(path));
                let mut rest = set.clone();
                rest.remove_path(&elements(path));
                assert_eq!(
                    rest,
                    build(&left.iter().copied().filter(|kept| !kept.starts_with(path)).collect())
                );
            }

            for right in &subsets {
                let other = build(right);
                assert_eq!(set.clone().union(&other), build(&(left | right)));
                assert_eq!(set.clone().difference(&other), build(&(left - right)));
                assert_eq!(set.intersection(&other), build(&(left & right)));
                assert_eq!(set.is_subset(&other), left.is_subset(right));
            }
        }
    }
}
