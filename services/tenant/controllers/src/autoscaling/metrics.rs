//! Builds the request for one entry of `spec.metrics` and converts the response to a replica count.
//!
//! Responses may come from a tenant's own server, so only the required fields are parsed.

use std::collections::HashMap;

use api_machinery::json::string_map;
use api_machinery::{Gvr, Quantity};
use base_clock::Timestamp;
use jiff::SignedDuration;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::ApiResponse;
use super::replicas::{PodSample, PodTarget, ScaleTarget};
use crate::cache::InformerCache;
use crate::catalog::res;
use crate::convert::percent_encode;

/// Maximum length of another server's error message when it is copied into conditions and Events.
const MAX_MESSAGE_CHARS: usize = 512;

pub(super) struct MetricSpec<'a> {
    kind: MetricKind,
    spec: &'a Value,
    /// The name of the field in `spec` that corresponds to the metric's type.
    field: &'static str,
    namespace: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MetricKind {
    Resource,
    ContainerResource,
    Pods,
    Object,
    External,
}

/// The replica count that one metric recommends.
pub(super) struct ReplicaProposal {
    pub replicas: i64,
    /// The metric's description, for use in messages.
    pub source: String,
    /// The metric's entry in `status.currentMetrics`.
    pub status: Value,
}

impl<'a> MetricSpec<'a> {
    /// `spec` has been validated.
    pub fn new(spec: &'a Value, namespace: &'a str) -> MetricSpec<'a> {
        let (kind, field) = match spec["type"].as_str() {
            Some("ContainerResource") => (MetricKind::ContainerResource, "containerResource"),
            Some("Pods") => (MetricKind::Pods, "pods"),
            Some("Object") => (MetricKind::Object, "object"),
            Some("External") => (MetricKind::External, "external"),
            _ => (MetricKind::Resource, "resource"),
        };
        MetricSpec { kind, spec, field, namespace }
    }

    /// Returns the API path to GET. `pod_selector` is the target's selector.
    pub fn path(&self, cache: &InformerCache, pod_selector: &str) -> Result<String, String> {
        let namespace = self.namespace;
        let pod_selector = percent_encode(pod_selector);
        let name = percent_encode(self.text("/metric/name"));
        let series = percent_encode(&self.selector());

        let has_v1beta2 = cache.get(res::API_SERVICES, "", "v1beta2.custom.metrics.k8s.io").is_some();
        let version = if has_v1beta2 { "v1beta2" } else { "v1beta1" };
        let custom = |subject: &str| {
            format!(
                "/apis/custom.metrics.k8s.io/{version}/namespaces/{namespace}/{subject}/{name}?metricLabelSelector={series}"
            )
        };

        Ok(match self.kind {
            MetricKind::Resource | MetricKind::ContainerResource => {
                format!(
                    "/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?labelSelector={pod_selector}"
                )
            }
            MetricKind::Pods => format!("{}&labelSelector={pod_selector}", custom("pods/*")),
            MetricKind::Object => {
                match resolve_resource(cache, &self.spec[self.field]["describedObject"])?.group_resource() {
                    // Always use the autoscaler's own namespace: it must not read the metrics of another
                    // namespace.
                    resource if resource == "namespaces" => custom("metrics"),
                    resource => {
                        custom(&format!("{resource}/{}", percent_encode(self.text("/describedObject/name"))))
                    }
                }
            }
            MetricKind::External => {
                format!(
                    "/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}?labelSelector={series}"
                )
            }
        })
    }

    /// Computes the proposal from the response to the request for `path`.
    pub fn propose(
        &self,
        workload: &ScaleTarget<'_>,
        response: ApiResponse,
    ) -> Result<ReplicaProposal, String> {
        let name = self.text("/metric/name");
        match self.kind {
            MetricKind::Resource | MetricKind::ContainerResource => {
                let measure = if self.target("averageValue").is_some() { "usage" } else { "utilization" };
                self.propose_for_resource(workload, response)
                    .map_err(|error| format!("failed to get {} {measure}: {error}", self.text("/name")))
            }
            MetricKind::Pods => {
                let values = parse_items(response, "custom")
                    .map_err(|error| format!("unable to get metric {name}: {error}"))?;
                let sample = |item: MetricValue| {
                    (item.described_object.name, PodSample { milli: item.value.0, window_start: None })
                };
                let target =
                    PodTarget::Average(self.target("averageValue").ok_or("no average value target was set")?);
                let outcome =
                    workload.replicas_for_pod_metric(&values.into_iter().map(sample).collect(), &target)?;
                let current = json!({"averageValue": format_milli(outcome.average_milli)});
                Ok(self.proposal(outcome.replicas, format!("pods metric {name}"), current))
            }
            MetricKind::Object => {
                let kind = self.text("/describedObject/kind");
                let object = self.text("/describedObject/name");
                let values = parse_items(response, "custom").map_err(|error| {
                    format!("unable to get metric {name}: {kind} on {} {object}/{error}", self.namespace)
                })?;
                self.propose_for_total(workload, &values[..1], format!("{kind} metric {name}"))
            }
            MetricKind::External => {
                let series =
                    Some(self.selector()).filter(|text| !text.is_empty()).unwrap_or_else(|| "nil".to_owned());
                let values = parse_items(response, "external").map_err(|error| {
                    format!("unable to get external metric {}/{name}/{series}: {error}", self.namespace)
                })?;
                self.propose_for_total(workload, &values, format!("external metric {name}({series})"))
            }
        }
    }

    /// Returns the condition reason for a failure of this metric, and the metric's name for the message.
    pub fn failure_reason_and_name(&self) -> (&'static str, String) {
        match self.kind {
            MetricKind::Resource => ("FailedGetResourceMetric", format!("{} resource", self.text("/name"))),
            MetricKind::ContainerResource => {
                ("FailedGetContainerResourceMetric", format!("{} container", self.text("/container")))
            }
            MetricKind::Pods => ("FailedGetPodsMetric", "pods".to_owned()),
            MetricKind::Object => ("FailedGetObjectMetric", "object".to_owned()),
            MetricKind::External => {
                ("FailedGetExternalMetric", format!("{} external", self.text("/metric/name")))
            }
        }
    }

    fn propose_for_resource(
        &self,
        workload: &ScaleTarget<'_>,
        response: ApiResponse,
    ) -> Result<ReplicaProposal, String> {
        let resource = self.text("/name");
        let container = (self.kind == MetricKind::ContainerResource).then(|| self.text("/container"));
        let pods: Vec<PodMetrics> = parse_items(response, "resource")
            .map_err(|error| format!("unable to get metrics for resource {resource}: {error}"))?;
        let samples =
            pods.iter().filter_map(|pod| Some((pod.metadata.name.clone(), pod.sample(resource, container)?)));
        let percent = self.spec[self.field]["target"]["averageUtilization"].as_i64();
        let (target, source) = match (self.target("averageValue"), percent) {
            (Some(milli), _) => (PodTarget::Average(milli), format!("{resource} resource")),
            (None, Some(percent)) => {
                let scope = if container.is_some() { "container resource" } else { "resource" };
                let source = format!("{resource} {scope} utilization (percentage of request)");
                (PodTarget::Utilization { percent, resource, container }, source)
            }
            (None, None) => {
                return Err("neither an average utilization nor an average value target was set".into());
            }
        };
        let outcome = workload.replicas_for_pod_metric(&samples.collect(), &target)?;
        let mut current = json!({"averageValue": format_milli(outcome.average_milli)});
        if let PodTarget::Utilization { .. } = target {
            current["averageUtilization"] = outcome.level.clamp(0, i32::MAX.into()).into();
        }
        Ok(self.proposal(outcome.replicas, source, current))
    }

    fn propose_for_total(
        &self,
        workload: &ScaleTarget<'_>,
        values: &[MetricValue],
        source: String,
    ) -> Result<ReplicaProposal, String> {
        let total = values.iter().map(|item| item.value.0).fold(0, i64::saturating_add);
        // An object metric that was written as `autoscaling/v1` has both targets.
        let is_value = self.kind == MetricKind::Object && self.text("/target/type") == "Value";
        let (replicas, current) =
            match (self.target("averageValue").filter(|_| !is_value), self.target("value")) {
                (Some(per_replica), _) => {
                    let average = (total as f64 / workload.status_replicas.max(1) as f64).ceil() as i64;
                    (
                        workload.replicas_for_average_value(total, per_replica),
                        json!({"averageValue": format_milli(average)}),
                    )
                }
                (None, Some(target)) => {
                    (workload.replicas_for_value(total, target)?, json!({"value": format_milli(total)}))
                }
                (None, None) => {
                    return Err("neither a value target nor an average value target was set".into());
                }
            };
        Ok(self.proposal(replicas, source, current))
    }

    /// A metric's status is its spec with `target` replaced by `current`.
    fn proposal(&self, replicas: i64, source: String, current: Value) -> ReplicaProposal {
        let mut status = self.spec[self.field].as_object().cloned().unwrap_or_default();
        status.remove("target");
        status.insert("current".to_owned(), current);
        ReplicaProposal { replicas, source, status: json!({"type": self.spec["type"], self.field: status}) }
    }

    fn text(&self, pointer: &str) -> &'a str {
        self.spec[self.field].pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the named target in milli-units, if it is positive.
    fn target(&self, name: &str) -> Option<i64> {
        let target = Quantity::from_json(self.spec[self.field]["target"].get(name)?).ok()?;
        Some(target.milli()).filter(|milli| *milli > 0)
    }

    /// Returns the metric's own selector in query string syntax.
    fn selector(&self) -> String {
        let selector = &self.spec[self.field]["metric"]["selector"];
        let labels =
            string_map(&selector["matchLabels"]).into_iter().map(|(key, value)| format!("{key}={value}"));
        let expressions = selector["matchExpressions"].as_array().into_iter().flatten().map(|expression| {
            let key = expression["key"].as_str().unwrap_or_default();
            let values: Vec<&str> =
                expression["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
            match expression["operator"].as_str().unwrap_or_default() {
                "Exists" => key.to_owned(),
                "DoesNotExist" => format!("!{key}"),
                operator => format!("{key} {} ({})", operator.to_lowercase(), values.join(",")),
            }
        });
        labels.chain(expressions).collect::<Vec<_>>().join(",")
    }
}

/// Resolves a CrossVersionObjectReference to a built-in, custom or aggregated resource.
pub(super) fn resolve_resource(cache: &InformerCache, reference: &Value) -> Result<Gvr, String> {
    let version = reference["apiVersion"].as_str().unwrap_or("v1");
    let kind = reference["kind"].as_str().unwrap_or_default();
    let gvr = cache.catalog().by_kind(version, kind).map(|id| cache.catalog().get(id).gvr.clone());
    let group = version.split_once('/').map_or("", |(group, _)| group);
    gvr.ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
}

pub(super) fn parse<T: DeserializeOwned>(response: ApiResponse) -> Result<T, String> {
    let json = response.map_err(|status| truncate_message(&status.message))?;
    base_json::from_slice(&json).map_err(|cause| truncate_message(&cause.to_string()))
}

pub(super) fn truncate_message(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

/// Parses the items of a list response. An empty list is an error.
fn parse_items<T: DeserializeOwned>(response: ApiResponse, api: &str) -> Result<Vec<T>, String> {
    #[derive(Deserialize)]
    struct ItemList<T> {
        items: Option<Vec<T>>,
    }
    let list: ItemList<T> = parse(response)
        .map_err(|error| format!("unable to fetch metrics from {api} metrics API: {error}"))?;
    list.items
        .filter(|items| !items.is_empty())
        .ok_or_else(|| format!("no metrics returned from {api} metrics API"))
}

fn format_milli(milli: i64) -> String {
    Quantity::parse(&format!("{milli}m")).unwrap_or_default().to_string()
}

/// A quantity in milli-units.
#[derive(Deserialize)]
#[serde(try_from = "Box<RawValue>")]
struct MilliQuantity(i64);

impl TryFrom<Box<RawValue>> for MilliQuantity {
    type Error = api_machinery::QuantityError;
    /// Accepts a string, a number or `null`, as Go does.
    fn try_from(json: Box<RawValue>) -> Result<MilliQuantity, Self::Error> {
        let text = if json.get() == "null" { "0" } else { json.get().trim_matches('"').trim() };
        Ok(MilliQuantity(Quantity::parse(text)?.milli()))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ObjectName {
    name: String,
}

/// An item of the custom or external metrics API.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    #[serde(default)]
    described_object: ObjectName,
    value: MilliQuantity,
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: ObjectName,
    timestamp: Option<Timestamp>,
    window: Option<SignedDuration>,
    containers: Option<Vec<ContainerMetrics>>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: Option<HashMap<String, MilliQuantity>>,
}

impl PodMetrics {
    /// Returns the summed usage, or `None` if a relevant container has no value.
    fn sample(&self, resource: &str, container: Option<&str>) -> Option<PodSample> {
        let counted =
            self.containers.iter().flatten().filter(|item| container.is_none_or(|name| name == item.name));
        let usages = counted.map(|item| item.usage.as_ref()?.get(resource).map(|milli| milli.0));
        let milli = usages.reduce(|sum, item| Some(sum?.saturating_add(item?)))??;
        let end = self.timestamp.filter(|_| resource == "cpu");
        let window_start = end.and_then(|end| end.checked_sub(self.window.unwrap_or_default()).ok());
        Some(PodSample { milli, window_start })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_metrics_are_decoded_as_in_go() {
        for (usage, expected) in [
            (json!({"cpu": "250m"}), Some(250)),
            (json!({"cpu": 0.5}), Some(500)),
            (json!({"cpu": null}), Some(0)),
            (json!(null), None),
        ] {
            let text =
                json!({"metadata": {}, "timestamp": null, "containers": [{"name": "c", "usage": usage}]});
            let metrics: PodMetrics = serde_json::from_str(&text.to_string()).unwrap();
            assert_eq!(metrics.sample("cpu", None).map(|sample| sample.milli), expected, "{usage}");
        }
    }
}
