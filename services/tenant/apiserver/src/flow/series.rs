//! What flow control counts, under upstream's names (`apiserver_flowcontrol_*`).
//!
//! Names of levels and schemas are the tenant's to choose, so only a bounded number of them is told apart.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::rules::{Class, Level};

/// Pairs of a schema and its level that have series of their own.
const PAIRS: usize = 256;

/// Upstream's buckets.
const SECONDS: [f64; 13] = [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
const LENGTHS: [f64; 8] = [0.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0];
const WIDTHS: [f64; 8] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 100.0];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Pair {
    priority_level: String,
    flow_schema: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LevelLabel {
    priority_level: String,
}

/// A pair and one label more.
type PairAnd = (Pair, [(&'static str, &'static str); 1]);
/// A level and a schema, as the rules hold them.
type PairNames = (Arc<str>, Arc<str>);
type Histograms<L> = Family<L, Histogram, fn() -> Histogram>;

#[derive(Debug)]
pub struct AllSeries {
    dispatched: Family<Pair, Counter>,
    rejected: Family<PairAnd, Counter>,
    waiting: Family<Pair, Gauge>,
    waiting_seats: Family<Pair, Gauge>,
    running: Family<Pair, Gauge>,
    running_seats: Family<Pair, Gauge>,
    waited: Histograms<PairAnd>,
    ran: Histograms<PairAnd>,
    lengths: Histograms<Pair>,
    widths: Histograms<Pair>,
    pairs: Mutex<HashMap<PairNames, Arc<Series>>>,
    overload: Mutex<HashMap<Arc<str>, Overload>>,
}

/// Those of one pair, at hand.
#[derive(Debug)]
struct Series {
    dispatched: Counter,
    waiting: [Gauge; 2],
    running: [Gauge; 2],
    /// Before it ran, before it was turned away.
    waited: [Histogram; 2],
    /// Ordinary requests, starting watches.
    ran: [Histogram; 2],
    lengths: Histogram,
    widths: Histogram,
}

impl Default for AllSeries {
    fn default() -> AllSeries {
        let seconds: fn() -> Histogram = || Histogram::new(SECONDS);
        AllSeries {
            dispatched: Family::default(),
            rejected: Family::default(),
            waiting: Family::default(),
            waiting_seats: Family::default(),
            running: Family::default(),
            running_seats: Family::default(),
            waited: Family::new_with_constructor(seconds),
            ran: Family::new_with_constructor(seconds),
            lengths: Family::new_with_constructor(|| Histogram::new(LENGTHS)),
            widths: Family::new_with_constructor(|| Histogram::new(WIDTHS)),
            pairs: Mutex::default(),
            overload: Mutex::default(),
        }
    }
}

impl AllSeries {
    /// For one request of `class` that takes `width` seats.
    pub fn of(&self, class: &Class<'_>, width: u32) -> Request {
        let series = self.series(class);
        series.widths.observe(f64::from(width));
        Request { series, width: i64::from(width) }
    }

    fn series(&self, class: &Class<'_>) -> Arc<Series> {
        let mut pairs = self.pairs.lock();
        let key = (class.level.name.clone(), class.schema.name.clone());
        if let Some(series) = pairs.get(&key) {
            return series.clone();
        }
        let full = pairs.len() >= PAIRS;
        // One more than there may be is nobody's in particular.
        let pair = if full { pair("", "") } else { pair(&key.0, &key.1) };
        let and = |label, value| (pair.clone(), [(label, value)]);
        let series = Arc::new(Series {
            dispatched: self.dispatched.get_or_create(&pair).clone(),
            waiting: [&self.waiting, &self.waiting_seats].map(|family| family.get_or_create(&pair).clone()),
            running: [&self.running, &self.running_seats].map(|family| family.get_or_create(&pair).clone()),
            waited: ["true", "false"].map(|runs| self.waited.get_or_create(&and("execute", runs)).clone()),
            ran: ["regular", "watch"].map(|kind| self.ran.get_or_create(&and("type", kind)).clone()),
            lengths: self.lengths.get_or_create(&pair).clone(),
            widths: self.widths.get_or_create(&pair).clone(),
        });
        if !full {
            pairs.insert(key, series.clone());
        }
        series
    }

    /// Counts a request that is turned away; when to come back.
    pub fn reject(&self, class: &Class<'_>, reason: &'static str, now: Instant) -> u64 {
        let (level, schema) = (&class.level.name, &class.schema.name);
        let known = self.pairs.lock().contains_key(&(level.clone(), schema.clone()));
        let pair = if known { pair(level, schema) } else { pair("", "") };
        self.rejected.get_or_create(&(pair, [("reason", reason)])).inc();
        let mut overload = self.overload.lock();
        if overload.len() >= PAIRS && !overload.contains_key(level) {
            overload.clear();
        }
        overload.entry(level.clone()).or_insert_with(|| Overload::since(now)).reject(now)
    }

    /// `levels` with the seats they could have now.
    pub fn expose<'a>(&self, registry: &mut Registry, levels: impl Iterator<Item = (&'a Level, u32)>) {
        let registry = registry.sub_registry_with_prefix("apiserver_flowcontrol");
        registry.register("dispatched_requests", "Requests that got a seat", self.dispatched.clone());
        registry.register("rejected_requests", "Requests that were rejected", self.rejected.clone());
        registry.register("current_inqueue_requests", "Requests waiting for a seat", self.waiting.clone());
        registry.register(
            "current_inqueue_seats",
            "Seats requested by queued requests",
            self.waiting_seats.clone(),
        );
        registry.register("current_executing_requests", "Requests that have a seat", self.running.clone());
        registry.register("current_executing_seats", "Seats taken", self.running_seats.clone());
        registry.register("request_wait_duration_seconds", "Time spent in a queue", self.waited.clone());
        registry.register("request_execution_seconds", "Time for which seats were taken", self.ran.clone());
        let length = "Queue length after a request was enqueued";
        registry.register("request_queue_length_after_enqueue", length, self.lengths.clone());
        registry.register("work_estimated_seats", "Seats that requests take", self.widths.clone());
        let limits: [Family<LevelLabel, Gauge>; 4] = Default::default();
        for (level, current) in levels {
            let label = LevelLabel { priority_level: level.name.to_string() };
            let of = level.limits;
            // Exempt levels borrow without a limit, which upstream gives as what there is.
            let most = of.most.min(of.nominal + super::rules::SEATS as u32);
            for (family, seats) in limits.iter().zip([of.nominal, of.least, most, current.min(most)]) {
                family.get_or_create(&label).set(seats.into());
            }
        }
        let [nominal, least, most, current] = limits;
        registry.register("nominal_limit_seats", "Seats of each priority level", nominal);
        registry.register("lower_limit_seats", "Seats that a priority level never lends", least);
        registry.register(
            "upper_limit_seats",
            "Nominal seats of a priority level plus the seats it may borrow",
            most,
        );
        registry.register("current_limit_seats", "Seats that a priority level could have now", current);
    }
}

fn pair(level: &str, schema: &str) -> Pair {
    Pair { priority_level: level.to_owned(), flow_schema: schema.to_owned() }
}

/// One request's way through flow control.
#[derive(Debug)]
pub struct Request {
    series: Arc<Series>,
    width: i64,
}

impl Request {
    /// Waits, as the `length`th of its queue, until what is returned is dropped.
    pub fn waits(&self, length: usize) -> Waits<'_> {
        self.series.lengths.observe(length as f64);
        add(&self.series.waiting, self.width);
        Waits { request: self, since: Instant::now(), runs: false }
    }
    /// Has its seats until what is returned is dropped.
    pub fn runs(self, watching: bool) -> Runs {
        self.series.dispatched.inc();
        add(&self.series.running, self.width);
        Runs { request: self, since: Instant::now(), watching }
    }
}

fn add([requests, seats]: &[Gauge; 2], width: i64) {
    requests.inc_by(width.signum());
    seats.inc_by(width);
}

#[derive(Debug)]
pub struct Waits<'a> {
    request: &'a Request,
    since: Instant,
    pub runs: bool,
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        add(&self.request.series.waiting, -self.request.width);
        self.request.series.waited[usize::from(!self.runs)].observe(self.since.elapsed().as_secs_f64());
    }
}

#[derive(Debug)]
pub struct Runs {
    request: Request,
    since: Instant,
    watching: bool,
}

impl Drop for Runs {
    fn drop(&mut self) {
        add(&self.request.series.running, -self.request.width);
        self.request.series.ran[usize::from(self.watching)].observe(self.since.elapsed().as_secs_f64());
    }
}

/// Longest `Retry-After`, in seconds.
const LONGEST_RETRY: u64 = 32;

/// How long those who are turned away are to stay away: twice as long while many are, a second less once few are.
#[derive(Debug)]
struct Overload {
    since: Instant,
    rejected: u64,
    retry_after: u64,
}

impl Overload {
    fn since(now: Instant) -> Overload {
        Overload { since: now, rejected: 0, retry_after: 1 }
    }

    /// Judges the last `retry_after` seconds once they are over. Facts: upstream's `dropped_requests_tracker.go`.
    fn reject(&mut self, now: Instant) -> u64 {
        let passed = (now - self.since).as_secs();
        if passed >= self.retry_after {
            let rejected = if passed >= 2 * self.retry_after { 0 } else { self.rejected };
            if rejected >= 3 * self.retry_after {
                self.retry_after = (2 * self.retry_after).min(LONGEST_RETRY);
            } else if rejected < self.retry_after {
                self.retry_after = (self.retry_after - 1).max(1);
            }
            (self.since, self.rejected) = (now, 0);
        }
        self.rejected += 1;
        self.retry_after
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn many_refusals_keep_clients_away_for_longer() {
        let start = Instant::now();
        let mut overload = Overload::since(start);
        // Ten a second for a minute, then one every forty seconds.
        let flood = (0..600).map(|tenth| start + Duration::from_millis(100 * tenth));
        let told: Vec<u64> = flood.map(|now| overload.reject(now)).collect();
        assert_eq!([told[0], told[9], told[10], told[30], told[599]], [1, 1, 2, 4, 32]);
        let calm = (1..40).map(|one| start + Duration::from_secs(60 + 40 * one));
        assert_eq!(calm.map(|now| overload.reject(now)).last(), Some(1));
    }
}
