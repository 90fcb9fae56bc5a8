//! Fair CPU scheduler: shares the CPUs between the clusters of one process.
//!
//! Flow control limits a cluster's concurrent requests, but hundreds of runnable requests of one cluster
//! would still queue ahead of another cluster's single request. All of a cluster's work is therefore wrapped
//! in [`TenantShare::schedule`]. Each poll needs a permit. A cluster may hold one permit per CPU, and there is one
//! more, so no cluster ever holds them all. Under contention, the next permit is granted to the cluster with the
//! least virtual runtime (CPU time used). A cluster that was idle resumes at the others' virtual runtime, so it can
//! neither save up CPU time nor owe it forever.
//!
//! Long computations must yield, or use [`offload`] if they cannot. [`inspect_threads`] deals with those that do
//! neither. Everything that a poll allocates is charged to [`TenantShare::memory`].
//!
//! Blocking work, such as a restore or a checkpoint, runs as a job on a thread of its own. See
//! [`TenantShare::run_job`] and [`TenantShare::spawn_essential`].
//!
//! [`TaskMultiplexer`] runs the requests of one connection in one task, under one permit.
//!
//! No task waits while its cluster may take a free permit, and an idle cluster costs a few counters.

mod job;
mod limit;
mod multiplex;
mod watchdog;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use base_ids::ClusterId;
use base_memory::MemoryAccount;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;

pub use job::{JobError, pace, without_permit};
pub use limit::{is_poll_overdue, work_limit, yield_if_overdue};
pub use multiplex::{TaskMultiplexer, after_batch, batch_each_poll, end_stage};
pub use watchdog::{
    LongRunningWork, RunningWork, WATCHDOG_INTERVAL, current_cluster, describe, inspect_threads,
    wait_for_inspection, wake_watchdogs, work_on_thread,
};
use watchdog::{SlicePermit, TimeSlice, with_slice};

/// The scheduler for all clusters of this process, which share one set of CPUs.
static GLOBAL_SCHEDULER: LazyLock<Arc<FairScheduler>> = LazyLock::new(|| {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    Arc::new(FairScheduler::new(cpus + 1, cpus))
});

/// Time for which a cluster stays restricted after a very long poll. See [`TenantShare::is_restricted`].
const RESTRICTION_PERIOD: Duration = Duration::from_secs(10);

/// Number of long offloaded jobs per CPU that may run in addition to the short ones. Each takes CPU time from polls.
const LONG_OFFLOADS_PER_CPU: usize = 4;

/// The most by which essential work raises a cluster's virtual runtime above the others'. That work cannot be held
/// back, so a follower could otherwise build up a debt for hours, and starve once it has become the leader.
const MAX_DEBT_NANOSECONDS: u64 = 100_000_000;

/// The least that a poll adds to a member's virtual runtime. It spaces the polls that one member queues at once, so
/// that those of another member fit in between.
const MEMBER_POLL_NANOSECONDS: u64 = 100_000;

/// The CPU permits and the queue of tasks that wait for one.
#[derive(Debug)]
struct FairScheduler {
    /// Maximum number of concurrent polls.
    permits: usize,
    /// Maximum number of concurrent polls of one cluster.
    permits_per_share: usize,
    state: Mutex<SchedulerState>,
    /// Limits offloaded work to one thread per CPU, which leaves at least half of the CPU time for polls. Each
    /// cluster offloads one job at a time, so clusters alternate.
    offload_slots: Arc<Semaphore>,
    /// The watchdog moves long jobs here, so that they do not keep the short jobs of other clusters waiting.
    long_offload_slots: Arc<Semaphore>,
    /// Notified whenever an offload slot becomes free.
    offload_finished: Notify,
}

#[derive(Debug, Default)]
struct SchedulerState {
    running: usize,
    /// The virtual runtime of the most recently scheduled cluster, before that poll. It never decreases.
    min_vruntime: u64,
    last_share_id: u64,
    /// Waiters by cluster, ordered by virtual runtime and then by share ID.
    waiting: BTreeMap<(u64, u64), ShareQueue>,
}

#[derive(Debug)]
struct ShareQueue {
    account: Arc<ShareAccount>,
    waiters: VecDeque<Arc<PermitWaiter>>,
}

/// The place of a new waiter among those of its own cluster.
#[derive(Debug, Clone, Copy)]
enum QueuePosition {
    Front,
    Back,
}

#[derive(Debug, Default)]
struct PermitWaiter {
    /// The virtual runtime of the share's member, by which the share's waiters are ordered.
    rank: u64,
    granted: AtomicBool,
    /// The waiting future was dropped.
    abandoned: AtomicBool,
    waker: AtomicWaker,
}

/// One cluster's share of the CPUs, and its memory account. Wrap the cluster's futures with
/// [`TenantShare::schedule`]. Clones refer to the same share.
#[derive(Debug, Clone)]
pub struct TenantShare {
    scheduler: Arc<FairScheduler>,
    account: Arc<ShareAccount>,
    /// The virtual runtime within the share, if this is a [member](TenantShare::member) of it.
    member_vruntime: Option<Arc<AtomicU64>>,
}

/// The counters of a share. They change only under the scheduler's lock.
#[derive(Debug)]
struct ShareAccount {
    id: u64,
    cluster: Option<ClusterId>,
    memory: MemoryAccount,
    /// Virtual runtime: nanoseconds of CPU used, raised to `min_vruntime` when the cluster is scheduled.
    vruntime: AtomicU64,
    /// The highest rank that was granted a permit. A member that was idle resumes there.
    granted_rank: AtomicU64,
    used_nanoseconds: AtomicU64,
    /// Number of running polls, including those whose permit was revoked.
    running: AtomicUsize,
    /// The time of the last very long poll, until `RESTRICTION_PERIOD` has passed.
    restricted_since: Mutex<Option<Instant>>,
    /// Allows one offloaded job per cluster at a time.
    offload_slot: Semaphore,
}

impl ShareAccount {
    fn is_restricted(&self) -> bool {
        let mut since = self.restricted_since.lock();
        since.take_if(|since| since.elapsed() >= RESTRICTION_PERIOD);
        since.is_some()
    }
}

impl FairScheduler {
    fn new(permits: usize, permits_per_share: usize) -> FairScheduler {
        FairScheduler {
            permits,
            permits_per_share,
            state: Mutex::default(),
            offload_slots: Arc::new(Semaphore::new(permits_per_share)),
            long_offload_slots: Arc::new(Semaphore::new(permits_per_share * LONG_OFFLOADS_PER_CPU)),
            offload_finished: Notify::new(),
        }
    }

    fn new_share(self: &Arc<FairScheduler>, cluster: Option<ClusterId>) -> TenantShare {
        let mut state = self.state.lock();
        state.last_share_id += 1;
        let account = ShareAccount {
            id: state.last_share_id,
            cluster,
            memory: MemoryAccount::new(),
            vruntime: AtomicU64::new(0),
            granted_rank: AtomicU64::new(0),
            used_nanoseconds: AtomicU64::new(0),
            running: AtomicUsize::new(0),
            restricted_since: Mutex::new(None),
            offload_slot: Semaphore::new(1),
        };
        TenantShare { scheduler: self.clone(), account: Arc::new(account), member_vruntime: None }
    }

    /// Returns true if the cluster is below its maximum of concurrent polls.
    fn may_run(&self, account: &ShareAccount) -> bool {
        let running = account.running.load(Ordering::Relaxed);
        running == 0 || (running < self.permits_per_share && !account.is_restricted())
    }

    /// Grants the free permits to waiters, and wakes those after unlocking `state`.
    fn grant_permits(&self, mut state: MutexGuard<'_, SchedulerState>) {
        let mut woken = Vec::new();
        while state.running < self.permits {
            // Only clusters that are running can be skipped, so this search is short.
            let next = state.waiting.iter_mut().find(|(_, queue)| self.may_run(&queue.account));
            let Some((&key, queue)) = next else { break };
            let waiter = queue.waiters.pop_front().filter(|waiter| !waiter.abandoned.load(Ordering::Relaxed));
            if let Some(waiter) = &waiter {
                queue.account.running.fetch_add(1, Ordering::Relaxed);
                queue.account.granted_rank.fetch_max(waiter.rank, Ordering::Relaxed);
            }
            if queue.waiters.is_empty() {
                state.waiting.remove(&key);
            }
            let Some(waiter) = waiter else { continue };
            state.running += 1;
            state.min_vruntime = state.min_vruntime.max(key.0);
            waiter.granted.store(true, Ordering::Release);
            woken.push(waiter);
        }
        drop(state);
        for waiter in woken {
            waiter.waker.wake();
        }
    }

    /// Passes on the permit of a poll that continues without it.
    fn release_revoked(&self) {
        let mut state = self.state.lock();
        state.running -= 1;
        self.grant_permits(state);
    }
}

impl Default for TenantShare {
    fn default() -> TenantShare {
        TenantShare::new()
    }
}

impl TenantShare {
    /// Creates a share in the process-wide scheduler. Its work is never reported as a cluster's.
    pub fn new() -> TenantShare {
        GLOBAL_SCHEDULER.new_share(None)
    }

    /// Creates the share of a cluster in the process-wide scheduler.
    pub fn for_cluster(cluster: ClusterId) -> TenantShare {
        GLOBAL_SCHEDULER.new_share(Some(cluster))
    }

    /// Returns a handle for one of several parties that divide this share. The members have the share's CPU time and
    /// memory account together, and the one that has used the least runs first.
    pub fn member(&self) -> TenantShare {
        TenantShare { member_vruntime: Some(Arc::default()), ..self.clone() }
    }

    /// Returns the share whose work this thread is running.
    pub fn current() -> Option<TenantShare> {
        with_slice(|slice| slice.as_ref().map(|slice| slice.share.clone()))
    }

    /// Wraps `work` so that each poll first waits for a CPU permit and is charged to this share.
    pub fn schedule<F: Future>(&self, work: F) -> ScheduledFuture<F> {
        ScheduledFuture { share: self.clone(), work: self.memory().run(|| Box::pin(work)), waiter: None }
    }

    /// Returns the account to which this share's polls charge their allocations.
    pub fn memory(&self) -> &MemoryAccount {
        &self.account.memory
    }

    /// Returns the total duration of this share's finished polls and jobs.
    pub fn cpu_time(&self) -> Duration {
        Duration::from_nanos(self.account.used_nanoseconds.load(Ordering::Relaxed))
    }

    /// Returns true if one of this share's polls recently computed for a long time without yielding. The share then
    /// runs one poll at a time, and the runtime continues on another thread meanwhile.
    pub fn is_restricted(&self) -> bool {
        self.account.is_restricted()
    }

    fn restrict(&self) {
        *self.account.restricted_since.lock() = Some(Instant::now());
    }

    /// Returns the position of a new poll among those of the share. The caller holds the scheduler's lock.
    fn next_rank(&self) -> u64 {
        let granted_rank = self.account.granted_rank.load(Ordering::Relaxed);
        let Some(vruntime) = &self.member_vruntime else { return granted_rank };
        let rank = vruntime.load(Ordering::Relaxed).max(granted_rank);
        vruntime.store(rank + MEMBER_POLL_NANOSECONDS, Ordering::Relaxed);
        rank
    }

    /// Takes a permit and returns `None`, or queues for one and returns the waiter.
    fn acquire(&self) -> Option<Arc<PermitWaiter>> {
        self.acquire_at(QueuePosition::Back)
    }

    fn acquire_at(&self, position: QueuePosition) -> Option<Arc<PermitWaiter>> {
        let mut state = self.scheduler.state.lock();
        let previous_vruntime = self.account.vruntime.load(Ordering::Relaxed);
        // A share that is already waiting keeps its position in the queue.
        let is_waiting = state.waiting.contains_key(&(previous_vruntime, self.account.id));
        let vruntime = if is_waiting { previous_vruntime } else { previous_vruntime.max(state.min_vruntime) };
        self.account.vruntime.store(vruntime, Ordering::Relaxed);
        let rank = self.next_rank();
        // If a permit is free, all waiters belong to clusters that are at their maximum.
        if !is_waiting && state.running < self.scheduler.permits && self.scheduler.may_run(&self.account) {
            state.running += 1;
            state.min_vruntime = vruntime;
            self.account.running.fetch_add(1, Ordering::Relaxed);
            self.account.granted_rank.store(rank, Ordering::Relaxed);
            return None;
        }
        let waiter = Arc::new(PermitWaiter { rank, ..PermitWaiter::default() });
        let new_queue = || ShareQueue { account: self.account.clone(), waiters: VecDeque::new() };
        let queue = state.waiting.entry((vruntime, self.account.id)).or_insert_with(new_queue);
        match position {
            QueuePosition::Front => queue.waiters.push_front(waiter.clone()),
            QueuePosition::Back => {
                let index = queue.waiters.partition_point(|other| other.rank <= rank);
                queue.waiters.insert(index, waiter.clone());
            }
        }
        Some(waiter)
    }

    /// Gives up `permit`, charges `duration` to this share and lets the next waiters run.
    fn release(&self, permit: SlicePermit, duration: Duration) {
        let mut state = self.scheduler.state.lock();
        if matches!(permit, SlicePermit::Held) {
            state.running -= 1;
        }
        if matches!(permit, SlicePermit::Held | SlicePermit::Revoked) {
            self.account.running.fetch_sub(1, Ordering::Relaxed);
        }
        // The share's waiters move back in the queue.
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let previous_vruntime = self.account.vruntime.load(Ordering::Relaxed);
        let mut vruntime = previous_vruntime.saturating_add(nanoseconds);
        if matches!(permit, SlicePermit::Essential) {
            let max_vruntime = state.min_vruntime.saturating_add(MAX_DEBT_NANOSECONDS);
            vruntime = vruntime.min(max_vruntime).max(previous_vruntime);
        }
        self.account.vruntime.store(vruntime, Ordering::Relaxed);
        self.account.used_nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
        if let Some(member_vruntime) = &self.member_vruntime {
            member_vruntime.fetch_add(nanoseconds, Ordering::Relaxed);
        }
        if let Some(queue) = state.waiting.remove(&(previous_vruntime, self.account.id)) {
            state.waiting.insert((vruntime, self.account.id), queue);
        }
        self.scheduler.grant_permits(state);
    }

    /// Cancels a waiter, and releases its permit if one was already granted.
    fn abandon(&self, waiter: &PermitWaiter) {
        let granted = {
            let _state = self.scheduler.state.lock();
            waiter.abandoned.store(true, Ordering::Relaxed);
            waiter.granted.load(Ordering::Relaxed)
        };
        if granted {
            self.release(SlicePermit::Held, Duration::ZERO);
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

impl<F: Future> ScheduledFuture<F> {
    /// Polls the work at once, and charges the poll. Use it only while the work holds something that other shares
    /// wait for.
    pub fn poll_without_permit(&mut self, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(waiter) = self.waiter.take() {
            self.share.abandon(&waiter);
        }

        let mut time_slice = TimeSlice::new(self.share.clone());
        time_slice.permit = SlicePermit::Released;
        let _guard = SliceGuard { outer: with_slice(|slice| slice.replace(time_slice)) };
        self.share.memory().run(|| self.work.as_mut().poll(context))
    }
}

impl<F: Future> Future for ScheduledFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let ScheduledFuture { share, work, waiter } = &mut *self;
        // A second permit for a nested poll might never be granted, because the outer poll holds the first.
        if with_slice(|slice| {
            slice.as_ref().is_some_and(|outer| Arc::ptr_eq(&outer.share.account, &share.account))
        }) {
            if let Some(waiter) = waiter.take() {
                share.abandon(&waiter);
            }
            return work.as_mut().poll(context);
        }
        if waiter.is_none() {
            *waiter = share.acquire();
        }
        if let Some(waiter) = waiter {
            waiter.waker.register(context.waker());
            if !waiter.granted.load(Ordering::Acquire) {
                return Poll::Pending;
            }
        }
        *waiter = None;
        let _guard = SliceGuard { outer: with_slice(|slice| slice.replace(TimeSlice::new(share.clone()))) };
        let mut poll = || share.memory().run(|| work.as_mut().poll(context));
        if share.is_restricted() { outside_runtime(poll) } else { poll() }
    }
}

impl<F> Drop for ScheduledFuture<F> {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            self.share.abandon(&waiter);
        }
    }
}

/// Ends this thread's time slice on drop, so a panic cannot leak its permit.
struct SliceGuard {
    /// The enclosing time slice, if polls of different shares are nested.
    outer: Option<TimeSlice>,
}

impl Drop for SliceGuard {
    fn drop(&mut self) {
        if let Some(slice) = with_slice(|slice| std::mem::replace(slice, self.outer.take())) {
            slice.share.release(slice.permit, slice.started.elapsed());
        }
    }
}

/// Runs `work` on this thread, and lets another thread run the runtime's tasks meanwhile.
#[expect(clippy::disallowed_methods, reason = "the caller's time slice continues on this thread")]
fn outside_runtime<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current() {
        // `block_on` gives `work` a cooperative budget, without which a poll might never yield.
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => {
            tokio::task::block_in_place(|| runtime.block_on(async { work() }))
        }
        _ => work(),
    }
}

/// Like [`tokio::spawn`], but the task runs under the caller's share, if it has one.
pub fn spawn<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    match TenantShare::current() {
        Some(share) => tokio::spawn(share.schedule(work)),
        None => tokio::spawn(work),
    }
}

/// Runs a long computation that cannot yield, without blocking other clusters.
///
/// `work` runs on the calling thread, which releases its CPU permit meanwhile. The runtime continues on
/// another thread. A cluster offloads one job at a time. Offloading costs a thread wake-up, so use it for
/// work of a millisecond or more. Other futures of the same task wait until `work` returns, except for those of a
/// [`TaskMultiplexer`].
pub async fn offload<T>(work: impl FnOnce() -> T) -> T {
    // Outside the scheduler there are no other clusters to protect. Inside a job, the slots are already taken.
    let is_in_job = |slice: &&TimeSlice| matches!(slice.permit, SlicePermit::Offloaded { .. });
    let share =
        with_slice(|slice| slice.as_ref().filter(|slice| !is_in_job(slice)).map(|slice| slice.share.clone()));
    let Some(share) = share else { return work() };

    multiplex::leave().await;
    // Only a running thread holds slots, never a waiting future, because a future that is not polled would hold them
    // forever. For the same reason there is no queue: the cluster with the least virtual runtime is polled first, so
    // that cluster gets the free slot.
    let output = loop {
        let finished = share.scheduler.offload_finished.notified();
        if let Ok(own_slot) = share.account.offload_slot.try_acquire()
            && let Ok(permit) = share.scheduler.offload_slots.clone().try_acquire_owned()
        {
            let _job = OffloadGuard { share: &share, own_slot: Some(own_slot) };
            if let Some(previous) = replace_permit(SlicePermit::Offloaded { _permit: permit, is_long: false })
            {
                share.release(previous, Duration::ZERO);
            }
            break outside_runtime(work);
        }
        finished.await;
    };

    // Yield, so that the caller continues with a permit.
    tokio::task::yield_now().await;
    output
}

fn replace_permit(permit: SlicePermit) -> Option<SlicePermit> {
    with_slice(|slice| Some(std::mem::replace(&mut slice.as_mut()?.permit, permit)))
}

/// Frees the slots of an offloaded job on drop.
struct OffloadGuard<'a> {
    share: &'a TenantShare,
    own_slot: Option<tokio::sync::SemaphorePermit<'a>>,
}

impl Drop for OffloadGuard<'_> {
    fn drop(&mut self) {
        drop((self.own_slot.take(), replace_permit(SlicePermit::Released)));
        self.share.scheduler.offload_finished.notify_waiters();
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
            let scheduler = Arc::new(FairScheduler::new(permits, permits.min(2)));
            SchedulerHarness {
                shares: (0..shares).map(|_| scheduler.new_share(None)).collect(),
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
            self.shares[share].release(SlicePermit::Held, Duration::from_nanos(nanoseconds));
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
    fn members_divide_one_share_equally() {
        const LABELS: [&str; 4] = ["alone", "flooding member", "expensive member", "quiet member"];
        let mut harness = SchedulerHarness::new(1, 2);
        let divided = harness.shares.pop().unwrap();
        harness.shares.extend([divided.member(), divided.member(), divided.member()]);
        assert!(harness.acquire(0, ""));
        for (share, polls) in [(0, 1), (1, 64), (2, 2), (3, 2)] {
            for _ in 0..polls {
                harness.acquire(share, LABELS[share]);
            }
        }

        let mut cpu_ms = [0u64; 4];
        let mut running = 0;
        for _ in 0..5000 {
            let cost_ms = if running == 2 { 10 } else { 1 };
            cpu_ms[running] += cost_ms;
            let next = harness.release(running, cost_ms * 1_000_000);
            harness.acquire(running, LABELS[running]);
            running = LABELS.iter().position(|label| next == [*label]).unwrap();
        }

        let [alone, members @ ..] = cpu_ms;
        assert!(alone.abs_diff(members.iter().sum()) <= 10, "{cpu_ms:?}");
        assert!(members.iter().all(|used| used.abs_diff(alone / 3) < alone / 20), "{cpu_ms:?}");
    }

    #[test]
    fn one_cluster_never_holds_all_permits() {
        let mut harness = SchedulerHarness::new(3, 2);
        assert!(harness.acquire(0, "") && harness.acquire(0, ""));
        assert!(!harness.acquire(0, "third"));
        assert!(harness.acquire(1, ""), "the last permit is free for another cluster");
        assert!(harness.release(1, 1_000_000).is_empty());
        assert_eq!(harness.release(0, 1000), ["third"]);
        harness.shares[0].restrict();
        assert!(!harness.acquire(0, "restricted"));
        assert!(harness.release(0, 1000).is_empty());
        assert_eq!(harness.release(0, 1000), ["restricted"]);
    }

    #[tokio::test]
    async fn nested_and_spawned_work_stays_in_its_share() {
        let share = Arc::new(FairScheduler::new(1, 1)).new_share(None);
        let inner = share.schedule(async { spawn(async { TenantShare::current() }).await.unwrap() });
        assert!(Arc::ptr_eq(&share.schedule(inner).await.unwrap().account, &share.account));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn restricted_share_still_yields() {
        let share = Arc::new(FairScheduler::new(1, 1)).new_share(None);
        share.restrict();
        let endless = async {
            loop {
                tokio::task::consume_budget().await;
            }
        };
        let work = tokio::time::timeout(Duration::from_millis(50), share.schedule(endless));
        tokio::spawn(work).await.unwrap().unwrap_err();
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
        let scheduler = Arc::new(FairScheduler::new(3, 2));
        let shares: Vec<TenantShare> = (0..8).map(|_| scheduler.new_share(None)).collect();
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
        let scheduler = Arc::new(FairScheduler::new(1, 1));
        let busy = scheduler.new_share(None);
        let quiet = scheduler.new_share(None);

        let (sender, receiver) = std::sync::mpsc::channel();
        let long = tokio::spawn(busy.schedule(async move {
            let received = offload(move || receiver.recv_timeout(Duration::from_secs(60))).await;
            (
                received,
                with_slice(|slice| {
                    slice.as_ref().is_some_and(|slice| matches!(slice.permit, SlicePermit::Held))
                }),
            )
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
