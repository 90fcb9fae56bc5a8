//! The strategies of Nodes and RuntimeClasses.
//!
//! Upstream: `pkg/registry/core/node/strategy.go`, `pkg/apis/core/validation/validation.go`,
//! `pkg/registry/node/runtimeclass/strategy.go` and `pkg/apis/node/validation/validation.go`.

use std::collections::HashSet;

use api_machinery::{Document, FieldPath, Object};
use serde_json::{Map, Value, json};

use crate::strategy::{Strategy, WriteContext};
use crate::validation::cursor::{ErrorList, FieldCursor, items_up_to};
use crate::validation::{addresses, meta, names, pod, pod_warnings, resources, scheduling};

/// The annotation that held taints before the field existed. It has no effect any more.
const LEGACY_TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
/// The annotation that kept the pods of some controllers away from a node. It has no effect any more.
const AVOIDED_PODS: &str = "scheduler.alpha.kubernetes.io/preferAvoidPods";

pub(crate) struct NodeStrategy;

impl Strategy for NodeStrategy {
    fn defaults(&self, new: &mut Document) {
        // `allocatable` defaults to `capacity`.
        if let Some(capacity) = new.get("status.capacity").cloned() {
            new.set_default("status.allocatable", capacity);
        }
        // The legacy `podCIDR` must equal the first entry of `podCIDRs`.
        let first = new.get_array("spec.podCIDRs").first().cloned();
        match (new.get_str("spec.podCIDR").filter(|cidr| !cidr.is_empty()).map(Value::from), first) {
            (Some(cidr), first) if first.as_ref() != Some(&cidr) => new.set("spec.podCIDRs", json!([cidr])),
            (None, Some(first)) => new.set("spec.podCIDR", first),
            _ => {}
        }
    }
    /// A node keeps its status on create, because kubelets register with their status in one request.
    fn separates_status(&self) -> bool {
        false
    }
    fn prepare_for_create(&self, _write_ctx: &WriteContext<'_>, new: &mut Document) {
        new.remove("spec.configSource");
        new.remove("status.config");
    }
    fn prepare_for_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        new.keep_status_of(old);
        if old.get("spec.configSource").is_none() {
            new.remove("spec.configSource");
        }
    }
    fn prepare_for_status_update(&self, _write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        if old.get("status.config").is_none() {
            new.remove("status.config");
        }
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_node(new, &mut errors);
        validate_pod_cidrs(new, &mut errors);
        validate_legacy_taints(new, None, &mut errors);
        validate_avoided_pods(new, None, &mut errors);
        // Upstream does not check this in a status update.
        if let Some(bytes) = new.get_i64("status.nodeInfo.swap.capacity").filter(|bytes| *bytes <= 0) {
            let field = FieldPath::new("metadata.nodeSwapStatus.capacity");
            errors.push(field.invalid(bytes, "must be greater than zero"));
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_node(new, &mut errors);
        validate_pod_cidrs(new, &mut errors);
        validate_node_update(new, old, &mut errors);
        validate_legacy_taints(new, Some(old), &mut errors);
        validate_avoided_pods(new, Some(old), &mut errors);
        errors
    }
    fn validate_status_update(&self, new: &Document, old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        validate_node(new, &mut errors);
        validate_node_update(new, old, &mut errors);
        validate_legacy_taints(new, Some(old), &mut errors);
        validate_avoided_pods(new, Some(old), &mut errors);
        errors
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        let spec = FieldCursor::top(new, "spec");
        let mut warnings = Vec::new();
        for (name, detail) in [
            ("configSource", "the feature is removed"),
            ("externalID", "this field is deprecated, and is unused by Kubernetes"),
        ] {
            if !spec.get(name).is_empty() {
                warnings.push(format!("spec.{name}: {detail}"));
            }
        }
        warnings.extend(
            spec.get("podCIDRs")
                .items()
                .flat_map(|range| addresses::cidr_warnings(range.text(), &range.field)),
        );
        warnings
    }
    fn selectable_fields(&self) -> &'static [&'static str] {
        &["spec.unschedulable"]
    }
    fn field_value(&self, object: &Object, path: &str) -> String {
        let is_set = object.field(path) == Some(Value::Bool(true));
        is_set.to_string()
    }
}

/// Runs the checks that apply to every write of a node.
fn validate_node(new: &Document, errors: &mut ErrorList) {
    let spec = FieldCursor::top(new, "spec");
    let status = FieldCursor::top(new, "status");
    // Upstream reports these errors under `metadata`, where taints used to be.
    validate_taints(
        &FieldCursor::new(Some(spec.get("taints").value), FieldPath::new("metadata.taints")),
        errors,
    );
    for list in ["capacity", "allocatable"] {
        for (name, quantity) in status.get(list).members() {
            // Upstream's path uses a dot before the name, not brackets.
            let field = FieldPath::new("status").child(list).child(name);
            resources::validate_quantity(name, &FieldCursor::new(Some(quantity.value), field), errors);
        }
    }
    validate_declared_features(&status.get("declaredFeatures"), errors);
}

/// Returns the JSON text of an annotation that needs validation. It needs none if `old` has the same value, so
/// that a node's frequent updates do not parse it again.
fn changed_annotation<'a>(new: &'a Document, old: Option<&Document>, key: &str) -> Option<&'a str> {
    let text = new.annotation(key)?;
    let is_unchanged = old.and_then(|old| old.annotation(key)) == Some(text);
    // A longer annotation is rejected anyway, and parsing it could take a hundred times its size.
    (!text.is_empty() && text.len() <= meta::MAX_ANNOTATION_BYTES && !is_unchanged).then_some(text)
}

/// Checks that each entry of [`AVOIDED_PODS`] names a controller.
fn validate_avoided_pods(new: &Document, old: Option<&Document>, errors: &mut ErrorList) {
    /// Ignores the case of the key, as Go's decoder does.
    fn member<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
        let (_, found) = value.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        (!found.is_null()).then_some(found)
    }

    let Some(text) = changed_annotation(new, old, AVOIDED_PODS) else { return };
    let field = FieldPath::new("metadata.annotations");
    let avoided = match base_json::from_str::<Option<Map<String, Value>>>(text) {
        Ok(members) => Value::Object(members.unwrap_or_default()),
        Err(cause) => {
            errors.push(field.child("AvoidPods").invalid(AVOIDED_PODS, cause.to_string()));
            return;
        }
    };

    for entry in FieldCursor::new(member(&avoided, "preferAvoidPods"), field.child(AVOIDED_PODS)).items() {
        let field = entry.field.child("PodSignature");
        match member(entry.value, "podSignature").and_then(|signature| member(signature, "podController")) {
            None => errors.push(field.required("")),
            Some(owner) if member(owner, "controller") != Some(&Value::Bool(true)) => {
                let field = field.child("PodController").child("Controller");
                errors.push(field.invalid(false, "must point to a controller"));
            }
            Some(_) => {}
        }
    }
}

fn validate_legacy_taints(new: &Document, old: Option<&Document>, errors: &mut ErrorList) {
    let Some(text) = changed_annotation(new, old, LEGACY_TAINTS) else { return };
    let field = FieldPath::new("metadata.annotations");
    match base_json::from_str::<Option<Vec<Map<String, Value>>>>(text) {
        Ok(items) => {
            let items = Value::from(items.unwrap_or_default());
            validate_taints(&FieldCursor::new(Some(&items), field.child(LEGACY_TAINTS)), errors);
        }
        Err(cause) => errors.push(field.invalid(LEGACY_TAINTS, cause.to_string())),
    }
}

fn validate_taints(taints: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for taint in items_up_to(taints, scheduling::MAX_TAINTS, errors) {
        let key = taint.get("key");
        let value = taint.get("value");
        let effect = taint.get("effect");
        key.report_invalid(errors, names::qualified_name(key.text()));
        let reasons = names::label_value(value.text());
        if !reasons.is_empty() {
            errors.push(value.invalid(reasons.join(";")));
        }
        effect.must_be_one_of(errors, &scheduling::EFFECTS);
        if !seen.insert((key.text(), effect.text())) {
            let mut error = taint.duplicate();
            error.detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
}

/// Checks that features have the form `MyFeature/part` and are unique and sorted.
fn validate_declared_features(list: &FieldCursor<'_>, errors: &mut ErrorList) {
    const SHAPE: &str = "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes";
    let part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic()) && part.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    let mut previous: Option<&str> = None;
    for feature in list.items() {
        let name = feature.text();
        let detail = match () {
            () if name.len() > 253 => Some("must be no more than 253 characters"),
            () if !name.starts_with(|c: char| c.is_ascii_uppercase()) || !name.split('/').all(part) => {
                Some(SHAPE)
            }
            () => None,
        };
        errors
            .extend(detail.map(|detail| feature.invalid(format!("invalid feature name {name:?}: {detail}"))));
        if previous == Some(name) {
            errors.push(feature.duplicate());
        } else if previous.is_some_and(|previous| previous > name) {
            errors.push(feature.invalid("list must be sorted alphabetically"));
        }
        previous = Some(name);
    }
}

fn validate_pod_cidrs(new: &Document, errors: &mut ErrorList) {
    let ranges = FieldCursor::top(new, "spec").get("podCIDRs");
    for range in ranges.items() {
        range.report_invalid(errors, addresses::cidr(range.text()));
    }
    let families: HashSet<bool> = ranges.items().map(|range| range.text().contains(':')).collect();
    if ranges.len() > families.len() {
        errors.push(ranges.invalid("may specify no more than one CIDR for each IP family"));
    }
}

fn validate_node_update(new: &Document, old: &Document, errors: &mut ErrorList) {
    let addresses = FieldCursor::top(new, "status").get("addresses");
    let mut seen = HashSet::new();
    for address in addresses.items() {
        if !seen.insert((address.get("type").text(), address.get("address").text())) {
            errors.push(address.duplicate());
        }
    }
    for (path, name) in [("spec.podCIDRs", "podCIDR"), ("spec.providerID", "providerID")] {
        let old_value = old.get(path).filter(|value| !value.is_null() && value.as_str() != Some(""));
        if old_value.is_some() && new.get(path) != old_value {
            let detail = format!("node updates may not change {name} except from \"\" to valid");
            errors.push(FieldPath::new(path).forbidden(detail));
        }
    }
    if new.get_str("spec.externalID").unwrap_or_default()
        != old.get_str("spec.externalID").unwrap_or_default()
    {
        errors.push(FieldPath::new("spec.externalID").forbidden("may not be updated"));
    }
}

pub(crate) struct RuntimeClassStrategy;

impl Strategy for RuntimeClassStrategy {
    fn allow_create_on_update(&self) -> bool {
        true
    }
    fn allow_unconditional_update(&self) -> bool {
        false
    }
    fn allow_unqualified_finalizers(&self) -> bool {
        true
    }
    fn validate(&self, new: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        let handler = FieldCursor::top(new, "handler");
        if handler.require(&mut errors) {
            handler.report_invalid(&mut errors, names::dns_label(handler.text()));
        }
        let overhead = FieldCursor::top(new, "overhead");
        pod::validate_overhead(
            &FieldCursor::new(Some(overhead.get("podFixed").value), overhead.field),
            &mut errors,
        );
        let scheduling = FieldCursor::top(new, "scheduling");
        let selector = scheduling.get("nodeSelector");
        errors.extend(meta::validate_labels(Some(selector.value), &selector.field));
        let mut seen = std::collections::HashSet::new();
        for toleration in scheduling.get("tolerations").items() {
            scheduling::validate_toleration(&toleration, &mut errors);
            let key = ["key", "operator", "value", "effect"].map(|name| toleration.get(name).text());
            if !seen.insert(key) {
                errors.push(toleration.duplicate());
            }
        }
        errors
    }
    fn validate_update(&self, new: &Document, old: &Document) -> ErrorList {
        let new_handler = new.0.get("handler");
        let old_handler = old.0.get("handler");
        let mut errors = self.validate(new);
        errors.extend(meta::check_immutable(new_handler, old_handler, &FieldPath::new("handler")));
        errors
    }
    fn warnings(&self, new: &Document, _old: Option<&Document>) -> Vec<String> {
        let selector = FieldCursor::top(new, "scheduling").get("nodeSelector");
        let field = &selector.field;
        let to_warning = |(key, _): (&str, FieldCursor<'_>)| {
            Some(format!("{field}: {}", pod_warnings::deprecated_label(key)?))
        };
        selector.members().filter_map(to_warning).collect()
    }
}
