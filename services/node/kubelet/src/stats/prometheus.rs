//! `/metrics`, `/metrics/resource` and `/metrics/cadvisor`, in the Prometheus text format.
//!
//! The format is written by hand, because metrics-server drops samples without a timestamp, and the client
//! library cannot write timestamps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::node::InterfaceStats;
use super::{CgroupSample, StatsSnapshot};
use crate::context::KubeletContext;
use crate::pod::PodExt;
use crate::pods::PodManager;

/// Prometheus 3 rejects a response without a content type.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

type Labels<'a> = [(&'a str, &'a str)];

/// Renders `/metrics/resource`, which metrics-server reads (KEP-727).
pub fn resource(snapshot: &StatsSnapshot) -> String {
    let mut page = MetricsPage { time_ms: Some(snapshot.time.as_millisecond()), ..MetricsPage::default() };
    let mut add = |level: &str, labels: &Labels<'_>, sample: &CgroupSample| {
        page.add(&format!("{level}_cpu_usage_seconds_total"), labels, seconds(sample.usage.cpu_ns));
        page.add(&format!("{level}_memory_working_set_bytes"), labels, sample.usage.working_set_bytes);
        if level == "container" {
            page.add("container_start_time_seconds", labels, sample.started.as_duration().as_secs_f64());
        }
    };
    add("node", &[], &snapshot.node);
    for pod_sample in &snapshot.pods {
        let (namespace, pod) = (("namespace", pod_sample.pod.namespace()), ("pod", pod_sample.pod.name()));
        add("pod", &[namespace, pod], &pod_sample.sample);
        for container in &pod_sample.containers {
            add("container", &[("container", &container.name), namespace, pod], &container.sample);
        }
    }
    page.add("resource_scrape_error", &[], 0);
    page.into_text()
}

/// Renders the cAdvisor series that common dashboards and alerts use.
pub fn cadvisor(kubelet: &KubeletContext, snapshot: &StatsSnapshot) -> String {
    let mut page = MetricsPage { time_ms: Some(snapshot.time.as_millisecond()), ..MetricsPage::default() };
    page.add("machine_cpu_cores", &[], kubelet.config.capacity.cpu_millis as f64 / 1e3);
    page.add("machine_memory_bytes", &[], kubelet.config.capacity.memory_bytes);
    page.add_cgroup(&[], &snapshot.node);
    for pod_sample in &snapshot.pods {
        let (namespace, pod) = (("namespace", pod_sample.pod.namespace()), ("pod", pod_sample.pod.name()));
        page.add_cgroup(&[namespace, pod], &pod_sample.sample);
        for container in &pod_sample.containers {
            page.add_cgroup(
                &[
                    ("container", &container.name),
                    ("image", &container.image),
                    ("name", &container.id),
                    namespace,
                    pod,
                ],
                &container.sample,
            );
        }
        for InterfaceStats { name, received, transmitted } in pod_sample.interfaces(kubelet) {
            let labels = [
                ("id", pod_sample.sample.path.as_str()),
                ("interface", &name),
                ("name", &pod_sample.sandbox),
                namespace,
                pod,
            ];
            for (direction, counters) in [("receive", received), ("transmit", transmitted)] {
                for (counter, count) in
                    ["bytes", "packets", "errors", "packets_dropped"].into_iter().zip(counters)
                {
                    page.add(&format!("container_network_{direction}_{counter}_total"), &labels, count);
                }
            }
        }
    }
    page.into_text()
}

/// Renders the kubelet's own metrics and the usage of claims.
pub async fn kubelet(kubelet: &KubeletContext, pods: &PodManager) -> String {
    let (mut page, snapshot) = (MetricsPage::default(), StatsSnapshot::take(kubelet, pods));
    let running: usize = snapshot.pods.iter().map(|pod| pod.containers.len()).sum();
    page.add("kubelet_node_name", &[("node", &kubelet.config.node_name)], 1);
    page.add("kubelet_desired_pods", &[], pods.all().len());
    page.add("kubelet_running_pods", &[], snapshot.pods.len());
    page.add("kubelet_running_containers", &[("container_state", "running")], running);
    let (claims, mut reported) = (snapshot.claims(kubelet).await, BTreeSet::new());
    for (pod, claims) in snapshot.pods.iter().zip(&claims) {
        let namespace = pod.pod.namespace();
        for sample in claims.iter().filter(|sample| reported.insert((namespace, &sample.claim))) {
            let (bytes, inodes) = (sample.filesystem.bytes, sample.filesystem.inodes);
            let labels = [("namespace", namespace), ("persistentvolumeclaim", &sample.claim)];
            for (name, value) in [
                ("available_bytes", bytes.available),
                ("capacity_bytes", bytes.capacity),
                ("used_bytes", bytes.used()),
                ("inodes_free", inodes.available),
                ("inodes", inodes.capacity),
                ("inodes_used", inodes.used()),
            ] {
                page.add(&format!("kubelet_volume_stats_{name}"), &labels, value);
            }
        }
    }
    page.into_text()
}

#[derive(Default)]
struct MetricsPage {
    time_ms: Option<i64>,
    /// The lines of each metric family, which must be contiguous.
    families: BTreeMap<String, String>,
}

impl MetricsPage {
    fn add_cgroup(&mut self, labels: &Labels<'_>, sample: &CgroupSample) {
        let (labels, usage) = ([labels, &[("id", &sample.path)]].concat(), sample.usage);
        self.add(
            "container_cpu_usage_seconds_total",
            &[&labels[..], &[("cpu", "total")]].concat(),
            seconds(usage.cpu_ns),
        );
        self.add("container_cpu_cfs_throttled_seconds_total", &labels, seconds(usage.cfs_throttled_ns));
        self.add("container_start_time_seconds", &labels, sample.started.as_second());
        for (name, value) in [
            ("container_cpu_cfs_periods_total", usage.cfs_periods),
            ("container_cpu_cfs_throttled_periods_total", usage.cfs_throttled_periods),
            ("container_memory_usage_bytes", usage.memory_bytes),
            ("container_memory_working_set_bytes", usage.working_set_bytes),
            ("container_memory_rss", usage.rss_bytes),
            ("container_memory_cache", usage.cache_bytes),
            ("container_spec_memory_limit_bytes", usage.memory_limit_bytes.unwrap_or(0)),
            ("container_threads", usage.tasks),
        ] {
            self.add(name, &labels, value);
        }
    }

    fn add(&mut self, name: &str, labels: &Labels<'_>, value: impl Display) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let family =
            self.families.entry(name.to_owned()).or_insert_with(|| format!("# TYPE {name} {kind}\n"));
        let labels: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value:?}")).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let time = self.time_ms.map(|ms| format!(" {ms}")).unwrap_or_default();
        *family += &format!("{name}{labels} {value}{time}\n");
    }

    fn into_text(self) -> String {
        self.families.into_values().collect()
    }
}

fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_grouped_by_family() {
        let mut page = MetricsPage { time_ms: Some(7), ..MetricsPage::default() };
        page.add("a_total", &[("x", "1"), ("y", "\"")], 0.5);
        page.add("b", &[], 2);
        page.add("a_total", &[], 3);
        let expected =
            "# TYPE a_total counter\na_total{x=\"1\",y=\"\\\"\"} 0.5 7\na_total 3 7\n# TYPE b gauge\nb 2 7\n";
        assert_eq!(page.into_text(), expected);
    }
}
