//! The metrics that one collector returns for one scrape.

use std::fmt::Display;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};

/// A value that can be exported. Durations become seconds, and times become seconds since the Unix epoch.
pub trait MetricValue {
    fn to_f64(self) -> f64;
}

macro_rules! numeric_metric_value {
    ($($number:ty),*) => {$(
        impl MetricValue for $number {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}
numeric_metric_value!(i32, i64, u32, u64, usize, f64);

impl MetricValue for bool {
    fn to_f64(self) -> f64 {
        u8::from(self).into()
    }
}

impl MetricValue for Duration {
    fn to_f64(self) -> f64 {
        self.as_secs_f64()
    }
}

impl MetricValue for SystemTime {
    fn to_f64(self) -> f64 {
        self.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs().to_f64()
    }
}

/// Returns a histogram for request latencies, in seconds.
pub fn latency_histogram() -> Histogram {
    Histogram::new([0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0])
}

type Labels = Vec<(&'static str, String)>;

/// A set of metrics with their current values.
///
/// `help` texts have no final period, and counter names have no `_total` suffix; both are added. Label values
/// are not escaped, so they must be IDs, parsed names or constants.
#[derive(Debug, Default)]
pub struct MetricSet(Registry);

impl MetricSet {
    /// Adds a metric that its component updates by itself, such as a histogram.
    pub fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl MetricValue) {
        let gauge = Gauge::<f64, AtomicU64>::default();
        gauge.set(value.to_f64());
        self.register(name, help, gauge);
    }

    pub fn counter(&mut self, name: &str, help: &str, value: impl MetricValue) {
        let counter = Counter::<f64, AtomicU64>::default();
        counter.inc_by(value.to_f64());
        self.register(name, help, counter);
    }

    /// Adds a gauge with one series for each value of `label`.
    pub fn labeled_gauge(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        series: impl IntoIterator<Item = (impl Display, impl MetricValue)>,
    ) {
        let series = series.into_iter().map(|(key, value)| (vec![(label, key.to_string())], value));
        self.gauge_family(name, help, series);
    }

    /// Adds a gauge with one series for each set of labels.
    pub fn gauge_family(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, impl MetricValue)>,
    ) {
        let family = Family::<Labels, Gauge<f64, AtomicU64>>::default();
        for (labels, value) in series {
            family.get_or_create(&labels).set(value.to_f64());
        }
        self.register(name, help, family);
    }

    /// Adds a counter with one series for each value of `label`.
    pub fn labeled_counter(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        series: impl IntoIterator<Item = (impl Display, impl MetricValue)>,
    ) {
        let family = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for (key, value) in series {
            family.get_or_create(&vec![(label, key.to_string())]).inc_by(value.to_f64());
        }
        self.register(name, help, family);
    }

    /// Adds the number of open client connections and its limit.
    pub fn connections(&mut self, open: impl MetricValue, limit: impl MetricValue) {
        self.gauge("roadstead_connections", "Open client connections", open);
        self.gauge("roadstead_connection_limit", "Maximum number of client connections", limit);
    }

    /// Adds the expiry time of each certificate that the process serves with, by the certificate's purpose.
    pub fn certificate_expiry(&mut self, certificates: impl IntoIterator<Item = (&'static str, SystemTime)>) {
        let name = "roadstead_certificate_expiry_timestamp_seconds";
        self.labeled_gauge(name, "Time at which a certificate expires", "certificate", certificates);
    }

    /// Returns the metrics in Prometheus's text format.
    pub fn encode(&self) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = prometheus_text::encode(&mut text, &self.0);
        text
    }
}
