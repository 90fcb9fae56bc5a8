//! Serves `/metrics` and `/metrics/slis`, and computes the metrics that are read at scrape time.
//!
//! Every value belongs to this cluster. The `process_*` metrics are its own accounts in the shared process.
//! The response is always in Prometheus' text format, which every scraper accepts.
//!
//! Not here: the metrics that requests update (`metrics`), and the health checks (`health`).

use std::collections::BTreeMap;

use api_reconcile::{QUEUE_DURATION_BUCKETS, QueueCounts};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tenant_admission::{ADMISSION_DURATION_BUCKETS, AdmissionLabels, AdmissionPhase, AdmissionSeries};

use crate::aggregation;
use crate::codec::encode;
use crate::control_plane::ControlPlane;
use crate::handlers::{health, non_resource};
use crate::request::context::ApiRequest;
use crate::transport::body::Response;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// The requests with one set of labels have about 60 series, mostly the buckets of three histograms.
const TEXT_BYTES_PER_LABEL_SET: usize = 16 << 10;

type Labels = Vec<(&'static str, &'static str)>;

/// Serves `/metrics`.
pub async fn metrics(request: &ApiRequest) -> Response {
    let plane = &*request.plane;
    tenant_request_budget::reserve_and_offload(plane.metrics.request_label_sets() * TEXT_BYTES_PER_LABEL_SET)
        .await;

    // Build the registry per scrape: keeping one per idle cluster would cost more than it saves.
    let mut registry = Registry::default();
    plane.metrics.expose(&mut registry, plane.registry());
    plane.flow_control.expose(&mut registry);
    expose_admission(plane, &mut registry);
    expose_api_services(plane, &mut registry);
    expose_work_queues(plane, &mut registry);
    registry.register(
        "kubernetes_build_info",
        "Version of this API server",
        build_info(request.plane.registry().emulation_version()),
    );

    // Upstream validates objects in two ways and counts where they disagree. Its end-to-end suite fails without
    // these series. Here each rule has one implementation, so they are always 0.
    for outcome in ["mismatch", "panic"] {
        let name = format!("apiserver_validation_declarative_validation_{outcome}");
        registry.register(
            name,
            "Always 0, because objects are validated only once",
            ConstCounter::new(0_u64),
        );
    }

    let cpu = ConstCounter::new(plane.cpu_share.cpu_time().as_secs_f64());
    registry.register("process_cpu_seconds", "Time for which the cluster's control plane has run", cpu);
    let memory = ConstGauge::new(plane.cpu_share.memory().allocated_bytes() as f64);
    registry.register(
        "process_resident_memory_bytes",
        "Memory allocated for the cluster's control plane",
        memory,
    );

    respond(request, registry)
}

/// Serves `/metrics/slis`.
pub async fn health_metrics(request: &ApiRequest) -> Response {
    let mut registry = Registry::default();
    health::expose(&request.plane, &mut registry).await;
    respond(request, registry)
}

fn respond(request: &ApiRequest, mut registry: Registry) -> Response {
    let started = ConstGauge::new(request.plane.metrics.started.as_second());
    registry.register("process_start_time_seconds", "Unix time at which this API server started", started);
    let mut text = String::new();
    // Writing to a String cannot fail.
    let _ = prometheus_text::encode(&mut text, &registry);
    encode::bytes(request.gzip, 200, CONTENT_TYPE, text)
}

fn build_info(version: tenant_registry::EmulationVersion) -> Family<[(&'static str, String); 9], Gauge> {
    let version = non_resource::version(version);
    let labels = [
        ("build_date", "buildDate"),
        ("compiler", "compiler"),
        ("git_commit", "gitCommit"),
        ("git_tree_state", "gitTreeState"),
        ("git_version", "gitVersion"),
        ("go_version", "goVersion"),
        ("major", "major"),
        ("minor", "minor"),
        ("platform", "platform"),
    ];
    let labels = labels.map(|(label, field)| (label, version[field].as_str().unwrap_or_default().to_owned()));
    let info: Family<_, Gauge> = Family::default();
    info.get_or_create(&labels).set(1);
    info
}

fn expose_admission(plane: &ControlPlane, registry: &mut Registry) {
    let mut plugins = HistogramSnapshots::default();
    let mut phases = HistogramSnapshots::default();
    for AdmissionSeries { labels, counts, sum_seconds } in plane.metrics.admission.series() {
        let AdmissionLabels { operation, phase, rejected, plugin } = labels;
        let mut labels: Labels = plugin.map(|name| ("name", name)).into_iter().collect();
        labels.extend([
            ("operation", operation.as_str()),
            ("rejected", if rejected { "true" } else { "false" }),
            ("type", if phase == AdmissionPhase::Admit { "admit" } else { "validate" }),
        ]);
        let family = if plugin.is_some() { &mut plugins } else { &mut phases };
        family.push(labels, &ADMISSION_DURATION_BUCKETS, &counts, sum_seconds);
    }
    let registry = registry.sub_registry_with_prefix("apiserver_admission");
    registry.register("controller_admission_duration_seconds", "Latency of admission plug-ins", plugins);
    registry.register("step_admission_duration_seconds", "Latency of the phases of admission", phases);
}

fn expose_api_services(plane: &ControlPlane, registry: &mut Registry) {
    let unavailable: Family<[(&'static str, String); 1], Gauge> = Family::default();
    // Local APIServices are always available.
    let api_services = plane.registry().group().space().snapshot(aggregation::COLLECTION);
    for entry in api_services.range("", None).take(aggregation::MAX_API_SERVICES) {
        unavailable.get_or_create(&[("name", entry.key.name.to_string())]).set(0);
    }
    for api in &aggregation::api_service_index(plane).aggregated {
        unavailable.get_or_create(&[("name", api.name.clone())]).set(i64::from(!api.available));
    }
    registry.register(
        "aggregator_unavailable_apiservice",
        "1 if the APIService is not available",
        unavailable,
    );
}

/// Registers the work queues of the controllers, if they run on this replica.
fn expose_work_queues(plane: &ControlPlane, registry: &mut Registry) {
    let Some(queues) = plane.metrics.work_queues.lock().upgrade() else { return };
    // Controllers that write as the same identity have the same name.
    let mut by_name: BTreeMap<&'static str, QueueCounts> = BTreeMap::new();
    for (name, stats) in queues.iter() {
        by_name.entry(*name).or_default().merge(&stats.counts());
    }
    let depths: Family<Labels, Gauge> = Family::default();
    let [adds, retries]: [Family<Labels, Counter>; 2] = Default::default();
    let mut waits = HistogramSnapshots::default();
    for (name, counts) in by_name {
        let labels = vec![("name", name)];
        depths.get_or_create(&labels).set(i64::try_from(counts.depth).unwrap_or(i64::MAX));
        adds.get_or_create(&labels).inc_by(counts.adds);
        retries.get_or_create(&labels).inc_by(counts.retries);
        waits.push(labels, &QUEUE_DURATION_BUCKETS, &counts.wait_counts, counts.total_wait.as_secs_f64());
    }
    let registry = registry.sub_registry_with_prefix("workqueue");
    registry.register("depth", "Keys that wait in a controller's queue", depths);
    registry.register("adds", "Keys added to a controller's queue", adds);
    registry.register("retries", "Keys queued again after a failure", retries);
    registry.register("queue_duration_seconds", "Time that keys waited in a controller's queue", waits);
}

/// A family of histograms whose values were counted elsewhere.
#[derive(Debug, Default)]
struct HistogramSnapshots(Vec<HistogramSnapshot>);

#[derive(Debug)]
struct HistogramSnapshot {
    labels: Labels,
    buckets: Vec<(f64, u64)>,
    sum: f64,
}

impl HistogramSnapshots {
    /// `counts` has one count for each upper bound, then one for larger values. They are not cumulative.
    fn push(&mut self, labels: Labels, bounds: &[f64], counts: &[u64], sum: f64) {
        let buckets = bounds.iter().copied().chain([f64::INFINITY]).zip(counts.iter().copied()).collect();
        self.0.push(HistogramSnapshot { labels, buckets, sum });
    }
}

impl EncodeMetric for HistogramSnapshots {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        for HistogramSnapshot { labels, buckets, sum } in &self.0 {
            let count: u64 = buckets.iter().map(|(_, count)| *count).sum();
            encoder.encode_family(labels)?.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
