//! Runs a future as the work of one party.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::Party;
use crate::cpu::cpu_share;
use crate::metrics::{CPU_TIME, CPU_WAIT};

/// A poll that takes longer is logged. No ordinary request computes for a tenth of this.
const LONG_POLL: Duration = Duration::from_secs(2);

tokio::task_local! {
    static JOB: Job;
}

/// A connection, a request or a delivery. Its party can change, because a caller is known only after some work.
/// Clones refer to the same job.
#[derive(Debug, Clone)]
pub struct Job(Arc<JobState>);

#[derive(Debug)]
struct JobState {
    party: Mutex<Party>,
    /// The party that pays for the polls. It follows `party` between two polls.
    scheduled_party: Mutex<Party>,
    /// The number of [`SharedResourceGuard`]s.
    shared_resources: AtomicUsize,
}

/// Marks a job as the holder of something for which other shares may wait, such as a transaction.
///
/// The job's polls are then still charged, but do not wait for the CPU, and its queries do not wait for its share of
/// the connections. Otherwise a share that has overloaded itself would delay all others.
#[derive(Debug)]
pub struct SharedResourceGuard(Job);

impl Job {
    pub fn new(party: Party) -> Job {
        Job(Arc::new(JobState {
            party: Mutex::new(party),
            scheduled_party: Mutex::new(party),
            shared_resources: AtomicUsize::new(0),
        }))
    }

    /// Returns the job that is being polled.
    pub fn current() -> Option<Job> {
        JOB.try_with(Job::clone).ok()
    }

    pub fn party(&self) -> Party {
        *self.0.party.lock()
    }

    /// Changes the party from the job's next poll on. The job itself calls [`switch_to`] instead.
    pub fn set_party(&self, party: Party) {
        *self.0.party.lock() = party;
    }

    pub fn hold_shared_resource(&self) -> SharedResourceGuard {
        self.0.shared_resources.fetch_add(1, Ordering::SeqCst);
        SharedResourceGuard(self.clone())
    }

    pub fn holds_shared_resource(&self) -> bool {
        self.0.shared_resources.load(Ordering::SeqCst) > 0
    }

    /// Runs `work` as this job. Tasks that it spawns need [`inherit`].
    ///
    /// Jobs must not be nested, and the result must be polled whenever it is woken. Otherwise it would hold a CPU
    /// permit without using it.
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let job = self.clone();
        let mut work = Box::pin(work);
        JOB.scope(self.clone(), async move {
            loop {
                if let Some(output) = job.run_until_switch(work.as_mut()).await {
                    return output;
                }
            }
        })
    }

    /// Polls `work` under the present party's share. Returns `None` when the party has changed.
    async fn run_until_switch<F: Future>(&self, mut work: Pin<&mut F>) -> Option<F::Output> {
        let party = self.party();
        *self.0.scheduled_party.lock() = party;
        let Some(share) = cpu_share(party) else {
            return poll_fn(|context| match self.party() == party {
                true => work.as_mut().poll(context).map(Some),
                false => Poll::Ready(None),
            })
            .await;
        };

        let runnable_since = Mutex::new(None::<Instant>);
        let mut scheduled = share.schedule(poll_fn(|context| {
            let started = Instant::now();
            let waited = started - runnable_since.lock().take().unwrap_or(started);
            let poll = work.as_mut().poll(context);
            record_poll(party, waited, started.elapsed());
            poll.map(Some)
        }));

        poll_fn(|context| {
            if self.party() != party {
                return Poll::Ready(None);
            }
            runnable_since.lock().get_or_insert_with(Instant::now);
            match self.holds_shared_resource() {
                true => scheduled.poll_without_permit(context),
                false => Pin::new(&mut scheduled).poll(context),
            }
        })
        .await
    }
}

impl Drop for SharedResourceGuard {
    fn drop(&mut self) {
        self.0.0.shared_resources.fetch_sub(1, Ordering::SeqCst);
    }
}

fn record_poll(party: Party, waited: Duration, duration: Duration) {
    CPU_WAIT.add(party, waited);
    CPU_TIME.add(party, duration);
    if duration >= LONG_POLL {
        let organization = match party {
            Party::Organization(id) | Party::SignUp(id) => Some(tracing::field::display(id)),
            Party::System | Party::Account(_) | Party::Anonymous(_) => None,
        };
        tracing::warn!(organization, ?party, ?duration, "a job used the CPU without yielding");
    }
}

/// Continues the running job as the work of `party`. Outside a job, it does nothing.
pub async fn switch_to(party: Party) {
    let Some(job) = Job::current() else { return };
    job.set_party(party);

    // One yield is not enough, because hyper may poll a request twice in one poll of its connection.
    let has_switched = || *job.0.scheduled_party.lock() == job.party();
    while !has_switched() {
        tokio::task::yield_now().await;
    }
}

/// Returns `work` as a new job of the running job's party, in its span and trace. Use it for a task that a job spawns.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> + use<F> {
    Job::new(Party::current()).run(base_telemetry::inherit(work))
}

/// Like [`inherit`], for a task that lasts as long as a stream. It leaves the trace, which would grow without limit.
pub fn inherit_untraced<F: Future>(work: F) -> impl Future<Output = F::Output> + use<F> {
    Job::new(Party::current()).run(tracing::Instrument::instrument(work, base_telemetry::current_span()))
}

/// Call this before waiting for a lock that all shares use. See [`SharedResourceGuard`].
pub fn hold_shared_resource() -> Option<SharedResourceGuard> {
    Job::current().map(|job| job.hold_shared_resource())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use base_fair_cpu::TenantShare;
    use base_ids::{OrgId, UserId};
    use futures::{FutureExt, poll};

    use super::*;

    /// Returns the CPU time that the running job's share has used.
    fn share_cpu_time() -> Option<Duration> {
        TenantShare::current().map(|share| share.cpu_time())
    }

    #[tokio::test]
    async fn strangers_pay_from_one_share() {
        let cost = Duration::from_millis(5);
        let stranger = Party::SignUp(OrgId::generate());
        let spend = async move {
            assert_eq!(share_cpu_time(), None, "the system is not scheduled");
            switch_to(stranger).await;
            tokio::spawn(inherit(crate::compute(move || std::thread::sleep(cost)))).await.unwrap();
        };
        Job::new(Party::System).run(spend).await;

        for (party, has_paid) in [
            (Party::SignUp(OrgId::generate()), true),
            (Party::Account(UserId::generate()), true),
            (Party::Organization(OrgId::generate()), false),
            (Party::anonymous([192, 0, 2, 1].into()), false),
        ] {
            let used = Job::new(party).run(async { share_cpu_time() }).await.unwrap();
            assert_eq!(used >= cost, has_paid, "{party:?}");
        }
    }

    #[tokio::test]
    async fn the_holder_of_a_shared_resource_does_not_wait_for_the_cpu() {
        let party = Party::Organization(OrgId::generate());
        let share = cpu_share(party).unwrap();
        let job = Job::new(party);
        let mut waiting = pin!(job.run(async {}));

        // Each nested poll takes a permit, until none is left.
        fn with_all_permits(innermost: &mut dyn FnMut()) {
            if TenantShare::new().schedule(async { with_all_permits(innermost) }).now_or_never().is_none() {
                innermost();
            }
        }
        with_all_permits(&mut || {
            assert!(waiting.as_mut().now_or_never().is_none());
            let _transaction = job.hold_shared_resource();
            assert!(waiting.as_mut().now_or_never().is_some());
        });

        assert!(share.cpu_time() > Duration::ZERO, "the poll is charged");
        assert!(poll!(pin!(job.run(async {}))).is_ready());
    }
}
