//! The loop: `intake` takes in what is watched, `attempt` decides about one pod and follows its writes.

mod attempt;
mod intake;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_placement::{Configuration, PodInfo};
use api_reconcile::{Backoff, EventText, Regarding};
use base_clock::SharedClock;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tenant_client::{Recorder, SharedApi, lease};
use tokio_util::sync::CancellationToken;

use crate::sources::{Of, Sources};
use crate::state::State;
use crate::waiting::{Key, Waiting};
use crate::writes::Written;

/// The name its Lease and Events carry.
const SCHEDULER: &str = "kube-scheduler";
/// Bindings and status writes under way at a time: 3,000 a second even if a commit takes 80 ms.
const WRITES_AT_ONCE: usize = 256;
/// How long each part of a round may go on before others get their turn: thousands of clusters share the process.
const TAKING_IN: Duration = Duration::from_millis(3);
const DECIDING: Duration = Duration::from_millis(5);
const RECORDING: Duration = Duration::from_millis(1);

#[derive(Debug, Clone)]
pub struct Config {
    /// Who leads, for the Lease in kube-system.
    pub holder: String,
}

pub struct Scheduler {
    api: SharedApi,
    clock: SharedClock,
    holder: String,
    configuration: Configuration,
    sources: Sources,
    state: State,
    waiting: Waiting,
    writes: FuturesUnordered<BoxFuture<'static, Written>>,
    /// Pods whose status is being written. No binding may overtake that, or "unschedulable" would be the last word.
    telling: HashMap<Key, Telling>,
    /// Pods that wait for their volumes or devices, which may take minutes.
    preparing: FuturesUnordered<BoxFuture<'static, Written>>,
    recorder: Recorder,
    lease_write: Option<BoxFuture<'static, ()>>,
    lease_renewed: Option<Duration>,
    decisions: u64,
}

#[derive(Default)]
struct Telling {
    writes: usize,
    /// The pod, if its turn came meanwhile.
    deferred: Option<Arc<PodInfo>>,
}

impl Scheduler {
    /// Runs until `stop`, as `system:kube-scheduler`, whose access `api` is. Start it with leadership, stop it
    /// with its loss.
    pub async fn run(api: SharedApi, clock: SharedClock, config: Config, stop: CancellationToken) {
        let mut scheduler = Scheduler {
            api,
            clock,
            holder: config.holder,
            configuration: Configuration::default(),
            sources: Sources::default(),
            state: State::default(),
            waiting: Waiting::new(Backoff::SCHEDULER),
            telling: HashMap::new(),
            writes: FuturesUnordered::new(),
            preparing: FuturesUnordered::new(),
            recorder: Recorder::default(),
            lease_write: None,
            lease_renewed: None,
            decisions: 0,
        };
        scheduler.serve(&stop).await;
    }

    async fn serve(&mut self, stop: &CancellationToken) {
        for of in [Of::Configuration, Of::Nodes, Of::Namespaces, Of::Pods] {
            self.sources.want(&self.api, of);
        }
        self.renew_lease();
        loop {
            self.round().await;
            // Something is always ready under load, so that nothing below would ever give way.
            tokio::task::yield_now().await;
            let now = self.clock.monotonic();
            let wake_at = if self.waiting.has_ready() { Some(now) } else { self.waiting.next_at() };
            let wake_at = wake_at.filter(|_| self.may_decide());
            let sleep = async {
                match wake_at {
                    Some(at) if at <= now => {}
                    Some(at) => tokio::time::sleep(at - now).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = wait_for(&mut self.lease_write), if self.lease_write.is_some() => self.lease_write = None,
                Some((of, signal)) = self.sources.next() => self.take_in(of, signal).await,
                Some(written) = self.writes.next(), if !self.writes.is_empty() => self.written(written),
                Some(written) = self.preparing.next(), if !self.preparing.is_empty() => self.written(written),
                () = self.recorder.next(), if !self.recorder.is_idle() => {}
                () = sleep => {}
            }
        }
    }

    /// Some of everything that can be done at once, so that no kind of work starves another.
    ///
    /// Time bounds it, not Tokio's budget of 128 operations, which would hide answers that are there.
    async fn round(&mut self) {
        let until = self.clock.monotonic() + TAKING_IN;
        while self.clock.monotonic() < until
            && let Some(Some((of, signal))) = at_once(self.sources.next())
        {
            self.take_in(of, signal).await;
        }
        let until = self.clock.monotonic() + DECIDING;
        loop {
            // The API server is in this process: most of a write's work is done by its first poll, here.
            let written = at_once(self.writes.next()).flatten();
            match written.or_else(|| at_once(self.preparing.next()).flatten()) {
                Some(written) => self.written(written),
                None if self.decide_next().await => {}
                None => break,
            }
            if self.clock.monotonic() >= until {
                break;
            }
        }
        let until = self.clock.monotonic() + RECORDING;
        while at_once(self.recorder.next()).is_some() && self.clock.monotonic() < until {}
    }

    /// As the profile that the pod asked for.
    fn record(&mut self, regarding: Regarding, profile: &str, text: EventText) {
        let now = (self.clock.now(), self.clock.monotonic());
        self.recorder.record(&self.api, profile, regarding, text, now);
    }

    fn renew_lease(&mut self) {
        let now = self.clock.monotonic();
        let due = self.lease_renewed.is_none_or(|at| now.saturating_sub(at) >= lease::RENEW);
        if due && self.lease_write.is_none() {
            let first = self.lease_renewed.is_none();
            self.lease_renewed = Some(now);
            let (api, holder, wall) = (self.api.clone(), self.holder.clone(), self.clock.now());
            self.lease_write = Some(lease::renew(api, SCHEDULER, holder, wall, first).boxed());
        }
    }
}

fn at_once<F: Future>(future: F) -> Option<F::Output> {
    tokio::task::unconstrained(future).now_or_never()
}

async fn wait_for(write: &mut Option<BoxFuture<'static, ()>>) {
    match write {
        Some(write) => write.await,
        None => std::future::pending().await,
    }
}
