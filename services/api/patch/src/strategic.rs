//! Strategic merge patch: like a merge patch, but lists merge by the field table's keys.
//!
//! Directives: `$patch` (replace, delete, merge), `$retainKeys`, `$setElementOrder/<list>`,
//! `$deleteFromPrimitiveList/<list>`. A field that the table doesn't know merges as plain JSON does; the
//! decoder that comes after says it is unknown.

use std::collections::{HashMap, HashSet};

use api_kinds::{Cardinality, FieldInfo, FieldKind, Message, MessageId, kinds};
use api_machinery::go;
use serde_json::{Map, Value};

use crate::PatchError;

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder";
const DELETE_FROM: &str = "$deleteFromPrimitiveList";

/// `current`, of the kind whose body is `message`, with `patch` merged in. Both must be objects.
pub fn strategic_merge(message: MessageId, current: &Value, patch: &Value) -> Result<Value, PatchError> {
    let message = kinds().message(message);
    if message.open {
        return Err(malformed("strategic merge patch format is not supported"));
    }
    let Value::Object(patch) = patch else { return Err(malformed("invalid JSON document")) };
    let current = current.as_object().cloned().unwrap_or_default();
    let mut work = Work { left_bytes: MAX_NAME_BYTES };
    merge_object(Some(Shape::Struct(message)), current, patch.clone(), &mut work).map(Value::Object)
}

/// Names by which one patch may have items of lists told apart. What can be stored has a third of it, but a patch can
/// name one item a hundred thousand times, whose own lists are then merged as often.
const MAX_NAME_BYTES: usize = 32 * 1024 * 1024;
/// What an item costs however short its name is.
const ITEM_BYTES: usize = 16;

struct Work {
    left_bytes: usize,
}

impl Work {
    /// What [`identity`] gives, as text.
    fn name(&mut self, item: &Value, key: Option<&str>) -> Result<String, PatchError> {
        let name = identity(item, key)?.to_string();
        let left = self.left_bytes.checked_sub(name.len() + ITEM_BYTES);
        self.left_bytes = left.ok_or_else(|| {
            PatchError::TooLarge("the patch makes too many changes to long lists".to_owned())
        })?;
        Ok(name)
    }
}

fn malformed(message: impl Into<String>) -> PatchError {
    PatchError::Malformed(message.into())
}

/// Most mistakes have no status of their own upstream.
fn mistaken(message: impl Into<String>) -> PatchError {
    PatchError::Internal(message.into())
}

fn not_a_list(found: &Value) -> PatchError {
    let found = if found.is_null() { "%!s(<nil>)" } else { go::type_name(found) };
    mistaken(format!("expected a []interface {{}}, but received a {found}"))
}

/// What an object's members are.
#[derive(Clone, Copy)]
enum Shape {
    Struct(&'static Message),
    /// Values of one kind; the field that is the map.
    Map(&'static FieldInfo),
}

/// What is known of one member.
struct Known {
    field: Option<&'static FieldInfo>,
    /// What the member is, when it is an object; what its items are, when it is a list of objects.
    shape: Option<Shape>,
}

fn look_up(shape: Option<Shape>, key: &str) -> Known {
    match shape {
        Some(Shape::Struct(message)) => match message.field(key) {
            Some(field) if field.cardinality == Cardinality::Map => {
                Known { field: Some(field), shape: Some(Shape::Map(field)) }
            }
            Some(field) => Known { field: Some(field), shape: element(field) },
            None => Known { field: None, shape: None },
        },
        Some(Shape::Map(field)) => Known { field: None, shape: element(field) },
        None => Known { field: None, shape: None },
    }
}

fn element(field: &FieldInfo) -> Option<Shape> {
    match field.kind {
        FieldKind::Message(id) => Some(Shape::Struct(kinds().message(id))),
        _ => None,
    }
}

fn merge_object(
    shape: Option<Shape>,
    mut original: Map<String, Value>,
    mut patch: Map<String, Value>,
    work: &mut Work,
) -> Result<Map<String, Value>, PatchError> {
    if let Some(directive) = patch.get(DIRECTIVE) {
        return match directive.as_str() {
            Some("replace") => {
                patch.remove(DIRECTIVE);
                Ok(patch)
            }
            Some("delete") => Ok(Map::new()),
            _ => Err(unknown_directive(directive, &patch)),
        };
    }
    retain_keys(&mut original, &mut patch)?;
    set_orders(shape, &mut original, &mut patch, work)?;
    for (key, value) in patch {
        if let Some(key) = key.strip_prefix(DELETE_FROM) {
            let wrong = || malformed("invalid patch format of primitive list");
            delete_from(&mut original, key.strip_prefix('/').ok_or_else(wrong)?, &value, work)?;
            continue;
        }
        if value.is_null() {
            original.remove(&key);
            continue;
        }
        let known = look_up(shape, &key);
        let strategy = known.field.map(|field| field.patch).unwrap_or_default();
        let merged = match (original.remove(&key), value) {
            (Some(Value::Object(before)), Value::Object(patch)) => {
                if strategy.replace {
                    Some(Value::Object(patch))
                } else {
                    Some(Value::Object(merge_object(known.shape, before, patch, work)?))
                }
            }
            (Some(Value::Array(before)), Value::Array(patch)) => {
                if strategy.merge {
                    Some(Value::Array(merge_list(known.shape, strategy.merge_key, before, patch, work)?))
                } else {
                    Some(Value::Array(patch))
                }
            }
            // New, or of another type than before: as it is, but for what only made sense in a patch.
            (_, value) => without_directives(without_nulls(value)),
        };
        if let Some(merged) = merged {
            original.insert(key, merged);
        }
    }
    Ok(original)
}

fn unknown_directive(directive: &Value, patch: &Map<String, Value>) -> PatchError {
    let named = match directive {
        Value::String(name) => name.clone(),
        other => format!("%!s({}={})", go::type_name(other), go::plain(other)),
    };
    mistaken(format!("unknown patch type: {named} in map: {}", go::plain(&Value::Object(patch.clone()))))
}

/// `$retainKeys`: everything else in the original goes, and the patch may not say more than it retains.
fn retain_keys(original: &mut Map<String, Value>, patch: &mut Map<String, Value>) -> Result<(), PatchError> {
    let Some(keys) = patch.remove(RETAIN_KEYS) else { return Ok(()) };
    let wrong = || malformed("invalid patch format of retainKeys");
    let keys: HashSet<&str> = keys.as_array().ok_or_else(wrong)?.iter().filter_map(Value::as_str).collect();
    for (key, value) in patch.iter() {
        let directive = key.starts_with(DELETE_FROM) || key.starts_with(ORDER);
        if !value.is_null() && !directive && !keys.contains(key.as_str()) {
            return Err(wrong());
        }
    }
    original.retain(|key, _| keys.contains(key.as_str()));
    Ok(())
}

fn delete_from(
    original: &mut Map<String, Value>,
    key: &str,
    gone: &Value,
    work: &mut Work,
) -> Result<(), PatchError> {
    if let (Some(Value::Array(list)), Value::Array(gone)) = (original.get_mut(key), gone) {
        let gone: HashSet<String> = gone.iter().map(Value::to_string).collect();
        let mut kept = Vec::with_capacity(list.len());
        for item in std::mem::take(list) {
            if !gone.contains(&work.name(&item, None)?) {
                kept.push(item);
            }
        }
        *list = kept;
    }
    Ok(())
}

/// `$setElementOrder/<list>`: merges the list it is about, then brings it into the order given. Items that
/// only the server has keep their places relative to those that the order names, as far as that can be.
fn set_orders(
    shape: Option<Shape>,
    original: &mut Map<String, Value>,
    patch: &mut Map<String, Value>,
    work: &mut Work,
) -> Result<(), PatchError> {
    let directives: Vec<String> = patch.keys().filter(|key| key.starts_with(ORDER)).cloned().collect();
    for directive in directives {
        let order = match patch.remove(&directive) {
            Some(Value::Array(order)) => order,
            other => return Err(not_a_list(&other.unwrap_or_default())),
        };
        let Some(key) = directive[ORDER.len()..].strip_prefix('/') else {
            return Err(malformed("invalid patch format of setElementOrder list"));
        };
        let list = |value: Option<Value>| match value {
            None => Ok(None),
            Some(Value::Array(list)) => Ok(Some(list)),
            Some(other) => Err(not_a_list(&other)),
        };
        let before = list(original.remove(key))?;
        let changes = list(patch.remove(key))?;
        let known = look_up(shape, key);
        if let (None, Some(Shape::Struct(of))) = (known.field, shape) {
            let name = of.short_name();
            return Err(mistaken(format!(
                "unable to find api field in struct {name} for the json field {key:?}"
            )));
        }
        let strategy = known.field.map(|field| field.patch).unwrap_or_default();
        if let Some(changes) = &changes {
            check_order(changes, &order, strategy.merge_key)?;
        }
        let server_order = places(before.as_deref().unwrap_or_default(), strategy.merge_key, work)?;
        let merged = match (before, changes) {
            (None, None) => continue,
            (Some(before), None) => before,
            (None, Some(changes)) => match without_directives(Value::Array(changes)) {
                Some(Value::Array(list)) => list,
                _ => continue,
            },
            (Some(before), Some(changes)) if strategy.merge => {
                merge_list(known.shape, strategy.merge_key, before, changes, work)?
            }
            (Some(_), Some(changes)) => changes,
        };
        let order = places(&order, strategy.merge_key, work)?;
        let ordered = in_order(merged, &order, &server_order, strategy.merge_key, work)?;
        original.insert(key.to_owned(), Value::Array(ordered));
    }
    Ok(())
}

/// The patch's items must come in the order given, and each be named by it.
fn check_order(changes: &[Value], order: &[Value], key: Option<&str>) -> Result<(), PatchError> {
    if order.is_empty() || changes.is_empty() {
        return Ok(());
    }
    let mut rest = order.iter();
    for change in changes.iter().filter(|change| change.get(DIRECTIVE).is_none()) {
        let wanted = identity(change, key)?;
        let mut found = false;
        for named in rest.by_ref() {
            if identity(named, key)? == wanted {
                found = true;
                break;
            }
        }
        if !found {
            return Err(mistaken(format!(
                "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
                go::plain(&Value::from(changes.to_vec())),
                go::plain(&Value::from(order.to_vec()))
            )));
        }
    }
    Ok(())
}

/// What two items have to share to be the same item.
fn identity<'a>(item: &'a Value, key: Option<&str>) -> Result<&'a Value, PatchError> {
    match key {
        None => Ok(item),
        Some(key) => item.get(key).ok_or_else(|| {
            mistaken(format!("map: {} does not contain declared merge key: {key}", go::plain(item)))
        }),
    }
}

fn merge_list(
    items: Option<Shape>,
    key: Option<&str>,
    mut original: Vec<Value>,
    patch: Vec<Value>,
    work: &mut Work,
) -> Result<Vec<Value>, PatchError> {
    if original.is_empty() && patch.is_empty() {
        return Ok(original);
    }
    let mut types = original.iter().chain(&patch).map(go::type_name);
    let first = types.next().unwrap_or_default();
    if first == "[]interface {}" {
        return Err(PatchError::DoesNotApply("lists of lists are not supported".to_owned()));
    }
    if types.any(|other| other != first) {
        let lists = Value::from(vec![Value::from(original), Value::from(patch)]);
        return Err(mistaken(format!("list element types are not identical: {}", go::plain(&lists))));
    }
    if first != "map[string]interface {}" {
        return merge_scalars(original, patch, work);
    }
    let key = key.ok_or_else(|| mistaken("cannot merge lists without merge key for struct"))?;

    let mut changes = Vec::with_capacity(patch.len());
    let mut gone = HashSet::new();
    let mut replace = false;
    for item in patch {
        let directive = item.get(DIRECTIVE).map(|directive| directive.as_str().unwrap_or_default());
        match directive {
            None => changes.push(item),
            Some("delete") => drop(gone.insert(identity(&item, Some(key))?.to_string())),
            Some("replace") => replace = true,
            Some("merge") => return Err(mistaken("merging lists cannot yet be specified in the patch")),
            Some(_) => {
                let map = item.as_object().cloned().unwrap_or_default();
                return Err(unknown_directive(&item[DIRECTIVE], &map));
            }
        }
    }
    if replace {
        return Ok(changes);
    }
    if !gone.is_empty() {
        original.retain(|one| !one.get(key).is_some_and(|name| gone.contains(&name.to_string())));
    }
    let order = places(&changes, Some(key), work)?;
    let mut known = places(&original, Some(key), work)?;
    let from_server = original.len();
    for change in changes {
        let name = work.name(&change, Some(key))?;
        match (known.get(&name).copied(), change) {
            (Some(at), Value::Object(change)) => {
                // Taken and not copied, since it may be as large as the object and be changed many times.
                let Value::Object(before) = original[at].take() else { continue };
                original[at] = Value::Object(merge_object(items, before, change, work)?);
            }
            (_, change) => {
                known.insert(name, original.len());
                original.push(change);
            }
        }
    }
    known.retain(|_, place| *place < from_server);
    in_order(original, &order, &known, Some(key), work)
}

fn merge_scalars(original: Vec<Value>, patch: Vec<Value>, work: &mut Work) -> Result<Vec<Value>, PatchError> {
    let (order, server_order) = (places(&patch, None, work)?, places(&original, None, work)?);
    let mut seen = HashSet::new();
    let merged = original.into_iter().chain(patch).filter(|item| seen.insert(item.to_string())).collect();
    in_order(merged, &order, &server_order, None, work)
}

/// Where each item is first, by what names it. Lists may be as long as a request, so nothing here may look for
/// an item by going through them.
fn places(items: &[Value], key: Option<&str>, work: &mut Work) -> Result<HashMap<String, usize>, PatchError> {
    let mut places = HashMap::with_capacity(items.len());
    for (at, item) in items.iter().enumerate() {
        places.entry(work.name(item, key)?).or_insert(at);
    }
    Ok(places)
}

/// Items that `order` names in its order, woven with the others, which keep the server's.
fn in_order(
    items: Vec<Value>,
    order: &HashMap<String, usize>,
    server_order: &HashMap<String, usize>,
    key: Option<&str>,
    work: &mut Work,
) -> Result<Vec<Value>, PatchError> {
    let (mut named, mut others) = (Vec::new(), Vec::new());
    for item in items {
        let name = work.name(&item, key)?;
        let server = server_order.get(&name).copied();
        match order.get(&name) {
            Some(place) => named.push((*place, server, item)),
            None => others.push((server.unwrap_or(usize::MAX), server, item)),
        }
    }
    named.sort_by_key(|(place, ..)| *place);
    others.sort_by_key(|(place, ..)| *place);

    let mut woven = Vec::with_capacity(named.len() + others.len());
    let (mut named, mut others) = (named.into_iter().peekable(), others.into_iter().peekable());
    while let (Some((_, other, _)), Some((_, one, _))) = (others.peek(), named.peek()) {
        let before = matches!((other, one), (Some(other), Some(one)) if other < one);
        woven.extend(if before { others.next() } else { named.next() });
    }
    woven.extend(others);
    woven.extend(named);
    Ok(woven.into_iter().map(|(_, _, item)| item).collect())
}

/// Null members of objects mean deletion, and there is nothing to delete in what is new.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let kept = map.into_iter().filter(|(_, value)| !value.is_null());
            Value::Object(kept.map(|(key, value)| (key, without_nulls(value))).collect())
        }
        Value::Array(list) => Value::Array(list.into_iter().map(without_nulls).collect()),
        other => other,
    }
}

/// `None` when the value as a whole was a directive.
fn without_directives(value: Value) -> Option<Value> {
    match value {
        Value::Object(map) if map.contains_key(DIRECTIVE) => None,
        Value::Object(map) => {
            let kept = map.into_iter().filter(|(key, _)| {
                key != RETAIN_KEYS && !key.starts_with(ORDER) && !key.starts_with(DELETE_FROM)
            });
            Some(Value::Object(
                kept.filter_map(|(key, value)| Some((key, without_directives(value)?))).collect(),
            ))
        }
        Value::Array(list) => Some(Value::Array(list.into_iter().filter_map(without_directives).collect())),
        other => Some(other),
    }
}

#[cfg(test)]
mod tests {
    use api_machinery::Gvk;
    use serde_json::json;

    use super::*;

    fn check(
        kind: (&'static str, &'static str, &'static str),
        current: Value,
        patch: Value,
        wanted: Result<Value, &str>,
    ) {
        let message = kinds().kind_message(&Gvk::new(kind.0, kind.1, kind.2)).unwrap().id;
        let got = strategic_merge(message, &current, &patch);
        match (got, wanted) {
            (Ok(got), Ok(wanted)) => assert_eq!(got, wanted, "{patch}"),
            (Err(got), Err(wanted)) => assert!(got.to_string().contains(wanted), "{patch}: {got}"),
            (got, wanted) => panic!("{patch}: got {got:?}, expected {wanted:?}"),
        }
    }

    const POD: (&str, &str, &str) = ("", "v1", "Pod");

    #[test]
    fn lists_of_objects_merge_by_key() {
        let containers = |list: Value| json!({"spec": {"containers": list}});
        let two = || containers(json!([{"name": "a", "image": "1"}, {"name": "b", "image": "1"}]));
        for (patch, wanted) in [
            (
                json!([{"name": "b", "image": "2"}]),
                Ok(json!([{"name": "a", "image": "1"}, {"name": "b", "image": "2"}])),
            ),
            (
                json!([{"name": "c", "image": "1"}]),
                Ok(
                    json!([{"name": "c", "image": "1"}, {"name": "a", "image": "1"}, {"name": "b", "image": "1"}]),
                ),
            ),
            (json!([{"name": "a", "image": null}]), Ok(json!([{"name": "a"}, {"name": "b", "image": "1"}]))),
            (json!([{"name": "a", "$patch": "delete"}]), Ok(json!([{"name": "b", "image": "1"}]))),
            (json!([{"$patch": "replace"}, {"name": "z"}]), Ok(json!([{"name": "z"}]))),
            (json!([]), Ok(json!([{"name": "a", "image": "1"}, {"name": "b", "image": "1"}]))),
            (json!([{"image": "2"}]), Err("does not contain declared merge key: name")),
            (json!([{"name": "a", "$patch": "smash"}]), Err("unknown patch type: smash")),
            (json!(["a"]), Err("not identical")),
        ] {
            check(POD, two(), containers(patch), wanted.map(containers));
        }
    }

    #[test]
    fn nested_lists_and_maps_know_their_own_strategy() {
        let deployment = ("apps", "v1", "Deployment");
        let template = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
        check(
            deployment,
            template(
                json!({"containers": [{"name": "a", "env": [{"name": "X", "value": "1"}], "command": ["a", "b"]}]}),
            ),
            template(
                json!({"containers": [{"name": "a", "env": [{"name": "Y", "value": "2"}], "command": ["c"]}]}),
            ),
            Ok(template(json!({"containers": [{"name": "a", "command": ["c"],
                "env": [{"name": "Y", "value": "2"}, {"name": "X", "value": "1"}]}]}))),
        );
        // Ports merge by number in containers, and by port in Services.
        check(
            ("", "v1", "Service"),
            json!({"spec": {"ports": [{"port": 80, "name": "http"}, {"port": 443, "name": "https"}]}}),
            json!({"spec": {"ports": [{"port": 443, "targetPort": 8443}]}}),
            Ok(
                json!({"spec": {"ports": [{"port": 80, "name": "http"}, {"port": 443, "name": "https", "targetPort": 8443}]}}),
            ),
        );
        check(
            POD,
            json!({"metadata": {"labels": {"a": "1", "b": "2"}, "finalizers": ["x"]}}),
            json!({"metadata": {"labels": {"b": null, "c": "3"}, "finalizers": ["y"]}}),
            Ok(json!({"metadata": {"labels": {"a": "1", "c": "3"}, "finalizers": ["y", "x"]}})),
        );
        // Without a merge strategy a list is replaced.
        check(
            POD,
            json!({"spec": {"tolerations": [{"key": "a"}]}}),
            json!({"spec": {"tolerations": [{"key": "b"}]}}),
            Ok(json!({"spec": {"tolerations": [{"key": "b"}]}})),
        );
    }

    #[test]
    fn directives_do_what_they_say() {
        let deployment = ("apps", "v1", "Deployment");
        check(
            deployment,
            json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}}),
            json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}}),
            Ok(json!({"spec": {"strategy": {"type": "Recreate"}}})),
        );
        check(
            deployment,
            json!({"spec": {"strategy": {}}}),
            json!({"spec": {"strategy": {"$retainKeys": ["type"], "rollingUpdate": {}}}}),
            Err("invalid patch format of retainKeys"),
        );
        check(
            POD,
            json!({"metadata": {"labels": {"a": "1"}, "annotations": {"b": "2"}}}),
            json!({"metadata": {"labels": {"$patch": "replace", "c": "3"}, "annotations": {"$patch": "delete"}}}),
            Ok(json!({"metadata": {"labels": {"c": "3"}, "annotations": {}}})),
        );
        check(
            POD,
            json!({"metadata": {"finalizers": ["a", "b", "c"]}}),
            json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["b"]}}),
            Ok(json!({"metadata": {"finalizers": ["a", "c"]}})),
        );
        check(
            POD,
            json!({"spec": {"containers": [{"name": "a"}, {"name": "server"}, {"name": "b"}]}}),
            json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}], "containers": [{"name": "a", "image": "2"}]}}),
            // The server's own item was in front of `b`, and stays there.
            Ok(
                json!({"spec": {"containers": [{"name": "server"}, {"name": "b"}, {"name": "a", "image": "2"}]}}),
            ),
        );
        check(
            POD,
            json!({"spec": {"containers": [{"name": "a"}]}}),
            json!({"spec": {"$setElementOrder/containers": [{"name": "b"}], "containers": [{"name": "a"}]}}),
            Err("doesn't match $setElementOrder"),
        );
    }

    /// Looking for each item by going through all others would take hours.
    #[test]
    fn long_lists_take_no_longer_than_they_are() {
        let list = |from: usize| -> Value { (from..from + 40_000).map(|n| format!("x/{n}")).collect() };
        let named = |from: usize| -> Value {
            (from..from + 8_000).map(|n| json!({"name": format!("c{n}")})).collect()
        };
        let pod = kinds().kind_message(&Gvk::new("", "v1", "Pod")).unwrap().id;
        let current = json!({"metadata": {"finalizers": list(0)}, "spec": {"containers": named(0)}});
        let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": list(100), "finalizers": list(20_000)},
            "spec": {"$setElementOrder/containers": named(4_000), "containers": named(4_000)}});
        let merged = strategic_merge(pod, &current, &patch).unwrap();
        assert_eq!(merged["spec"]["containers"].as_array().unwrap().len(), 12_000);
    }

    /// Each time with all that is in it: copied, or its lists gone through.
    #[test]
    fn an_item_that_is_named_again_and_again_is_not_copied_each_time() {
        let pod = kinds().kind_message(&Gvk::new("", "v1", "Pod")).unwrap().id;
        let again = |change: Value, times: usize| json!({"spec": {"containers": vec![change; times]}});
        let many: Vec<Value> = (0..50_000).map(|n| json!({"name": format!("e{n}")})).collect();
        for (of, change, fits) in [
            (json!({"name": "a", "image": "x".repeat(1 << 20)}), json!({"name": "a", "tty": true}), true),
            (json!({"name": "a", "env": many}), json!({"name": "a", "env": [{"name": "e1"}]}), false),
        ] {
            let current = json!({"spec": {"containers": [of]}});
            let merged = strategic_merge(pod, &current, &again(change.clone(), 50_000));
            assert_eq!(merged.is_ok(), fits, "{change}");
            assert!(strategic_merge(pod, &current, &again(change, 5)).is_ok());
        }
    }
}
