//! What the pods of a Job add up to, and how that gets into its status.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::{Value, json};

use crate::convert::{set_count, set_unless_empty};
use crate::workloads::pods::{BURST, Phase, Pod};

use super::failure_policy::{Verdict, verdict};
use super::indexes::Indexes;
use super::outcome::Outcome;
use super::{Job, is_tracked};

/// How many pods of its index failed before this one: those that counted, and those that a policy ignored.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub(super) const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// The status so far, together with the pods that have ended since.
pub(super) struct Tally<'a> {
    pub succeeded: i64,
    pub failed: i64,
    pub completed_indexes: Indexes,
    pub failed_indexes: Indexes,
    /// Why the pod failure policy fails the Job.
    pub fatal: Option<String>,
    /// Indexes to be tried again under a limit per index. Their last pod keeps its finalizer until it has a
    /// successor, since its annotations are the only record of the tries.
    pub retries: BTreeMap<i64, Retry<'a>>,
    /// Every pod that has the finalizer.
    pub tracked: Vec<(Pod<'a>, Fate)>,
    ledgers: [Ledger; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Open,
    Succeeded,
    Failed,
    /// It ended, and counts as neither.
    Ignored,
}

/// The numbers include the pod's own failure.
pub(super) struct Retry<'a> {
    pub pod: Pod<'a>,
    pub failures: i64,
    pub ignored: i64,
}

/// `status.succeeded` or `status.failed`, with its list in `uncountedTerminatedPods`.
#[derive(Clone)]
struct Ledger {
    field: &'static str,
    count: i64,
    uncounted: BTreeSet<String>,
}

impl Ledger {
    /// A pod that was written down and has lost its finalizer since counts now.
    fn read(job: &Job<'_>, field: &'static str, tracked: &HashSet<String>) -> Ledger {
        let listed = job.document.get_array(&format!("status.uncountedTerminatedPods.{field}"));
        let uncounted: BTreeSet<String> =
            listed.iter().filter_map(|uid| tracked.get(uid.as_str()?).cloned()).collect();
        let count = job.document.get_i64(&format!("status.{field}")).unwrap_or(0);
        Ledger { field, count: count + (listed.len() - uncounted.len()) as i64, uncounted }
    }
}

impl<'a> Tally<'a> {
    pub fn of(job: &Job<'a>) -> Tally<'a> {
        let tracked = || job.pods.iter().filter(|pod| is_tracked(pod.object));
        let uids = tracked().map(|pod| pod.object.header.uid.to_string()).collect();
        let ledgers = ["succeeded", "failed"].map(|field| Ledger::read(job, field, &uids));
        let indexes =
            |path| Indexes::parse(job.document.get_str(path).unwrap_or_default(), job.indexes().unwrap_or(0));
        let mut tally = Tally {
            succeeded: ledgers[0].count,
            failed: ledgers[1].count,
            completed_indexes: indexes("status.completedIndexes"),
            failed_indexes: indexes("status.failedIndexes"),
            fatal: None,
            retries: BTreeMap::new(),
            tracked: Vec::new(),
            ledgers,
        };
        for &pod in tracked() {
            let fate = tally.add(job, pod);
            tally.succeeded += i64::from(fate == Fate::Succeeded);
            tally.failed += i64::from(fate == Fate::Failed);
            tally.tracked.push((pod, fate));
        }
        if job.indexes().is_some() {
            // An index may be done twice by a race; it is one completion.
            tally.succeeded = tally.completed_indexes.len();
        }
        for index in job.pods.iter().filter(|pod| pod.is_active()).filter_map(|pod| pod.state.index) {
            tally.retries.remove(&index);
        }
        tally
            .retries
            .retain(|at, _| !tally.completed_indexes.contains(*at) && !tally.failed_indexes.contains(*at));
        tally
    }

    fn add(&mut self, job: &Job<'a>, pod: Pod<'a>) -> Fate {
        // What was written down stands, whatever has become of the pod since.
        if self.ledgers[1].uncounted.contains(&pod.object.header.uid.to_string()) {
            return Fate::Failed;
        }
        if pod.is_active() || (pod.is_terminating() && job.awaits_termination()) {
            return Fate::Open;
        }
        let index = pod.state.index.filter(|index| Some(*index) < job.indexes());
        if index.is_none() && job.indexes().is_some() {
            return Fate::Ignored;
        }
        if pod.state.phase == Phase::Succeeded {
            if let Some(index) = index.filter(|index| !self.failed_indexes.contains(*index)) {
                self.completed_indexes.insert(index);
            }
            return Fate::Succeeded;
        }
        let verdict = job.document.get("spec.podFailurePolicy").map_or(Verdict::Count, |policy| {
            let name = format!("{}/{}", job.document.namespace(), pod.object.header.name);
            verdict(policy, &name, &pod.object.field("status").unwrap_or_default())
        });
        let counts = verdict != Verdict::Ignore;
        let index = index.filter(|index| !self.completed_indexes.contains(*index));
        if let (Some(index), Some(limit)) = (index, job.limit_per_index()) {
            let annotations = pod.object.field("metadata.annotations").unwrap_or_default();
            let number = |name: &str| annotations[name].as_str().and_then(|text| text.parse::<u32>().ok());
            let failures = number(FAILURES).map_or(0, i64::from) + i64::from(counts);
            let ignored = number(IGNORED).map_or(0, i64::from) + i64::from(!counts);
            if failures > limit || verdict == Verdict::FailIndex {
                self.failed_indexes.insert(index);
            } else if self
                .retries
                .get(&index)
                .is_none_or(|known| known.failures + known.ignored < failures + ignored)
            {
                self.retries.insert(index, Retry { pod, failures, ignored });
            }
        }
        if let Verdict::FailJob { message } = verdict {
            self.fatal.get_or_insert(message);
        }
        if counts { Fate::Failed } else { Fate::Ignored }
    }

    /// Writes the counts into `status`. Returns the pods that may lose their finalizer once that is stored.
    pub fn record(&self, job: &Job<'a>, outcome: Option<&Outcome>, status: &mut Value) -> Vec<Pod<'a>> {
        let [mut successes, mut failures] = self.ledgers.clone();
        let is_held = |pod: &Pod<'_>| {
            let retry = pod.state.index.and_then(|index| self.retries.get(&index));
            retry.is_some_and(|retry| retry.pod.object.header.uid == pod.object.header.uid)
        };
        let due = self
            .tracked
            .iter()
            .filter(|(pod, fate)| outcome.is_some() || (*fate != Fate::Open && !is_held(pod)));
        let mut released = Vec::new();
        for (pod, fate) in due.take(BURST) {
            let is_cut_off = *fate == Fate::Open && outcome.is_some_and(|outcome| !outcome.is_success);
            if *fate == Fate::Failed || is_cut_off {
                failures.uncounted.insert(pod.object.header.uid.to_string());
            } else if *fate == Fate::Succeeded && job.indexes().is_none() {
                successes.uncounted.insert(pod.object.header.uid.to_string());
            }
            released.push(*pod);
        }
        if job.indexes().is_some() {
            successes.count = self.succeeded;
            set_unless_empty(status, "completedIndexes", self.completed_indexes.to_string());
        }
        if job.limit_per_index().is_some() {
            status["failedIndexes"] = json!(self.failed_indexes.to_string());
        }
        status["uncountedTerminatedPods"] = json!({});
        for Ledger { field, count, uncounted } in [successes, failures] {
            set_count(status, field, count, false);
            set_unless_empty(&mut status["uncountedTerminatedPods"], field, json!(uncounted));
        }
        released
    }
}
