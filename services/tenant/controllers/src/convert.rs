//! Shared helpers that read Kubernetes JSON and build write actions.

use std::sync::Arc;

use api_machinery::json::string_map;
use api_machinery::{Document, Gvk, LabelSelector, Object};
use api_reconcile::{DeleteRequest, InvolvedObject, PatchKind, ReconcileAction};
use base_clock::{Timestamp, rfc3339};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, WatchedResource, res};
use crate::controller::ObjectKey;
use crate::workloads::hash::semantically_equal;

/// Parses a `metav1.LabelSelector`. An empty selector matches everything. Returns `None`, which callers treat
/// as matching nothing, if the selector is absent or has an unknown operator.
pub(crate) fn parse_selector(value: Option<&Value>) -> Option<LabelSelector> {
    LabelSelector::from_json(value?)
}

/// Parses an equality selector, such as a Service's `spec.selector`. Returns `None` if it is empty, because
/// it then selects nothing.
pub(crate) fn map_selector(value: Option<&Value>) -> Option<LabelSelector> {
    let labels = string_map(value?);
    if labels.is_empty() { None } else { Some(LabelSelector::from_map(&labels)) }
}

/// Returns the object as a document with `apiVersion` and `kind`, ready to be modified and written back.
pub(crate) fn document(resource: &WatchedResource, object: &Object) -> Option<Document> {
    let mut document = object.to_document().ok()?;
    document.set("apiVersion", resource.gvk.api_version());
    document.set("kind", resource.gvk.kind.to_string());
    Some(document)
}

/// Returns the reference to `object` for use in an Event.
pub(crate) fn involved_object(gvk: &Gvk, object: &Object) -> InvolvedObject {
    InvolvedObject {
        api_version: gvk.api_version(),
        kind: gvk.kind.to_string(),
        namespace: object.header.namespace.as_deref().map(str::to_owned),
        name: object.header.name.to_string(),
        uid: object.header.uid.to_string(),
        resource_version: object.header.revision.to_string(),
    }
}

/// Returns the `ownerReferences` entry that names `owner` as the controller.
pub(crate) fn controller_reference(gvk: &Gvk, owner: &Object) -> Value {
    json!({
        "apiVersion": gvk.api_version(), "kind": gvk.kind, "name": owner.header.name,
        "uid": owner.header.uid.to_string(), "controller": true, "blockOwnerDeletion": true,
    })
}

pub(crate) fn delete_request(cache: &InformerCache, resource: ResourceId, object: &Object) -> DeleteRequest {
    DeleteRequest {
        gvr: cache.catalog().get(resource).gvr.clone(),
        namespace: object.header.namespace.as_deref().map(str::to_owned),
        name: object.header.name.to_string(),
        uid: object.header.uid.to_string(),
        resource_version: None,
        grace_period_seconds: None,
        propagation: None,
    }
}

/// Returns the object at `key` and its [`document`].
pub(crate) fn get_with_document<'a>(
    cache: &'a InformerCache,
    key: &ObjectKey,
) -> Option<(&'a Arc<Object>, Document)> {
    let object = cache.get_by_key(key)?;
    Some((object, document(cache.catalog().get(key.resource), object)?))
}

/// Returns an action that creates the object in its own namespace.
pub(crate) fn create(cache: &InformerCache, id: ResourceId, mut object: Document) -> ReconcileAction {
    let resource = cache.catalog().get(id);
    object.set("apiVersion", resource.gvk.api_version());
    object.set("kind", resource.gvk.kind.to_string());
    let namespace = resource.namespaced.then(|| object.namespace().to_owned());
    ReconcileAction::Create { gvr: resource.gvr.clone(), namespace, object }
}

/// Returns a status update, or `None` if the document already has this status.
pub(crate) fn write_status(
    cache: &InformerCache,
    resource: ResourceId,
    document: &Document,
    status: Value,
) -> Option<ReconcileAction> {
    (!semantically_equal(document.status().unwrap_or(&json!({})), &status)).then(|| {
        let mut object = document.clone();
        object.set("status", status);
        ReconcileAction::Update {
            gvr: cache.catalog().get(resource).gvr.clone(),
            subresource: Some("status"),
            object,
        }
    })
}

/// Returns a merge patch that is conditional on the object's current `resourceVersion`.
pub(crate) fn patch(
    cache: &InformerCache,
    resource: ResourceId,
    object: &Object,
    subresource: Option<&'static str>,
    mut patch: Value,
) -> ReconcileAction {
    patch["metadata"]["resourceVersion"] = json!(object.header.revision.to_string());
    ReconcileAction::Patch {
        gvr: cache.catalog().get(resource).gvr.clone(),
        subresource,
        namespace: object.header.namespace.as_deref().map(str::to_owned),
        name: object.header.name.to_string(),
        kind: PatchKind::Merge,
        patch,
    }
}

/// Returns a [`patch`] of the metadata. An empty list removes its field.
pub(crate) fn patch_metadata(
    cache: &InformerCache,
    resource: ResourceId,
    object: &Object,
    mut metadata: Value,
) -> ReconcileAction {
    for value in metadata.as_object_mut().into_iter().flat_map(Map::values_mut) {
        if value.as_array().is_some_and(Vec::is_empty) {
            *value = Value::Null;
        }
    }
    patch(cache, resource, object, None, json!({"metadata": metadata}))
}

/// Returns a strategic merge patch of a pod's status, conditional on its `resourceVersion`. Conditions are
/// merged by type.
pub(crate) fn patch_pod_status(cache: &InformerCache, pod: &Object, status: Value) -> ReconcileAction {
    let mut action = patch(cache, res::PODS, pod, Some("status"), json!({"status": status}));
    if let ReconcileAction::Patch { kind, .. } = &mut action {
        *kind = PatchKind::Strategic;
    }
    action
}

/// Returns an action that aborts the rest of the plan unless the object still exists in the API.
pub(crate) fn require_live(cache: &InformerCache, resource: ResourceId, object: &Object) -> ReconcileAction {
    let DeleteRequest { gvr: resource, namespace, name, uid, .. } = delete_request(cache, resource, object);
    ReconcileAction::RequireLive { gvr: resource, namespace, name, uid }
}

/// Sets a count. Zero is omitted unless `always` is set, for the fields that upstream always serializes.
pub(crate) fn set_count(status: &mut Value, field: &str, count: i64, always: bool) {
    set_unless_empty(status, field, (count != 0 || always).then_some(count));
}

/// Sets a field, or removes it if the value is null or an empty string, list or map.
pub(crate) fn set_unless_empty(object: &mut Value, field: &str, value: impl Into<Value>) {
    let (Some(map), value) = (object.as_object_mut(), value.into()) else { return };
    if [Value::Null, json!(""), json!([]), json!({})].contains(&value) {
        map.remove(field);
    } else {
        map.insert(field.to_owned(), value);
    }
}

/// Finds an entry of `status.conditions` by type.
pub(crate) fn condition<'a>(conditions: &'a [Value], kind: &str) -> Option<&'a Value> {
    conditions.iter().find(|condition| condition["type"] == kind)
}

/// Sets a condition. `lastTransitionTime` changes only with the status. If `set_update_time` is true,
/// `lastUpdateTime` is set on every change. Returns true if anything changed.
pub(crate) fn set_condition(
    conditions: &mut Vec<Value>,
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
    set_update_time: bool,
) -> bool {
    let index = conditions.iter().position(|condition| condition["type"] == kind);
    let mut new = Map::new();
    new.insert("type".to_owned(), json!(kind));
    new.insert("status".to_owned(), json!(status));

    let mut transition_time = json!(rfc3339(now));
    if let Some(index) = index {
        let old = &conditions[index];
        if old["status"] == status && old["reason"] == reason && old["message"] == message {
            return false;
        }
        if old["status"] == status && !old["lastTransitionTime"].is_null() {
            transition_time = old["lastTransitionTime"].clone();
        }
    }

    new.insert("lastTransitionTime".to_owned(), transition_time);
    if set_update_time {
        new.insert("lastUpdateTime".to_owned(), json!(rfc3339(now)));
    }
    new.insert("reason".to_owned(), json!(reason));
    new.insert("message".to_owned(), json!(message));

    match index {
        Some(index) => conditions[index] = Value::Object(new),
        None => conditions.push(Value::Object(new)),
    }
    true
}

/// Percent-encodes `text` for use as a path segment or query value.
pub(crate) fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}

pub(crate) fn parse_time(value: Option<&Value>) -> Option<Timestamp> {
    value?.as_str()?.parse().ok()
}

/// Resolves an IntOrString: an integer is returned as is, and a string such as `25%` is taken of `total`.
/// Returns `None` for other values.
pub(crate) fn int_or_percent(value: Option<&Value>, total: i64, round_up: bool) -> Option<i64> {
    match value? {
        Value::Number(number) => number.as_i64(),
        Value::String(text) => {
            let percent: i64 = text.strip_suffix('%')?.parse().ok()?;
            let hundredths = percent.checked_mul(total)?;
            Some(if round_up {
                hundredths.saturating_add(99).div_euclid(100)
            } else {
                hundredths.div_euclid(100)
            })
        }
        _ => None,
    }
}

/// Returns the seconds from `from` to `to`. The result is negative if `to` is earlier.
pub(crate) fn seconds_between(from: Timestamp, to: Timestamp) -> i64 {
    to.as_second() - from.as_second()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn percentages_round_up_or_down() {
        for (value, total, up, expected) in [
            (json!(3), 10, true, Some(3)),
            (json!("25%"), 10, true, Some(3)),
            (json!("25%"), 10, false, Some(2)),
            (json!("100%"), 7, false, Some(7)),
            (json!("0%"), 7, true, Some(0)),
            (json!("x%"), 7, true, None),
            (json!("5"), 7, true, None),
            (json!(null), 7, true, None),
        ] {
            assert_eq!(int_or_percent(Some(&value), total, up), expected, "{value} of {total}");
        }
    }

    #[test]
    fn transition_time_changes_only_with_status() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let mut conditions = Vec::new();
        assert!(set_condition(&mut conditions, "Ready", "True", "a", "", at(0), false));
        assert!(!set_condition(&mut conditions, "Ready", "True", "a", "", at(5), false));
        assert!(set_condition(&mut conditions, "Ready", "True", "b", "", at(9), false));
        assert_eq!(conditions[0]["lastTransitionTime"], "1970-01-01T00:00:00Z");
        assert!(set_condition(&mut conditions, "Ready", "False", "b", "", at(9), false));
        assert_eq!(conditions[0]["lastTransitionTime"], "1970-01-01T00:00:09Z");
        assert_eq!(conditions.len(), 1);
    }

    #[test]
    fn selectors_read_both_forms() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        for (value, expected) in [
            (json!({}), Some(true)),
            (json!({"matchLabels": {"app": "web"}}), Some(true)),
            (
                json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}),
                Some(false),
            ),
            (json!({"matchExpressions": [{"key": "x", "operator": "DoesNotExist"}]}), Some(true)),
            (json!({"matchExpressions": [{"key": "x", "operator": "Perhaps"}]}), None),
            (json!(null), None),
        ] {
            assert_eq!(parse_selector(Some(&value)).map(|item| item.matches(&labels)), expected, "{value}");
        }
    }
}
