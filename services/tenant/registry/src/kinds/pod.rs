//! The strategies of Pods and PodTemplates.
//!
//! Defaults are in `pod_defaults`. The rules are in `validation`: `pod` for the spec, `pod_update` for
//! updates and `pod_status` for the status.
//!
//! Upstream: `pkg/registry/core/{pod,podtemplate}/strategy.go`.

use api_helpers::PodView;
use api_machinery::{Document, Object};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::pod_defaults;
use crate::strategy::{GenerationPolicy, Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::scheduling::MAX_TERMS;
use crate::validation::{annotations, pod, pod_status, pod_update, pod_warnings};

pub(crate) struct PodStrategy;

impl Strategy for PodStrategy {
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnSpec
    }
    fn defaults(&self, new: &mut Document) {
        pod_defaults::default_pod(new);
    }
    fn prepare_for_create(&self, write_ctx: &WriteContext<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "spec");
        let class = qos_class(new);
        new.set("status", json!({"phase": "Pending", "qosClass": class}));
        if !new.get_array("spec.schedulingGates").is_empty() {
            let condition = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates"});
            set_condition(new, condition, write_ctx.now);
        }
        merge_label_keys(new);
        app_armor_from_annotations(new);
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        new.keep_status_of(old);
        pod_defaults::drop_disabled(new, Some(old), "spec");
    }
    fn prepare_for_status_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        // Keep the owner references, because old kubelets corrupted them and broke garbage collection.
        match old.get("metadata.ownerReferences") {
            Some(owners) => new.set("metadata.ownerReferences", owners.clone()),
            None => {
                new.metadata_mut().remove("ownerReferences");
            }
        }
        if let Some(class) = old.get("status.qosClass") {
            new.set_default("status.qosClass", class.clone());
        }
        keep_observed_generations(new, old);
        drop_disabled_status(new);
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        pod::validate_pod(new, &mut errors);
        annotations::validate_legacy_tolerations(&FieldCursor::top(new, "metadata"), &mut errors);
        let spec = FieldCursor::top(new, "spec");
        let ephemeral = spec.get("ephemeralContainers");
        if !ephemeral.is_empty() {
            errors.push(ephemeral.forbidden("cannot be set on create"));
        }
        if !spec.get("schedulingGates").is_empty() && !spec.get("nodeName").is_empty() {
            let detail = "cannot be set until all schedulingGates have been cleared";
            errors.push(spec.get("nodeName").forbidden(detail));
        }
        annotations::validate_annotations_match_fields(
            &FieldCursor::top(new, "metadata"),
            &spec,
            &mut errors,
        );
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        pod_update::validate(new, old)
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> ErrorList {
        pod_status::validate(new, old)
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        // Warn only on create. Pod updates are frequent and their warnings are rarely read.
        if old.is_some() {
            return Vec::new();
        }
        let mut warnings: Vec<String> = app_armor_annotation_warnings(new).collect();
        warnings.extend(pod_warnings::name_warning(new, "the Pod's hostname"));
        warnings.extend(pod_warnings::pod(new));
        warnings
    }
    fn status_warnings(&self, new: &Document) -> Vec<String> {
        pod_status::warnings(new)
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &[
            "spec.nodeName",
            "spec.host",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.podIPs",
            "status.nominatedNodeName",
        ]
    }
    fn field_value(&self, object: &Object, path: &str) -> String {
        match path {
            "spec.host" => crate::strategy::field_text(object, "spec.nodeName"),
            "spec.hostNetwork" => (object.field(path) == Some(Value::Bool(true))).to_string(),
            _ => crate::strategy::field_text(object, path),
        }
    }
    fn grace_period_seconds(&self, object: &Document, requested: Option<i64>) -> Option<i64> {
        let seconds = requested.or_else(|| object.get_i64("spec.terminationGracePeriodSeconds")).unwrap_or(0);
        let unscheduled = object.get_str("spec.nodeName").is_none_or(str::is_empty);
        let finished = matches!(object.get_str("status.phase"), Some("Failed" | "Succeeded"));
        if unscheduled || finished {
            return Some(0);
        }
        Some(if seconds < 0 { 1 } else { seconds })
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}

/// Merges the pod's values for `matchLabelKeys` and `mismatchLabelKeys` into its label selectors. This
/// happens once, on create, so the scheduler only needs to evaluate selectors.
///
/// This runs before validation and multiplies the size of its input, so it skips what validation will reject.
fn merge_label_keys(pod: &mut Document) {
    let labels = pod.labels();
    let spread = pod_defaults::objects_mut(pod.get_mut("spec.topologySpreadConstraints"));
    spread.take(MAX_TERMS).for_each(|constraint| merge_into_selector(constraint, &labels));
    for kind in ["podAffinity", "podAntiAffinity"] {
        let path = format!("spec.affinity.{kind}");
        let Some(Value::Object(affinity)) = pod.get_mut(&path) else { continue };
        let required = affinity.get_mut("requiredDuringSchedulingIgnoredDuringExecution");
        pod_defaults::objects_mut(required)
            .take(MAX_TERMS)
            .for_each(|term| merge_into_selector(term, &labels));
        let preferred = affinity.get_mut("preferredDuringSchedulingIgnoredDuringExecution");
        for weighted in pod_defaults::objects_mut(preferred).take(MAX_TERMS) {
            if let Some(Value::Object(term)) = weighted.get_mut("podAffinityTerm") {
                merge_into_selector(term, &labels);
            }
        }
    }
}

fn merge_into_selector(term: &mut Map<String, Value>, labels: &std::collections::BTreeMap<String, String>) {
    const MAX_LABEL_VALUE_BYTES: usize = 63;
    let mut added = Vec::new();
    for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = term.get(list).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        for key in keys.take(MAX_TERMS) {
            if let Some(value) = labels.get(key).filter(|value| value.len() <= MAX_LABEL_VALUE_BYTES) {
                added.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    // A missing selector matches nothing and must stay that way.
    if let Some(Value::Object(selector)) = term.get_mut("labelSelector")
        && !added.is_empty()
        && let Value::Array(expressions) = selector.entry("matchExpressions").or_insert_with(|| json!([]))
    {
        expressions.append(&mut added);
    }
}

/// Drops the status fields of features that are disabled in all versions.
fn drop_disabled_status(pod: &mut Document) {
    pod.remove("status.nodeAllocatableResourceClaimStatuses");
    for list in
        ["status.initContainerStatuses", "status.containerStatuses", "status.ephemeralContainerStatuses"]
    {
        for status in pod_defaults::objects_mut(pod.get_mut(list)) {
            for mount in pod_defaults::objects_mut(status.get_mut("volumeMounts")) {
                mount.remove("volumeStatus");
            }
        }
    }
}

/// Keeps the stored `observedGeneration` values if the client, which may not know the field, sends none.
fn keep_observed_generations(new: &mut Document, old: &Document) {
    let is_zero = |value: Option<&Value>| value.and_then(Value::as_i64).unwrap_or(0) == 0;
    if is_zero(new.get("status.observedGeneration"))
        && let Some(observed) = old.get("status.observedGeneration")
    {
        new.set("status.observedGeneration", observed.clone());
    }
    let mut old_conditions = std::collections::HashMap::new();
    for condition in old.get_array("status.conditions") {
        old_conditions.entry(condition.get("type")).or_insert(condition);
    }
    let Some(Value::Array(conditions)) = new.get_mut("status.conditions") else { return };
    for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
        if !is_zero(condition.get("observedGeneration")) {
            continue;
        }
        let old_condition = old_conditions.get(&condition.get("type"));
        if let Some(observed) = old_condition.and_then(|previous| previous.get("observedGeneration")) {
            condition.insert("observedGeneration".to_owned(), observed.clone());
        }
    }
}

/// Sets a condition by type. Its transition time changes only if its status changes.
pub(crate) fn set_condition(pod: &mut Document, mut condition: Value, now: Timestamp) {
    let now = Value::from(base_clock::rfc3339(now));
    let list = pod.object_mut("status").entry("conditions").or_insert_with(|| json!([]));
    if !list.is_array() {
        *list = json!([]);
    }
    let Value::Array(list) = list else { return };
    let matching = list.iter_mut().find(|candidate| candidate.get("type") == condition.get("type"));
    match matching {
        Some(existing) => {
            let has_same_status = existing.get("status") == condition.get("status");
            let transition_time =
                existing.get("lastTransitionTime").filter(|_| has_same_status).cloned().unwrap_or(now);
            condition["lastTransitionTime"] = transition_time;
            *existing = condition;
        }
        None => {
            condition["lastTransitionTime"] = now;
            list.push(condition);
        }
    }
}

pub(crate) fn is_ready(pod: &Document) -> bool {
    pod.get_array("status.conditions")
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns the value for `status.qosClass`.
pub(crate) fn qos_class(pod: &Document) -> &'static str {
    PodView::from(pod).qos_class().as_str()
}

/// Copies AppArmor profiles from annotations to the container fields that kubelets read.
fn app_armor_from_annotations(pod: &mut Document) {
    let pod_annotations =
        pod.get("metadata.annotations").and_then(Value::as_object).cloned().unwrap_or_default();
    let pod_profile = pod.get("spec.securityContext.appArmorProfile").cloned();
    if pod.get_str("spec.os.name") == Some("windows") {
        return;
    }
    for list in ["spec.initContainers", "spec.containers"] {
        for container in pod_defaults::objects_mut(pod.get_mut(list)) {
            let name = container.get("name").and_then(Value::as_str).unwrap_or_default();
            let annotation =
                pod_annotations.get(&format!("{}{name}", annotations::APP_ARMOR)).and_then(Value::as_str);
            let profile = annotation.and_then(annotations::app_armor_profile);
            let Some(profile) = profile.filter(|profile| pod_profile.as_ref() != Some(profile)) else {
                continue;
            };
            let context = container.entry("securityContext").or_insert_with(|| json!({}));
            if let Value::Object(context) = context {
                context.entry("appArmorProfile").or_insert(profile);
            }
        }
    }
}

/// Returns deprecation warnings for AppArmor annotations, except those that repeat the pod-level profile.
fn app_armor_annotation_warnings(pod: &Document) -> impl Iterator<Item = String> {
    let pod_profile = pod.get("spec.securityContext.appArmorProfile").cloned();
    let pod_annotations =
        pod.get("metadata.annotations").and_then(Value::as_object).cloned().unwrap_or_default();
    let app_armor_annotations =
        pod_annotations.into_iter().filter(|(key, _)| key.starts_with(annotations::APP_ARMOR));
    let deprecated = app_armor_annotations.filter(move |(_, value)| {
        let profile = annotations::app_armor_profile(value.as_str().unwrap_or_default());
        profile.is_none() || profile != pod_profile
    });
    let field = api_machinery::FieldPath::new("metadata.annotations");
    deprecated.map(move |(key, _)| pod_warnings::replaced_app_armor(&field.key(&key)))
}

pub(crate) struct PodTemplateStrategy;

impl Strategy for PodTemplateStrategy {
    fn generation_policy(&self) -> GenerationPolicy {
        GenerationPolicy::OnContent
    }
    fn defaults(&self, new: &mut Document) {
        pod_defaults::default_template(new, "template");
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        pod_defaults::drop_disabled(new, None, "template.spec");
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        pod_defaults::drop_disabled(new, Some(old), "template.spec");
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        pod::validate_template(&FieldCursor::top(new, "template"), &mut errors);
        errors
    }
    fn warnings(&self, new: &Document, old: Option<&Document>) -> Vec<String> {
        pod_warnings::template(new, old, "template")
    }
    fn return_deleted_object(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quality_of_service_follows_requests_and_limits() {
        for (resources, expected) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (
                json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1", "memory": "1024Mi"}}),
                "Guaranteed",
            ),
            (
                json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "2", "memory": "1Gi"}}),
                "Burstable",
            ),
            (json!({"requests": {"cpu": "0"}}), "BestEffort"),
        ] {
            let value = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
            assert_eq!(qos_class(&Document::from_value(value).unwrap_or_default()), expected);
        }
    }
}
