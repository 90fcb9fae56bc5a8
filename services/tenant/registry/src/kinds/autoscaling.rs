//! The strategy of HorizontalPodAutoscalers, in version `autoscaling/v2`.
//!
//! Upstream: `pkg/registry/autoscaling/horizontalpodautoscaler/strategy.go` and
//! `pkg/apis/autoscaling/validation/validation.go`.

use api_kinds::FeatureGate;
use api_machinery::{Document, Quantity};
use serde_json::{Value, json};

use crate::strategy::{Strategy, WriteContext, WriteScope};
use crate::validation::cursor::{ErrorList, FieldCursor};
use crate::validation::{names, resources};

/// Upstream's limits on a scaling policy's period and on the stabilization window.
const MAX_PERIOD_SECONDS: i64 = 1800;
const MAX_WINDOW_SECONDS: i64 = 3600;
/// Each metric type with the field that holds its source.
const METRICS: [(&str, &str); 5] = [
    ("ContainerResource", "containerResource"),
    ("External", "external"),
    ("Object", "object"),
    ("Pods", "pods"),
    ("Resource", "resource"),
];

pub(crate) struct HpaStrategy;

impl Strategy for HpaStrategy {
    fn defaults(&self, new: &mut Document) {
        new.set_default("spec.minReplicas", 1);
        if new.get_array("spec.metrics").is_empty() {
            let target = json!({"type": "Utilization", "averageUtilization": 80});
            new.set(
                "spec.metrics",
                json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]),
            );
        }
        if new.get("spec.behavior").is_some_and(Value::is_object) {
            let up = json!([{"type": "Pods", "value": 4, "periodSeconds": 15},
                {"type": "Percent", "value": 100, "periodSeconds": 15}]);
            let down = json!([{"type": "Percent", "value": 100, "periodSeconds": 15}]);
            new.set_default("spec.behavior.scaleUp.stabilizationWindowSeconds", 0);
            for (direction, policies) in [("scaleUp", up), ("scaleDown", down)] {
                new.set_default(&format!("spec.behavior.{direction}.selectPolicy"), "Max");
                new.set_default(&format!("spec.behavior.{direction}.policies"), policies);
            }
        }
    }
    fn prepare_for_create(&self, write_ctx: &WriteContext<'_>, new: &mut Document) {
        new.set("status", json!({"desiredReplicas": 0}));
        if write_ctx.emulation_version.has(FeatureGate::HpaGeneration) {
            new.set_generation(1);
        }
    }
    fn prepare_for_update(&self, write_ctx: &WriteContext<'_>, new: &mut Document, old: &Document) {
        if write_ctx.emulation_version.has(FeatureGate::HpaGeneration) && new.spec() != old.spec() {
            new.set_generation(old.generation() + 1);
        }
    }
    fn validate_in_context(
        &self,
        write_ctx: &WriteContext<'_>,
        new: &Document,
        old: Option<&Document>,
        write: WriteScope,
    ) -> ErrorList {
        match write {
            WriteScope::Object => {
                validate(new, old, write_ctx.emulation_version.has(FeatureGate::HpaScaleToZero))
            }
            WriteScope::Status => ErrorList::new(),
        }
    }
    fn validate_status_update(&self, new: &Document, _old: &Document) -> ErrorList {
        let mut errors = ErrorList::new();
        for name in ["currentReplicas", "desiredReplicas"] {
            FieldCursor::top(new, "status").get(name).check_non_negative(&mut errors);
        }
        for condition in FieldCursor::top(new, "status").get("conditions").items() {
            condition.get("observedGeneration").check_non_negative(&mut errors);
        }
        errors
    }
}

/// The rule for the `apiVersion` of a reference. A scale target needs a group, except for
/// ReplicationControllers, which are in the core group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ApiVersionRule {
    WithGroup,
    Any,
    /// The value predates the rule.
    Unchecked,
}

/// Validates an autoscaler. An invalid `apiVersion` or zero `minReplicas` is allowed if `old` already had it.
fn validate(new: &Document, old: Option<&Document>, can_scale_to_zero: bool) -> ErrorList {
    let spec = FieldCursor::top(new, "spec");
    let mut errors = ErrorList::new();

    let min = spec.get("minReplicas");
    let max = spec.get("maxReplicas");
    let was_zero = old.and_then(|old| old.get_i64("spec.minReplicas")) == Some(0);
    let lower_bound = if can_scale_to_zero || was_zero { 0 } else { 1 };
    if min.int().is_some_and(|count| count < lower_bound) {
        errors.push(min.invalid(format!("must be greater than or equal to {lower_bound}")));
    }
    match max.int().unwrap_or(0) {
        0 => errors.push(max.required("must be set and greater than 0")),
        count if count < 0 => errors.push(max.invalid("must be greater than or equal to 1")),
        _ => {}
    }
    if min.int().is_some_and(|min| max.int().unwrap_or(0) < min) {
        let max_replicas = max.int().unwrap_or(0);
        errors.push(max.field.invalid(max_replicas, "must be greater than or equal to `minReplicas`"));
    }

    let target = spec.get("scaleTargetRef");
    let unchanged = |path: &str| old.is_some_and(|old| old.get(path) == new.get(path));
    let target_rule = if unchanged("spec.scaleTargetRef.apiVersion") && unchanged("spec.scaleTargetRef.kind")
    {
        ApiVersionRule::Unchecked
    } else if target.get("kind").text() == "ReplicationController" {
        ApiVersionRule::Any
    } else {
        ApiVersionRule::WithGroup
    };
    validate_reference(&target, target_rule, &mut errors);

    let was_invalid = |metric: FieldCursor<'_>| {
        api_version_error(
            metric.get("object").get("describedObject").get("apiVersion").text(),
            ApiVersionRule::Any,
        )
        .is_some()
    };
    let described_object_rule = match old.map(|old| FieldCursor::top(old, "spec").get("metrics")) {
        Some(old_metrics) if old_metrics.items().any(was_invalid) => ApiVersionRule::Unchecked,
        _ => ApiVersionRule::Any,
    };
    let metrics = spec.get("metrics");
    for metric in metrics.items() {
        self::validate_metric(&metric, described_object_rule, &mut errors);
    }

    let is_object_or_external =
        |metric: FieldCursor<'_>| matches!(metric.get("type").text(), "Object" | "External");
    if min.int() == Some(0) && !metrics.items().any(is_object_or_external) {
        errors.push(metrics.forbidden(
            "must specify at least one Object or External metric to support scaling to zero replicas",
        ));
    }

    for direction in ["scaleUp", "scaleDown"] {
        let rules = spec.get("behavior").get(direction);
        if rules.is_set() {
            validate_scaling_rules(&rules, &mut errors);
        }
    }
    errors
}

fn validate_reference(reference: &FieldCursor<'_>, rule: ApiVersionRule, errors: &mut ErrorList) {
    for name in ["kind", "name"] {
        let part = reference.get(name);
        if part.require(errors) {
            part.report_invalid(errors, names::path_segment(part.text(), false));
        }
    }
    let api_version = reference.get("apiVersion");
    errors.extend(api_version_error(api_version.text(), rule).map(|detail| api_version.invalid(detail)));
}

fn api_version_error(text: &str, rule: ApiVersionRule) -> Option<String> {
    if rule == ApiVersionRule::Unchecked {
        return None;
    }
    match text.matches('/').count() {
        0 | 1 if text == "/" => None,
        0 if rule == ApiVersionRule::WithGroup => Some("apiVersion must specify API group".to_owned()),
        1 if rule == ApiVersionRule::WithGroup && text.starts_with('/') => {
            Some("apiVersion must specify API group".to_owned())
        }
        0 | 1 => None,
        _ => Some(format!("unexpected GroupVersion string: {text}")),
    }
}

fn validate_scaling_rules(rules: &FieldCursor<'_>, errors: &mut ErrorList) {
    let window = rules.get("stabilizationWindowSeconds");
    match window.int() {
        Some(seconds) if seconds < 0 => errors.push(window.invalid("must be greater than or equal to zero")),
        Some(seconds) if seconds > MAX_WINDOW_SECONDS => {
            errors.push(window.invalid(format!("must be less than or equal to {MAX_WINDOW_SECONDS}")));
        }
        _ => {}
    }

    rules.get("selectPolicy").check_one_of(errors, &["Disabled", "Max", "Min"]);
    let policies = rules.get("policies");
    if policies.is_empty() {
        errors.push(policies.required("must specify at least one Policy"));
    }

    for policy in policies.items() {
        let kind = policy.get("type");
        if !matches!(kind.text(), "Pods" | "Percent") {
            errors.push(kind.unsupported(&["Percent", "Pods"]));
        }
        for name in ["value", "periodSeconds"] {
            let cursor = policy.get(name);
            let number = cursor.int().unwrap_or(0);
            if number <= 0 {
                errors.push(cursor.field.invalid(number, "must be greater than zero"));
            }
            if name == "periodSeconds" && number > MAX_PERIOD_SECONDS {
                errors.push(cursor.invalid(format!("must be less than or equal to {MAX_PERIOD_SECONDS}")));
            }
        }
    }

    let tolerance = rules.get("tolerance");
    if Quantity::from_json(tolerance.value).is_ok_and(|amount| amount.is_negative()) {
        errors.push(tolerance.invalid("must be greater than or equal to 0"));
    }
}

fn validate_metric(metric: &FieldCursor<'_>, described_object_rule: ApiVersionRule, errors: &mut ErrorList) {
    let kind = metric.get("type");
    let expected = METRICS.iter().find(|(name, _)| *name == kind.text()).map(|(_, field)| *field);
    if kind.is_empty() {
        errors.push(kind.required("must specify a metric source type"));
    }
    if expected.is_none() {
        errors.push(kind.unsupported(&METRICS.map(|(name, _)| name)));
    }

    let present: Vec<&str> = ["object", "external", "pods", "resource", "containerResource"]
        .into_iter()
        .filter(|name| metric.get(name).is_set())
        .collect();
    // Only the first source is validated. Additional ones are rejected below.
    if let Some(first) = present.first() {
        validate_metric_source(first, &metric.get(first), described_object_rule, errors);
    }

    if let Some(expected) = expected
        && !metric.get(expected).is_set()
    {
        errors.push(metric.get(expected).required("must populate information for the given metric source"));
    }
    if present.len() > 1 {
        for other in present.iter().filter(|name| Some(**name) != expected) {
            errors.push(metric.get(other).forbidden("must populate the given metric source only"));
        }
    }
}

fn validate_metric_source(
    kind: &str,
    source: &FieldCursor<'_>,
    described_object_rule: ApiVersionRule,
    errors: &mut ErrorList,
) {
    let target = source.get("target");
    let has_value = target.get("value").is_set();
    let has_average = target.get("averageValue").is_set();
    let has_utilization = target.get("averageUtilization").is_set();

    if kind == "object" {
        validate_reference(&source.get("describedObject"), described_object_rule, errors);
    }
    match kind {
        "object" | "external" | "pods" => {
            let name = source.get("metric").get("name");
            if name.is_empty() {
                errors.push(name.required("must specify a metric name"));
            } else {
                name.report_invalid(errors, names::path_segment(name.text(), false));
            }
        }
        _ => {
            let name = source.get("name");
            if name.is_empty() {
                errors.push(name.required("must specify a resource name"));
            } else if kind == "containerResource" {
                resources::validate_container_resource_name(name.text(), &name.field, errors);
            }
            let container = source.get("container");
            if kind == "containerResource" {
                if container.is_empty() {
                    errors.push(container.required("must specify a container"));
                } else {
                    container.report_invalid(errors, names::dns_label(container.text()));
                }
            }
        }
    }

    self::validate_metric_target(&target, errors);
    match kind {
        "object" if !has_value && !has_average => {
            errors.push(target.get("averageValue").required("must set either a target value or averageValue"))
        }
        "external" if !has_value && !has_average => errors.push(
            target
                .get("averageValue")
                .required("must set either a target value for metric or a per-pod target"),
        ),
        "external" if has_value && has_average => errors.push(
            target.get("value").forbidden("may not set both a target value for metric and a per-pod target"),
        ),
        "pods" if !has_average => {
            errors.push(target.get("averageValue").required("must specify a positive target averageValue"))
        }
        "resource" | "containerResource" if !has_utilization && !has_average => errors.push(
            target
                .get("averageUtilization")
                .required("must set either a target raw value or a target utilization"),
        ),
        "resource" | "containerResource" if has_utilization && has_average => errors.push(
            target
                .get("averageValue")
                .forbidden("may not set both a target raw value and a target utilization"),
        ),
        _ => {}
    }
}

fn validate_metric_target(target: &FieldCursor<'_>, errors: &mut ErrorList) {
    let kind = target.get("type");
    if kind.is_empty() {
        errors.push(kind.required("must specify a metric target type"));
    }
    if !matches!(kind.text(), "Utilization" | "Value" | "AverageValue") {
        errors.push(kind.invalid("must be either Utilization, Value, or AverageValue"));
    }
    for name in ["value", "averageValue"] {
        let cursor = target.get(name);
        if Quantity::from_json(cursor.value).is_ok_and(|amount| amount.is_zero() || amount.is_negative()) {
            errors.push(cursor.invalid("must be positive"));
        }
    }
    let utilization = target.get("averageUtilization");
    if utilization.int().is_some_and(|percent| percent < 1) {
        errors.push(utilization.invalid("must be greater than 0"));
    }
}
