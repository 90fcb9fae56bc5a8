//! One entry of `spec.metrics`: where it is asked for, and what the answer comes to.
//!
//! Answers may be those of a tenant's own server, so only the fields that are needed are parsed.

use std::collections::HashMap;

use api_machinery::{Gvr, Quantity};
use base_clock::Timestamp;
use jiff::SignedDuration;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Answer;
use super::replicas::{PodTarget, Sample, Workload};
use crate::catalog::res;
use crate::convert::{self, escape};
use crate::world::World;

/// Of another server's words, as they go into conditions and Events.
const MESSAGE_CHARS: usize = 512;

pub(super) struct Metric<'a> {
    kind: Kind,
    spec: &'a Value,
    /// The member of `spec` that its type names.
    field: &'static str,
    namespace: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Resource,
    ContainerResource,
    Pods,
    Object,
    External,
}

/// What one metric asks for.
pub(super) struct Proposal {
    pub replicas: i64,
    /// The metric, as messages name it.
    pub source: String,
    /// Its entry of `status.currentMetrics`.
    pub status: Value,
}

impl<'a> Metric<'a> {
    /// `spec` has been validated.
    pub fn new(spec: &'a Value, namespace: &'a str) -> Metric<'a> {
        let (kind, field) = match spec["type"].as_str() {
            Some("ContainerResource") => (Kind::ContainerResource, "containerResource"),
            Some("Pods") => (Kind::Pods, "pods"),
            Some("Object") => (Kind::Object, "object"),
            Some("External") => (Kind::External, "external"),
            _ => (Kind::Resource, "resource"),
        };
        Metric { kind, spec, field, namespace }
    }

    /// What to GET; `pods` is the target's selector.
    pub fn path(&self, world: &World, pods: &str) -> Result<String, String> {
        let (namespace, pods) = (self.namespace, escape(pods));
        let (name, series) = (escape(self.text("/metric/name")), escape(&self.selector()));
        let has_v1beta2 = world.get(res::API_SERVICES, "", "v1beta2.custom.metrics.k8s.io").is_some();
        let version = if has_v1beta2 { "v1beta2" } else { "v1beta1" };
        let custom = |of: &str| {
            format!(
                "/apis/custom.metrics.k8s.io/{version}/namespaces/{namespace}/{of}/{name}?metricLabelSelector={series}"
            )
        };
        Ok(match self.kind {
            Kind::Resource | Kind::ContainerResource => {
                format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?labelSelector={pods}")
            }
            Kind::Pods => format!("{}&labelSelector={pods}", custom("pods/*")),
            Kind::Object => {
                match resource_of(world, &self.spec[self.field]["describedObject"])?.group_resource() {
                    // Its own, whichever it names: an autoscaler must not read the metrics of another namespace.
                    resource if resource == "namespaces" => custom("metrics"),
                    resource => custom(&format!("{resource}/{}", escape(self.text("/describedObject/name")))),
                }
            }
            Kind::External => {
                format!(
                    "/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}?labelSelector={series}"
                )
            }
        })
    }

    /// From the answer to [`Metric::path`].
    pub fn propose(&self, workload: &Workload<'_>, answer: Answer) -> Result<Proposal, String> {
        let name = self.text("/metric/name");
        match self.kind {
            Kind::Resource | Kind::ContainerResource => {
                let what = if self.target("averageValue").is_some() { "usage" } else { "utilization" };
                self.of_resource(workload, answer)
                    .map_err(|why| format!("failed to get {} {what}: {why}", self.text("/name")))
            }
            Kind::Pods => {
                let values =
                    items(answer, "custom").map_err(|why| format!("unable to get metric {name}: {why}"))?;
                let sample = |one: MetricValue| {
                    (one.described_object.name, Sample { milli: one.value.0, since: None })
                };
                let target =
                    PodTarget::Average(self.target("averageValue").ok_or("no average value target was set")?);
                let outcome = workload.by_pods(&values.into_iter().map(sample).collect(), &target)?;
                let current = json!({"averageValue": quantity(outcome.average_milli)});
                Ok(self.proposal(outcome.replicas, format!("pods metric {name}"), current))
            }
            Kind::Object => {
                let (kind, object) = (self.text("/describedObject/kind"), self.text("/describedObject/name"));
                let values = items(answer, "custom").map_err(|why| {
                    format!("unable to get metric {name}: {kind} on {} {object}/{why}", self.namespace)
                })?;
                self.of_total(workload, &values[..1], format!("{kind} metric {name}"))
            }
            Kind::External => {
                let series =
                    Some(self.selector()).filter(|text| !text.is_empty()).unwrap_or_else(|| "nil".to_owned());
                let values = items(answer, "external").map_err(|why| {
                    format!("unable to get external metric {}/{name}/{series}: {why}", self.namespace)
                })?;
                self.of_total(workload, &values, format!("external metric {name}({series})"))
            }
        }
    }

    /// The reason for its failure, and what the message calls it.
    pub fn failure(&self) -> (&'static str, String) {
        match self.kind {
            Kind::Resource => ("FailedGetResourceMetric", format!("{} resource", self.text("/name"))),
            Kind::ContainerResource => {
                ("FailedGetContainerResourceMetric", format!("{} container", self.text("/container")))
            }
            Kind::Pods => ("FailedGetPodsMetric", "pods".to_owned()),
            Kind::Object => ("FailedGetObjectMetric", "object".to_owned()),
            Kind::External => ("FailedGetExternalMetric", format!("{} external", self.text("/metric/name"))),
        }
    }

    fn of_resource(&self, workload: &Workload<'_>, answer: Answer) -> Result<Proposal, String> {
        let resource = self.text("/name");
        let container = (self.kind == Kind::ContainerResource).then(|| self.text("/container"));
        let pods: Vec<PodMetrics> = items(answer, "resource")
            .map_err(|why| format!("unable to get metrics for resource {resource}: {why}"))?;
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
        let outcome = workload.by_pods(&samples.collect(), &target)?;
        let mut current = json!({"averageValue": quantity(outcome.average_milli)});
        if let PodTarget::Utilization { .. } = target {
            current["averageUtilization"] = outcome.level.clamp(0, i32::MAX.into()).into();
        }
        Ok(self.proposal(outcome.replicas, source, current))
    }

    fn of_total(
        &self,
        workload: &Workload<'_>,
        values: &[MetricValue],
        source: String,
    ) -> Result<Proposal, String> {
        let total = values.iter().map(|one| one.value.0).fold(0, i64::saturating_add);
        // An object metric that was written as `autoscaling/v1` has both targets.
        let is_value = self.kind == Kind::Object && self.text("/target/type") == "Value";
        let (replicas, current) =
            match (self.target("averageValue").filter(|_| !is_value), self.target("value")) {
                (Some(each), _) => {
                    let average = (total as f64 / workload.existing.max(1) as f64).ceil() as i64;
                    (workload.by_share(total, each), json!({"averageValue": quantity(average)}))
                }
                (None, Some(target)) => {
                    (workload.by_value(total, target)?, json!({"value": quantity(total)}))
                }
                (None, None) => {
                    return Err("neither a value target nor an average value target was set".into());
                }
            };
        Ok(self.proposal(replicas, source, current))
    }

    /// A metric's status is its spec with `current` in the place of `target`.
    fn proposal(&self, replicas: i64, source: String, current: Value) -> Proposal {
        let mut status = self.spec[self.field].as_object().cloned().unwrap_or_default();
        status.remove("target");
        status.insert("current".to_owned(), current);
        Proposal { replicas, source, status: json!({"type": self.spec["type"], self.field: status}) }
    }

    fn text(&self, pointer: &str) -> &'a str {
        self.spec[self.field].pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    /// In thousandths.
    fn target(&self, name: &str) -> Option<i64> {
        let target = Quantity::from_json(self.spec[self.field]["target"].get(name)?).ok()?;
        Some(target.milli()).filter(|milli| *milli > 0)
    }

    /// The metric's own selector, as a query writes it.
    fn selector(&self) -> String {
        let selector = &self.spec[self.field]["metric"]["selector"];
        let labels = convert::strings(&selector["matchLabels"])
            .into_iter()
            .map(|(key, value)| format!("{key}={value}"));
        let expressions = selector["matchExpressions"].as_array().into_iter().flatten().map(|one| {
            let key = one["key"].as_str().unwrap_or_default();
            let values: Vec<&str> =
                one["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
            match one["operator"].as_str().unwrap_or_default() {
                "Exists" => key.to_owned(),
                "DoesNotExist" => format!("!{key}"),
                operator => format!("{key} {} ({})", operator.to_lowercase(), values.join(",")),
            }
        });
        labels.chain(expressions).collect::<Vec<_>>().join(",")
    }
}

/// The resource of a CrossVersionObjectReference: built in, custom or aggregated.
pub(super) fn resource_of(world: &World, reference: &Value) -> Result<Gvr, String> {
    let version = reference["apiVersion"].as_str().unwrap_or("v1");
    let kind = reference["kind"].as_str().unwrap_or_default();
    let found = world.catalog().by_kind(version, kind).map(|id| world.catalog().get(id).gvr.clone());
    let group = version.split_once('/').map_or("", |(group, _)| group);
    found.ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
}

pub(super) fn parse<T: DeserializeOwned>(answer: Answer) -> Result<T, String> {
    let json = answer.map_err(|status| brief(&status.message))?;
    serde_json::from_slice(&json).map_err(|cause| brief(&cause.to_string()))
}

pub(super) fn brief(message: &str) -> String {
    message.chars().take(MESSAGE_CHARS).collect()
}

/// Never empty.
fn items<T: DeserializeOwned>(answer: Answer, api: &str) -> Result<Vec<T>, String> {
    #[derive(Deserialize)]
    struct List<T> {
        items: Option<Vec<T>>,
    }
    let list: List<T> =
        parse(answer).map_err(|why| format!("unable to fetch metrics from {api} metrics API: {why}"))?;
    list.items
        .filter(|items| !items.is_empty())
        .ok_or_else(|| format!("no metrics returned from {api} metrics API"))
}

fn quantity(milli: i64) -> String {
    Quantity::parse(&format!("{milli}m")).unwrap_or_default().to_string()
}

/// A quantity, in thousandths.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Milli(i64);

impl TryFrom<String> for Milli {
    type Error = api_machinery::QuantityError;
    fn try_from(text: String) -> Result<Milli, Self::Error> {
        Ok(Milli(Quantity::parse(&text)?.milli()))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Named {
    name: String,
}

/// Of the custom and the external metrics API.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    #[serde(default)]
    described_object: Named,
    value: Milli,
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Named,
    timestamp: Timestamp,
    window: SignedDuration,
    containers: Option<Vec<ContainerMetrics>>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: HashMap<String, Milli>,
}

impl PodMetrics {
    /// `None` unless every container that counts has a figure.
    fn sample(&self, resource: &str, container: Option<&str>) -> Option<Sample> {
        let counted =
            self.containers.iter().flatten().filter(|one| container.is_none_or(|name| name == one.name));
        let figures = counted.map(|one| one.usage.get(resource).map(|milli| milli.0));
        let milli = figures.reduce(|sum, one| Some(sum?.saturating_add(one?)))??;
        Some(Sample {
            milli,
            since: self.timestamp.checked_sub(self.window).ok().filter(|_| resource == "cpu"),
        })
    }
}
