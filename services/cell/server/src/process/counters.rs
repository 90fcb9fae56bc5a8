//! The counters that requests and background loops increment.
//!
//! Not here: sampling and exporting them (`maintenance::metrics`).

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base_admin::Histogram;
use base_ids::ClusterId;
use parking_lot::Mutex;

/// Number of clusters that get a series of their own in each ranking.
const TOP_CLUSTERS: usize = 10;
pub(crate) const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Counters for all clusters of a cell.
pub(crate) struct CellMetrics {
    /// Indexed like [`STATUS_CLASSES`].
    responses: [AtomicU64; STATUS_CLASSES.len()],
    pub(crate) latency: Histogram,
    pub(crate) latency_micros: AtomicU64,
    /// Responses with a [`tenant_apiserver::ServerFault`].
    pub(crate) server_faults: AtomicU64,
    pub(crate) leader_changes: AtomicU64,
    /// Leaderships that this cell gave to one with better links.
    pub(crate) leadership_moves: AtomicU64,
    /// Connections that were closed because their replica could not serve.
    pub(crate) clients_sent_away: AtomicU64,
    pub(crate) requests_from_excluded_sources: AtomicU64,
    /// The number of times that the watchdog saw a thread whose work has not yielded since its previous look.
    pub(crate) long_poll_samples: AtomicU64,
    pub(crate) last_sample: Mutex<RateSample>,
}

/// The values of the counters at one time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CounterValues {
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    pub(crate) latency: Duration,
    pub(crate) fsyncs: u64,
    pub(crate) fsync_time: Duration,
}

/// The counters at the start and at the end of the last sampling interval.
#[derive(Debug, Clone, Default)]
pub(crate) struct RateSample {
    pub(crate) start: CounterValues,
    pub(crate) end: CounterValues,
    /// The clusters with the most requests in the interval.
    pub(crate) busiest: Vec<(ClusterId, u64)>,
}

impl CellMetrics {
    pub(crate) fn new() -> CellMetrics {
        CellMetrics {
            responses: Default::default(),
            latency: base_admin::latency_histogram(),
            latency_micros: AtomicU64::new(0),
            server_faults: AtomicU64::new(0),
            leader_changes: AtomicU64::new(0),
            leadership_moves: AtomicU64::new(0),
            clients_sent_away: AtomicU64::new(0),
            requests_from_excluded_sources: AtomicU64::new(0),
            long_poll_samples: AtomicU64::new(0),
            last_sample: Mutex::default(),
        }
    }

    /// Records a client's request. `latency` is the time until the response's headers.
    pub(crate) fn record_request(&self, status: u16, latency: Duration) {
        self.responses[usize::from(status / 100).clamp(1, STATUS_CLASSES.len()) - 1].fetch_add(1, Relaxed);
        self.latency.observe(latency.as_secs_f64());
        self.latency_micros.fetch_add(u64::try_from(latency.as_micros()).unwrap_or(0), Relaxed);
    }

    pub(crate) fn response_counts(&self) -> [u64; STATUS_CLASSES.len()] {
        self.responses.each_ref().map(|count| count.load(Relaxed))
    }
}

/// Returns the clusters with the highest values above zero, in descending order.
pub(crate) fn top(values: impl Iterator<Item = (ClusterId, u64)>) -> Vec<(ClusterId, u64)> {
    let mut values: Vec<_> = values.filter(|(_, value)| *value > 0).collect();
    values.sort_unstable_by_key(|(_, value)| std::cmp::Reverse(*value));
    values.into_iter().take(TOP_CLUSTERS).collect()
}
