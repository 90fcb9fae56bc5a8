//! The true time of the simulation, and a digest of all that happened in it and when.
//!
//! Two runs with the same digest sent the same messages, wrote to the same places and told clients the same.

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

/// Since the simulation began. No cell can read this clock.
pub fn now_ms() -> u64 {
    NOW_MS.load(Ordering::Relaxed)
}

pub fn advance(by_ms: u64) {
    NOW_MS.fetch_add(by_ms, Ordering::Relaxed);
}

/// Names the cell whose lines are printed from now on.
pub fn running(cell: Option<usize>) {
    *RUNNING.lock() = cell;
}

/// Adds to the digest.
pub fn record(what: impl Hash) {
    let mut hasher = DefaultHasher::new();
    (DIGEST.load(Ordering::Relaxed), now_ms(), what).hash(&mut hasher);
    DIGEST.store(hasher.finish(), Ordering::Relaxed);
}

/// Counts something for the summary, by which a test tells that runs are not idle.
pub fn count(what: &str) {
    record(what);
    *COUNTS.lock().entry(what.to_owned()).or_default() += 1;
}

/// The digest and the counts, as `name=value`.
pub fn summary() -> String {
    let counts: Vec<String> = COUNTS.lock().iter().map(|(what, count)| format!("{what}={count}")).collect();
    format!("digest={:016x} {}", DIGEST.load(Ordering::Relaxed), counts.join(" "))
}

/// Prints traces to standard error, with the true time and the cell.
pub fn print(targets: Targets) {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |to| match *RUNNING.lock() {
        Some(cell) => write!(to, "{:6} cell {cell}", now_ms()),
        None => write!(to, "{:6}       ", now_ms()),
    };
    let lines =
        tracing_subscriber::fmt::layer().with_ansi(false).with_timer(prefix).with_writer(std::io::stderr);
    tracing_subscriber::registry().with(targets).with(lines).init();
}
