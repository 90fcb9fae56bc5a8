//! Jobs: blocking work of a cluster, on a thread of its own but under the cluster's share.
//!
//! A job is divided into time slices by its calls to [`pace`]. Like a poll, each slice waits for its cluster's turn, is
//! charged to the cluster and is seen by the watchdog. There are two kinds:
//!
//! - An ordinary job ([`TenantShare::run_job`]) computes with a CPU permit, and can be stopped between slices.
//! - An essential job ([`TenantShare::spawn_essential`]) keeps data safe, and is never stopped. It gives its permit
//!   back at once, so a slow disk cannot hold up other clusters.
//!
//! No job waits for its turn longer than [`MAX_TURN_WAIT`]. A job that holds a lock can therefore cause no deadlock.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::watchdog::{SlicePermit, TimeSlice, own_cpu_time, with_slice};
use crate::{QueuePosition, SliceGuard, TenantShare};

/// Time after which [`pace`] ends a slice. Each new slice may cost two thread wake-ups.
const SLICE_DURATION: Duration = Duration::from_millis(2);

/// Time after which a job runs its next slice although its turn has not come. On an overloaded machine, a job therefore
/// keeps about 2 % of a CPU.
const MAX_TURN_WAIT: Duration = Duration::from_millis(100);

thread_local! {
    static JOB: RefCell<Option<RunningJob>> = const { RefCell::new(None) };
}

/// The reason why a job has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobError {
    /// The job's check of its memory failed.
    OverBudget,
    /// The job was canceled or has panicked.
    Interrupted,
}

struct RunningJob {
    share: TenantShare,
    activity: Arc<str>,
    /// `None` for an essential job.
    limits: Option<JobLimits>,
    /// False for an essential job, and inside [`without_permit`].
    needs_permit: bool,
    slice_started: Instant,
    /// The thread's CPU time at the start of a slice that needs no permit.
    first_cpu_time: Option<Duration>,
}

struct JobLimits {
    is_canceled: Arc<AtomicBool>,
    has_room: Box<dyn Fn() -> bool + Send>,
}

struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl TenantShare {
    /// Runs `work` as an ordinary job. `activity` names it as in [`crate::describe`].
    ///
    /// Once this future is dropped or `has_room` returns false, the next [`pace`] in `work` unwinds the job's stack.
    /// `work` must therefore leave nothing half changed across such a call.
    ///
    /// # Errors
    /// `OverBudget` if `has_room` returned false, and `Interrupted` if `work` panicked.
    pub async fn run_job<T: Send + 'static>(
        &self,
        activity: &str,
        has_room: impl Fn() -> bool + Send + 'static,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JobError> {
        let cancel = CancelOnDrop(Arc::default());
        let limits = JobLimits { is_canceled: cancel.0.clone(), has_room: Box::new(has_room) };
        let job = RunningJob::new(self, activity, Some(limits));

        #[expect(clippy::disallowed_methods, reason = "the thread enters the share")]
        let thread = tokio::task::spawn_blocking(move || job.run(work));
        let outcome = thread.await.map_err(|_| JobError::Interrupted)?;
        outcome.map_err(|payload| payload.downcast_ref().copied().unwrap_or(JobError::Interrupted))
    }

    /// Starts `work` as an essential job, which is charged and slowed, but never refused or stopped. It may wait for a
    /// disk or a network anywhere. Use it only for work whose cost is proportional to the bytes that it moves.
    #[expect(clippy::disallowed_methods, reason = "the thread enters the share")]
    pub fn spawn_essential<T: Send + 'static>(
        &self,
        activity: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let job = RunningJob::new(self, activity, None);
        tokio::task::spawn_blocking(move || job.run(work).unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// Runs essential work at once on this thread, and charges its duration. The cluster's later polls and jobs wait
    /// for that much longer. `work` must not wait for I/O, and chooses its memory account itself.
    pub fn charge<T>(&self, work: impl FnOnce() -> T) -> T {
        // An enclosing slice is charged already.
        if with_slice(|slice| slice.is_some()) {
            return work();
        }

        let essential = TimeSlice::for_job(self.clone(), SlicePermit::Essential, None);
        let _guard = SliceGuard { outer: with_slice(|slice| slice.replace(essential)) };
        work()
    }

    /// Blocks until the share is granted a permit. Returns false if that takes longer than [`MAX_TURN_WAIT`].
    fn wait_for_permit(&self, position: QueuePosition) -> bool {
        let Some(waiter) = self.acquire_at(position) else { return true };
        waiter.waker.register(&Waker::from(Arc::new(ThreadWaker(std::thread::current()))));

        let deadline = Instant::now() + MAX_TURN_WAIT;
        while !waiter.granted.load(Ordering::Acquire) {
            let Some(remaining) = deadline.checked_duration_since(Instant::now()) else {
                self.abandon(&waiter);
                return false;
            };
            std::thread::park_timeout(remaining);
        }
        true
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Lets other clusters run if this thread's job has used up its slice. Call it in every long loop, outside of locks
/// that requests need. An ordinary job can end here. Outside a job it does nothing.
pub fn pace() {
    with_job(|job| {
        if job.slice_started.elapsed() >= SLICE_DURATION {
            job.next_slice();
        }
    });
}

/// Runs a step of a job without a CPU permit, and then calls [`pace`]. Use it for I/O, and for a step that only moves
/// stored bytes and cannot be divided. The step is still charged, but the watchdog does not take it for a stall.
pub fn without_permit<T>(step: impl FnOnce() -> T) -> T {
    let mut had_permit = false;
    with_job(|job| {
        had_permit = std::mem::take(&mut job.needs_permit);
        if had_permit {
            job.end_slice();
            job.begin_slice(SlicePermit::Essential);
        }
    });

    let output = step();
    if had_permit {
        with_job(|job| {
            job.needs_permit = true;
            job.next_slice();
        });
    } else {
        pace();
    }
    output
}

fn with_job(access: impl FnOnce(&mut RunningJob)) {
    JOB.with_borrow_mut(|job| {
        if let Some(job) = job {
            access(job);
        }
    });
}

impl RunningJob {
    fn new(share: &TenantShare, activity: &str, limits: Option<JobLimits>) -> RunningJob {
        RunningJob {
            share: share.clone(),
            activity: activity.into(),
            needs_permit: limits.is_some(),
            limits,
            slice_started: Instant::now(),
            first_cpu_time: None,
        }
    }

    /// Runs `work` on this thread. The error is the payload of a panic, or a [`JobError`].
    fn run<T>(self, work: impl FnOnce() -> T) -> std::thread::Result<T> {
        let memory = self.share.memory().clone();
        JOB.set(Some(self));
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            with_job(RunningJob::next_slice);
            memory.run(work)
        }));

        if let Some(mut job) = JOB.take() {
            job.end_slice();
        }
        outcome
    }

    /// Ends the current slice, if there is one, and begins the next one when it is the cluster's turn.
    fn next_slice(&mut self) {
        self.end_slice();

        // Unlike a panic, this runs no hook and prints nothing.
        match &self.limits {
            Some(limits) if limits.is_canceled.load(Ordering::Relaxed) => {
                resume_unwind(Box::new(JobError::Interrupted))
            }
            Some(limits) if !(limits.has_room)() => resume_unwind(Box::new(JobError::OverBudget)),
            _ => {}
        }

        // A flood of the cluster's own requests must not delay the backup of what they write.
        let position = if self.limits.is_some() { QueuePosition::Back } else { QueuePosition::Front };
        let permit = match (self.share.wait_for_permit(position), self.needs_permit) {
            (true, true) => SlicePermit::Held,
            (false, true) => SlicePermit::Released,
            (true, false) => {
                self.share.release(SlicePermit::Held, Duration::ZERO);
                SlicePermit::Essential
            }
            (false, false) => SlicePermit::Essential,
        };
        self.begin_slice(permit);
    }

    fn begin_slice(&mut self, permit: SlicePermit) {
        self.first_cpu_time = if self.needs_permit { None } else { own_cpu_time() };
        let next = TimeSlice::for_job(self.share.clone(), permit, Some(self.activity.clone()));
        self.slice_started = next.started;
        with_slice(|slice| *slice = Some(next));
    }

    fn end_slice(&mut self) {
        let Some(slice) = with_slice(Option::take) else { return };

        // A slice without a permit may have waited for I/O. The kernel counts in steps of 10 ms, so the charge is
        // right only on average.
        let cpu_time = self.first_cpu_time.and_then(|first| own_cpu_time()?.checked_sub(first));
        self.share.release(slice.permit, cpu_time.unwrap_or_else(|| slice.started.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;

    use super::*;
    use crate::{FairScheduler, MAX_DEBT_NANOSECONDS};

    fn one_cpu() -> Arc<FairScheduler> {
        Arc::new(FairScheduler::new(1, 1))
    }

    fn compute_forever() {
        loop {
            pace();
        }
    }

    #[tokio::test]
    async fn endless_job_lets_others_run_and_stops_when_it_is_dropped() {
        let scheduler = one_cpu();
        let share = scheduler.new_share(None);
        let (start, started) = oneshot::channel();
        let (running, stopped) = oneshot::channel::<()>();
        let work = move || {
            let _running = running;
            start.send(()).unwrap();
            compute_forever();
        };
        let neighbor = async {
            started.await.unwrap();
            scheduler.new_share(None).schedule(async {}).await;
        };

        tokio::select! {
            outcome = share.run_job("computing", || true, work) => panic!("{outcome:?}"),
            () = neighbor => {}
        }
        stopped.await.unwrap_err();
        assert!(share.cpu_time() >= SLICE_DURATION);
        assert_eq!(scheduler.state.lock().running, 0);
    }

    #[tokio::test]
    async fn job_stops_when_it_runs_out_of_room_or_panics() {
        let scheduler = one_cpu();
        let share = scheduler.new_share(None);
        let checked_share = share.clone();
        let has_room = move || checked_share.cpu_time().is_zero();
        assert_eq!(share.run_job("growing", has_room, compute_forever).await, Err(JobError::OverBudget));

        let fail = || assert!(TenantShare::current().is_none(), "intentional panic inside the share");
        assert_eq!(share.run_job("failing", || true, fail).await, Err(JobError::Interrupted));
        assert_eq!(scheduler.state.lock().running, 0);
    }

    #[tokio::test]
    async fn waiting_job_holds_no_permit_and_is_not_charged_for_the_wait() {
        const WAIT: Duration = Duration::from_millis(300);
        let scheduler = one_cpu();
        let share = scheduler.new_share(None);
        let observed = scheduler.clone();
        let wait = move || {
            let (_sender, receiver) = mpsc::channel::<()>();
            receiver.recv_timeout(WAIT).unwrap_err();
            observed.state.lock().running
        };

        assert_eq!(share.spawn_essential("waiting", wait.clone()).await.unwrap(), 0);
        assert!(share.cpu_time() < WAIT);
        assert_eq!(share.run_job("waiting", || true, || without_permit(wait)).await, Ok(0));
    }

    #[tokio::test]
    async fn essential_job_waits_for_its_turn_but_not_forever() {
        let scheduler = one_cpu();
        let holder = scheduler.new_share(None);
        assert!(holder.acquire().is_none(), "the only permit is taken");
        let share = scheduler.new_share(None);
        share.memory().set_limit_bytes(0);

        let started = Instant::now();
        assert_eq!(share.spawn_essential("saving", || 7).await.unwrap(), 7);
        assert!(started.elapsed() >= MAX_TURN_WAIT);
        assert_eq!(share.charge(|| 8), 8);
    }

    #[test]
    fn essential_work_delays_its_cluster_by_a_bounded_time() {
        let share = one_cpu().new_share(None);
        share.release(SlicePermit::Essential, Duration::from_secs(3600));
        assert_eq!(share.cpu_time(), Duration::from_secs(3600));
        assert_eq!(share.account.vruntime.load(Ordering::Relaxed), MAX_DEBT_NANOSECONDS);
    }
}
