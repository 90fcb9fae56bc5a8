//! Whose turn it is to compute: the processor, shared out between the clusters of this process.
//!
//! Flow control bounds what one cluster works on at once, but hundreds of requests of one cluster that are ready to
//! run would still stand before a neighbour's only one. So whatever a cluster does runs [`Lane::in_turn`]: each poll
//! needs one of as many permits as there are processors. While somebody waits, a permit goes to the cluster that has
//! computed the least, and who comes back after a pause starts level with the others, so that nobody saves up time
//! and nobody owes it for ever. A quiet cluster waits for one poll of its neighbours at most, which is why long work
//! has to yield, or, where it cannot, to go [`aside`].
//!
//! Nobody is held up while permits are free; an idle cluster costs one number. Time comes in from a clock in
//! [`Lane::in_turn`] and [`aside`] alone.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// All clusters of this process; there is one set of processors.
static PROCESS: LazyLock<Arc<Turns>> = LazyLock::new(|| {
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    Arc::new(Turns::new(processors))
});

/// What no turn should take: neighbours notice.
const LONG: Duration = Duration::from_millis(10);

/// The permits and who waits for one.
#[derive(Debug)]
struct Turns {
    /// Polls at the same time.
    permits: usize,
    state: Mutex<State>,
    /// Threads that work aside: as many as there are permits, so that half of the processors' time is left for turns
    /// whatever happens there. Clusters come one after the other, since each asks once at a time.
    aside: Semaphore,
    /// Told whenever one of them is done.
    left_aside: Notify,
}

thread_local! {
    /// The turn in which this thread computes.
    static CURRENT: RefCell<Option<Turn>> = const { RefCell::new(None) };
}

#[derive(Debug, Default)]
struct State {
    running: usize,
    /// What the cluster that had the latest turn had computed before it. Only grows.
    level: u64,
    lanes: u64,
    /// Clusters with somebody waiting, by what they have computed and their number.
    waiting: BTreeMap<(u64, u64), VecDeque<Arc<Ticket>>>,
}

#[derive(Debug, Default)]
struct Ticket {
    granted: AtomicBool,
    /// Whoever waited with it is gone.
    gone: AtomicBool,
    waker: AtomicWaker,
}

/// One cluster's part. Clones are handles.
#[derive(Debug, Clone)]
pub struct Lane {
    turns: Arc<Turns>,
    own: Arc<Own>,
}

#[derive(Debug)]
struct Own {
    number: u64,
    /// Nanoseconds computed, or the others' level at the latest turn if that is more. Changes under the lock.
    spent: AtomicU64,
    /// One piece of work aside at a time.
    aside: Semaphore,
}

impl Turns {
    fn new(permits: usize) -> Turns {
        Turns { permits, state: Mutex::default(), aside: Semaphore::new(permits), left_aside: Notify::new() }
    }

    fn lane(self: &Arc<Turns>) -> Lane {
        let mut state = self.state.lock();
        state.lanes += 1;
        let own = Own { number: state.lanes, spent: AtomicU64::new(0), aside: Semaphore::new(1) };
        Lane { turns: self.clone(), own: Arc::new(own) }
    }
}

impl Default for Lane {
    fn default() -> Lane {
        Lane::new()
    }
}

impl Lane {
    /// For a cluster of this process.
    pub fn new() -> Lane {
        PROCESS.lane()
    }

    /// `work`, computing only when it is this cluster's turn.
    pub fn in_turn<F: Future>(&self, work: F) -> InTurn<F> {
        InTurn { lane: self.clone(), work: Box::pin(work), ticket: None }
    }

    /// A permit at once, or a ticket for one.
    fn begin(&self) -> Option<Arc<Ticket>> {
        let mut state = self.turns.state.lock();
        let spent = self.own.spent.load(Ordering::Relaxed).max(state.level);
        if state.running < self.turns.permits && state.waiting.is_empty() {
            state.running += 1;
            state.level = spent;
            self.own.spent.store(spent, Ordering::Relaxed);
            return None;
        }
        let ticket = Arc::new(Ticket::default());
        let before = self.own.spent.load(Ordering::Relaxed);
        // Who waits already keeps the place that it has.
        let key = if state.waiting.contains_key(&(before, self.own.number)) { before } else { spent };
        self.own.spent.store(key, Ordering::Relaxed);
        state.waiting.entry((key, self.own.number)).or_default().push_back(ticket.clone());
        Some(ticket)
    }

    /// Gives a permit back after `nanoseconds` of work, and on to whoever is next.
    fn end(&self, nanoseconds: u64) {
        let mut woken = Vec::new();
        {
            let mut state = self.turns.state.lock();
            state.running -= 1;
            self.pay(&mut state, nanoseconds);
            while state.running < self.turns.permits {
                let Some(mut first) = state.waiting.first_entry() else { break };
                let spent = first.key().0;
                let ticket = first.get_mut().pop_front();
                if first.get().is_empty() {
                    first.remove();
                }
                let Some(ticket) = ticket.filter(|ticket| !ticket.gone.load(Ordering::Relaxed)) else {
                    continue;
                };
                state.running += 1;
                state.level = state.level.max(spent);
                ticket.granted.store(true, Ordering::Release);
                woken.push(ticket);
            }
        }
        for ticket in woken {
            ticket.waker.wake();
        }
    }

    fn go_aside(&self) -> Option<Aside<'_>> {
        let permits = (self.own.aside.try_acquire().ok()?, self.turns.aside.try_acquire().ok()?);
        Some(Aside { permits: Some(permits), left: &self.turns.left_aside })
    }

    /// Whoever waits in this lane comes later for it.
    fn pay(&self, state: &mut State, nanoseconds: u64) {
        let before = self.own.spent.load(Ordering::Relaxed);
        let spent = before.saturating_add(nanoseconds);
        self.own.spent.store(spent, Ordering::Relaxed);
        if let Some(tickets) = state.waiting.remove(&(before, self.own.number)) {
            state.waiting.insert((spent, self.own.number), tickets);
        }
    }

    /// Somebody with a ticket goes before their turn, or in it.
    fn abandon(&self, ticket: &Ticket) {
        let granted = {
            let _state = self.turns.state.lock();
            ticket.gone.store(true, Ordering::Relaxed);
            ticket.granted.load(Ordering::Relaxed)
        };
        if granted {
            self.end(0);
        }
    }
}

/// See [`Lane::in_turn`].
#[derive(Debug)]
pub struct InTurn<F> {
    lane: Lane,
    work: Pin<Box<F>>,
    ticket: Option<Arc<Ticket>>,
}

impl<F: Future> Future for InTurn<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if self.ticket.is_none() {
            self.ticket = self.lane.begin();
        }
        if let Some(ticket) = &self.ticket {
            ticket.waker.register(context.waker());
            if !ticket.granted.load(Ordering::Acquire) {
                return Poll::Pending;
            }
            self.ticket = None;
        }
        let turn = Turn { lane: self.lane.clone(), since: Instant::now() };
        let _ends = Ends { outer: CURRENT.replace(Some(turn)) };
        self.work.as_mut().poll(context)
    }
}

impl<F> Drop for InTurn<F> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.lane.abandon(&ticket);
        }
    }
}

/// Work that computes for long and cannot yield, without keeping others from their turns.
///
/// It runs on the thread of whoever calls, which has no permit for as long; the runtime goes on with another thread.
/// A cluster does one such thing at a time. Worth its price (a thread that wakes up) from a millisecond on. Other
/// futures of the same task wait, as for any computation.
pub async fn aside<T>(work: impl FnOnce() -> T) -> T {
    let lane = CURRENT.with_borrow(|turn| turn.as_ref().map(|turn| turn.lane.clone()));
    // Where there are no turns, there are no others.
    let Some(lane) = lane else { return work() };
    let done = loop {
        let left = lane.turns.left_aside.notified();
        if let Some(_place) = lane.go_aside() {
            drop(CURRENT.take());
            let since = Instant::now();
            let has_threads = Handle::try_current()
                .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
            let done = if has_threads { tokio::task::block_in_place(work) } else { work() };
            lane.pay(&mut lane.turns.state.lock(), nanoseconds(since.elapsed()));
            break done;
        }
        left.await;
    };
    // What follows is in turn again.
    tokio::task::yield_now().await;
    done
}

/// The right to work aside. Had only by a thread that computes, never by a future that waits: one that its task does
/// not poll would keep it for ever. That is why nobody queues for it either; whoever has computed the least is polled
/// first, and so finds it free.
struct Aside<'a> {
    /// The cluster's own, and one of the process's.
    permits: Option<(SemaphorePermit<'a>, SemaphorePermit<'a>)>,
    left: &'a Notify,
}

impl Drop for Aside<'_> {
    fn drop(&mut self) {
        self.permits = None;
        self.left.notify_waiters();
    }
}

fn nanoseconds(took: Duration) -> u64 {
    u64::try_from(took.as_nanos()).unwrap_or(u64::MAX)
}

/// Ends with its drop, so that a panic keeps no permit.
#[derive(Debug)]
struct Turn {
    lane: Lane,
    since: Instant,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let took = self.since.elapsed();
        if took >= LONG {
            tracing::debug!(ms = took.as_millis(), "a cluster task ran for a long time without yielding");
        }
        self.lane.end(nanoseconds(took));
    }
}

/// Ends this thread's turn, unless that has gone aside, with its drop.
struct Ends {
    /// In which this one was polled.
    outer: Option<Turn>,
}

impl Drop for Ends {
    fn drop(&mut self) {
        drop(CURRENT.replace(self.outer.take()));
    }
}

/// What HTTP/2 runs beside its connection.
impl<F> hyper::rt::Executor<F> for Lane
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, work: F) {
        tokio::spawn(self.in_turn(work));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Who gets the one permit: each step is a lane that begins or ends.
    struct Track {
        lanes: Vec<Lane>,
        tickets: Vec<(&'static str, Arc<Ticket>)>,
    }

    impl Track {
        fn new(permits: usize, lanes: usize) -> Track {
            let turns = Arc::new(Turns::new(permits));
            Track { lanes: (0..lanes).map(|_| turns.lane()).collect(), tickets: Vec::new() }
        }
        fn begin(&mut self, lane: usize, word: &'static str) -> bool {
            let ticket = self.lanes[lane].begin();
            let at_once = ticket.is_none();
            self.tickets.extend(ticket.map(|ticket| (word, ticket)));
            at_once
        }
        /// Whose turn begins when `lane` ends one.
        fn end(&mut self, lane: usize, nanoseconds: u64) -> Vec<&'static str> {
            self.lanes[lane].end(nanoseconds);
            let granted = |(_, ticket): &mut (&str, Arc<Ticket>)| ticket.granted.load(Ordering::Relaxed);
            self.tickets.extract_if(.., granted).map(|(word, _)| word).collect()
        }
    }

    #[test]
    fn a_flood_waits_for_a_quiet_neighbour() {
        let mut track = Track::new(1, 3);
        // Alone for an hour: that is not held against it, and the others have not saved up an hour.
        assert!(track.begin(0, ""));
        track.end(0, 3_600_000_000_000);
        assert!(track.begin(0, ""));
        for word in ["flood 1", "flood 2", "flood 3"] {
            assert!(!track.begin(0, word));
        }
        assert!(!track.begin(1, "quiet"));
        assert_eq!(track.end(0, 1000), ["quiet"]);
        assert_eq!(track.end(1, 100), ["flood 1"]);
        assert!(!track.begin(1, "quiet again"));
        assert!(!track.begin(2, "third"));
        assert_eq!(track.end(0, 1000), ["quiet again"]);
        assert_eq!(track.end(1, 5000), ["third"]);
        assert_eq!(track.end(2, 5000), ["flood 2"]);
    }

    #[test]
    fn permits_are_shared_in_halves() {
        let mut track = Track::new(1, 2);
        assert!(track.begin(0, ""));
        let mut had = [0u64; 2];
        let mut running = 0;
        for (lane, word) in [(0, "a"), (0, "a"), (1, "b"), (1, "b")] {
            track.begin(lane, word);
        }
        for _ in 0..1000 {
            // The second computes ten times as long each time.
            let took = if running == 0 { 100 } else { 1000 };
            had[running] += took;
            let next = track.end(running, took);
            track.begin(running, if running == 0 { "a" } else { "b" });
            running = usize::from(next == ["b"]);
        }
        assert!(had[0].abs_diff(had[1]) <= 2000, "{had:?}");
    }

    #[test]
    fn who_leaves_passes_the_permit_on() {
        let mut track = Track::new(1, 2);
        assert!(track.begin(0, ""));
        track.begin(1, "leaves early");
        track.begin(1, "leaves late");
        track.begin(0, "stays");
        let (_, early) = track.tickets.remove(0);
        track.lanes[1].abandon(&early);
        assert_eq!(track.end(0, 1000), ["leaves late"]);
        // It was granted, and is dropped before it runs.
        assert_eq!(track.end(1, 0), ["stays"]);
        assert!(track.end(0, 0).is_empty());
        assert!(track.begin(1, ""), "the permit is free");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn everything_gets_done() {
        let turns = Arc::new(Turns::new(2));
        let lanes: Vec<Lane> = (0..8).map(|_| turns.lane()).collect();
        let tasks: Vec<_> = (0..400)
            .map(|number: usize| {
                let work = async move {
                    for _ in 0..50 {
                        tokio::task::yield_now().await;
                    }
                    assert!(number % 10 != 3, "intentional panic, which must not leak a permit");
                };
                let task = tokio::spawn(lanes[number % 8].in_turn(work));
                if number % 10 == 7 {
                    task.abort();
                }
                task
            })
            .collect();
        for task in tasks {
            let _ = task.await;
        }
        let state = turns.state.lock();
        assert_eq!((state.running, state.waiting.len()), (0, 0));
    }

    /// With one permit and one thread, the second lane can only compute if the first gave up both.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn long_work_goes_aside() {
        let turns = Arc::new(Turns::new(1));
        let (busy, quiet) = (turns.lane(), turns.lane());
        let (say, hear) = std::sync::mpsc::channel();
        let long = tokio::spawn(busy.in_turn(async move {
            let heard = aside(move || hear.recv_timeout(Duration::from_secs(60))).await;
            (heard, CURRENT.with_borrow(Option::is_some))
        }));
        while turns.aside.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        tokio::spawn(quiet.in_turn(async move { say.send(7) })).await.unwrap().unwrap();
        assert_eq!(long.await.unwrap(), (Ok(7), true), "the task holds a permit again after offloading");
        assert_eq!((turns.state.lock().running, turns.aside.available_permits()), (0, 1));
        // One after the other, while a task that does not poll one of its futures holds up nobody.
        let task = busy.in_turn(async {
            let mut first = Box::pin(aside(|| 1));
            let polled = futures::poll!(&mut first);
            assert!(polled.is_pending(), "the job is finished and the future waits to be scheduled");
            (aside(|| 2).await, first.await)
        });
        assert_eq!(tokio::spawn(task).await.unwrap(), (2, 1));
        assert_eq!(aside(|| 1).await, 1, "offload also works outside the scheduler");
    }
}
