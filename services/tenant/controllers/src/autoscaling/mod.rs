//! The HorizontalPodAutoscaler (`autoscaling/v2`).
//!
//! Every 15 seconds an autoscaler is evaluated: its target's scale is read, then each metric, then the scale is
//! written if it has to change. Each request is one plan, and what lies between two is a `Step` (`evaluation`).
//! `metrics` knows the three metrics APIs, `replicas` turns a metric into a number of replicas, and `behavior` damps
//! that by what was recommended and done before.
//!
//! Source: "Horizontal Pod Autoscaling" in the Kubernetes documentation; KEP-853 (behavior), KEP-1610 (container
//! metrics), KEP-4951 (tolerance). Not here: scaling to zero, which is alpha.

mod behavior;
mod evaluation;
mod metrics;
mod replicas;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{LabelSelector, Status};
use api_reconcile::Plan;
use base_clock::Timestamp;

use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, News, Now};
use crate::draft::Draft;
use crate::world::World;
use behavior::History;
use evaluation::{Evaluation, Step};

/// What the API answered to a request.
type Answer = Result<Arc<[u8]>, Box<Status>>;

#[derive(Default)]
pub struct Autoscalers {
    all: BTreeMap<Key, Autoscaler>,
}

/// What is remembered of one. As upstream, a new leader begins anew, and so does not scale down for one window.
#[derive(Default)]
struct Autoscaler {
    step: Step,
    /// To the step's request; `None` for a write that went well.
    answer: Option<Answer>,
    /// When the next evaluation begins.
    due: Duration,
    /// The spec has changed since the last evaluation began.
    is_edited: bool,
    /// Of writes to the scale, in this period.
    conflicts: u8,
    /// Of the target's pods, as last read.
    selector: Option<LabelSelector>,
    history: History,
    scaled_at: Option<Timestamp>,
}

impl Controller for Autoscalers {
    fn name(&self) -> &'static str {
        "horizontal-pod-autoscaler"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::AUTOSCALERS, res::PODS, res::DEFINITIONS, res::API_SERVICES]
    }
    /// Without nodes there are no metrics, and nothing to stay awake for.
    fn timers(&self, world: &World, _now: Now) -> Timers {
        if world.count(res::NODES) == 0 { Timers::Heartbeats } else { Timers::InMemory }
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if change.of != res::AUTOSCALERS {
            return;
        }
        let key = Key::of(change.of, change.object);
        match (change.old, self.all.get_mut(&key)) {
            (Some(old), Some(known)) if old.header.uid == change.object.header.uid => {
                known.is_edited |= old.field("spec") != change.object.field("spec");
            }
            _ => drop(self.all.remove(&key)),
        }
        wake(key);
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let mut state = self.all.remove(key).unwrap_or_default();
        let Some(object) = Draft::at(world, key) else { return Plan::nothing() };
        let plan = Evaluation::new(world, object, &mut state, &self.all, now).advance();
        self.all.insert(key.clone(), state);
        plan
    }

    fn learn(&mut self, key: &Key, news: &News) {
        if let (Some(state), News::Read { answer, .. }) = (self.all.get_mut(key), news) {
            state.answer = Some(answer.clone());
        }
    }

    fn failed(&mut self, key: &Key, status: &Status) {
        if let Some(state) = self.all.get_mut(key) {
            state.answer = Some(Err(Box::new(status.clone())));
        }
    }
}
