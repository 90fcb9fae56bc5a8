//! Which pods a running Job starts and stops.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use api_machinery::Document;
use api_reconcile::{Backoff, Plan};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::catalog::res;
use crate::controller::Now;
use crate::workloads::pods::{self, BURST, Pod};

use super::tally::{FAILURES, Fate, IGNORED, Retry, Tally};
use super::{FINALIZER, Job, is_tracked};

const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Between a pod's failure and its successor, doubling; as upstream.
const PATIENCE: Backoff = Backoff { first: Duration::from_secs(10), most: Duration::from_secs(600) };

/// When this leader saw pods end: a node's clock has no say in a backoff.
#[derive(Default)]
pub(super) struct Failures {
    /// Of pods that still have the finalizer, so that a round that is repeated adds nothing.
    ended: HashMap<Uuid, Duration>,
    in_a_row: u32,
    last: Duration,
}

impl Failures {
    pub fn observe(&mut self, tally: &Tally<'_>, now: Now) {
        let before = std::mem::take(&mut self.ended);
        for (pod, fate) in tally.tracked.iter().filter(|(_, fate)| *fate != Fate::Open) {
            let known = before.get(&pod.object.header.uid);
            self.ended.insert(pod.object.header.uid, known.copied().unwrap_or(now.mono));
            if known.is_none() {
                self.in_a_row = if *fate == Fate::Succeeded { 0 } else { self.in_a_row.saturating_add(1) };
                self.last = now.mono;
            }
        }
    }

    fn next_try(&self, retry: &Retry<'_>) -> Duration {
        let ended = self.ended.get(&retry.pod.object.header.uid).copied().unwrap_or_default();
        ended + PATIENCE.after(u32::try_from(retry.failures + retry.ignored).unwrap_or(u32::MAX))
    }
}

impl<'a> Job<'a> {
    /// The pods to create, and those of `active` to delete; never both.
    pub(super) fn resize(
        &self,
        tally: &Tally<'a>,
        failures: &Failures,
        mut active: Vec<Pod<'a>>,
        plan: &mut Plan,
    ) -> (Vec<Document>, Vec<Pod<'a>>) {
        let parallelism = self.document.get_i64("spec.parallelism").unwrap_or(1);
        let wanted = match self.completions() {
            _ if self.is_suspended() => 0,
            Some(completions) => parallelism.min(completions - tally.succeeded),
            None if tally.succeeded > 0 => active.len() as i64,
            None => parallelism,
        };
        let (wanted, indexes) = (usize::try_from(wanted).unwrap_or(0), self.indexes());
        active.sort_by_cached_key(|pod| (is_tracked(pod.object), pod.usefulness(0, self.now)));
        let (mut taken, mut running, mut deletes) = (HashSet::new(), 0, Vec::new());
        for pod in active.into_iter().rev() {
            let fits =
                indexes.is_none_or(|end| pod.state.index.is_some_and(|at| at < end && taken.insert(at)));
            if fits && running < wanted {
                running += 1;
            } else if deletes.len() < BURST {
                deletes.push(pod);
            }
        }
        for pod in self.pods.iter().filter(|pod| pod.is_terminating() && self.awaits_termination()) {
            running += 1;
            taken.extend(pod.state.index);
        }
        let missing = wanted.saturating_sub(running).min(pods::burst(self.object));
        let mut is_time = |at: Duration| {
            if at > self.now.mono {
                plan.again(at - self.now.mono);
            }
            at <= self.now.mono
        };
        let next_try = failures.last + PATIENCE.after(failures.in_a_row);
        if !deletes.is_empty() || missing == 0 || (self.limit_per_index().is_none() && !is_time(next_try)) {
            return (Vec::new(), deletes);
        }
        let Some(end) = indexes else { return (vec![self.make_pod(); missing], deletes) };
        let over = tally.completed_indexes.union(&tally.failed_indexes);
        let open = over.gaps(end).filter(|index| !taken.contains(index)).take(missing);
        let due = open
            .filter(|index| tally.retries.get(index).is_none_or(|retry| is_time(failures.next_try(retry))));
        (due.map(|index| self.make_indexed_pod(index, tally.retries.get(&index))).collect(), deletes)
    }

    fn make_pod(&self) -> Document {
        let gvk = &self.world.catalog().get(res::JOBS).gvk;
        let mut pod = pods::from_template(self.document.get("spec.template"), gvk, self.object);
        let others = pod.finalizers().into_iter().filter(|one| *one != FINALIZER);
        let finalizers: Value = others.chain([FINALIZER]).collect();
        pod.set("metadata.finalizers", finalizers);
        pod
    }

    fn make_indexed_pod(&self, index: i64, retry: Option<&Retry<'_>>) -> Document {
        let (mut pod, name, text) = (self.make_pod(), self.document.name(), index.to_string());
        // The API keeps 58 characters of a prefix, and the index has to be among them.
        pod.set("metadata.generateName", format!("{name:.room$}-{index}-", room = 56 - text.len()));
        pod.set("spec.hostname", format!("{name}-{index}"));
        pod.object_mut("metadata.labels").insert(INDEX.to_owned(), json!(text));
        let annotations = pod.object_mut("metadata.annotations");
        annotations.insert(INDEX.to_owned(), json!(text));
        if self.limit_per_index().is_some() {
            annotations
                .insert(FAILURES.to_owned(), json!(retry.map_or(0, |retry| retry.failures).to_string()));
        }
        if let Some(retry) = retry.filter(|retry| retry.ignored > 0) {
            annotations.insert(IGNORED.to_owned(), json!(retry.ignored.to_string()));
        }
        let variable = json!({"name": "JOB_COMPLETION_INDEX",
            "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": format!("metadata.labels['{INDEX}']")}}});
        for list in ["spec.containers", "spec.initContainers"] {
            for container in pod.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
                let mut env = container["env"].as_array().cloned().unwrap_or_default();
                if env.iter().all(|one| one["name"] != variable["name"]) {
                    env.push(variable.clone());
                    container["env"] = Value::Array(env);
                }
            }
        }
        pod
    }
}
