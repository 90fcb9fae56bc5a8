//! Validates updates of an existing pod, including the `ephemeralcontainers` and `resize` subresources.
//!
//! Upstream: `ValidatePodUpdate`, `ValidatePodEphemeralContainersUpdate` and `ValidatePodResize` in
//! `pkg/apis/core/validation/validation.go`.

use std::collections::{BTreeMap, HashSet};

use api_machinery::{Document, FieldPath};
use serde_json::{Map, Value};

use super::annotations::{APP_ARMOR, MIRROR};
use super::cursor::{ErrorList, FieldCursor};
use super::diff::unified_diff;
use super::{pod, scheduling};
use crate::kinds::pod::qos_class;
use crate::kinds::pod_defaults::objects_mut;

const MAY_CHANGE: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

type JsonObject = Map<String, Value>;

/// Forbids changes to the mirror pod and AppArmor annotations. A node gains no access to the objects that a
/// mirror pod refers to, and editing an annotation must not change that.
pub(crate) fn annotations(new: &Document, old: &Document, errors: &mut ErrorList) {
    let all = |document: &Document| -> BTreeMap<String, String> {
        let members = document.get("metadata.annotations").and_then(Value::as_object).into_iter().flatten();
        members.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
    };
    let field = |key: &str| FieldPath::new("metadata.annotations").key(key);
    let description = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        _ if key.starts_with(APP_ARMOR) => Some("AppArmor annotations"),
        _ => None,
    };
    let (now, before) = (all(new), all(old));
    for (key, _) in before.iter().filter(|(key, value)| now.get(*key) != Some(*value)) {
        errors.extend(
            description(key)
                .map(|description| field(key).forbidden(format!("may not remove or update {description}"))),
        );
    }
    for key in now.keys().filter(|key| !before.contains_key(*key)) {
        errors.extend(
            description(key).map(|description| field(key).forbidden(format!("may not add {description}"))),
        );
    }
}

/// Validates a PUT or PATCH of the pod itself.
pub(crate) fn validate(new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    pod::pod(new, &mut errors);
    annotations(new, old, &mut errors);
    let (spec, before) = (FieldCursor::top(new, "spec"), FieldCursor::top(old, "spec"));
    for list in ["containers", "initContainers"] {
        let at = spec.get(list);
        if at.len() != before.get(list).len() {
            errors.push(at.forbidden("pod updates may not add or remove containers"));
            return errors;
        }
    }
    let deadline = spec.get("activeDeadlineSeconds");
    match (deadline.int(), before.get("activeDeadlineSeconds").int()) {
        (Some(now), _) if !(0..=i64::from(i32::MAX)).contains(&now) => {
            errors.push(deadline.invalid("must be between 0 and 2147483647, inclusive"));
            return errors;
        }
        (Some(now), Some(before)) if now > before => {
            errors.push(deadline.invalid("must be less than or equal to previous value"));
            return errors;
        }
        (None, Some(_)) => {
            let detail = "must not update from a positive integer to nil value";
            errors.push(deadline.field.invalid(Value::Null, detail));
        }
        _ => {}
    }
    tolerations(&spec.get("tolerations"), &before.get("tolerations"), &mut errors);
    let gates = before.get("schedulingGates").by_name();
    for gate in spec.get("schedulingGates").items().map(|gate| gate.get("name")) {
        if !gates.contains_key(gate.text()) {
            let detail = format!("only deletion is allowed, but found new scheduling gate '{}'", gate.text());
            errors.push(gate.forbidden(detail));
        }
    }
    let old_spec = old.spec().and_then(Value::as_object).cloned().unwrap_or_default();
    let mut rest = new.spec().and_then(Value::as_object).cloned().unwrap_or_default();
    for list in ["containers", "initContainers"] {
        let images = old.get_array(&format!("spec.{list}")).iter().map(|one| one.get("image"));
        for (container, image) in objects_mut(rest.get_mut(list)).zip(images) {
            restore(container, "image", image);
        }
    }
    for name in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        restore(&mut rest, name, old_spec.get(name));
    }
    let grace = |spec: &JsonObject| spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64);
    if grace(&old_spec).is_some_and(|grace| grace < 0) && grace(&rest) == Some(1) {
        restore(&mut rest, "terminationGracePeriodSeconds", old_spec.get("terminationGracePeriodSeconds"));
    }
    // A pod that still has scheduling gates may have its node selection narrowed.
    if !old.get_array("spec.schedulingGates").is_empty() {
        validate_only_narrowed(&spec, &before, &mut errors);
        restore(&mut rest, "nodeSelector", old_spec.get("nodeSelector"));
        let affinity = old_spec.get("affinity").and_then(|affinity| affinity.get("nodeAffinity")).cloned();
        let now = rest.entry("affinity").or_insert_with(|| JsonObject::new().into());
        if let Value::Object(now) = now {
            restore(now, "nodeAffinity", affinity.as_ref());
        }
        if now.as_object().is_some_and(JsonObject::is_empty) && !old_spec.contains_key("affinity") {
            rest.remove("affinity");
        }
    }
    if rest != old_spec {
        let shown = unified_diff(&old_spec.into(), &rest.into());
        errors.push(spec.forbidden(format!("{MAY_CHANGE}\n{shown}")));
    }
    errors
}

/// Resets the field `name` of `object` to its previous value.
fn restore(object: &mut JsonObject, name: &str, before: Option<&Value>) {
    match before {
        Some(value) => object.insert(name.to_owned(), value.clone()),
        None => object.remove(name),
    };
}

fn tolerations(now: &FieldCursor<'_>, before: &FieldCursor<'_>, errors: &mut ErrorList) {
    let but_seconds = |one: &FieldCursor<'_>| {
        let mut members = one.value.as_object().cloned().unwrap_or_default();
        members.remove("tolerationSeconds");
        members
    };
    let all: HashSet<JsonObject> = now.items().map(|one| but_seconds(&one)).collect();
    if before.items().all(|old| all.contains(&but_seconds(&old))) {
        scheduling::tolerations(now, errors);
    } else {
        errors.push(now.forbidden("existing toleration can not be modified except its tolerationSeconds"));
    }
}

/// Checks that the node selector and node affinity only become more restrictive.
fn validate_only_narrowed(spec: &FieldCursor<'_>, before: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (now, then) = (spec.get("nodeSelector"), before.get("nodeSelector"));
    if then.members().any(|(key, value)| now.get(key).value != value.value) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(now.field.invalid(now.value.as_object().cloned().unwrap_or_default(), detail));
    }
    let [now, then] = [spec, before].map(|spec| {
        let affinity = spec.get("affinity").get("nodeAffinity");
        affinity.get("requiredDuringSchedulingIgnoredDuringExecution").get("nodeSelectorTerms")
    });
    if then.is_empty() {
        return;
    }
    if now.len() != then.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.push(now.invalid(detail));
        return;
    }
    let begins = |now: &FieldCursor<'_>, then: &FieldCursor<'_>| {
        let list = |at: &FieldCursor<'_>| at.value.as_array().cloned().unwrap_or_default();
        list(now).starts_with(&list(then))
    };
    for (now, then) in now.items().zip(then.items()) {
        let lists = ["matchExpressions", "matchFields"];
        // An empty term matches no nodes, so adding a requirement would widen it.
        let empty = |term: &FieldCursor<'_>| lists.iter().all(|list| term.get(list).is_empty());
        let grown = lists.iter().all(|list| begins(&now.get(list), &then.get(list)));
        if !grown || (empty(&then) && !empty(&now)) {
            errors.push(now.invalid("only additions are allowed (no mutations or deletions)"));
        }
    }
}

/// Validates an update through `pods/ephemeralcontainers`, which may only add containers.
pub(crate) fn ephemeral(new: &Document, old: &Document) -> ErrorList {
    if old.annotation(MIRROR).is_some() {
        return vec![FieldPath::new("[]").forbidden("static pods do not support ephemeral containers")];
    }
    let mut errors = Vec::new();
    pod::pod(new, &mut errors);
    annotations(new, old, &mut errors);
    let at = FieldCursor::top(new, "spec").get("ephemeralContainers");
    let all = at.by_name();
    for before in old.get_array("spec.ephemeralContainers") {
        let name = before["name"].as_str().unwrap_or_default();
        let prefix = format!("existing ephemeral containers {name:?} may not be");
        match all.get(name) {
            None => errors.push(at.forbidden(format!("{prefix} removed\n"))),
            Some(now) if now.value != before => {
                let shown = unified_diff(before, now.value);
                errors.push(at.forbidden(format!("{prefix} changed\n{shown}")));
            }
            Some(_) => {}
        }
    }
    errors
}

// ---- resizing ----

/// Returns the old pod's spec with the resources from `given`, the body sent to `pods/resize`. If the
/// containers do not match, returns the submitted spec so that validation rejects it.
pub(crate) fn resized_spec(given: &Document, old: &Document) -> Value {
    let lists = ["containers", "initContainers"].map(|list| format!("spec.{list}"));
    let names = |document: &Document, list: &str| -> Vec<Option<Value>> {
        document.get_array(list).iter().map(|one| one.get("name").cloned()).collect()
    };
    if lists.iter().any(|list| names(given, list) != names(old, list)) {
        return given.spec().cloned().unwrap_or_default();
    }
    let mut new = old.clone();
    for list in &lists {
        for (container, sent) in objects_mut(new.get_mut(list)).zip(given.get_array(list)) {
            restore(container, "resources", sent.get("resources"));
            restore(container, "resizePolicy", sent.get("resizePolicy"));
        }
    }
    restore(new.object_mut("spec"), "resources", given.get("spec.resources"));
    new.remove("spec").unwrap_or_default()
}

/// Validates a resize. The spec of `new` comes from [`resized_spec`].
pub(crate) fn resize(new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    let refused = |detail: &str| vec![FieldPath::new("[]").forbidden(detail)];
    if old.annotation(MIRROR).is_some() {
        return refused("static pods cannot be resized");
    }
    if old.get_str("spec.os.name") == Some("windows") {
        return refused("windows pods cannot be resized");
    }
    pod::pod(new, &mut errors);
    let (spec, before) = (FieldCursor::top(new, "spec"), FieldCursor::top(old, "spec"));
    if qos_class(new) != old.get_str("status.qosClass").unwrap_or_else(|| qos_class(old)) {
        let shown = old.get_str("status.qosClass").unwrap_or_default();
        errors.push(spec.field.invalid(shown, "Pod QOS Class may not change as a result of resizing"));
    }
    // Kubelets that support resizing report the resources of running containers.
    let running =
        old.get_array("status.containerStatuses").iter().find(|one| !one["state"]["running"].is_null());
    if running.is_some_and(|one| one.get("resources").is_none()) {
        errors.push(spec.forbidden("Pod running on node without support for resize"));
    }
    validate_pod_level_resize(&spec, &before, &mut errors);
    if !same_containers(&spec, &before, &mut errors) {
        return errors;
    }
    for list in ["initContainers", "containers"] {
        for (now, then) in spec.get(list).items().zip(before.get(list).items()) {
            let (now, then) = (now.get("resources"), then.get("resources"));
            forbid_removal(&now, &then, ["resource requests", "resource limits"], &mut errors);
        }
    }
    for (now, then) in spec.get("containers").items().zip(before.get("containers").items()) {
        if without_cpu_and_memory(&now) != without_cpu_and_memory(&then) {
            errors.push(spec.forbidden("only cpu and memory resources are mutable"));
        }
    }
    for (now, then) in spec.get("initContainers").items().zip(before.get("initContainers").items()) {
        if without_cpu_and_memory(&now) != without_cpu_and_memory(&then) {
            let detail = "only cpu and memory resources for init or sidecar containers are mutable";
            errors.push(now.forbidden(detail));
        }
        if now.value != then.value && !api_helpers::is_sidecar(now.value) {
            let policies = now.get("resizePolicy").items();
            for _ in policies.filter(|policy| policy.get("restartPolicy").text() == "RestartContainer") {
                let detail =
                    "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                errors.push(now.forbidden(detail));
            }
        }
    }
    errors
}

fn validate_pod_level_resize(spec: &FieldCursor<'_>, before: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (now, then) = (spec.get("resources"), before.get("resources"));
    if then.is_set() && !now.is_set() {
        errors.push(now.forbidden("pod-level resources cannot be removed"));
        return;
    }
    forbid_removal(&now, &then, ["pod-level resource requests", "pod-level resource limits"], errors);
    let other = |at: &FieldCursor<'_>| {
        let mut value = at.value.clone();
        remove_cpu_and_memory(&mut value);
        value
    };
    if other(&now) != other(&then) {
        errors.push(spec.forbidden("only cpu and memory resources are mutable at pod-level"));
    }
}

/// Forbids removing an existing request or limit.
fn forbid_removal(
    now: &FieldCursor<'_>,
    then: &FieldCursor<'_>,
    description: [&str; 2],
    errors: &mut ErrorList,
) {
    for (kind, description) in ["requests", "limits"].iter().zip(description) {
        let now = now.get(kind);
        if then.get(kind).members().any(|(name, _)| !now.get(name).is_set()) {
            errors.push(now.forbidden(format!("{description} cannot be removed")));
        }
    }
}

fn same_containers(spec: &FieldCursor<'_>, before: &FieldCursor<'_>, errors: &mut ErrorList) -> bool {
    let found = errors.len();
    for list in ["containers", "initContainers"] {
        let (now, then) = (spec.get(list), before.get(list));
        if now.len() != then.len() {
            errors.push(now.forbidden(format!("{list} may not be added or removed on resize")));
            continue;
        }
        for (now, then) in
            now.items().zip(then.items()).map(|(now, then)| (now.get("name"), then.get("name")))
        {
            if now.text() != then.text() {
                errors.push(now.forbidden(format!("{list} may not be renamed or reordered on resize")));
            }
        }
    }
    errors.len() == found
}

fn without_cpu_and_memory(container: &FieldCursor<'_>) -> Value {
    let mut value = container.value.clone();
    if let Some(resources) = value.get_mut("resources") {
        remove_cpu_and_memory(resources);
    }
    value
}

/// Removes CPU and memory from the requests and limits.
fn remove_cpu_and_memory(resources: &mut Value) {
    let Value::Object(resources) = resources else { return };
    for kind in ["requests", "limits"] {
        let Some(Value::Object(amounts)) = resources.get_mut(kind) else { continue };
        amounts.retain(|name, _| !matches!(name.as_str(), "cpu" | "memory"));
        if amounts.is_empty() {
            resources.remove(kind);
        }
    }
}
