//! The standard `process_*` metrics, read from `/proc` (see proc(5)).

use std::time::SystemTime;

use rustix::process::{Resource, getrlimit};

use crate::MetricSet;

/// `USER_HZ`, the unit of CPU times in `/proc`. It is the same on all architectures that we support.
const TICKS_PER_SECOND: f64 = 100.0;

/// Collects the metrics of this process. A value that cannot be read is omitted.
pub(crate) fn collect(started: SystemTime) -> MetricSet {
    let mut metrics = MetricSet::default();
    metrics.gauge("process_start_time_seconds", "Time at which the process started", started);
    if let Some(seconds) = cpu_seconds() {
        metrics.counter("process_cpu_seconds", "User and system CPU time", seconds);
    }
    if let Some(bytes) = resident_bytes() {
        metrics.gauge("process_resident_memory_bytes", "Resident memory", bytes);
    }
    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        metrics.gauge("process_open_fds", "Open file descriptors", descriptors.count());
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        metrics.gauge("process_max_fds", "Limit on open file descriptors", limit);
    }
    metrics
}

fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The command name may contain spaces. `utime` and `stime` are the 12th and 13th field after it.
    let ticks = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2).map(|field| field.parse::<f64>().ok());
    Some(ticks.sum::<Option<f64>>()? / TICKS_PER_SECOND)
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    Some(kibibytes.parse::<u64>().ok()? * 1024)
}
