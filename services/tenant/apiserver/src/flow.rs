//! Flow control: how many requests of one cluster are worked on at once, and whose turn is next.
//!
//! API priority and fairness (KEP-1040): the cluster's own FlowSchemas and PriorityLevelConfigurations decide.
//! `rules` is what they come to, `seats` who sits and who waits, `work` how wide a request is, `upkeep` puts
//! back what must be there. [`FlowControl::enter`] is what the pipeline calls. An idle cluster costs no task and no
//! timer: rules are looked at when a request comes, and borrowing between levels is settled when a seat is taken.
//!
//! A watch holds its seats while it starts. A list's are free once its head is ready: the rest of a large one is
//! made as the client takes it, in turns that the cluster has with its neighbours (`base-turns`).
//!
//! Not here: loops of this process, whose writes are exempt (DESIGN §6); the fair share of the cell (`base-turns`).

mod rules;
mod seats;
mod series;
mod upkeep;
mod work;

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api_machinery::Stamp;
use arc_swap::ArcSwapOption;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use store_mvcc::{Revision, Snapshot, Space};
use tenant_client::UserInfo;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::request::RequestInfo;
use rules::{Class, Rules};
use seats::{Entered, Full, Place, Seats};
use series::{AllSeries, Runs};

pub use upkeep::put_in_place;
pub use work::{about_bytes, width};

pub struct FlowControl {
    space: Arc<Space>,
    followed: ArcSwapOption<Followed>,
    /// Held while changed objects are compiled, so that it happens once and not in every request.
    compiling: Mutex<()>,
    seats: SharedSeats,
    series: AllSeries,
    /// Something is amiss with the objects that every cluster has.
    untended: AtomicBool,
    /// Somebody is at it.
    tending: AtomicBool,
}

type SharedSeats = Arc<Mutex<Seats<oneshot::Sender<()>>>>;

/// Rules and what they were made from.
struct Followed {
    /// The newest revision at which the snapshots were found to be still true.
    checked: Revision,
    schemas: Snapshot,
    levels: Snapshot,
    rules: Arc<Rules>,
}

/// What flow control did to a request. Ids of its schema and level go into the answer's headers; names, as
/// upstream has it, would tell clients how their requests are thought of.
#[derive(Debug, Default)]
pub struct Classified {
    uids: [Option<HeaderValue>; 2],
    /// For a seat.
    pub waited: Duration,
}

impl Classified {
    const NAMES: [HeaderName; 2] = [
        HeaderName::from_static("x-kubernetes-pf-flowschema-uid"),
        HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid"),
    ];

    pub fn add_to(self, headers: &mut HeaderMap) {
        for (name, value) in Classified::NAMES.into_iter().zip(self.uids) {
            if let Some(value) = value {
                headers.insert(name, value);
            }
        }
    }
}

/// No seat and no more room to wait, or no patience: come back in so many seconds.
#[derive(Debug, PartialEq, Eq)]
pub struct Rejected {
    pub retry_after_seconds: u64,
}

impl FlowControl {
    pub fn new(space: Arc<Space>) -> FlowControl {
        FlowControl {
            space,
            followed: ArcSwapOption::empty(),
            compiling: Mutex::new(()),
            seats: SharedSeats::default(),
            series: AllSeries::default(),
            untended: AtomicBool::new(false),
            tending: AtomicBool::new(false),
        }
    }

    /// A seat for one request, held until it is dropped. Waits for it until `patience` is over.
    pub async fn enter(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        width: u32,
        patience: Duration,
        classified: &mut Classified,
    ) -> Result<Option<Seat>, Rejected> {
        let followed = self.follow();
        // There is a catch-all always; without any rule there is no limit either.
        let Some(class) = followed.rules.classify(user, info) else { return Ok(None) };
        classified.uids =
            [uid(&followed.schemas, &class.schema.name), uid(&followed.levels, &class.level.name)];
        let limits = class.level.limits;
        let widest = limits.queue.map_or(limits.nominal.max(1), |queue| queue.widest);
        let place = Place {
            level: class.level.name.clone(),
            flow: flow_of(&class),
            width: if limits.exempt { width } else { width.min(widest) },
        };
        let request = self.series.of(&class, place.width);
        let watching = info.verb == "watch";
        let mut told = None;
        let entered = self.seats.lock().enter(class.level, followed.rules.lendable, &place, || {
            let (tell, hear) = oneshot::channel();
            told = Some(hear);
            tell
        });
        let seat = |runs| Seat { seats: self.seats.clone(), place: place.clone(), _runs: runs };
        match (entered, told) {
            (Entered::Seated, _) => Ok(Some(seat(request.runs(watching)))),
            (Entered::Waits { number, behind }, Some(hear)) => {
                let since = Instant::now();
                let mut waits = request.waits(behind + 1);
                let mut waiting = Waiting { seats: &self.seats, place: &place, number, hear, seated: false };
                let heard = tokio::time::timeout(patience, &mut waiting.hear).await;
                waiting.seated = matches!(heard, Ok(Ok(())));
                waits.runs = waiting.seated;
                drop(waits);
                classified.waited = since.elapsed();
                if waiting.seated {
                    return Ok(Some(seat(request.runs(watching))));
                }
                Err(self.rejected(&class, "time-out"))
            }
            (Entered::Refused(Full::Seats), _) => Err(self.rejected(&class, "concurrency-limit")),
            (Entered::Refused(Full::Queue) | Entered::Waits { .. }, _) => {
                Err(self.rejected(&class, "queue-full"))
            }
        }
    }

    fn rejected(&self, class: &Class<'_>, reason: &'static str) -> Rejected {
        Rejected { retry_after_seconds: self.series.reject(class, reason, Instant::now()) }
    }

    /// Whether the caller has to [`put_in_place`] what is amiss: one at a time is asked to.
    pub fn is_untended(&self) -> bool {
        if !self.untended.load(Ordering::Relaxed) || self.tending.swap(true, Ordering::Relaxed) {
            return false;
        }
        let untended = self.untended.swap(false, Ordering::Relaxed);
        if !untended {
            self.tended();
        }
        untended
    }
    pub fn tended(&self) {
        self.tending.store(false, Ordering::Relaxed);
    }

    pub fn expose(&self, registry: &mut Registry) {
        let rules = self.follow().rules.clone();
        let seats = self.seats.lock();
        let current = rules.levels().iter().map(|level| (level, seats.current_limit(level, rules.lendable)));
        self.series.expose(registry, current);
    }

    /// The rules as the objects are now.
    fn follow(&self) -> Arc<Followed> {
        if let Some(current) = self.current() {
            return current;
        }
        let _compiling = self.compiling.lock();
        // Somebody else may have finished while this one waited.
        if let Some(current) = self.current() {
            return current;
        }
        let (schemas, levels) = self.snapshots();
        let rules = Rules::shared(&schemas, &levels);
        if !rules.are_complete {
            self.untended.store(true, Ordering::Relaxed);
        }
        self.keep(schemas, levels, rules)
    }

    fn current(&self) -> Option<Arc<Followed>> {
        let followed = self.followed.load_full()?;
        if self.space.revision() == followed.checked {
            return Some(followed);
        }
        let (schemas, levels) = self.snapshots();
        // Two empty maps needn't share a root.
        let same = |now: &Snapshot, then: &Snapshot| {
            now.entries.ptr_eq(&then.entries) || (now.entries.is_empty() && then.entries.is_empty())
        };
        (same(&schemas, &followed.schemas) && same(&levels, &followed.levels))
            .then(|| self.keep(schemas, levels, followed.rules.clone()))
    }

    fn snapshots(&self) -> (Snapshot, Snapshot) {
        (self.space.snapshot(rules::SCHEMAS), self.space.snapshot(rules::LEVELS))
    }

    fn keep(&self, schemas: Snapshot, levels: Snapshot, rules: Arc<Rules>) -> Arc<Followed> {
        let checked = schemas.revision.min(levels.revision);
        let followed = Arc::new(Followed { checked, schemas, levels, rules });
        self.followed.store(Some(followed.clone()));
        followed
    }
}

/// Empty for an object that is imagined, as upstream sends it.
fn uid(of: &Snapshot, name: &str) -> Option<HeaderValue> {
    let Some(entry) = of.entries.get(name) else { return Some(HeaderValue::from_static("")) };
    let stamp = Stamp::decode(&entry.value.stamp).ok()?;
    HeaderValue::from_str(stamp.uid.hyphenated().encode_lower(&mut [0; 36])).ok()
}

/// Keyed anew in each process: nobody can choose a name that shares somebody else's turn.
fn flow_of(class: &Class<'_>) -> u64 {
    static KEYED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEYED.hash_one((&class.schema.name, class.flow))
}

/// Seats whoever is next until there is none. Told outside the lock: it wakes tasks.
fn seat_next(seats: &SharedSeats) {
    loop {
        let Some((place, tell)) = seats.lock().next() else { return };
        if tell.send(()).is_err() {
            // Left between its turn and now.
            seats.lock().leave(&place);
        }
    }
}

/// The right to be worked on. Dropping it lets the next one in.
pub struct Seat {
    seats: SharedSeats,
    place: Place,
    _runs: Runs,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.lock().leave(&self.place);
        seat_next(&self.seats);
    }
}

/// Somebody in a queue, who may run out of patience or hang up.
struct Waiting<'a> {
    seats: &'a SharedSeats,
    place: &'a Place,
    number: u64,
    hear: oneshot::Receiver<()>,
    seated: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.seated {
            return;
        }
        self.seats.lock().give_up(self.place, self.number);
        // Its turn came while it was leaving: nobody else knows of these seats.
        self.hear.close();
        if self.hear.try_recv().is_ok() {
            self.seats.lock().leave(self.place);
        }
        // Seats that a wide one was waiting for may do for others.
        seat_next(self.seats);
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;
    use store_mvcc::{Command, Expect, Key, Limits, Op, Term, Value};

    use super::*;
    use crate::query::Query;

    /// A cluster with one level for everybody that has one seat and room for two to wait.
    fn narrow() -> FlowControl {
        let space = Arc::new(Space::new(Limits::default()));
        let put = |collection: &str, name: &str, spec: serde_json::Value| Op::Put {
            key: Key::new(collection, name),
            value: Value {
                body: json!({"metadata": {"name": name}, "spec": spec}).to_string().into(),
                stamp: Stamp {
                    uid: uuid::Uuid::from_u128(7),
                    created: jiff::Timestamp::UNIX_EPOCH,
                    api_version: "flowcontrol.apiserver.k8s.io/v1".to_owned(),
                }
                .encode(),
            },
            expect: Expect::Any,
            expires_at_ms: None,
            shared: false,
        };
        let level = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 1, "borrowingLimitPercent": 0,
            "limitResponse": {"type": "Queue", "queuing": {"queues": 2, "handSize": 1, "queueLengthLimit": 1}}}});
        let others = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": 600}});
        let schema = json!({"priorityLevelConfiguration": {"name": "narrow"}, "matchingPrecedence": 2,
            "distinguisherMethod": {"type": "ByUser"},
            "rules": [{"subjects": [{"kind": "Group", "group": {"name": "*"}}],
                "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]}]});
        let ops = vec![
            put(rules::LEVELS, "narrow", level),
            put(rules::LEVELS, "others", others),
            put(rules::SCHEMAS, "all", schema),
        ];
        space.apply(Term(1), &Command { ops, ..Command::default() }).unwrap();
        FlowControl::new(space)
    }

    async fn enter(flow: &FlowControl, user: &str) -> Result<Option<Seat>, Rejected> {
        let user = UserInfo::component(user);
        let info = RequestInfo::parse(&Method::GET, "/version", &Query::default());
        let mut classified = Classified::default();
        let entered = flow.enter(&user, &info, 1, Duration::from_secs(1), &mut classified).await;
        let mut headers = HeaderMap::new();
        classified.add_to(&mut headers);
        assert_eq!(headers["x-kubernetes-pf-flowschema-uid"], "00000000-0000-0000-0000-000000000007");
        assert_eq!(headers["x-kubernetes-pf-prioritylevel-uid"], "00000000-0000-0000-0000-000000000007");
        entered
    }

    #[tokio::test(start_paused = true)]
    async fn patience_and_room_end() {
        let flow = narrow();
        let held = enter(&flow, "a").await.unwrap();
        let late = async {
            tokio::task::yield_now().await;
            enter(&flow, "a").await
        };
        let (waits, refused) = tokio::join!(enter(&flow, "a"), late);
        // The second found its flow's queue full at once, the first ran out of patience.
        for entered in [waits, refused] {
            assert_eq!(entered.map(drop), Err(Rejected { retry_after_seconds: 1 }));
        }
        let next = async {
            tokio::task::yield_now().await;
            drop(held);
        };
        let (waited, ()) = tokio::join!(enter(&flow, "a"), next);
        assert!(waited.is_ok());
        let text = {
            let mut registry = Registry::default();
            flow.expose(&mut registry);
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
            text
        };
        for line in [
            "apiserver_flowcontrol_dispatched_requests_total{priority_level=\"narrow\",flow_schema=\"all\"} 2",
            "apiserver_flowcontrol_rejected_requests_total{priority_level=\"narrow\",flow_schema=\"all\",reason=\"time-out\"} 1",
            "apiserver_flowcontrol_rejected_requests_total{priority_level=\"narrow\",flow_schema=\"all\",reason=\"queue-full\"} 1",
            "apiserver_flowcontrol_current_inqueue_requests{priority_level=\"narrow\",flow_schema=\"all\"} 0",
            "apiserver_flowcontrol_current_executing_seats{priority_level=\"narrow\",flow_schema=\"all\"} 1",
        ] {
            assert!(text.lines().any(|one| one == line), "{line}\nin\n{text}");
        }
    }

    #[tokio::test]
    async fn who_hangs_up_leaves_nothing_behind() {
        let flow = narrow();
        let held = enter(&flow, "a").await.unwrap();
        for _ in 0..10 {
            tokio::select! {
                biased;
                _ = enter(&flow, "a") => panic!("there is no seat"),
                () = tokio::task::yield_now() => {}
            }
        }
        drop(held);
        assert!(enter(&flow, "b").await.unwrap().is_some());
    }
}
