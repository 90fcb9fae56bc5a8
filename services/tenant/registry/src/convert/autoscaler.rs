//! Converts HorizontalPodAutoscalers between `autoscaling/v2` and `autoscaling/v1`, which has one metric and
//! keeps everything else in annotations.
//!
//! The annotations use the flat v1 format, and upstream's internal format for `behavior`. Clients and backups
//! contain them, so they must match upstream.
//!
//! Upstream: `pkg/apis/autoscaling/v1/conversion.go`.

use api_machinery::Document;
use serde_json::{Map, Value, json};

use crate::validation::meta::MAX_ANNOTATION_BYTES;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// Pairs of a v2 field path and the corresponding v1 field name.
type FieldMapping = &'static [(&'static str, &'static str)];

/// For each metric source: its field name, the mapping of its target and the mapping of its current value.
const METRIC_MAPPINGS: [(&str, FieldMapping, FieldMapping); 5] = [
    (
        "resource",
        &[
            ("name", "name"),
            ("target.averageUtilization", "targetAverageUtilization"),
            ("target.averageValue", "targetAverageValue"),
        ],
        &[
            ("name", "name"),
            ("current.averageUtilization", "currentAverageUtilization"),
            ("current.averageValue", "currentAverageValue"),
        ],
    ),
    (
        "containerResource",
        &[
            ("name", "name"),
            ("container", "container"),
            ("target.averageUtilization", "targetAverageUtilization"),
            ("target.averageValue", "targetAverageValue"),
        ],
        &[
            ("name", "name"),
            ("container", "container"),
            ("current.averageUtilization", "currentAverageUtilization"),
            ("current.averageValue", "currentAverageValue"),
        ],
    ),
    (
        "pods",
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("target.averageValue", "targetAverageValue"),
        ],
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("current.averageValue", "currentAverageValue"),
        ],
    ),
    (
        "object",
        &[
            ("describedObject", "target"),
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("target.value", "targetValue"),
            ("target.averageValue", "averageValue"),
        ],
        &[
            ("describedObject", "target"),
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("current.value", "currentValue"),
            ("current.averageValue", "averageValue"),
        ],
    ),
    (
        "external",
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "metricSelector"),
            ("target.value", "targetValue"),
            ("target.averageValue", "targetAverageValue"),
        ],
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "metricSelector"),
            ("current.value", "currentValue"),
            ("current.averageValue", "currentAverageValue"),
        ],
    ),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MetricPart {
    Target,
    Current,
}

pub(super) fn to_v1(document: &mut Document) {
    for annotation in [METRICS, CURRENT_METRICS, CONDITIONS, BEHAVIOR] {
        take_annotation(document, annotation);
    }

    let mut annotations = Map::new();
    let mut annotate =
        |key: &str, value: Value| annotations.insert(key.to_owned(), Value::from(value.to_string()));

    let mut metrics = take_list(document.0.get_mut("spec"), "metrics");
    if let Some(percent) = metrics.iter().find_map(cpu_utilization) {
        document.set("spec.targetCPUUtilizationPercentage", percent);
    }
    metrics.retain(|metric| cpu_utilization(metric).is_none());
    if !metrics.is_empty() {
        annotate(METRICS, metrics.iter().map(|metric| metric_to_v1(metric, MetricPart::Target)).collect());
    }

    if let Some(behavior) = document.remove("spec.behavior") {
        annotate(BEHAVIOR, recase_fields(behavior, char::to_ascii_uppercase));
    }

    let current = take_list(document.0.get_mut("status"), "currentMetrics");
    if let Some(percent) = current.iter().filter_map(cpu_utilization).next_back() {
        document.set("status.currentCPUUtilizationPercentage", percent);
    }
    if !current.is_empty() {
        annotate(
            CURRENT_METRICS,
            current.iter().map(|metric| metric_to_v1(metric, MetricPart::Current)).collect(),
        );
    }

    let conditions = take_list(document.0.get_mut("status"), "conditions");
    if !conditions.is_empty() {
        annotate(CONDITIONS, Value::Array(conditions));
    }

    if !annotations.is_empty() {
        document.object_mut("metadata.annotations").append(&mut annotations);
    }
}

pub(super) fn to_v2(document: &mut Document) {
    // Annotations that cannot be parsed are ignored.
    let mut parse_annotation =
        |key: &str| -> Option<Value> { base_json::from_str(&take_annotation(document, key)?).ok() };
    let metrics = parse_annotation(METRICS);
    let current = parse_annotation(CURRENT_METRICS);
    let conditions = parse_annotation(CONDITIONS);
    let behavior = parse_annotation(BEHAVIOR);

    let list = |value: Option<Value>| match value {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    };

    let mut converted: Vec<Value> =
        list(metrics).iter().map(|metric| metric_to_v2(metric, MetricPart::Target)).collect();
    if let Some(percent) = document.remove("spec.targetCPUUtilizationPercentage") {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        converted.push(json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}));
    }
    if !converted.is_empty() {
        document.set("spec.metrics", converted);
    }

    if let Some(behavior) = behavior.map(|behavior| recase_fields(behavior, char::to_ascii_lowercase))
        && behavior.as_object().is_some_and(|members| !members.is_empty())
    {
        document.set("spec.behavior", behavior);
    }

    let mut converted: Vec<Value> =
        list(current).iter().map(|metric| metric_to_v2(metric, MetricPart::Current)).collect();
    let percent = document.remove("status.currentCPUUtilizationPercentage");
    // Prefer the annotation if it exists, because it has more detail.
    if let Some(percent) = percent.filter(|_| converted.is_empty()) {
        let current = json!({"averageUtilization": percent});
        converted.push(json!({"type": "Resource", "resource": {"name": "cpu", "current": current}}));
    }
    if !converted.is_empty() {
        document.set("status.currentMetrics", converted);
    }

    if let Some(conditions) = conditions {
        document.set("status.conditions", conditions);
    }
}

/// Removes and returns an annotation. Also removes the map if it becomes empty.
fn take_annotation(document: &mut Document, key: &str) -> Option<String> {
    let annotations = document.get_mut("metadata.annotations")?.as_object_mut()?;
    // A longer annotation stays and fails validation. Parsing it could take a hundred times its size.
    if annotations.get(key)?.as_str().is_some_and(|text| text.len() > MAX_ANNOTATION_BYTES) {
        return None;
    }
    let value = annotations.remove(key)?;
    if annotations.is_empty() {
        document.remove("metadata.annotations");
    }
    value.as_str().map(str::to_owned)
}

fn take_list(object: Option<&mut Value>, name: &str) -> Vec<Value> {
    match object.and_then(Value::as_object_mut).and_then(|map| map.remove(name)) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// Returns the CPU utilization of a metric, the only metric that v1 has a field for.
fn cpu_utilization(metric: &Value) -> Option<i64> {
    let resource = metric.get("resource")?;
    let is_cpu = metric["type"] == "Resource" && resource["name"] == "cpu";
    let target = resource.get("target").or_else(|| resource.get("current"))?;
    is_cpu.then(|| target.get("averageUtilization")?.as_i64()).flatten()
}

/// Converts a v2 metric to v1.
fn metric_to_v1(metric: &Value, part: MetricPart) -> Value {
    let mut flat = json!({"type": metric["type"]});
    for (member, target_fields, current_fields) in METRIC_MAPPINGS {
        let Some(source) = metric.get(member) else { continue };
        let names = if part == MetricPart::Target { target_fields } else { current_fields };
        let fields = names.iter().filter_map(|(v2_path, name)| {
            let value = source.pointer(&format!("/{}", v2_path.replace('.', "/")))?;
            Some(((*name).to_owned(), value.clone()))
        });
        flat[member] = Value::Object(fields.collect());
    }
    flat
}

/// Converts a v1 metric to v2.
fn metric_to_v2(metric: &Value, part: MetricPart) -> Value {
    let mut converted = Document::default();
    converted.set("type", metric["type"].clone());

    for (member, target_fields, current_fields) in METRIC_MAPPINGS {
        let Some(source) = metric.get(member) else { continue };
        let names = if part == MetricPart::Target { target_fields } else { current_fields };
        for (v2_path, name) in names {
            if let Some(value) = source.get(name) {
                converted.set(&format!("{member}.{v2_path}"), value.clone());
            }
        }

        if part == MetricPart::Current {
            continue;
        }

        let has = |name: &str| source.get(name).is_some_and(|value| !value.is_null());
        let kind = match member {
            "resource" | "containerResource" if has("targetAverageUtilization") => "Utilization",
            "object" if !has("averageValue") => "Value",
            "external" if has("targetValue") => "Value",
            _ => "AverageValue",
        };

        // Upstream's v1 always writes `targetValue`, even if it was not set.
        let target = format!("{member}.target");
        if member == "object" && kind == "AverageValue" && source["targetValue"] == "0" {
            converted.remove(&format!("{target}.value"));
        }
        converted.set(&format!("{target}.type"), kind);
    }
    converted.into_value()
}

/// Changes the case of the first letter of every field name and drops null values.
fn recase_fields(value: Value, case: fn(&char) -> char) -> Value {
    match value {
        Value::Object(members) => {
            let members = members.into_iter().filter(|(_, value)| !value.is_null());
            let renamed = members.map(|(name, value)| {
                let mut letters = name.chars();
                let first = letters.next().map(|first| case(&first));
                (first.into_iter().chain(letters).collect(), recase_fields(value, case))
            });
            Value::Object(renamed.collect())
        }
        Value::Array(items) => items.into_iter().map(|item| recase_fields(item, case)).collect(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_round_trips_through_v1() {
        let metrics = json!([
            {"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "s"}, "metric": {"name": "m"},
                "target": {"type": "AverageValue", "averageValue": "5"}}},
            {"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "5"}}},
            {"type": "Resource", "resource": {"name": "memory", "target": {"type": "Utilization", "averageUtilization": 5}}},
            {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 60}}},
        ]);
        let behavior = json!({"scaleUp": {"policies": [{"type": "Pods", "value": 4, "periodSeconds": 15}]}});
        let conditions = json!([{"type": "AbleToScale", "status": "True"}]);
        let v2 = json!({"metadata": {"name": "a"}, "spec": {"metrics": metrics, "behavior": behavior},
            "status": {"conditions": conditions}});
        let mut document = Document::from_value(v2.clone()).unwrap();
        to_v1(&mut document);
        assert_eq!(document.get_i64("spec.targetCPUUtilizationPercentage"), Some(60));
        let annotation =
            |key: &str| -> Value { serde_json::from_str(document.annotation(key).unwrap()).unwrap() };
        assert_eq!(
            annotation(METRICS)[2],
            json!({"type": "Resource", "resource": {"name": "memory", "targetAverageUtilization": 5}})
        );
        assert_eq!(annotation(METRICS)[0]["object"]["target"], json!({"kind": "Service", "name": "s"}));
        assert_eq!(annotation(BEHAVIOR)["ScaleUp"]["Policies"][0]["PeriodSeconds"], 15);
        to_v2(&mut document);
        assert_eq!(document.into_value(), v2);
    }
}
