//! The scheduler's main loop. `event_handlers` applies watch events, and `attempt` schedules one pod and
//! handles the results of its writes.

mod attempt;
mod event_handlers;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_kinds::{EmulationVersion, FeatureGate};
use api_reconcile::{EventText, InvolvedObject, PlanLimiter, SCHEDULER_BACKOFF};
use api_scheduling::{PodInfo, SchedulerConfiguration};
use base_clock::SharedClock;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tenant_client::{EventRecorder, SharedApi, lease};
use tokio_util::sync::CancellationToken;

use crate::informers::{InformerSet, WatchedResource};
use crate::queue::{ObjectKey, SchedulingQueue};
use crate::state::SchedulerState;
use crate::writes::WriteOutcome;

/// The component name used in the Lease and in Events.
const SCHEDULER: &str = "kube-scheduler";
/// Maximum concurrent bindings and status writes. This allows 3,000 per second even if a commit takes 80 ms.
const MAX_CONCURRENT_WRITES: usize = 256;
/// The time slice of each phase of a round. They are short because thousands of clusters share the process.
const WATCH_TIME_SLICE: Duration = Duration::from_millis(3);
const SCHEDULING_TIME_SLICE: Duration = Duration::from_millis(5);
const RECORDING_TIME_SLICE: Duration = Duration::from_millis(1);

#[derive(Debug, Clone)]
pub struct SchedulerOptions {
    /// The leader's identity, written to the Lease in `kube-system`.
    pub holder: String,
    /// The version of Kubernetes whose behavior the scheduler has.
    pub version: EmulationVersion,
}

/// The pod scheduler of one cluster. Start it with [`Scheduler::run`].
pub struct Scheduler {
    api: SharedApi,
    clock: SharedClock,
    holder: String,
    version: EmulationVersion,
    configuration: SchedulerConfiguration,
    informers: InformerSet,
    state: SchedulerState,
    queue: SchedulingQueue,
    limiter: PlanLimiter<ObjectKey>,
    writes: FuturesUnordered<BoxFuture<'static, WriteOutcome>>,
    /// Pods with a status write in progress. A binding must wait for it, or a late "unschedulable" condition
    /// would overwrite the result.
    status_writes: HashMap<ObjectKey, PendingStatusWrites>,
    /// Pre-bind steps that wait for volumes or devices, which can take minutes.
    pre_binds: FuturesUnordered<BoxFuture<'static, WriteOutcome>>,
    recorder: EventRecorder,
    lease_write: Option<BoxFuture<'static, ()>>,
    lease_renewed: Option<Duration>,
    decisions: u64,
}

#[derive(Default)]
struct PendingStatusWrites {
    writes: usize,
    /// The pod, if it was popped from the queue while its status was being written.
    deferred: Option<Arc<PodInfo>>,
}

impl Scheduler {
    /// Runs the scheduler until `stop` is canceled. `api` must act as `system:kube-scheduler`. Start it when
    /// this replica becomes the Raft leader, and stop it when leadership is lost.
    pub fn run(
        api: SharedApi,
        clock: SharedClock,
        config: SchedulerOptions,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut scheduler = Scheduler {
                api,
                clock,
                holder: config.holder,
                version: config.version,
                configuration: SchedulerConfiguration::default(),
                informers: InformerSet::default(),
                state: SchedulerState::default(),
                queue: SchedulingQueue::new(SCHEDULER_BACKOFF),
                limiter: PlanLimiter::default(),
                status_writes: HashMap::new(),
                writes: FuturesUnordered::new(),
                pre_binds: FuturesUnordered::new(),
                recorder: EventRecorder::default(),
                lease_write: None,
                lease_renewed: None,
                decisions: 0,
            };
            scheduler.state.cluster.storage.scores_capacity =
                config.version.has(FeatureGate::StorageCapacityScoring);
            base_fair_cpu::batch_each_poll(scheduler.serve(&stop)).await;
        })
    }

    async fn serve(&mut self, stop: &CancellationToken) {
        for source in [
            WatchedResource::Configuration,
            WatchedResource::Nodes,
            WatchedResource::Namespaces,
            WatchedResource::Pods,
        ] {
            self.informers.ensure_started(&self.api, source);
        }
        self.renew_lease();

        loop {
            self.run_round().await;
            // Under load a branch below is always ready, so the loop would never yield otherwise.
            tokio::task::yield_now().await;

            let now = self.clock.monotonic();
            let wake_at = if self.queue.has_ready() { Some(now) } else { self.queue.next_due_time() };
            let wake_at = wake_at.filter(|_| self.may_schedule());
            let sleep = async {
                match wake_at {
                    Some(deadline) if deadline <= now => {}
                    Some(deadline) => tokio::time::sleep(deadline - now).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = wait_for(&mut self.lease_write), if self.lease_write.is_some() => self.lease_write = None,
                Some((source, event)) = self.informers.next() => self.handle_informer_event(source, event).await,
                Some(outcome) = self.writes.next(), if !self.writes.is_empty() => self.handle_write_outcome(outcome),
                Some(outcome) = self.pre_binds.next(), if !self.pre_binds.is_empty() => self.handle_write_outcome(outcome),
                () = self.recorder.next(), if !self.recorder.is_idle() => {}
                () = sleep => {}
            }
        }
    }

    /// Does a slice of each kind of ready work, so that none starves another.
    ///
    /// The slices are limited by time. Tokio's budget of 128 operations is bypassed, because it would hide
    /// results that are ready.
    async fn run_round(&mut self) {
        let until = self.clock.monotonic() + WATCH_TIME_SLICE;
        while self.clock.monotonic() < until
            && let Some(Some((source, event))) = poll_once(self.informers.next())
        {
            self.handle_informer_event(source, event).await;
        }
        let until = self.clock.monotonic() + SCHEDULING_TIME_SLICE;
        loop {
            // The API server is in this process, so the first poll here does most of a write's work.
            let outcome = poll_once(self.writes.next()).flatten();
            match outcome.or_else(|| poll_once(self.pre_binds.next()).flatten()) {
                Some(outcome) => self.handle_write_outcome(outcome),
                None if self.schedule_next().await => {}
                None => break,
            }
            if self.clock.monotonic() >= until {
                break;
            }
        }
        let until = self.clock.monotonic() + RECORDING_TIME_SLICE;
        while poll_once(self.recorder.next()).is_some() && self.clock.monotonic() < until {}
    }

    /// Records an Event with the pod's profile name as its source.
    fn record(&mut self, regarding: InvolvedObject, profile: &str, text: EventText) {
        let now = (self.clock.now(), self.clock.monotonic());
        self.recorder.record(&self.api, profile, regarding, text, now);
    }

    fn renew_lease(&mut self) {
        let now = self.clock.monotonic();
        let due = self
            .lease_renewed
            .is_none_or(|renewed_at| now.saturating_sub(renewed_at) >= lease::RENEW_INTERVAL);
        if due && self.lease_write.is_none() {
            let is_first_renewal = self.lease_renewed.is_none();
            self.lease_renewed = Some(now);
            let api = self.api.clone();
            let holder = self.holder.clone();
            let wall = self.clock.now();
            self.lease_write = Some(lease::renew(api, SCHEDULER, holder, wall, is_first_renewal).boxed());
        }
    }
}

fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    tokio::task::unconstrained(future).now_or_never()
}

async fn wait_for(write: &mut Option<BoxFuture<'static, ()>>) {
    match write {
        Some(write) => write.await,
        None => std::future::pending().await,
    }
}
