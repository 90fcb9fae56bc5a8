//! Fair CPU scheduler: shares the CPUs between the clusters of one process.
//!
//! Flow control limits a cluster's concurrent requests, but hundreds of runnable requests of one cluster
//! would still queue ahead of another cluster's single request. All of a cluster's work is therefore wrapped
//! in [`TenantShare::schedule`]. Each poll needs a permit, and there is one permit per CPU. Under contention,
//! the next permit is granted to the cluster with the least virtual runtime (CPU time used). A cluster that
//! was idle resumes at the others' virtual runtime, so it can neither save up CPU time nor owe it forever. A
//! quiet cluster waits for at most one poll of the others. Long computations must therefore yield, or use
//! [`offload`] if they cannot.
//!
//! No task waits while permits are free, and an idle cluster costs one counter. Only
//! [`TenantShare::schedule`] and [`offload`] read the clock.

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

/// The scheduler for all clusters of this process, which share one set of CPUs.
static GLOBAL_SCHEDULER: LazyLock<Arc<FairScheduler>> = LazyLock::new(|| {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    Arc::new(FairScheduler::new(cpus))
});

/// A poll that takes this long is logged, because it noticeably delays other clusters.
const SLOW_POLL_THRESHOLD: Duration = Duration::from_millis(10);

/// The CPU permits and the queue of tasks that wait for one.
#[derive(Debug)]
struct FairScheduler {
    /// Maximum number of concurrent polls.
    permits: usize,
    state: Mutex<SchedulerState>,
    /// Limits offloaded work to as many threads as there are permits, which leaves at least half of the CPU
    /// time for polls. Each cluster offloads one job at a time, so clusters alternate.
    offload_slots: Semaphore,
    /// Notified whenever an offloaded job finishes.
    offload_finished: Notify,
}

thread_local! {
    /// The time slice that this thread is currently running.
    static CURRENT_SLICE: RefCell<Option<TimeSlice>> = const { RefCell::new(None) };
}

#[derive(Debug, Default)]
struct SchedulerState {
    running: usize,
    /// The virtual runtime of the most recently scheduled cluster, before that poll. It never decreases.
    min_vruntime: u64,
    last_share_id: u64,
    /// Waiters by cluster, ordered by virtual runtime and then by share ID.
    waiting: BTreeMap<(u64, u64), VecDeque<Arc<PermitWaiter>>>,
}

#[derive(Debug, Default)]
struct PermitWaiter {
    granted: AtomicBool,
    /// The waiting future was dropped.
    abandoned: AtomicBool,
    waker: AtomicWaker,
}

/// One cluster's share of the CPUs. Wrap the cluster's futures with [`TenantShare::schedule`]. Clones refer
/// to the same share.
#[derive(Debug, Clone)]
pub struct TenantShare {
    scheduler: Arc<FairScheduler>,
    account: Arc<ShareAccount>,
}

#[derive(Debug)]
struct ShareAccount {
    id: u64,
    /// Virtual runtime: nanoseconds of CPU used, raised to `min_vruntime` when the cluster is scheduled. It
    /// changes only under the scheduler's lock.
    vruntime: AtomicU64,
    /// Allows one offloaded job per cluster at a time.
    offload_slot: Semaphore,
}

impl FairScheduler {
    fn new(permits: usize) -> FairScheduler {
        FairScheduler {
            permits,
            state: Mutex::default(),
            offload_slots: Semaphore::new(permits),
            offload_finished: Notify::new(),
        }
    }

    fn new_share(self: &Arc<FairScheduler>) -> TenantShare {
        let mut state = self.state.lock();
        state.last_share_id += 1;
        let account = ShareAccount {
            id: state.last_share_id,
            vruntime: AtomicU64::new(0),
            offload_slot: Semaphore::new(1),
        };
        TenantShare { scheduler: self.clone(), account: Arc::new(account) }
    }
}

impl Default for TenantShare {
    fn default() -> TenantShare {
        TenantShare::new()
    }
}

impl TenantShare {
    /// Creates a share in the process-wide scheduler.
    pub fn new() -> TenantShare {
        GLOBAL_SCHEDULER.new_share()
    }

    /// Wraps `work` so that each poll first waits for a CPU permit and is charged to this share.
    pub fn schedule<F: Future>(&self, work: F) -> ScheduledFuture<F> {
        ScheduledFuture { share: self.clone(), work: Box::pin(work), waiter: None }
    }

    /// Takes a permit and returns `None`, or queues for one and returns the waiter.
    fn acquire(&self) -> Option<Arc<PermitWaiter>> {
        let mut state = self.scheduler.state.lock();
        let vruntime = self.account.vruntime.load(Ordering::Relaxed).max(state.min_vruntime);
        if state.running < self.scheduler.permits && state.waiting.is_empty() {
            state.running += 1;
            state.min_vruntime = vruntime;
            self.account.vruntime.store(vruntime, Ordering::Relaxed);
            return None;
        }
        let waiter = Arc::new(PermitWaiter::default());
        let previous_vruntime = self.account.vruntime.load(Ordering::Relaxed);
        // A share that is already waiting keeps its position in the queue.
        let key = if state.waiting.contains_key(&(previous_vruntime, self.account.id)) {
            previous_vruntime
        } else {
            vruntime
        };
        self.account.vruntime.store(key, Ordering::Relaxed);
        state.waiting.entry((key, self.account.id)).or_default().push_back(waiter.clone());
        Some(waiter)
    }

    /// Releases a permit, charges `nanoseconds` to this share and grants the permit to the next waiter.
    fn release(&self, nanoseconds: u64) {
        let mut woken = Vec::new();
        {
            let mut state = self.scheduler.state.lock();
            state.running -= 1;
            self.charge(&mut state, nanoseconds);
            while state.running < self.scheduler.permits {
                let Some(mut first_entry) = state.waiting.first_entry() else { break };
                let vruntime = first_entry.key().0;
                let waiter = first_entry.get_mut().pop_front();
                if first_entry.get().is_empty() {
                    first_entry.remove();
                }
                let Some(waiter) = waiter.filter(|waiter| !waiter.abandoned.load(Ordering::Relaxed)) else {
                    continue;
                };
                state.running += 1;
                state.min_vruntime = state.min_vruntime.max(vruntime);
                waiter.granted.store(true, Ordering::Release);
                woken.push(waiter);
            }
        }
        for waiter in woken {
            waiter.waker.wake();
        }
    }

    fn try_acquire_offload(&self) -> Option<OffloadPermit<'_>> {
        let permits =
            (self.account.offload_slot.try_acquire().ok()?, self.scheduler.offload_slots.try_acquire().ok()?);
        Some(OffloadPermit { permits: Some(permits), finished: &self.scheduler.offload_finished })
    }

    /// Adds CPU time to this share and moves its waiters back in the queue accordingly.
    fn charge(&self, state: &mut SchedulerState, nanoseconds: u64) {
        let previous_vruntime = self.account.vruntime.load(Ordering::Relaxed);
        let vruntime = previous_vruntime.saturating_add(nanoseconds);
        self.account.vruntime.store(vruntime, Ordering::Relaxed);
        if let Some(waiters) = state.waiting.remove(&(previous_vruntime, self.account.id)) {
            state.waiting.insert((vruntime, self.account.id), waiters);
        }
    }

    /// Cancels a waiter, and releases its permit if one was already granted.
    fn abandon(&self, waiter: &PermitWaiter) {
        let granted = {
            let _state = self.scheduler.state.lock();
            waiter.abandoned.store(true, Ordering::Relaxed);
            waiter.granted.load(Ordering::Relaxed)
        };
        if granted {
            self.release(0);
        }
    }
}

/// The future returned by [`TenantShare::schedule`].
#[derive(Debug)]
pub struct ScheduledFuture<F> {
    share: TenantShare,
    work: Pin<Box<F>>,
    waiter: Option<Arc<PermitWaiter>>,
}

impl<F: Future> Future for ScheduledFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if self.waiter.is_none() {
            self.waiter = self.share.acquire();
        }
        if let Some(waiter) = &self.waiter {
            waiter.waker.register(context.waker());
            if !waiter.granted.load(Ordering::Acquire) {
                return Poll::Pending;
            }
            self.waiter = None;
        }
        let slice = TimeSlice { share: self.share.clone(), started: Instant::now() };
        let _guard = SliceGuard { outer: CURRENT_SLICE.replace(Some(slice)) };
        self.work.as_mut().poll(context)
    }
}

impl<F> Drop for ScheduledFuture<F> {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            self.share.abandon(&waiter);
        }
    }
}

/// Runs a long computation that cannot yield, without blocking other clusters.
///
/// `work` runs on the calling thread, which releases its CPU permit meanwhile. The runtime continues on
/// another thread. A cluster offloads one job at a time. Offloading costs a thread wake-up, so use it for
/// work of a millisecond or more. Other futures of the same task wait until `work` returns.
pub async fn offload<T>(work: impl FnOnce() -> T) -> T {
    let share = CURRENT_SLICE.with_borrow(|slice| slice.as_ref().map(|slice| slice.share.clone()));
    // Outside the scheduler there are no other clusters to protect.
    let Some(share) = share else { return work() };
    let output = loop {
        let finished = share.scheduler.offload_finished.notified();
        if let Some(_permit) = share.try_acquire_offload() {
            drop(CURRENT_SLICE.take());
            let started = Instant::now();
            let has_threads = Handle::try_current()
                .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
            let output = if has_threads { tokio::task::block_in_place(work) } else { work() };
            share.charge(&mut share.scheduler.state.lock(), nanoseconds(started.elapsed()));
            break output;
        }
        finished.await;
    };
    // Yield, so that the caller continues with a permit.
    tokio::task::yield_now().await;
    output
}

/// Permission to run one offloaded job. Only a running thread holds the permit, never a waiting future,
/// because a future that is not polled would hold it forever. For the same reason there is no queue: the
/// cluster with the least virtual runtime is polled first, so that cluster gets the free permit.
struct OffloadPermit<'a> {
    /// The cluster's permit and one of the process-wide permits.
    permits: Option<(SemaphorePermit<'a>, SemaphorePermit<'a>)>,
    finished: &'a Notify,
}

impl Drop for OffloadPermit<'_> {
    fn drop(&mut self) {
        self.permits = None;
        self.finished.notify_waiters();
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// One poll with a CPU permit. The permit is released on drop, so a panic cannot leak it.
#[derive(Debug)]
struct TimeSlice {
    share: TenantShare,
    started: Instant,
}

impl Drop for TimeSlice {
    fn drop(&mut self) {
        let elapsed = self.started.elapsed();
        if elapsed >= SLOW_POLL_THRESHOLD {
            tracing::debug!(ms = elapsed.as_millis(), "a cluster task ran for a long time without yielding");
        }
        self.share.release(nanoseconds(elapsed));
    }
}

/// Ends this thread's time slice on drop, unless `offload` has already ended it.
struct SliceGuard {
    /// The enclosing time slice, if polls are nested.
    outer: Option<TimeSlice>,
}

impl Drop for SliceGuard {
    fn drop(&mut self) {
        drop(CURRENT_SLICE.replace(self.outer.take()));
    }
}

/// Runs the tasks that hyper spawns for an HTTP/2 connection under this share.
impl<F> hyper::rt::Executor<F> for TenantShare
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, work: F) {
        tokio::spawn(self.schedule(work));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Drives a scheduler by hand. In each step, a share acquires or releases a permit.
    struct SchedulerHarness {
        shares: Vec<TenantShare>,
        waiters: Vec<(&'static str, Arc<PermitWaiter>)>,
    }

    impl SchedulerHarness {
        fn new(permits: usize, shares: usize) -> SchedulerHarness {
            let scheduler = Arc::new(FairScheduler::new(permits));
            SchedulerHarness {
                shares: (0..shares).map(|_| scheduler.new_share()).collect(),
                waiters: Vec::new(),
            }
        }
        fn acquire(&mut self, share: usize, label: &'static str) -> bool {
            let waiter = self.shares[share].acquire();
            let is_immediate = waiter.is_none();
            self.waiters.extend(waiter.map(|waiter| (label, waiter)));
            is_immediate
        }
        /// Releases a permit of `share` and returns the labels of the waiters that were granted one.
        fn release(&mut self, share: usize, nanoseconds: u64) -> Vec<&'static str> {
            self.shares[share].release(nanoseconds);
            let granted =
                |(_, waiter): &mut (&str, Arc<PermitWaiter>)| waiter.granted.load(Ordering::Relaxed);
            self.waiters.extract_if(.., granted).map(|(label, _)| label).collect()
        }
    }

    #[test]
    fn quiet_cluster_runs_before_flooding_cluster() {
        let mut harness = SchedulerHarness::new(1, 3);
        // One share runs alone for an hour. It is not penalized, and the others gain no credit.
        assert!(harness.acquire(0, ""));
        harness.release(0, 3_600_000_000_000);
        assert!(harness.acquire(0, ""));
        for label in ["flood 1", "flood 2", "flood 3"] {
            assert!(!harness.acquire(0, label));
        }
        assert!(!harness.acquire(1, "quiet"));
        assert_eq!(harness.release(0, 1000), ["quiet"]);
        assert_eq!(harness.release(1, 100), ["flood 1"]);
        assert!(!harness.acquire(1, "quiet again"));
        assert!(!harness.acquire(2, "third"));
        assert_eq!(harness.release(0, 1000), ["quiet again"]);
        assert_eq!(harness.release(1, 5000), ["third"]);
        assert_eq!(harness.release(2, 5000), ["flood 2"]);
    }

    #[test]
    fn cpu_time_is_shared_equally() {
        let mut harness = SchedulerHarness::new(1, 2);
        assert!(harness.acquire(0, ""));
        let mut cpu_time = [0u64; 2];
        let mut running = 0;
        for (share, label) in [(0, "a"), (0, "a"), (1, "b"), (1, "b")] {
            harness.acquire(share, label);
        }
        for _ in 0..1000 {
            // Each poll of the second share takes ten times as long as a poll of the first.
            let cost = if running == 0 { 100 } else { 1000 };
            cpu_time[running] += cost;
            let next = harness.release(running, cost);
            harness.acquire(running, if running == 0 { "a" } else { "b" });
            running = usize::from(next == ["b"]);
        }
        assert!(cpu_time[0].abs_diff(cpu_time[1]) <= 2000, "{cpu_time:?}");
    }

    #[test]
    fn abandoned_waiter_passes_permit_on() {
        let mut harness = SchedulerHarness::new(1, 2);
        assert!(harness.acquire(0, ""));
        harness.acquire(1, "leaves early");
        harness.acquire(1, "leaves late");
        harness.acquire(0, "stays");
        let (_, early) = harness.waiters.remove(0);
        harness.shares[1].abandon(&early);
        assert_eq!(harness.release(0, 1000), ["leaves late"]);
        // The waiter was granted a permit, but is dropped before it runs.
        assert_eq!(harness.release(1, 0), ["stays"]);
        assert!(harness.release(0, 0).is_empty());
        assert!(harness.acquire(1, ""), "the permit is free");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn permits_are_released_after_panics_and_aborts() {
        let scheduler = Arc::new(FairScheduler::new(2));
        let shares: Vec<TenantShare> = (0..8).map(|_| scheduler.new_share()).collect();
        let tasks: Vec<_> = (0..400)
            .map(|number: usize| {
                let work = async move {
                    for _ in 0..50 {
                        tokio::task::yield_now().await;
                    }
                    assert!(number % 10 != 3, "intentional panic, which must not leak a permit");
                };
                let task = tokio::spawn(shares[number % 8].schedule(work));
                if number % 10 == 7 {
                    task.abort();
                }
                task
            })
            .collect();
        for task in tasks {
            let _ = task.await;
        }
        let state = scheduler.state.lock();
        assert_eq!((state.running, state.waiting.len()), (0, 0));
    }

    /// With one permit and one thread, the second share can only run if the first has released both.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn offload_releases_permit_and_thread() {
        let scheduler = Arc::new(FairScheduler::new(1));
        let (busy, quiet) = (scheduler.new_share(), scheduler.new_share());
        let (sender, receiver) = std::sync::mpsc::channel();
        let long = tokio::spawn(busy.schedule(async move {
            let received = offload(move || receiver.recv_timeout(Duration::from_secs(60))).await;
            (received, CURRENT_SLICE.with_borrow(Option::is_some))
        }));
        while scheduler.offload_slots.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        tokio::spawn(quiet.schedule(async move { sender.send(7) })).await.unwrap().unwrap();
        assert_eq!(long.await.unwrap(), (Ok(7), true), "the task holds a permit again after offloading");
        assert_eq!((scheduler.state.lock().running, scheduler.offload_slots.available_permits()), (0, 1));
        // Offloaded jobs run one at a time, and a future that is not polled does not block the next job.
        let task = busy.schedule(async {
            let mut first = Box::pin(offload(|| 1));
            let polled = futures::poll!(&mut first);
            assert!(polled.is_pending(), "the job is finished and the future waits to be scheduled");
            (offload(|| 2).await, first.await)
        });
        assert_eq!(tokio::spawn(task).await.unwrap(), (2, 1));
        assert_eq!(offload(|| 1).await, 1, "offload also works outside the scheduler");
    }
}
