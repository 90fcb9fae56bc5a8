//! Plans the Kubernetes request that reverses one change. Start at [`plan_undo`].
//!
//! The user sends that request, so it passes authorization and admission like any other. An undelete, in contrast,
//! writes to the store, keeps UIDs and brings back dependents, and is only for the cluster's admins.

use std::collections::HashSet;

use api_copy::{CopyKind, SUSPENDED_LABEL, is_unfinished_work, release_lock, renew_token, suspend_work};
use api_kinds::kinds;
use api_machinery::{Document, Gvr, ObjectStamp};
use base_fair_cpu::pace;
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use store_mvcc::{EntryMap, StoreKey, StoredValue};

use crate::three_way::{self, ValueSchema, Versions};
use crate::{allocations, new_entry, parse_document, resource_of, rules};

/// The Deployment controller writes this after each rollout.
pub const ROLLOUT_ANNOTATION: &str = "deployment.kubernetes.io/revision";
const DEFINITIONS: Gvr = Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
/// The API server derives these labels of a Job from its UID.
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];

/// The reason why a change cannot be undone.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UndoError {
    #[error("the object was deleted since, so this change no longer has an effect")]
    DeletedSince,
    #[error("{0} was changed again since; undo the later change first, or edit the object")]
    ChangedSince(String),
    #[error("an object with this name exists now, so there is no deletion to undo")]
    Exists,
    #[error("this change affected only fields that the cluster maintains, such as the status")]
    NoEditableChange,
    #[error("the object was stored in another API version before this change")]
    OtherVersion,
    #[error("join tokens, nodes and objects that a controller recreates stay deleted")]
    NotRestorable,
    #[error("the object was deleted with its controller, {0}; undo that deletion instead")]
    ControllerMissing(String),
    #[error("this object would come back without its contents; ask an admin of the cluster to undelete it")]
    NeedsUndelete,
}

/// The request that reverses a change.
#[derive(Debug, PartialEq, Eq)]
pub struct UndoPlan {
    /// The API version of `body`.
    pub api_version: String,
    /// The options of a DELETE for a creation, a JSON merge patch for an update, and an object for a deletion, which lacks
    /// its kind if that is a custom one. The first two fail if the object has been replaced, and the patch also
    /// if it has changed.
    pub body: Value,
}

/// Plans the reversal of the change of `key` from `before` to `after`, where `None` is a missing object.
///
/// # Errors
/// See [`UndoError`].
pub fn plan_undo(
    current: &EntryMap,
    key: &StoreKey,
    before: Option<StoredValue>,
    after: Option<StoredValue>,
) -> Result<UndoPlan, UndoError> {
    let parse = |value: StoredValue| parse_document(&new_entry(key.clone(), value));
    let Some(after) = after.and_then(parse) else {
        return plan_creation(current, key, before.ok_or(UndoError::NotRestorable)?);
    };

    let present = current.get(key).and_then(|entry| parse_document(entry));
    let present = present.filter(|present| present.uid() == after.uid()).ok_or(UndoError::DeletedSince)?;
    let body = match before.and_then(parse) {
        None => json!({"preconditions": {"uid": after.uid()}, "propagationPolicy": "Background"}),
        Some(before) if before.api_version() != after.api_version() => return Err(UndoError::OtherVersion),
        Some(before) => {
            let (group, plural) = resource_of(&key.collection).unwrap_or_default();
            let version = after.api_version().rsplit('/').next().unwrap_or_default();
            let custom_schema = custom_schema(current, group, version, plural).unwrap_or_default();
            let schema = match kinds().find(group, version, plural) {
                Some(resource) => ValueSchema::Message(resource.message),
                None => ValueSchema::OpenApi(&custom_schema),
            };
            reverse_patch(&before, &after, present, schema)?
        }
    };
    Ok(UndoPlan { api_version: after.api_version().to_owned(), body })
}

/// Returns a deleted object without the fields that the cluster has filled in, and would reject or misread.
fn plan_creation(current: &EntryMap, key: &StoreKey, last: StoredValue) -> Result<UndoPlan, UndoError> {
    if current.contains_key(key) {
        return Err(UndoError::Exists);
    }

    let last = new_entry(key.clone(), last);
    let past = parse_document(&last).ok_or(UndoError::NotRestorable)?;
    let mut object = Document::from_value(editable(&past)).unwrap_or_default();
    object.remove("metadata.finalizers");
    object.set("metadata.name", past.name());
    if !past.namespace().is_empty() {
        object.set("metadata.namespace", past.namespace());
    }

    match (&*key.collection, rules::classify(&last)) {
        ("namespaces" | "customresourcedefinitions", _) => return Err(UndoError::NeedsUndelete),
        ("persistentvolumeclaims", _) if object.get("spec.volumeName").is_some() => {
            return Err(UndoError::NeedsUndelete);
        }
        (_, rules::RestoreClass::KeepCurrent | rules::RestoreClass::Allocation) => {
            return Err(UndoError::NotRestorable);
        }
        ("pods", _) if rules::is_controlled(&last) => return Err(UndoError::NotRestorable),
        ("pods", _) => {
            object.remove("spec.nodeName");
            object.remove("spec.ephemeralContainers");
        }
        ("jobs", _) if object.get("spec.manualSelector") != Some(&Value::Bool(true)) => {
            object.remove("spec.selector");
            for path in ["metadata.labels", "spec.template.metadata.labels"] {
                object.object_mut(path).retain(|label, _| !JOB_UID_LABELS.contains(&label.as_str()));
            }
        }
        ("services", _) => {
            let mut allocations = allocations(&last, Timestamp::UNIX_EPOCH).into_iter();
            if allocations.any(|allocation| current.contains_key(&allocation.key)) {
                remove_allocations(&mut object);
            }
        }
        _ => {}
    }

    remove_missing_owners(current, &mut object)?;

    // A new object has no status, so work that has finished would run again too.
    let is_suspended = suspend_work(&mut object, CopyKind::Undelete.rules());
    // Resuming must not start a Job that has finished. A pod's last phase says nothing, because its deletion has ended it.
    if is_suspended && &*key.collection != "pods" && !is_unfinished_work(&past) {
        object.object_mut("metadata.labels").remove(SUSPENDED_LABEL);
    }

    renew_token(&mut object);
    release_lock(&mut object);
    Ok(UndoPlan { api_version: past.api_version().to_owned(), body: object.into_value() })
}

/// Makes the API server choose new addresses and node ports for a Service.
fn remove_allocations(service: &mut Document) {
    for path in ["spec.clusterIP", "spec.clusterIPs", "spec.healthCheckNodePort"] {
        service.remove(path);
    }
    let ports = service.get_mut("spec.ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter_map(Value::as_object_mut) {
        port.remove("nodePort");
    }
}

/// The garbage collector would delete an object whose owners are gone again.
fn remove_missing_owners(current: &EntryMap, object: &mut Document) -> Result<(), UndoError> {
    let mut owners = object.owners();
    if owners.is_empty() {
        return Ok(());
    }

    let mut missing: HashSet<String> = owners.iter().map(|owner| owner.uid.clone()).collect();
    for stamp in current.values().filter_map(|entry| ObjectStamp::decode(&entry.value.stamp).ok()) {
        pace();
        missing.remove(&stamp.uid.to_string());
    }

    if let Some(owner) =
        owners.iter().find(|owner| owner.controller == Some(true) && missing.contains(&owner.uid))
    {
        return Err(UndoError::ControllerMissing(format!("{} {}", owner.kind, owner.name)));
    }
    owners.retain(|owner| !missing.contains(&owner.uid));
    object.set("metadata.ownerReferences", json!(owners));
    Ok(())
}

/// Returns the OpenAPI schema of one version of a custom resource.
fn custom_schema(current: &EntryMap, group: &str, version: &str, plural: &str) -> Option<Value> {
    let collection = &kinds().resource(&DEFINITIONS)?.collection;
    let definition =
        parse_document(current.get(&StoreKey::new(&**collection, format!("{plural}.{group}")))?)?;
    let served = definition.get_array("spec.versions").iter().find(|served| served["name"] == version)?;
    Some(served["schema"]["openAPIV3Schema"].clone())
}

/// Returns the merge patch that reverses an update, and keeps the later changes of `present`.
fn reverse_patch(
    before: &Document,
    after: &Document,
    present: Document,
    schema: ValueSchema<'_>,
) -> Result<Value, UndoError> {
    let [before, after, edited] = [before, after, &present].map(editable);
    if before == after {
        return Err(UndoError::NoEditableChange);
    }

    let versions = Versions { before: Some(&before), after: Some(&after), present: Some(&edited) };
    let reverted = three_way::revert(versions, schema)
        .map_err(|conflict| UndoError::ChangedSince(conflict.0.trim_start_matches('.').to_owned()))?;
    let patch = merge_patch(Some(&edited), reverted.as_ref()).unwrap_or_else(|| json!({}));

    let revision = present.resource_version().to_owned();
    let mut patch = remove_emptied(patch, reverted.as_ref(), &present.into_value());
    patch["metadata"]["resourceVersion"] = revision.into();
    Ok(patch)
}

/// Returns the part of an object that users edit.
fn editable(object: &Document) -> Value {
    let mut object = object.clone();
    object.remove("status");

    let metadata = object.metadata_mut();
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.remove(ROLLOUT_ANNOTATION);
    }
    metadata.retain(|field, value| {
        matches!(field.as_str(), "labels" | "annotations" | "finalizers" | "ownerReferences")
            && value.as_object().is_none_or(|map| !map.is_empty())
    });
    object.into_value()
}

/// Returns the JSON merge patch that turns `from` into `to`, or `None` if they are equal.
fn merge_patch(from: Option<&Value>, to: Option<&Value>) -> Option<Value> {
    let empty = Map::new();
    let (source, target) = match (from, to) {
        _ if from == to => return None,
        (Some(Value::Object(source)), Some(Value::Object(target))) => (source, target),
        // A map that `to` lacks is removed key by key, so that keys which were added later stay.
        (Some(Value::Object(source)), None) if !source.is_empty() => (source, &empty),
        _ => return Some(to.cloned().unwrap_or_default()),
    };

    let keys = source.keys().chain(target.keys().filter(|key| !source.contains_key(*key)));
    let changed = keys.filter_map(|key| Some((key.clone(), merge_patch(source.get(key), target.get(key))?)));
    Some(Value::Object(changed.collect()))
}

/// Replaces with null each map of `patch` that would leave an empty map which `original` lacks.
fn remove_emptied(patch: Value, original: Option<&Value>, present: &Value) -> Value {
    let Value::Object(fields) = patch else { return patch };
    let reduce = |(key, value): (String, Value)| {
        let value = remove_emptied(value, original.and_then(|original| original.get(&key)), &present[&key]);
        (key, value)
    };
    let fields: Map<String, Value> = fields.into_iter().map(reduce).collect();

    let mut present_keys = present.as_object().into_iter().flat_map(Map::keys);
    let is_emptied = present_keys.all(|key| fields.get(key) == Some(&Value::Null));
    if original.is_none() && is_emptied { Value::Null } else { Value::Object(fields) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{cluster, key, owned_by, service, uid};

    /// Null stands for a missing object.
    fn plan(location: &str, before: Value, after: Value, current: &EntryMap) -> Result<Value, UndoError> {
        let stored = |body: Value| {
            let state = body.is_object().then(|| cluster(&[(location, body)]))?;
            Some(state.get(&key(location))?.value.clone())
        };
        let mut body = plan_undo(current, &key(location), stored(before), stored(after))?.body;
        if let Some(fields) = body.as_object_mut() {
            fields.remove("apiVersion");
        }
        Ok(body)
    }

    #[test]
    fn an_update_is_reversed_and_later_changes_stay() {
        const MAP: &str = "configmaps a/x";
        let rollout = |number: &str| json!({"metadata": {"annotations": {ROLLOUT_ANNOTATION: number}}});
        for (before, after, present, expected) in [
            (
                json!({"data": {"a": "1", "b": "1"}}),
                json!({"data": {"a": "2", "c": "2"}}),
                json!({"data": {"a": "2", "c": "2", "later": "3"}}),
                Ok(json!({"a": "1", "b": "1", "c": null})),
            ),
            (
                json!({}),
                json!({"data": {"a": "1"}}),
                json!({"data": {"a": "1", "later": "3"}}),
                Ok(json!({"a": null})),
            ),
            (json!({}), json!({"data": {"a": "1"}}), json!({"data": {"a": "1"}}), Ok(Value::Null)),
            (json!({}), json!({"data": {"a": {"b": 1}}}), json!({"data": {"a": {"b": 1}}}), Ok(Value::Null)),
            (json!({"data": [1]}), json!({"data": [1, 2]}), json!({"data": [1, 2, 3]}), Ok(json!([1, 3]))),
            (
                json!({"data": {"a": "1"}}),
                json!({"data": {"a": "2"}}),
                json!({"data": {"a": "3"}}),
                Err(UndoError::ChangedSince("data.a".to_owned())),
            ),
            (json!({"status": 1}), json!({"status": 2}), json!({}), Err(UndoError::NoEditableChange)),
            (json!({}), rollout("2"), json!({}), Err(UndoError::NoEditableChange)),
            (
                json!({}),
                json!({"data": 1}),
                json!({"metadata": {"uid": uid("other")}}),
                Err(UndoError::DeletedSince),
            ),
        ] {
            let mut current = cluster(&[(MAP, present)]);
            let mut entry = new_entry(key(MAP), current.get(&key(MAP)).unwrap().value.clone());
            std::sync::Arc::get_mut(&mut entry).unwrap().modified = store_mvcc::Revision(7);
            current.insert(key(MAP), entry);

            let expected = expected.map(|data| json!({"data": data, "metadata": {"resourceVersion": "7"}}));
            assert_eq!(plan(MAP, before, after, &current), expected);
        }
    }

    #[test]
    fn a_change_that_is_already_reversed_changes_nothing() {
        let current = cluster(&[("configmaps a/x", json!({}))]);
        let patch = plan("configmaps a/x", json!({}), json!({"data": {"a": "1"}}), &current).unwrap();
        assert_eq!(patch.as_object().unwrap().keys().collect::<Vec<_>>(), ["metadata"]);
    }

    #[test]
    fn lists_merge_by_their_keys_and_a_conflict_is_named() {
        let port = |port: u16, target: u16| json!({"port": port, "protocol": "TCP", "targetPort": target});
        let app = |name: &str, image: &str| json!({"name": name, "image": image});
        let rule = |host: &str, weight: u8| json!({"host": host, "weight": weight});
        let keyed = json!({"x-kubernetes-list-map-keys": ["host"]});
        let schema = json!({"openAPIV3Schema": {"properties": {"spec": {"properties": {"rules": keyed}}}}});
        let definition = json!({"spec": {"versions": [{"name": "v1", "schema": schema}]}});

        let check = |location: &str, field: &str, lists: [Value; 3], expected: Result<Value, &str>| {
            let [before, after, present] =
                lists.map(|list| json!({"apiVersion": "v1", "spec": {field: list}}));
            let current = cluster(&[
                (location, present),
                ("customresourcedefinitions routes.example.com", definition.clone()),
            ]);
            let actual = plan(location, before, after, &current).map(|patch| patch["spec"][field].clone());
            assert_eq!(actual, expected.map_err(|path| UndoError::ChangedSince(path.to_owned())));
        };
        let ports = |lists, expected| check("services a/x", "ports", lists, expected);
        let containers = |lists, expected| check("pods a/x", "containers", lists, expected);
        ports(
            [
                json!([port(80, 1), port(81, 1)]),
                json!([port(80, 2), port(81, 1)]),
                json!([port(80, 2), port(81, 2)]),
            ],
            Ok(json!([port(80, 1), port(81, 2)])),
        );
        ports([json!([port(80, 1)]), json!([port(81, 1)]), json!([port(82, 1)])], Err("spec.ports"));
        containers(
            [
                json!([app("a", "1"), app("b", "1")]),
                json!([app("b", "1")]),
                json!([app("b", "2"), app("c", "1")]),
            ],
            Ok(json!([app("a", "1"), app("b", "2"), app("c", "1")])),
        );
        containers(
            [json!([app("a", "1")]), json!([app("a", "2")]), json!([app("a", "3")])],
            Err("spec.containers[name=a].image"),
        );
        containers(
            [json!([]), json!([app("a", "1")]), json!([app("a", "2")])],
            Err("spec.containers[name=a]"),
        );
        containers(
            [
                json!([app("a", "1"), app("b", "1")]),
                json!([app("a", "2"), app("b", "1")]),
                json!([app("b", "1")]),
            ],
            Err("spec.containers[name=a]"),
        );
        check(
            "example.com/routes a/x",
            "rules",
            [json!([rule("a", 1)]), json!([rule("a", 2)]), json!([{"host": "a", "weight": 2, "tls": true}])],
            Ok(json!([{"host": "a", "weight": 1, "tls": true}])),
        );
        check(
            "pods a/x",
            "args",
            [json!(["-n", "1"]), json!(["-n", "2"]), json!(["-n", "2", "-v"])],
            Ok(json!(["-n", "1", "-v"])),
        );
        check(
            "pods a/x",
            "args",
            [json!(["-n", "1"]), json!(["-n", "2"]), json!(["-n", "3"])],
            Err("spec.args"),
        );
    }

    #[test]
    fn a_creation_is_reversed_only_for_the_same_object() {
        let undo = |current: &EntryMap| plan("configmaps a/x", Value::Null, json!({}), current);
        let options = undo(&cluster(&[("configmaps a/x", json!({}))])).unwrap();
        assert_eq!(options["preconditions"]["uid"], uid("configmaps a/x"));
        assert_eq!(undo(&cluster(&[])), Err(UndoError::DeletedSince));
    }

    #[test]
    fn a_deleted_job_can_be_resumed_only_if_it_had_not_finished() {
        let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        for (status, is_resumable) in [(json!({"active": 1}), true), (complete, false)] {
            let job = plan("jobs a/x", json!({"status": status}), Value::Null, &cluster(&[])).unwrap();
            assert_eq!(job["spec"]["suspend"], true, "{job}");
            assert_eq!(job["metadata"]["labels"][SUSPENDED_LABEL].is_string(), is_resumable, "{job}");
        }
    }

    #[test]
    fn a_deleted_token_secret_comes_back_without_its_token() {
        let last = json!({"type": "kubernetes.io/service-account-token", "data": {"token": "b2xk", "own": "a2VwdA=="}});
        let secret = plan("secrets a/x", last, Value::Null, &cluster(&[])).unwrap();
        assert_eq!(secret["data"], json!({"own": "a2VwdA=="}));
    }

    #[test]
    fn a_deleted_object_comes_back_as_a_user_could_create_it() {
        let mut current = cluster(&[("configmaps a/exists", json!({}))]);
        let rival = cluster(&[("services a/rival", service())]);
        let taken = allocations(rival.get(&key("services a/rival")).unwrap(), Timestamp::UNIX_EPOCH);
        current.extend(taken.into_iter().map(|entry| (entry.key.clone(), entry)));

        let deleting = json!({"deletionTimestamp": "2030-01-01T00:00:00Z", "finalizers": ["a/b"]});
        let free = json!({"spec": {"clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"]}});
        let job = |labels: Value| json!({"template": {"metadata": {"labels": labels}}});
        let mut generated = job(json!({"controller-uid": "1", "own": "kept"}));
        generated["selector"] = json!({});
        let mut suspended = job(json!({"own": "kept"}));
        suspended["suspend"] = json!(true);
        for (location, last, expected) in [
            (
                "pods a/x",
                json!({"metadata": deleting, "spec": {"nodeName": "n"}, "status": {}}),
                Ok(json!({})),
            ),
            ("services a/x", free.clone(), Ok(free["spec"].clone())),
            ("services a/x", service(), Ok(json!({"type": "NodePort", "ports": [{}]}))),
            ("jobs a/x", json!({"spec": generated}), Ok(suspended)),
            ("configmaps a/exists", json!({}), Err(UndoError::Exists)),
            ("secrets a/x", json!({"type": "bootstrap.kubernetes.io/token"}), Err(UndoError::NotRestorable)),
            ("pods a/x", owned_by("configmaps a/exists"), Err(UndoError::NotRestorable)),
            (
                "jobs a/x",
                owned_by("cronjobs a/gone"),
                Err(UndoError::ControllerMissing("Owner gone".to_owned())),
            ),
            (
                "persistentvolumeclaims a/x",
                json!({"spec": {"volumeName": "v"}}),
                Err(UndoError::NeedsUndelete),
            ),
            ("namespaces b", json!({}), Err(UndoError::NeedsUndelete)),
        ] {
            let object = plan(location, last, Value::Null, &current);
            if let Ok(object) = &object {
                let metadata = &object["metadata"];
                let derived = [&object["status"], &metadata["uid"], &metadata["deletionTimestamp"]];
                assert!(metadata["name"] == "x" && derived.iter().all(|field| field.is_null()), "{object}");
            }
            assert_eq!(object.map(|object| object["spec"].clone()), expected, "{location}");
        }
    }
}
