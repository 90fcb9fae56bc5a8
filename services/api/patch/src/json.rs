//! JSON Patch and JSON Merge Patch.
//!
//! These are implemented here instead of using a crate, because upstream's rules go beyond RFC 6902. Negative
//! indexes count from the end. The total size of copies is limited, because otherwise a short patch could
//! double an object twenty times.

use api_machinery::{MAX_DEPTH, is_deeper_than};
use serde_json::Value;

use crate::PatchError;

/// Maximum number of operations in one patch, as in upstream.
const MAX_OPERATIONS: usize = 10_000;

/// Maximum total JSON size that the `copy` operations of one patch may duplicate, as in upstream.
const MAX_COPIED_BYTES: usize = 3 * 1024 * 1024;

/// Maximum total JSON size that the `move` operations of one patch may move to a deeper level. Each such move
/// requires a depth check of the whole value.
const MAX_MOVED_DEEPER_BYTES: usize = 64 * 1024 * 1024;

/// Maximum total number of list items that one patch may shift by inserting or removing items before them.
const MAX_SHIFTED_ITEMS: usize = 100_000_000;

/// Applies a JSON Patch (RFC 6902) to a copy of `current`. The operations are applied in order, and either
/// all succeed or none.
///
/// # Errors
/// `Malformed` if `patch` is not an array, `DoesNotApply` if an operation fails, and `TooLarge` if a limit is
/// exceeded.
pub fn json_patch(current: &Value, patch: &Value) -> Result<Value, PatchError> {
    let operations = patch.as_array().ok_or_else(|| {
        PatchError::Malformed("json: cannot unmarshal into Go value of type jsonpatch.Patch".to_owned())
    })?;
    if operations.len() > MAX_OPERATIONS {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            operations.len()
        )));
    }
    let mut document = current.clone();
    let mut work = JsonPatchWork::default();
    for operation in operations {
        apply_operation(&mut document, operation, &mut work)?;
    }
    Ok(document)
}

/// Tracks the work of one patch that is not proportional to its own size.
#[derive(Default)]
struct JsonPatchWork {
    copied: usize,
    moved_deeper: usize,
    shifted: usize,
}

impl JsonPatchWork {
    fn copy(&mut self, value: &Value) -> Result<(), PatchError> {
        self.copied += value.to_string().len();
        if self.copied > MAX_COPIED_BYTES {
            return Err(PatchError::TooLarge(format!(
                "Unable to complete the copy, the accumulated size increase of copy is {}, exceeding the limit {MAX_COPIED_BYTES}",
                self.copied
            )));
        }
        Ok(())
    }
    fn move_deeper(&mut self, value: &Value) -> Result<(), PatchError> {
        self.moved_deeper += value.to_string().len();
        if self.moved_deeper > MAX_MOVED_DEEPER_BYTES {
            Err(PatchError::TooLarge("the patch moves too much data".to_owned()))
        } else {
            Ok(())
        }
    }
    fn shift(&mut self, items: usize) -> Result<(), PatchError> {
        self.shifted += items;
        if self.shifted > MAX_SHIFTED_ITEMS {
            Err(PatchError::TooLarge("the patch makes too many changes to long lists".to_owned()))
        } else {
            Ok(())
        }
    }
}

/// Applies a JSON Merge Patch (RFC 7396) to a copy of `current`. Objects are merged, null removes a member,
/// and any other value replaces it.
pub fn merge_patch(current: &Value, patch: &Value) -> Value {
    merge_patch_owned(current.clone(), patch)
}

/// Like [`merge_patch`], but changes `current` instead of a copy.
pub fn merge_patch_owned(mut current: Value, patch: &Value) -> Value {
    ::json_patch::merge(&mut current, patch);
    current
}

fn apply_operation(
    document: &mut Value,
    operation: &Value,
    work: &mut JsonPatchWork,
) -> Result<(), PatchError> {
    let text = |name: &str| operation.get(name).and_then(Value::as_str);
    let kind = text("op").unwrap_or_default();
    let missing =
        |member: &str| PatchError::DoesNotApply(format!("{kind} operation does not apply: missing {member}"));
    let path = text("path").ok_or_else(|| missing("path"))?;
    let path = from_first_slash(path);
    if !path.is_empty() && !path.starts_with('/') {
        return Err(missing_path(kind, path));
    }

    // A missing `value` is treated as null.
    let value = || operation.get("value").cloned().unwrap_or_default();
    let from = || text("from").map(from_first_slash).ok_or_else(|| missing("from"));

    match kind {
        "add" => {
            let value = value();
            check_depth(path, &value, kind)?;
            add(document, path, value, kind, work)
        }
        "remove" => remove(document, path, kind, work).map(drop),
        "replace" => {
            let value = value();
            check_depth(path, &value, kind)?;
            let Some((parent, last)) = split_last_token(path) else {
                *document = value;
                return Ok(());
            };

            // As in upstream, `replace` creates a missing object member, but not a missing list item.
            if let Some(Value::Object(members)) = find_mut(document, parent) {
                members.insert(last, value);
                return Ok(());
            }
            *find_mut(document, path).ok_or_else(|| missing_path(kind, path))? = value;
            Ok(())
        }
        "move" => {
            let from = from()?;
            if path.strip_prefix(from).is_some_and(|rest| rest.starts_with('/')) {
                return Err(PatchError::DoesNotApply(format!(
                    "move operation does not apply: {path} is inside {from}"
                )));
            }

            let value = remove(document, from, kind, work)?;
            if depth_of(path) > depth_of(from) {
                work.move_deeper(&value)?;
                check_depth(path, &value, kind)?;
            }
            add(document, path, value, kind, work)
        }
        "copy" => {
            let from = from()?;
            let value = match (find(document, from), split_last_token(from)) {
                (Some(value), _) => value.clone(),
                // A missing object member is copied as null.
                (None, Some((parent, _))) if find(document, parent).is_some_and(Value::is_object) => {
                    Value::Null
                }
                _ => return Err(missing_path(kind, from)),
            };

            work.copy(&value)?;
            check_depth(path, &value, kind)?;
            add(document, path, value, kind, work)
        }
        "test" => {
            let expected = operation.get("value").unwrap_or(&Value::Null);
            match find(document, path) {
                Some(actual) if actual == expected => Ok(()),
                None if expected.is_null() => Ok(()),
                _ => Err(PatchError::TestFailed(path.to_owned())),
            }
        }
        other => Err(PatchError::DoesNotApply(format!("Unexpected kind: {other}"))),
    }
}

/// Removes any text before the first slash of `path`, which upstream ignores.
fn from_first_slash(path: &str) -> &str {
    path.find('/').map_or(path, |index| &path[index..])
}

fn missing_path(kind: &str, path: &str) -> PatchError {
    PatchError::DoesNotApply(format!(
        "{kind} operation does not apply: doc is missing path: {path:?}: missing value"
    ))
}

/// Splits a path into its parent and its last token. Returns `None` for the root.
fn split_last_token(path: &str) -> Option<(&str, String)> {
    let (parent, last) = path.rsplit_once('/')?;
    Some((parent, unescape(last)))
}

fn unescape(token: &str) -> String {
    token.replace("~1", "/").replace("~0", "~")
}

/// Splits a JSON Pointer into tokens. Returns `None` if it is not a valid pointer.
fn pointer_tokens(path: &str) -> Option<Vec<String>> {
    if path.is_empty() {
        return Some(Vec::new());
    }
    path.strip_prefix('/').map(|rest| rest.split('/').map(unescape).collect())
}

/// Parses an index into a list of `length` items. Negative indexes count from the end.
fn parse_index(token: &str, length: usize) -> Option<usize> {
    match token.strip_prefix('-') {
        Some(from_end) => length.checked_sub(from_end.parse().ok().filter(|&from_end| from_end > 0)?),
        None => token.parse().ok(),
    }
}

fn find<'a>(document: &'a Value, path: &str) -> Option<&'a Value> {
    let mut current = document;
    for token in pointer_tokens(path)? {
        current = match current {
            Value::Object(map) => map.get(&token)?,
            Value::Array(list) => list.get(parse_index(&token, list.len())?)?,
            _ => return None,
        };
    }
    Some(current)
}

fn find_mut<'a>(document: &'a mut Value, path: &str) -> Option<&'a mut Value> {
    let mut current = document;
    for token in pointer_tokens(path)? {
        current = match current {
            Value::Object(map) => map.get_mut(&token)?,
            Value::Array(list) => {
                let index = parse_index(&token, list.len())?;
                list.get_mut(index)?
            }
            _ => return None,
        };
    }
    Some(current)
}

/// Returns the nesting depth of the value at `path`.
fn depth_of(path: &str) -> usize {
    path.matches('/').count()
}

/// Checks the depth after every operation instead of only at the end. Otherwise a patch could build a value
/// so deep that dropping it overflows the stack.
fn check_depth(path: &str, value: &Value, kind: &str) -> Result<(), PatchError> {
    if MAX_DEPTH
        .checked_sub(depth_of(path))
        .is_none_or(|remaining_depth| is_deeper_than(value, remaining_depth))
    {
        return Err(PatchError::DoesNotApply(format!("{kind} operation does not apply: exceeded max depth")));
    }
    Ok(())
}

fn add(
    document: &mut Value,
    path: &str,
    value: Value,
    kind: &str,
    work: &mut JsonPatchWork,
) -> Result<(), PatchError> {
    let Some((parent, last)) = split_last_token(path) else {
        *document = value;
        return Ok(());
    };
    match find_mut(document, parent) {
        Some(Value::Object(map)) => {
            map.insert(last, value);
            Ok(())
        }
        Some(Value::Array(list)) => {
            let length = list.len();
            // An item may be added one position past the end, with a positive or a negative index.
            let position = if last == "-" { Some(length) } else { parse_index(&last, length + 1) };
            let position = position.filter(|&position| position <= length).ok_or_else(|| {
                PatchError::DoesNotApply(format!("{kind} operation does not apply: Unable to access invalid index: {last}: invalid index referenced"))
            })?;
            work.shift(length - position)?;
            list.insert(position, value);
            Ok(())
        }
        _ => Err(missing_path(kind, path)),
    }
}

fn remove(
    document: &mut Value,
    path: &str,
    kind: &str,
    work: &mut JsonPatchWork,
) -> Result<Value, PatchError> {
    let (parent, last) = split_last_token(path).ok_or_else(|| missing_path(kind, path))?;
    let removed = match find_mut(document, parent) {
        Some(Value::Object(map)) => {
            return map.remove(&last).ok_or_else(|| {
                PatchError::DoesNotApply(format!(
                    "error in {kind} for path: '{path}': Unable to remove nonexistent key: {last}: missing value"
                ))
            });
        }
        Some(Value::Array(list)) => {
            match parse_index(&last, list.len()).filter(|&position| position < list.len()) {
                Some(position) => {
                    work.shift(list.len() - position)?;
                    Some(list.remove(position))
                }
                None => None,
            }
        }
        _ => None,
    };
    removed.ok_or_else(|| missing_path(kind, path))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;

    #[test]
    fn json_patches_follow_the_rfc() {
        let start = json!({"a": 1, "list": [1, 2, 3], "o": {"x/y": 1, "m~n": 2}});
        for (patch, expected) in [
            (json!([]), Some(start.clone())),
            (
                json!([{"op": "add", "path": "/b", "value": null}]),
                Some(json!({"a": 1, "b": null, "list": [1, 2, 3], "o": {"x/y": 1, "m~n": 2}})),
            ),
            (
                json!([{"op": "replace", "path": "/list", "value": []}, {"op": "remove", "path": "/o"}]),
                Some(json!({"a": 1, "list": []})),
            ),
            (
                json!([{"op": "remove", "path": "/o"}, {"op": "add", "path": "/list/-", "value": 4}, {"op": "add", "path": "/list/0", "value": 0}]),
                Some(json!({"a": 1, "list": [0, 1, 2, 3, 4]})),
            ),
            (
                json!([{"op": "remove", "path": "/o"}, {"op": "remove", "path": "/list/-1"}]),
                Some(json!({"a": 1, "list": [1, 2]})),
            ),
            (
                json!([{"op": "move", "from": "/o/x~1y", "path": "/a"}, {"op": "remove", "path": "/o/m~0n"}]),
                Some(json!({"a": 1, "list": [1, 2, 3], "o": {}})),
            ),
            (
                json!([{"op": "copy", "from": "/a", "path": "/list/1"}, {"op": "remove", "path": "/o"}]),
                Some(json!({"a": 1, "list": [1, 1, 2, 3]})),
            ),
            (json!([{"op": "test", "path": "/a", "value": 1}]), Some(start.clone())),
            (json!([{"op": "test", "path": "/absent", "value": null}]), Some(start.clone())),
            (json!([{"op": "replace", "path": "", "value": {}}]), Some(json!({}))),
            (json!([{"op": "test", "path": "/a", "value": 2}]), None),
            (json!([{"op": "remove", "path": "/absent"}]), None),
            (
                json!([{"op": "remove", "path": "/o"}, {"op": "replace", "path": "/new", "value": 1}]),
                Some(json!({"a": 1, "list": [1, 2, 3], "new": 1})),
            ),
            (
                json!([{"op": "remove", "path": "/o"}, {"op": "copy", "from": "/absent", "path": "/a"}]),
                Some(json!({"a": null, "list": [1, 2, 3]})),
            ),
            (
                json!([{"op": "remove", "path": "/o"}, {"op": "add", "path": "/a"}]),
                Some(json!({"a": null, "list": [1, 2, 3]})),
            ),
            (json!([{"op": "replace", "path": "/list/9", "value": 1}]), None),
            (json!([{"op": "replace", "path": "/absent/x", "value": 1}]), None),
            (json!([{"op": "add", "path": "/absent/x", "value": 1}]), None),
            (json!([{"op": "add", "path": "/list/9", "value": 1}]), None),
            (json!([{"op": "add", "path": "/list/x", "value": 1}]), None),
            (json!([{"op": "move", "from": "/o", "path": "/o/x"}]), None),
            (json!([{"op": "smash", "path": "/a"}]), None),
            (json!([{"op": "remove", "path": "a"}]), None),
            (json!([{"op": "remove", "path": "ignored/o"}]), Some(json!({"a": 1, "list": [1, 2, 3]}))),
            (json!({"a": 1}), None),
        ] {
            assert_eq!(json_patch(&start, &patch).ok(), expected, "{patch}");
        }
    }

    #[test]
    fn total_size_of_copies_is_limited() {
        let start = json!({"a": "x".repeat(1000)});
        let double = |n: usize| json!({"op": "copy", "from": "", "path": format!("/b{n}")});
        let patch = Value::Array((0..40).map(double).collect());
        assert_matches!(json_patch(&start, &patch), Err(PatchError::TooLarge(_)));
    }

    #[test]
    fn work_of_moves_and_shifts_is_limited() {
        let start = json!({"long": vec![0; 200_000], "large": "x".repeat(1 << 20), "o": {}});
        let shift = json!({"op": "remove", "path": "/long/0"});
        let sink = json!({"op": "move", "from": "/large", "path": "/o/large"});
        let raise = json!({"op": "move", "from": "/o/large", "path": "/large"});
        for operations in [vec![shift], vec![sink, raise]] {
            let patch: Value = operations.iter().cycle().take(10_000).cloned().collect();
            let result = json_patch(&start, &patch);
            assert_matches!(result, Err(PatchError::TooLarge(_)), "{}", operations[0]);
            let few: Value = operations.iter().cycle().take(20).cloned().collect();
            assert!(json_patch(&start, &few).is_ok(), "{}", operations[0]);
        }
    }

    #[test]
    fn depth_is_checked_after_each_operation() {
        // Copying the whole document to its deepest position doubles the depth each time.
        let deepen = |n: usize| json!({"op": "copy", "from": "", "path": "/a".repeat(1 << n)});
        let patch = Value::Array((0..20).map(deepen).collect());
        assert_matches!(json_patch(&json!({}), &patch), Err(PatchError::DoesNotApply(_)));
        let nested = (0..90).fold(json!(1), |inner, _| json!({"a": inner}));
        let patch = json!([{"op": "add", "path": "/x", "value": nested}, {"op": "move", "from": "/x", "path": format!("/y{}", "/z".repeat(20))}]);
        let start = json!({"y": (0..20).fold(json!({}), |inner, _| json!({"z": inner}))});
        assert_matches!(json_patch(&start, &patch), Err(PatchError::DoesNotApply(_)));
    }

    #[test]
    fn merge_patches_follow_the_rfc() {
        for (start, patch, expected) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": "b"}), json!({"a": null}), json!({})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": {"b": "c"}}), json!({"a": {"b": "d", "c": null}}), json!({"a": {"b": "d"}})),
            (json!({"a": [1]}), json!({"a": [2, null]}), json!({"a": [2, null]})),
            (json!({"e": null}), json!({"a": 1}), json!({"e": null, "a": 1})),
            (json!([1, 2]), json!({"a": "b", "c": null}), json!({"a": "b"})),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
        ] {
            assert_eq!(merge_patch(&start, &patch), expected, "{start} {patch}");
        }
    }
}
