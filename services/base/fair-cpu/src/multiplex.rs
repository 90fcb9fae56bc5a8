//! Runs the many short futures of one connection inside the connection's task. Start at [`TaskMultiplexer`].
//!
//! With a task for each request, a request and its response each cross threads, and each response is sent alone.
//! Here, all requests that have arrived run one after another under one CPU permit. Their responses then share a
//! system call, and their writes share an fsync ([`after_batch`]). They also take turns in stages ([`end_stage`]).
//!
//! A future that would delay the others moves to a task of its own: before it offloads a job, and after two long polls
//! in a row.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::TenantShare;

/// Time after which a batch ends, so that its output is sent and other clusters can run. A poll of this length is long.
const BATCH_TIME: Duration = Duration::from_millis(1);

/// The number of polls after which a batch ends if time must not matter.
const BATCH_POLLS: u32 = 128;

/// A future moves to its own task after this many long polls in a row. A single one often means only that the kernel
/// preempted the thread, and a watch that had moved would pay for a second task with every event.
const MAX_LONG_POLLS: u8 = 2;

/// Once the actions of [`after_batch`] have waited this long, they run at the end of the next batch, even if futures
/// are still ready.
const MAX_ACTION_DELAY: Duration = Duration::from_millis(5);

/// The ID of the future that is passed to [`TaskMultiplexer::run`].
const MAIN: u64 = 0;

thread_local! {
    static POLLING: Cell<Polling> = const { Cell::new(Polling::OwnTask) };
    /// True if several other futures were ready when the current multiplexed poll began.
    static HAS_BACKLOG: Cell<bool> = const { Cell::new(false) };
    /// True during a poll of [`batch_each_poll`].
    static IS_BATCHING: Cell<bool> = const { Cell::new(false) };
    static AFTER_BATCH: RefCell<Vec<Action>> = const { RefCell::new(Vec::new()) };
}

type Action = Box<dyn FnOnce() + Send>;

/// The kind of future that a thread is polling.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Polling {
    OwnTask,
    Multiplexed,
    /// A multiplexed future that waits to be moved to its own task.
    Leaving,
}

/// An executor whose futures run inside the task that awaits [`TaskMultiplexer::run`]. Clones refer to the same
/// executor.
#[derive(Clone)]
pub struct TaskMultiplexer {
    /// `None` if the futures belong to no cluster, or must not wait for its turn.
    share: Option<TenantShare>,
    queue: Arc<Mutex<RunQueue>>,
}

#[derive(Default)]
struct RunQueue {
    ready: VecDeque<Runnable>,
    /// Present only while no batch is running or scheduled, so that wake-ups within a batch cost no task switch.
    parked: Option<Waker>,
    is_closed: bool,
}

enum Runnable {
    New(BoxFuture<'static, ()>),
    Woken(u64),
}

fn enqueue(queue: &Mutex<RunQueue>, runnable: Runnable) {
    let mut queue = queue.lock();
    if queue.is_closed {
        // The future's destructor may wake another one.
        drop(queue);
        return;
    }
    queue.ready.push_back(runnable);
    let parked = queue.parked.take();
    drop(queue);
    if let Some(waker) = parked {
        waker.wake();
    }
}

struct QueueWaker {
    id: u64,
    is_queued: AtomicBool,
    queue: Weak<Mutex<RunQueue>>,
}

impl QueueWaker {
    fn new(id: u64, queue: &Arc<Mutex<RunQueue>>) -> Arc<QueueWaker> {
        Arc::new(QueueWaker { id, is_queued: AtomicBool::new(false), queue: Arc::downgrade(queue) })
    }

    fn poll<F: Future + ?Sized>(self: &Arc<Self>, future: Pin<&mut F>) -> Poll<F::Output> {
        // A swap, so that the poll sees everything that happened before the wake-ups that it absorbs.
        self.is_queued.swap(false, Ordering::AcqRel);
        future.poll(&mut Context::from_waker(&Waker::from(self.clone())))
    }
}

impl Wake for QueueWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel)
            && let Some(queue) = self.queue.upgrade()
        {
            enqueue(&queue, Runnable::Woken(self.id));
        }
    }
}

struct MultiplexedTask {
    future: BoxFuture<'static, ()>,
    waker: Arc<QueueWaker>,
    long_polls: u8,
}

/// The futures of a running multiplexer. Dropping it drops them, including those that have not started.
struct RunningTasks<'a> {
    multiplexer: &'a TaskMultiplexer,
    tasks: BTreeMap<u64, MultiplexedTask>,
    last_id: u64,
}

impl TaskMultiplexer {
    /// Creates an executor. Futures that move to their own task run under `share`.
    pub fn new(share: TenantShare) -> TaskMultiplexer {
        TaskMultiplexer { share: Some(share), queue: Arc::default() }
    }

    /// Creates an executor for the long-lived parts of one component, which wake each other all the time. They stay in
    /// it however long they run. Its decisions do not depend on the time, so a simulation can use it.
    pub fn without_share() -> TaskMultiplexer {
        TaskMultiplexer { share: None, queue: Arc::default() }
    }

    /// Adds a future. A panic in it ends only that future.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        enqueue(&self.queue, Runnable::New(Box::pin(future)));
    }

    /// Returns the current time, or `previous` if time must not matter.
    fn now(&self, previous: Instant) -> Instant {
        if self.share.is_some() { Instant::now() } else { previous }
    }

    /// Runs `main` and the added futures in the order in which they are woken, until `main` ends. The futures that
    /// have not moved to their own task are then dropped. Call it only once.
    pub async fn run<F: Future>(&self, main: F) -> F::Output {
        let mut running = RunningTasks { multiplexer: self, tasks: BTreeMap::new(), last_id: MAIN };
        let mut main = pin!(main);
        let main_waker = QueueWaker::new(MAIN, &self.queue);
        main_waker.wake_by_ref();
        let mut actions = PendingActions::default();

        poll_fn(|context| {
            let _batch = BatchGuard;
            let started = Instant::now();
            let mut now = started;
            let mut polls = 0;
            while let Some(runnable) = self.next_or_park(context.waker()) {
                match runnable {
                    Runnable::Woken(MAIN) => {
                        if let Poll::Ready(output) = main_waker.poll(main.as_mut()) {
                            return Poll::Ready(output);
                        }
                    }
                    Runnable::Woken(id) => running.poll(id, now),
                    Runnable::New(future) => {
                        let id = running.insert(future);
                        running.poll(id, now);
                    }
                }

                now = self.now(now);
                polls += 1;
                let is_long =
                    if self.share.is_some() { now - started >= BATCH_TIME } else { polls >= BATCH_POLLS };
                let is_over = is_long || !tokio::task::coop::has_budget_remaining();
                if is_over && !self.queue.lock().ready.is_empty() {
                    // Without a clock, nothing would limit the delay of the actions.
                    if self.share.is_some() {
                        actions.postpone(started, now);
                    }
                    // Not `yield_now`: only this thread could then resume the task, after polling other clusters.
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }

            actions.run();
            Poll::Pending
        })
        .await
    }

    fn next_or_park(&self, waker: &Waker) -> Option<Runnable> {
        let mut queue = self.queue.lock();
        let next = queue.ready.pop_front();
        HAS_BACKLOG.set(queue.ready.len() > 1);
        queue.parked = next.is_none().then(|| waker.clone());
        next
    }
}

impl RunningTasks<'_> {
    fn insert(&mut self, future: BoxFuture<'static, ()>) -> u64 {
        self.last_id += 1;
        let waker = QueueWaker::new(self.last_id, &self.multiplexer.queue);
        self.tasks.insert(self.last_id, MultiplexedTask { future, waker, long_polls: 0 });
        self.last_id
    }

    fn poll(&mut self, id: u64, started: Instant) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let outer = POLLING.replace(Polling::Multiplexed);
        let polled = catch_unwind(AssertUnwindSafe(|| task.waker.poll(task.future.as_mut())));
        let is_leaving = POLLING.replace(outer) == Polling::Leaving;
        let is_long = self.multiplexer.now(started) - started >= BATCH_TIME;
        task.long_polls = if is_long { task.long_polls + 1 } else { 0 };
        if !matches!(polled, Ok(Poll::Pending)) {
            self.tasks.remove(&id);
        } else if (is_leaving || task.long_polls >= MAX_LONG_POLLS)
            && let Some(task) = self.tasks.remove(&id)
        {
            match &self.multiplexer.share {
                Some(share) => drop(tokio::spawn(share.schedule(task.future))),
                None => drop(tokio::spawn(task.future)),
            }
        }
    }
}

impl Drop for RunningTasks<'_> {
    fn drop(&mut self) {
        let closed = RunQueue { is_closed: true, ..RunQueue::default() };
        let previous = std::mem::replace(&mut *self.multiplexer.queue.lock(), closed);
        drop(previous);
    }
}

/// The actions that earlier batches have postponed. Dropping it runs them.
#[derive(Default)]
struct PendingActions {
    actions: Vec<Action>,
    /// The start of the oldest batch that has an action here.
    since: Option<Instant>,
}

impl PendingActions {
    /// Takes over the actions of the current batch, and runs all actions if the oldest has waited long enough.
    fn postpone(&mut self, batch_started: Instant, now: Instant) {
        self.actions.append(&mut AFTER_BATCH.take());
        if !self.actions.is_empty() && now - *self.since.get_or_insert(batch_started) >= MAX_ACTION_DELAY {
            self.run();
        }
    }

    fn run(&mut self) {
        self.since = None;
        std::mem::take(&mut self.actions).into_iter().for_each(|action| action());
    }
}

impl Drop for PendingActions {
    fn drop(&mut self) {
        self.run();
    }
}

/// Runs the actions of the current batch on drop, also after a panic.
struct BatchGuard;

impl Drop for BatchGuard {
    fn drop(&mut self) {
        for action in AFTER_BATCH.take() {
            action();
        }
    }
}

/// Runs `action` once the other ready futures of the caller's [`TaskMultiplexer`] have run, or after about 5 ms if
/// there are many. Outside of a multiplexer and of [`batch_each_poll`], it runs `action` at once.
pub fn after_batch(action: impl FnOnce() + Send + 'static) {
    if POLLING.get() == Polling::OwnTask && !IS_BATCHING.get() {
        action();
    } else {
        AFTER_BATCH.with_borrow_mut(|actions| actions.push(Box::new(action)));
    }
}

/// Lets the other ready futures of the caller's [`TaskMultiplexer`] run first. It returns at once if at most one is
/// ready, and outside of a multiplexer.
///
/// The code of a write is larger than the CPU's caches. With a call after each stage, concurrent requests run the
/// same stage one after another, while its code is still cached. Writes take 7 to 22 % less CPU time with it.
pub async fn end_stage() {
    let mut must_wait = POLLING.get() == Polling::Multiplexed && HAS_BACKLOG.get();
    poll_fn(|context| {
        if !std::mem::take(&mut must_wait) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs `future`, and runs the actions of [`after_batch`] at the end of each of its polls. It is for a task that starts
/// many writes in one poll, which then share an fsync. The scheduler binds about 45 % more pods per second with it.
pub async fn batch_each_poll<F: Future>(future: F) -> F::Output {
    /// Restores `IS_BATCHING` on drop, also after a panic.
    struct BatchingGuard(bool);

    impl Drop for BatchingGuard {
        fn drop(&mut self) {
            IS_BATCHING.set(self.0);
        }
    }

    let mut future = pin!(future);
    poll_fn(|context| {
        let _guards = (BatchingGuard(IS_BATCHING.replace(true)), BatchGuard);
        future.as_mut().poll(context)
    })
    .await
}

/// Resolves when the caller is not part of a [`TaskMultiplexer`]'s task.
pub(crate) async fn leave() {
    poll_fn(|context| {
        if POLLING.get() == Polling::OwnTask {
            return Poll::Ready(());
        }
        POLLING.set(Polling::Leaving);
        // A combinator such as `FuturesUnordered` polls only the futures that were woken.
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost_and_a_panic_ends_only_its_future() {
        let multiplexer = TaskMultiplexer::new(TenantShare::new());
        let (sender, mut finished) = mpsc::unbounded_channel();
        for number in 0..300 {
            let sender = sender.clone();
            multiplexer.spawn(async move {
                for _ in 0..10 {
                    tokio::spawn(async {}).await.unwrap();
                    tokio::task::yield_now().await;
                }
                assert!(number != 7, "intentional panic");
                sender.send(number).unwrap();
            });
        }
        drop(sender);
        let count = multiplexer.run(async {
            let mut count = 0;
            while finished.recv().await.is_some() {
                count += 1;
            }
            count
        });
        assert_eq!(count.await, 299);
    }

    /// The job ends only after the main future has run, which it could not do if they shared a task.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn offloaded_job_does_not_block_the_other_futures() {
        let share = TenantShare::new();
        let multiplexer = TaskMultiplexer::new(share.clone());
        let ((started, has_started), (finished, has_finished)) = (oneshot::channel(), oneshot::channel());
        let (release, released) = std::sync::mpsc::channel();
        multiplexer.spawn(async move {
            let job = move || {
                started.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(60))
            };
            finished.send(crate::offload(job).await).unwrap();
        });
        let main = async move {
            has_started.await.unwrap();
            release.send(7).unwrap();
            has_finished.await.unwrap()
        };
        let connection = share.schedule(async move { multiplexer.run(main).await });
        assert_eq!(tokio::spawn(connection).await.unwrap(), Ok(7));
    }

    #[tokio::test]
    async fn concurrent_futures_run_stage_by_stage_and_a_lone_one_does_not_wait() {
        use futures::FutureExt;

        let multiplexer = TaskMultiplexer::new(TenantShare::new());
        let (sender, mut stages) = mpsc::unbounded_channel();
        for sender in vec![sender; 4] {
            multiplexer.spawn(async move {
                sender.send(1).unwrap();
                end_stage().await;
                sender.send(2).unwrap();
            });
        }
        let main = async {
            let mut order = Vec::new();
            while let Some(stage) = stages.recv().await {
                order.push(stage);
            }
            let (sender, alone) = oneshot::channel();
            multiplexer.spawn(async move { sender.send(end_stage().now_or_never()).unwrap() });
            (order, alone.await.unwrap())
        };
        assert_eq!(multiplexer.run(main).await, (vec![1, 1, 1, 1, 2, 2, 2, 2], Some(())));
        assert_eq!(end_stage().now_or_never(), Some(()), "there is no multiplexer");
    }

    #[tokio::test]
    async fn action_waits_for_the_end_of_its_batch() {
        let multiplexer = TaskMultiplexer::new(TenantShare::new());
        let (sender, mut steps) = mpsc::unbounded_channel();
        let deferred = sender.clone();
        multiplexer.spawn(async move {
            after_batch(move || deferred.send("action").unwrap());
            sender.send("future").unwrap();
        });
        let order = multiplexer.run(async { [steps.recv().await, steps.recv().await] }).await;
        assert_eq!(order, [Some("future"), Some("action")]);

        let (sender, mut has_run) = oneshot::channel();
        after_batch(move || sender.send(()).unwrap());
        assert_eq!(has_run.try_recv(), Ok(()), "there is no batch to wait for");
    }

    #[tokio::test]
    async fn actions_run_at_the_end_of_a_batched_poll() {
        let (sender, has_run) = std::sync::mpsc::channel();
        let defer = || {
            let sender = sender.clone();
            after_batch(move || sender.send(()).unwrap());
        };
        batch_each_poll(async {
            defer();
            assert_eq!(has_run.try_iter().count(), 0);
            tokio::task::yield_now().await;
            assert_eq!(has_run.try_iter().count(), 1);
            defer();
        })
        .await;
        defer();
        assert_eq!(has_run.try_iter().count(), 2, "one of the last poll, and one without a batch");
    }

    #[tokio::test]
    async fn action_runs_although_another_future_is_always_ready() {
        let multiplexer = TaskMultiplexer::new(TenantShare::new());
        let (sender, has_run) = oneshot::channel();
        multiplexer.spawn(async move { after_batch(move || sender.send(()).unwrap()) });
        multiplexer.spawn(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        multiplexer.run(has_run).await.unwrap();
    }

    #[test]
    fn postponed_actions_run_after_their_delay_or_on_drop() {
        let (sender, has_run) = std::sync::mpsc::channel();
        let mut actions = PendingActions::default();
        let started = Instant::now();
        for (batch, expected) in (0..).zip([0, 0, 0, 0, 5, 0]) {
            let sender = sender.clone();
            AFTER_BATCH.with_borrow_mut(|new| new.push(Box::new(move || sender.send(()).unwrap())));
            actions.postpone(started + BATCH_TIME * batch, started + BATCH_TIME * (batch + 1));
            assert_eq!(has_run.try_iter().count(), expected, "batch {batch}");
        }
        drop(actions);
        assert_eq!(has_run.try_iter().count(), 1);
    }

    #[tokio::test]
    async fn future_moves_to_its_own_task_after_two_long_polls_in_a_row() {
        let multiplexer = TaskMultiplexer::new(TenantShare::new());
        let mut running = RunningTasks { multiplexer: &multiplexer, tasks: BTreeMap::new(), last_id: MAIN };
        let id = running.insert(Box::pin(std::future::pending()));
        let long = Instant::now() - BATCH_TIME;
        let short = Instant::now() + Duration::from_secs(3600);
        for (started, stays) in [(long, true), (short, true), (long, true), (long, false)] {
            running.poll(id, started);
            assert_eq!(running.tasks.contains_key(&id), stays);
        }
    }

    #[tokio::test]
    async fn futures_that_have_not_started_are_dropped_with_the_main_one() {
        let multiplexer = TaskMultiplexer::new(TenantShare::new());
        let held = Arc::new(());
        let spawn = || {
            let captured = (held.clone(), multiplexer.clone());
            multiplexer.spawn(async move { drop(captured) });
        };
        multiplexer.run(async { spawn() }).await;
        spawn();
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
