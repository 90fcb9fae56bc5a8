//! The true time of the simulation, and a digest of all events and their times.
//!
//! Two runs with the same digest sent the same messages, wrote to the same offsets and gave clients the same
//! responses.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

static NOW_MS: AtomicU64 = AtomicU64::new(0);
static DIGEST: AtomicU64 = AtomicU64::new(0);
static COUNTS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());
static RUNNING: Mutex<Option<usize>> = Mutex::new(None);

/// Returns the true time since the start of the simulation. Cells cannot read this clock.
pub fn now_ms() -> u64 {
    NOW_MS.load(Ordering::Relaxed)
}

pub fn advance(by_ms: u64) {
    NOW_MS.fetch_add(by_ms, Ordering::Relaxed);
}

/// Sets the cell whose number prefixes the following trace lines.
pub fn set_running_cell(cell: Option<usize>) {
    *RUNNING.lock() = cell;
}

/// Hashes `event` and the simulated time into the run's digest, which shows whether two runs were identical.
pub fn record(event: impl Hash) {
    let mut hasher = DefaultHasher::new();
    (DIGEST.load(Ordering::Relaxed), now_ms(), event).hash(&mut hasher);
    DIGEST.store(hasher.finish(), Ordering::Relaxed);
}

/// Increments a counter in the summary. A test uses the counters to check that runs are not idle.
pub fn count(name: &str) {
    record(name);
    *COUNTS.lock().entry(name.to_owned()).or_default() += 1;
}

/// Returns the digest and the counters as `name=value` pairs.
pub fn summary() -> String {
    let counts: Vec<String> = COUNTS.lock().iter().map(|(name, count)| format!("{name}={count}")).collect();
    format!("digest={:016x} {}", DIGEST.load(Ordering::Relaxed), counts.join(" "))
}

/// Prints traces to standard error, with the true time and the cell.
pub fn init_tracing(targets: Targets) {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |writer| match *RUNNING.lock() {
        Some(cell) => write!(writer, "{:6} cell {cell}", now_ms()),
        None => write!(writer, "{:6}       ", now_ms()),
    };
    let lines =
        tracing_subscriber::fmt::layer().with_ansi(false).with_timer(prefix).with_writer(std::io::stderr);
    tracing_subscriber::registry().with(targets).with(lines).init();
}
