//! The latency of admission plug-ins and of the two phases of the chain.
//!
//! One write touches about fifty series, so they are kept in a compact list instead of as Prometheus histograms.
//! Their number is bounded, because no label comes from a client.
//!
//! Upstream: `apiserver/pkg/admission/metrics`.
//!
//! Not here: calls of single webhooks (`webhook::metrics`), and the exposition (`tenant-apiserver`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::attributes::AdmissionOperation;

/// Upstream's buckets, in seconds.
pub const ADMISSION_DURATION_BUCKETS: [f64; 6] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5];

/// A phase of the admission chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AdmissionPhase {
    Admit,
    Validate,
}

/// The labels of one series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AdmissionLabels {
    pub operation: AdmissionOperation,
    pub phase: AdmissionPhase,
    pub rejected: bool,
    /// The plug-in's name, or `None` for the whole phase.
    pub plugin: Option<&'static str>,
}

/// The latency histogram of one plug-in or phase.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionSeries {
    pub labels: AdmissionLabels,
    /// One count for each of [`ADMISSION_DURATION_BUCKETS`], then one for the rest.
    pub counts: [u64; ADMISSION_DURATION_BUCKETS.len() + 1],
    pub sum_seconds: f64,
}

/// The admission latencies of one cluster, in the order of their first observation. Clones share the same values.
#[derive(Debug, Clone, Default)]
pub struct AdmissionMetrics(Arc<Mutex<Vec<AdmissionSeries>>>);

impl AdmissionMetrics {
    /// Records the observations of one phase. Plug-ins always run in the same order, so each series is usually
    /// found directly after the previous one.
    pub(crate) fn record(&self, observations: impl Iterator<Item = (AdmissionLabels, Duration)>) {
        let mut series = self.0.lock();
        let mut next = 0;
        for (labels, duration) in observations {
            let found = (next..series.len()).chain(0..next).find(|index| series[*index].labels == labels);
            let index = found.unwrap_or(series.len());
            if found.is_none() {
                series.push(AdmissionSeries { labels, counts: Default::default(), sum_seconds: 0.0 });
            }
            let seconds = duration.as_secs_f64();
            series[index].counts[ADMISSION_DURATION_BUCKETS.partition_point(|bound| *bound < seconds)] += 1;
            series[index].sum_seconds += seconds;
            next = index + 1;
        }
    }

    /// Returns a copy of all series that have an observation, sorted by their labels.
    pub fn series(&self) -> Vec<AdmissionSeries> {
        let mut series = self.0.lock().clone();
        series.sort_unstable_by_key(|series| series.labels);
        series
    }
}
