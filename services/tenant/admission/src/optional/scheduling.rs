//! PodNodeSelector and PodTolerationRestriction, which annotations of the pod's namespace configure.
//!
//! Upstream: `podnodeselector` and `podtolerationrestriction` in `plugin/pkg/admission`.
//!
//! Not here: upstream's configuration files, which hold defaults for all namespaces.

use api_helpers::{PodView, QosClass};
use api_machinery::json::text;
use api_machinery::{Document, Gvr, Status};
use serde_json::{Value, json};

use crate::attributes::AdmissionAttributes;

const NAMESPACES: Gvr = Gvr::core("namespaces");
pub(super) const NODE_SELECTOR: &str = "scheduler.alpha.kubernetes.io/node-selector";
pub(super) const DEFAULT_TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/defaultTolerations";
pub(super) const ALLOWED_TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerationsWhitelist";

/// The length of each list of tolerations. All pairs are compared, without yielding.
const MAX_TOLERATIONS: usize = 100;

fn namespace_annotation(attributes: &AdmissionAttributes<'_>, key: &str) -> Option<String> {
    let namespace = attributes.lookup.get(&NAMESPACES, None, attributes.namespace)?;
    let annotations = namespace.field("metadata.annotations")?;
    annotations[key].as_str().filter(|text| !text.trim().is_empty()).map(str::to_owned)
}

/// Refuses a pod that selects another value for one of its namespace's labels. Returns those labels.
pub(super) fn check_node_selector(
    attributes: &AdmissionAttributes<'_>,
    pod: &Document,
) -> Result<Vec<(String, String)>, Status> {
    let Some(annotation) = namespace_annotation(attributes, NODE_SELECTOR) else { return Ok(Vec::new()) };
    let own = pod.get("spec.nodeSelector").unwrap_or(&Value::Null);
    let mut labels = Vec::new();
    for pair in annotation.split(',') {
        let Some((key, value)) = pair.split_once('=').map(|(key, value)| (key.trim(), value.trim())) else {
            let reason = format!("the namespace's annotation {NODE_SELECTOR} must have the form a=b,c=d");
            return Err(attributes.forbidden(reason));
        };
        if own[key].as_str().is_some_and(|selected| selected != value) {
            return Err(attributes
                .forbidden("pod node label selector conflicts with its namespace node label selector"));
        }
        labels.push((key.to_owned(), value.to_owned()));
    }
    Ok(labels)
}

pub(super) fn add_node_selector(
    attributes: &AdmissionAttributes<'_>,
    pod: &mut Document,
) -> Result<(), Status> {
    for (key, value) in check_node_selector(attributes, pod)? {
        pod.object_mut("spec.nodeSelector").insert(key, value.into());
    }
    Ok(())
}

fn namespace_tolerations(attributes: &AdmissionAttributes<'_>, key: &str) -> Result<Vec<Value>, Status> {
    let Some(annotation) = namespace_annotation(attributes, key) else { return Ok(Vec::new()) };
    let is_valid = |list: &Vec<Value>| list.len() <= MAX_TOLERATIONS && list.iter().all(Value::is_object);
    base_json::from_str::<Vec<Value>>(&annotation).ok().filter(is_valid).ok_or_else(|| {
        attributes.forbidden(format!(
            "the namespace's annotation {key} must be a JSON list of at most {MAX_TOLERATIONS} tolerations"
        ))
    })
}

fn require_few(attributes: &AdmissionAttributes<'_>, tolerations: &[Value]) -> Result<(), Status> {
    if tolerations.len() > MAX_TOLERATIONS {
        return Err(attributes.forbidden(format!("a pod may have at most {MAX_TOLERATIONS} tolerations")));
    }
    Ok(())
}

/// Adds the namespace's default tolerations to a new pod, and drops those that another one covers.
pub(super) fn add_tolerations(
    attributes: &AdmissionAttributes<'_>,
    pod: &mut Document,
) -> Result<(), Status> {
    let mut added = namespace_tolerations(attributes, DEFAULT_TOLERATIONS)?;
    if pod.spec().is_some_and(|spec| PodView::from_json_spec(spec).qos_class() != QosClass::BestEffort) {
        added.push(json!({"key": "node.kubernetes.io/memory-pressure", "operator": "Exists", "effect": "NoSchedule"}));
    }
    if added.is_empty() {
        return Ok(());
    }
    let own = pod.get_array("spec.tolerations");
    require_few(attributes, own)?;
    let mut merged: Vec<Value> = Vec::new();
    for toleration in own.iter().chain(&added) {
        if !merged.iter().any(|kept| covers(kept, toleration)) {
            merged.retain(|kept| !covers(toleration, kept));
            merged.push(toleration.clone());
        }
    }
    pod.set("spec.tolerations", merged);
    Ok(())
}

/// Refuses tolerations that the namespace does not allow. Unlike upstream, it accepts an update that leaves them as they
/// are, so that turning the plug-in on cannot block the deletion of a pod.
pub(super) fn check_tolerations(
    attributes: &AdmissionAttributes<'_>,
    pod: &Document,
    old: Option<&Document>,
) -> Result<(), Status> {
    let own = pod.get_array("spec.tolerations");
    if old.is_some_and(|old| old.get_array("spec.tolerations") == own) {
        return Ok(());
    }
    let allowed = namespace_tolerations(attributes, ALLOWED_TOLERATIONS)?;
    if allowed.is_empty() {
        return Ok(());
    }
    require_few(attributes, own)?;
    if own.iter().all(|toleration| allowed.iter().any(|wider| covers(wider, toleration))) {
        return Ok(());
    }
    Err(attributes.forbidden(
        "pod tolerations (possibly merged with namespace default tolerations) conflict with its namespace whitelist",
    ))
}

/// Returns true if `wider` tolerates every taint that `other` does, for at least as long.
fn covers(wider: &Value, other: &Value) -> bool {
    let key = text(&wider["key"]);
    let operator = text(&wider["operator"]);
    let effect = text(&wider["effect"]);
    let covers_key = key == text(&other["key"]) || (key.is_empty() && operator == "Exists");
    let covers_effect = effect.is_empty() || effect == text(&other["effect"]);
    let covers_time = effect != "NoExecute"
        || wider["tolerationSeconds"]
            .as_i64()
            .is_none_or(|max| other["tolerationSeconds"].as_i64().is_some_and(|seconds| seconds <= max));
    let covers_value = match (operator, text(&other["operator"])) {
        ("Exists", _) => true,
        ("" | "Equal", "" | "Equal") => text(&wider["value"]) == text(&other["value"]),
        _ => wider == other,
    };
    covers_key && covers_effect && covers_time && covers_value
}
