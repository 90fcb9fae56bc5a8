//! Records what each thread is running, and limits the harm of work that does not yield.
//!
//! The process calls [`wait_for_inspection`] and [`inspect_threads`] in turn. A poll that has run for longer than
//! [`WATCHDOG_INTERVAL`] loses its permit, so other clusters can continue. The caller decides what to do about a stall or a crash.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base_ids::ClusterId;
use parking_lot::{Condvar, Mutex};
use tokio::sync::OwnedSemaphorePermit;

use crate::TenantShare;

/// Interval between calls to [`inspect_threads`], and the time for which a poll keeps its permit.
pub const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);

/// The longest time between two inspections while no cluster's work runs.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// CPU time after which a poll restricts its cluster, or an offloaded job makes room for another cluster's.
const LONG_WORK_CPU_TIME: Duration = Duration::from_millis(100);

/// The unit of CPU times in `/proc`. Linux fixes `USER_HZ` at 100.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The threads that have run a cluster's work.
static THREADS: Mutex<Vec<Weak<ThreadState>>> = Mutex::new(Vec::new());

/// The number of watchdogs that wait for `WORK_STARTED`, with the lock of `THREADS`.
static IDLE_WATCHDOGS: AtomicUsize = AtomicUsize::new(0);
static WORK_STARTED: Condvar = Condvar::new();

thread_local! {
    static THIS_THREAD: Arc<ThreadState> = base_memory::unaccounted(|| {
        let id = own_thread_id();
        let thread = Arc::new(ThreadState { id, slice: Mutex::new(None) });
        let mut threads = THREADS.lock();
        threads.retain(|thread| thread.strong_count() > 0);
        threads.push(Arc::downgrade(&thread));
        thread
    });
}

struct ThreadState {
    /// The kernel's thread ID.
    id: i32,
    slice: Mutex<Option<TimeSlice>>,
}

/// Gives access to this thread's time slice. `access` must be short and must not call this function.
pub(crate) fn with_slice<T>(access: impl FnOnce(&mut Option<TimeSlice>) -> T) -> T {
    let (output, is_running) = THIS_THREAD.with(|thread| {
        let mut slice = thread.slice.lock();
        (access(&mut slice), slice.is_some())
    });
    // A watchdog that has not seen the slice has counted itself before it took the slice's lock.
    if is_running {
        wake_watchdogs();
    }
    output
}

/// Ends the idle part of all running calls of [`wait_for_inspection`].
pub fn wake_watchdogs() {
    if IDLE_WATCHDOGS.load(Ordering::Relaxed) > 0 {
        let _threads = THREADS.lock();
        WORK_STARTED.notify_all();
    }
}

/// One poll of a cluster's future, or one step of its job.
pub(crate) struct TimeSlice {
    pub(crate) share: TenantShare,
    pub(crate) started: Instant,
    pub(crate) permit: SlicePermit,
    activity: Option<Arc<str>>,
    is_job: bool,
    /// The thread's CPU time when the watchdog first saw this poll.
    first_cpu_time: Option<Duration>,
}

/// The permit with which a time slice runs.
pub(crate) enum SlicePermit {
    /// A CPU permit.
    Held,
    /// The watchdog has taken the CPU permit. The poll still counts toward its cluster's maximum.
    Revoked,
    /// An offloaded job runs with one of the process's offload permits.
    Offloaded { _permit: OwnedSemaphorePermit, is_long: bool },
    /// The poll has given up its CPU permit to offload a job, or a job has lost its permit or did not get one in time.
    Released,
    /// The work needs no permit, because it cannot be held back or mostly waits.
    Essential,
}

impl TimeSlice {
    pub(crate) fn new(share: TenantShare) -> TimeSlice {
        TimeSlice {
            share,
            started: Instant::now(),
            permit: SlicePermit::Held,
            activity: None,
            is_job: false,
            first_cpu_time: None,
        }
    }

    pub(crate) fn for_job(share: TenantShare, permit: SlicePermit, activity: Option<Arc<str>>) -> TimeSlice {
        TimeSlice { permit, activity, is_job: true, ..TimeSlice::new(share) }
    }

    fn work(&self) -> Option<RunningWork> {
        Some(RunningWork { cluster: self.share.account.cluster?, activity: self.activity.clone() })
    }
}

/// The work that a thread is running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningWork {
    pub cluster: ClusterId,
    /// The innermost text given to [`describe`], such as a request's verb and path.
    pub activity: Option<Arc<str>>,
}

/// A poll or an offloaded job that has not returned for more than [`WATCHDOG_INTERVAL`].
#[derive(Debug, Clone)]
pub struct LongRunningWork {
    pub work: RunningWork,
    /// The CPU time that it has used since the watchdog first saw it. Time spent waiting for a disk, a lock or a
    /// CPU does not count, so an overloaded machine makes no work look stalled.
    pub cpu_time: Duration,
    /// True for work that only moves a cluster's stored bytes. It takes long for a large cluster, and that is no stall.
    pub is_essential: bool,
}

/// Runs `work` and names it in [`RunningWork`]. `activity` appears in logs and events, so it must be short and
/// free of secrets.
pub async fn describe<F: Future>(activity: Arc<str>, work: F) -> F::Output {
    /// Restores the previous activity, also after a panic.
    struct ActivityGuard(Option<Arc<str>>);
    impl Drop for ActivityGuard {
        fn drop(&mut self) {
            replace_activity(self.0.take());
        }
    }
    let mut work = pin!(work);
    std::future::poll_fn(|context| {
        let _guard = ActivityGuard(replace_activity(Some(activity.clone())));
        work.as_mut().poll(context)
    })
    .await
}

fn replace_activity(activity: Option<Arc<str>>) -> Option<Arc<str>> {
    with_slice(|slice| std::mem::replace(&mut slice.as_mut()?.activity, activity))
}

/// Returns the cluster whose poll or job this thread is running.
pub fn current_cluster() -> Option<ClusterId> {
    // A destructor may call this while its thread ends.
    THIS_THREAD.try_with(|thread| thread.slice.lock().as_ref()?.share.account.cluster).ok()?
}

/// Returns the work of the thread with this kernel ID, or `None` if it runs no cluster's work. It does not allocate,
/// and does not wait long for a lock that the thread may hold forever.
pub fn work_on_thread(thread_id: i32) -> Option<RunningWork> {
    let lock_timeout = Duration::from_millis(200);
    let threads = THREADS.try_lock_for(lock_timeout)?;
    let thread = threads.iter().filter_map(Weak::upgrade).find(|thread| thread.id == thread_id)?;
    thread.slice.try_lock_for(lock_timeout)?.as_ref()?.work()
}

/// Blocks until the next inspection is due: for [`WATCHDOG_INTERVAL`] from the time at which any cluster's work runs, or
/// for half a second if none does. It does not allocate, and does not wait long for a lock of a crashed thread.
pub fn wait_for_inspection() {
    if let Some(mut threads) = THREADS.try_lock_for(WATCHDOG_INTERVAL) {
        IDLE_WATCHDOGS.fetch_add(1, Ordering::Relaxed);
        let is_idle = |thread: Arc<ThreadState>| thread.slice.try_lock().is_some_and(|slice| slice.is_none());
        let stayed_idle = threads.iter().filter_map(Weak::upgrade).all(is_idle)
            && WORK_STARTED.wait_for(&mut threads, IDLE_INTERVAL).timed_out();
        IDLE_WATCHDOGS.fetch_sub(1, Ordering::Relaxed);
        if stayed_idle {
            return;
        }
    }
    std::thread::sleep(WATCHDOG_INTERVAL);
}

/// Takes the permits of work that has run for too long, and returns that work.
///
/// Call it from a thread of its own, because the runtime's threads may all be busy.
pub fn inspect_threads() -> Vec<LongRunningWork> {
    let threads: Vec<_> = THREADS.lock().iter().filter_map(Weak::upgrade).collect();
    threads.iter().filter_map(|thread| inspect(thread)).collect()
}

fn inspect(thread: &ThreadState) -> Option<LongRunningWork> {
    let mut slice = thread.slice.try_lock()?;
    let slice = slice.as_mut().filter(|slice| slice.started.elapsed() >= WATCHDOG_INTERVAL)?;
    let scheduler = slice.share.scheduler.clone();
    if matches!(slice.permit, SlicePermit::Held) {
        if slice.is_job {
            // A job has a thread of its own, so its cluster's polls need not wait for it.
            slice.permit = SlicePermit::Released;
            slice.share.release(SlicePermit::Held, Duration::ZERO);
        } else {
            slice.permit = SlicePermit::Revoked;
            scheduler.release_revoked();
        }
    }
    let total_cpu_time = thread_cpu_time(thread.id)?;
    let cpu_time = total_cpu_time.saturating_sub(*slice.first_cpu_time.get_or_insert(total_cpu_time));
    if cpu_time >= LONG_WORK_CPU_TIME {
        match slice.permit {
            SlicePermit::Revoked => slice.share.restrict(),
            SlicePermit::Offloaded { is_long: false, .. } => {
                if let Ok(permit) = scheduler.long_offload_slots.clone().try_acquire_owned() {
                    slice.permit = SlicePermit::Offloaded { _permit: permit, is_long: true };
                    scheduler.offload_finished.notify_waiters();
                }
            }
            _ => {}
        }
    }
    let is_essential = matches!(slice.permit, SlicePermit::Essential);
    Some(LongRunningWork { work: slice.work()?, cpu_time, is_essential })
}

/// Returns this thread's ID in `/proc`.
#[cfg(target_os = "linux")]
pub(crate) fn own_thread_id() -> i32 {
    rustix::thread::gettid().as_raw_nonzero().get()
}

/// Other systems, on which only the test server runs, have no `/proc`. Callers then measure elapsed time.
#[cfg(not(target_os = "linux"))]
pub(crate) fn own_thread_id() -> i32 {
    0
}

/// Returns the user and system time of this thread.
pub(crate) fn own_cpu_time() -> Option<Duration> {
    thread_cpu_time(THIS_THREAD.with(|thread| thread.id))
}

/// Returns the user and system time of one of this process's threads.
pub(crate) fn thread_cpu_time(thread_id: i32) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/self/task/{thread_id}/stat")).ok()?;
    // proc_pid_stat(5): `utime` and `stime` are fields 14 and 15. Field 2 is in parentheses and may contain spaces.
    let mut ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(11).map(str::parse::<u32>);
    Some(CLOCK_TICK * ticks.next()?.ok()? + CLOCK_TICK * ticks.next()?.ok()?)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

    use super::*;
    use crate::{FairScheduler, offload};

    #[test]
    fn an_idle_watchdog_sleeps_until_work_starts() {
        let timed_wait = || {
            let started = Instant::now();
            wait_for_inspection();
            started.elapsed()
        };
        assert!(timed_wait() >= IDLE_INTERVAL);

        #[expect(clippy::disallowed_methods, reason = "the watchdog has a thread of its own")]
        let watchdog = std::thread::spawn(timed_wait);
        while IDLE_WATCHDOGS.load(Ordering::Relaxed) == 0 && !watchdog.is_finished() {
            std::thread::yield_now();
        }
        TenantShare::new().charge(|| {
            assert!(watchdog.join().unwrap() < IDLE_INTERVAL, "new work wakes it");
            assert!(timed_wait() < IDLE_INTERVAL, "running work keeps it awake");
        });
    }

    /// Inspects the threads until the work of `cluster` satisfies `is_done`, and returns that work.
    async fn watch(cluster: ClusterId, is_done: impl Fn(&LongRunningWork) -> bool) -> LongRunningWork {
        loop {
            tokio::time::sleep(WATCHDOG_INTERVAL).await;
            if let Some(long) =
                inspect_threads().into_iter().find(|long| long.work.cluster == cluster && is_done(long))
            {
                return long;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn spinning_work_is_named_and_loses_its_permit() {
        for is_offloaded in [false, true] {
            let scheduler = Arc::new(FairScheduler::new(1, 1));
            let cluster = ClusterId::generate();
            let busy = scheduler.new_share(Some(cluster));
            let quiet = scheduler.new_share(None);
            let state = Arc::new((AtomicBool::new(false), AtomicI32::new(0)));
            let spin = {
                let state = state.clone();
                move || {
                    state.1.store(own_thread_id(), Ordering::Relaxed);
                    while !state.0.load(Ordering::Relaxed) {
                        std::hint::spin_loop();
                    }
                }
            };
            let work = async move { if is_offloaded { offload(spin).await } else { spin() } };
            let spinning = tokio::spawn(busy.schedule(describe("GET /slow".into(), work)));
            let long = watch(cluster, |long| long.cpu_time >= LONG_WORK_CPU_TIME).await;
            assert_eq!(long.work.activity.as_deref(), Some("GET /slow"));
            assert_eq!(work_on_thread(state.1.load(Ordering::Relaxed)), Some(long.work));
            assert_eq!(busy.is_restricted(), !is_offloaded);
            assert_eq!(tokio::spawn(quiet.schedule(offload(|| 7))).await.unwrap(), 7);

            state.0.store(true, Ordering::Relaxed);
            spinning.await.unwrap();
            assert_eq!(tokio::spawn(busy.schedule(offload(|| 8))).await.unwrap(), 8);
            assert_eq!(scheduler.state.lock().running, 0);
            assert!(busy.cpu_time() >= LONG_WORK_CPU_TIME / 2);
        }
    }

    #[tokio::test]
    async fn spinning_job_is_named_and_does_not_hold_back_its_cluster() {
        for is_essential in [false, true] {
            let cluster = ClusterId::generate();
            let share = Arc::new(FairScheduler::new(1, 1)).new_share(Some(cluster));
            let is_done = Arc::new(AtomicBool::new(false));
            let stop = is_done.clone();
            let spin = move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            };
            let job = async {
                match is_essential {
                    true => share.spawn_essential("spinning", spin).await.unwrap(),
                    false => share.run_job("spinning", || true, spin).await.unwrap(),
                }
            };
            let observe = async {
                let long = watch(cluster, |long| long.cpu_time >= LONG_WORK_CPU_TIME).await;
                share.schedule(async { is_done.store(true, Ordering::Relaxed) }).await;
                long
            };

            let ((), long) = tokio::join!(job, observe);
            assert_eq!((long.work.activity.as_deref(), long.is_essential), (Some("spinning"), is_essential));
            assert!(share.cpu_time() >= LONG_WORK_CPU_TIME && !share.is_restricted());
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn waiting_for_a_disk_is_not_a_stall() {
        let cluster = ClusterId::generate();
        let share = Arc::new(FairScheduler::new(1, 1)).new_share(Some(cluster));
        let (sender, receiver) = std::sync::mpsc::channel::<()>();
        let blocked = tokio::spawn(share.schedule(async move { receiver.recv() }));
        let started = Instant::now();
        let long = watch(cluster, |_| started.elapsed() > LONG_WORK_CPU_TIME * 3).await;
        assert!(long.cpu_time < LONG_WORK_CPU_TIME && !share.is_restricted(), "{long:?}");
        drop(sender);
        blocked.await.unwrap().unwrap_err();
    }
}
