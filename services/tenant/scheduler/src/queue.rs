//! The scheduling queue of pending pods.
//!
//! As upstream, it has three parts. *Active* pods are ordered by priority and age. *Backoff* pods wait until
//! a given time. *Unschedulable* (parked) pods wait for an event that the queueing hints of their rejecting
//! plug-ins accept. Every pod is in one of these, in flight, or *held* because the configuration has no
//! profile for it.
//!
//! Backoff exists to let other pods go first. While no pod is active, a requeued pod may skip its backoff
//! (KEP-5142).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::steps;
use api_scheduling::{ClusterEvent, PluginSet, PodInfo, SchedulerConfiguration};
use base_backoff::ExponentialBackoff;
use base_fair_cpu::work_limit;

pub(crate) type ObjectKey = (Arc<str>, Arc<str>);

/// A parked pod is retried after this time, in case a queueing hint was wrong. The value is upstream's
/// default.
const MAX_UNSCHEDULABLE_DURATION: Duration = Duration::from_secs(300);

/// Maximum attempts per second that skip their backoff. Upstream has no limit, but it does not share its CPU
/// with other tenants.
const MAX_EARLY_ATTEMPTS_PER_SECOND: u32 = 200;

/// The CPU time for the queueing hints of one event. A hint only saves an attempt, so pods that were not asked are
/// requeued.
const MAX_HINT_CPU_TIME: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct SchedulingQueue {
    pods: HashMap<ObjectKey, QueuedPod>,
    ready: BTreeSet<(Reverse<i32>, u64, ObjectKey)>,
    delayed: BTreeSet<(Duration, ObjectKey)>,
    /// Parked pods, grouped by the plug-ins that rejected them, because most events affect few plug-ins.
    parked: HashMap<PluginSet, BTreeSet<ObjectKey>>,
    /// `early` has the entries of `delayed` that may skip their backoff. `early_attempts` has the current
    /// second, and the number of pods that skipped their backoff in that second.
    early: BTreeSet<(Duration, ObjectKey)>,
    early_attempts: (u64, u32),
    /// Nominated pods, sorted by nominated node.
    nominees: BTreeSet<(String, ObjectKey)>,
    arrivals: u64,
    pub backoff: ExponentialBackoff,
}

#[derive(Debug)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    arrival: u64,
    attempts: u32,
    last_try: Duration,
    state: QueueState,
    /// The message in the pod's condition, and the time of its last Event.
    reported: Option<(String, Duration)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    Active,
    BackingOff(Duration),
    Unschedulable(Duration, PluginSet),
    InFlight,
    Held,
}

/// How a scheduling failure differs from the last one that was reported for the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReportChange {
    /// The same failure was reported recently.
    Unchanged,
    /// The same failure, but its Event may have expired.
    Repeated,
    First,
    Changed,
}

impl SchedulingQueue {
    pub fn new(backoff: ExponentialBackoff) -> SchedulingQueue {
        SchedulingQueue {
            pods: HashMap::new(),
            ready: BTreeSet::new(),
            delayed: BTreeSet::new(),
            parked: HashMap::new(),
            early: BTreeSet::new(),
            early_attempts: (0, 0),
            nominees: BTreeSet::new(),
            arrivals: 0,
            backoff,
        }
    }

    /// Adds or updates a pending pod. A pod with a relevant change is retried immediately. Returns true if
    /// the pod is new.
    pub fn add_or_update(&mut self, key: ObjectKey, pod: Arc<PodInfo>) -> bool {
        if let Some(entry) = self.pods.get_mut(&key).filter(|entry| entry.pod.uid == pod.uid) {
            // Our own write of the pod's condition comes back as an update and must not trigger a retry. The
            // nomination in the queue is newer than the one in the API.
            let keeps_state = matches!(entry.state, QueueState::InFlight | QueueState::Held)
                || is_same_for_scheduling(&entry.pod, &pod);
            entry.pod = Arc::new(PodInfo { nominated: entry.pod.nominated.clone(), ..(*pod).clone() });
            if !keeps_state {
                self.make_ready(&key);
            }
            return false;
        }
        self.remove(&key);
        self.arrivals += 1;
        let entry = QueuedPod {
            pod,
            arrival: self.arrivals,
            attempts: 0,
            last_try: Duration::ZERO,
            state: QueueState::Active,
            reported: None,
        };
        self.ready.insert((Reverse(entry.pod.priority()), entry.arrival, key.clone()));
        self.pods.insert(key, entry);
        true
    }

    pub fn remove(&mut self, key: &ObjectKey) {
        self.dequeue(key);
        if let Some(entry) = self.pods.remove(key) {
            self.nominees.remove(&(entry.pod.nominated.clone(), key.clone()));
        }
    }
    /// Returns true if the pod queued under `key` has the same UID as `pod`.
    pub fn contains(&self, key: &ObjectKey, pod: &PodInfo) -> bool {
        self.pods.get(key).is_some_and(|entry| entry.pod.uid == pod.uid)
    }

    /// Holds a pod that has no profile here, until the configuration changes.
    pub fn hold(&mut self, key: &ObjectKey) {
        self.dequeue(key);
        if let Some(entry) = self.pods.get_mut(key) {
            (entry.state, entry.attempts) = (QueueState::Held, 0);
        }
    }
    /// Retries all pods after a configuration change.
    pub fn release_all(&mut self) {
        let not_in_flight = self.pods.iter().filter(|(_, entry)| entry.state != QueueState::InFlight);
        for key in not_in_flight.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.make_ready(&key);
        }
    }

    /// Returns the highest-priority pod that can be attempted now, and marks it as in flight.
    pub fn pop(&mut self, now: Duration) -> Option<(ObjectKey, Arc<PodInfo>)> {
        while let Some((_, key)) = self.delayed.first().filter(|(due_time, _)| *due_time <= now).cloned() {
            self.make_ready(&key);
        }
        if self.early_attempts.0 != now.as_secs() {
            self.early_attempts = (now.as_secs(), 0);
        }
        let is_early = self.ready.is_empty() && self.has_ready();
        if let Some((_, key)) = self.early.first().filter(|_| is_early).cloned() {
            self.early_attempts.1 += 1;
            self.make_ready(&key);
        }
        let (_, _, key) = self.ready.pop_first()?;
        let entry = self.pods.get_mut(&key)?;
        entry.state = QueueState::InFlight;
        entry.attempts = entry.attempts.saturating_add(u32::from(!is_early));
        entry.last_try = now;
        Some((key, entry.pod.clone()))
    }
    /// Returns the pod to the active queue without counting the attempt.
    pub fn put_back(&mut self, key: &ObjectKey) {
        if let Some(entry) = self.pods.get_mut(key) {
            entry.attempts = entry.attempts.saturating_sub(1);
        }
        self.make_ready(key);
    }

    /// Parks an unschedulable pod until an event occurs that may change the result of a plug-in in
    /// `rejected_by`.
    pub fn park(&mut self, key: &ObjectKey, rejected_by: PluginSet, now: Duration) {
        let Some(entry) = self.pods.get_mut(key) else { return };
        let until = now + MAX_UNSCHEDULABLE_DURATION;
        entry.state = QueueState::Unschedulable(until, rejected_by);
        self.delayed.insert((until, key.clone()));
        self.parked.entry(rejected_by).or_default().insert(key.clone());
    }
    /// Records that `message` is reported for the pod, and returns how it differs from the last report.
    pub fn record_failure(&mut self, key: &ObjectKey, message: &str, now: Duration) -> ReportChange {
        let Some(entry) = self.pods.get_mut(key) else { return ReportChange::Unchanged };
        let change = match &entry.reported {
            None => ReportChange::First,
            Some((reported, _)) if reported != message => ReportChange::Changed,
            Some((_, reported_at)) if now.saturating_sub(*reported_at) >= MAX_UNSCHEDULABLE_DURATION => {
                ReportChange::Repeated
            }
            Some(_) => return ReportChange::Unchanged,
        };
        entry.reported = Some((message.to_owned(), now));
        change
    }

    /// Retries the pod after its backoff, without waiting for an event. Used after a failed binding.
    pub fn retry(&mut self, key: &ObjectKey, now: Duration) {
        let Some(entry) = self.pods.get(key) else { return };
        let due_time = now + self.backoff.after(entry.attempts.max(1));
        self.postpone(key, due_time);
    }
    /// Handles a failed write for the pod: the next failure is reported again, and a parked pod is retried.
    pub fn handle_failed_write(&mut self, key: &ObjectKey, now: Duration) {
        let Some(entry) = self.pods.get_mut(key) else { return };
        entry.reported = None;
        if matches!(entry.state, QueueState::Unschedulable(..)) {
            self.retry(key, now);
        }
    }

    /// Sets the pod's nominated node, or clears it if `node` is empty.
    pub fn nominate(&mut self, key: &ObjectKey, node: &str) -> Option<Arc<PodInfo>> {
        let entry = self.pods.get_mut(key)?;
        self.nominees.remove(&(entry.pod.nominated.clone(), key.clone()));
        if !node.is_empty() {
            self.nominees.insert((node.to_owned(), key.clone()));
        }
        entry.pod = Arc::new(PodInfo { nominated: node.to_owned(), ..(*entry.pod).clone() });
        Some(entry.pod.clone())
    }

    /// Requeues, after their backoff, the parked pods that `change` may make schedulable.
    pub fn requeue_for(&mut self, change: &ClusterEvent<'_>, configuration: &SchedulerConfiguration) {
        let affected = change.affected_plugins();
        let groups = self
            .parked
            .iter()
            .filter(|(rejected_by, _)| rejected_by.is_empty() || rejected_by.intersects(affected));
        let mut unasked =
            groups.flat_map(|(rejected_by, keys)| keys.iter().map(move |key| (rejected_by, key))).peekable();
        let mut woken = Vec::new();
        let ask = || {
            while let Some(&(rejected_by, key)) = unasked.peek() {
                steps::charge(steps::LARGE_STEP);
                if let Some(entry) = self.pods.get(key)
                    && let Some(profile) = configuration.profile(&entry.pod.scheduler)
                    && rejected_by.should_requeue(&entry.pod, change, profile)
                {
                    woken.push(key.clone());
                }
                unasked.next();
            }
        };
        if !self.parked.is_empty() && steps::run_until(work_limit(MAX_HINT_CPU_TIME), ask).is_err() {
            woken.extend(unasked.map(|(_, key)| key.clone()));
        }

        for key in woken {
            let Some(entry) = self.pods.get(&key) else { continue };
            let due_time = entry.last_try + self.backoff.after(entry.attempts);
            let waits_for_victims = !entry.pod.nominated.is_empty();
            self.postpone(&key, due_time);
            if !waits_for_victims {
                self.early.insert((due_time, key));
            }
        }

        // When a pod leaves a node, activate the pods nominated for that node, whether they are parked or in
        // backoff.
        let ClusterEvent::PodDeleted(removed) = change else { return };
        let from = (removed.node.clone(), ObjectKey::default());
        let nominees = self.nominees.range(from..).take_while(|(node, _)| *node == removed.node);
        for key in nominees.map(|(_, key)| key.clone()).collect::<Vec<_>>() {
            self.activate(&key);
        }
    }
    /// Moves a parked or backing-off pod to the active queue.
    pub fn activate(&mut self, key: &ObjectKey) {
        if self.pods.get(key).is_some_and(|entry| {
            matches!(entry.state, QueueState::Unschedulable(..) | QueueState::BackingOff(_))
        }) {
            self.make_ready(key);
        }
    }

    pub fn next_due_time(&self) -> Option<Duration> {
        self.delayed.first().map(|(due_time, _)| *due_time)
    }
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
            || (!self.early.is_empty() && self.early_attempts.1 < MAX_EARLY_ATTEMPTS_PER_SECOND)
    }
    pub fn keys(&self) -> Vec<ObjectKey> {
        self.pods.keys().cloned().collect()
    }

    fn make_ready(&mut self, key: &ObjectKey) {
        self.dequeue(key);
        if let Some(entry) = self.pods.get_mut(key) {
            entry.state = QueueState::Active;
            self.ready.insert((Reverse(entry.pod.priority()), entry.arrival, key.clone()));
        }
    }
    /// Makes the pod wait until `due_time`.
    pub fn postpone(&mut self, key: &ObjectKey, due_time: Duration) {
        self.dequeue(key);
        if let Some(entry) = self.pods.get_mut(key) {
            entry.state = QueueState::BackingOff(due_time);
            self.delayed.insert((due_time, key.clone()));
        }
    }
    fn dequeue(&mut self, key: &ObjectKey) {
        let Some(entry) = self.pods.get(key) else { return };
        match entry.state {
            QueueState::Active => {
                self.ready.remove(&(Reverse(entry.pod.priority()), entry.arrival, key.clone()));
            }
            QueueState::BackingOff(due_time) => {
                self.delayed.remove(&(due_time, key.clone()));
                self.early.remove(&(due_time, key.clone()));
            }
            QueueState::Unschedulable(until, rejected_by) => {
                self.delayed.remove(&(until, key.clone()));
                if let Some(keys) = self.parked.get_mut(&rejected_by) {
                    keys.remove(key);
                    if keys.is_empty() {
                        self.parked.remove(&rejected_by);
                    }
                }
            }
            QueueState::InFlight | QueueState::Held => {}
        }
    }
}

/// Compares the fields that can change on a pending pod and that affect scheduling.
fn is_same_for_scheduling(a: &PodInfo, b: &PodInfo) -> bool {
    a.labels == b.labels
        && a.requirements == b.requirements
        && a.inter_pod == b.inter_pod
        && a.device_claims == b.device_claims
}

#[cfg(test)]
mod tests {
    use api_reconcile::SCHEDULER_BACKOFF;

    use super::*;
    use api_scheduling::SchedulerPlugin;
    use serde_json::json;

    fn key(name: &str) -> ObjectKey {
        ("d".into(), name.into())
    }
    fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
        let pod = json!({"metadata": {"uid": name}, "spec": {"priority": priority, "containers": []}});
        Arc::new(PodInfo::from_pod(&serde_json::from_value(pod).unwrap()))
    }
    fn next(queue: &mut SchedulingQueue, seconds: u64) -> String {
        queue.pop(Duration::from_secs(seconds)).map(|(key, _)| key.1.to_string()).unwrap_or_default()
    }
    fn park(queue: &mut SchedulingQueue, seconds: u64) -> ReportChange {
        let rejected_by = [SchedulerPlugin::NodeResourcesFit].into_iter().collect();
        queue.park(&key("a"), rejected_by, Duration::from_secs(seconds));
        queue.record_failure(&key("a"), "no", Duration::from_secs(seconds))
    }

    #[test]
    fn orders_by_priority_then_age() {
        let mut queue = SchedulingQueue::new(SCHEDULER_BACKOFF);
        for (name, priority) in [("a", 0), ("b", 5), ("c", 0), ("d", 5)] {
            queue.add_or_update(key(name), pod(name, priority));
        }
        queue.remove(&key("c"));
        let order: Vec<String> = (0..4).map(|_| next(&mut queue, 0)).collect();
        assert_eq!(order, ["b", "d", "a", ""]);
    }

    #[test]
    fn parked_pod_waits_for_relevant_event_and_backoff() {
        let mut queue = SchedulingQueue::new(SCHEDULER_BACKOFF);
        let other = pod("other", 0);
        let configuration = SchedulerConfiguration::default();
        let wake = |queue: &mut SchedulingQueue, change: &ClusterEvent<'_>| {
            queue.requeue_for(change, &configuration);
        };

        queue.add_or_update(key("a"), pod("a", 0));
        assert_eq!(next(&mut queue, 10), "a");
        assert_eq!(park(&mut queue, 10), ReportChange::First);
        queue.add_or_update(key("a"), pod("a", 0));
        assert_eq!(next(&mut queue, 100), "", "nothing changed");
        wake(&mut queue, &ClusterEvent::PodAssigned(&other));
        assert_eq!(next(&mut queue, 100), "", "nothing that helps");

        wake(&mut queue, &ClusterEvent::PodDeleted(&other));
        queue.add_or_update(key("lesser"), pod("lesser", -1));
        assert_eq!(next(&mut queue, 10), "lesser", "backoff lets active pods go first");

        for _ in 0..MAX_EARLY_ATTEMPTS_PER_SECOND {
            assert_eq!(next(&mut queue, 10), "a", "no other pod is active");
            park(&mut queue, 10);
            wake(&mut queue, &ClusterEvent::PodDeleted(&other));
        }
        assert_eq!(next(&mut queue, 10), "", "the limit of early attempts is reached");
        assert_eq!(queue.next_due_time(), Some(Duration::from_secs(11)));
        assert_eq!(next(&mut queue, 11), "a");

        assert_eq!(park(&mut queue, 11), ReportChange::Unchanged, "already reported");
        wake(&mut queue, &ClusterEvent::PodDeleted(&other));
        assert_eq!(next(&mut queue, 60), "a", "its backoff is over");

        park(&mut queue, 60);
        assert_eq!(next(&mut queue, 359), "");
        assert_eq!(next(&mut queue, 360), "a", "in case a hint was wrong");
        assert_eq!(park(&mut queue, 360), ReportChange::Repeated);
    }

    #[test]
    fn nominated_pod_skips_backoff_when_victim_is_removed() {
        let mut queue = SchedulingQueue::new(SCHEDULER_BACKOFF);
        queue.add_or_update(key("a"), pod("a", 0));
        next(&mut queue, 10);
        park(&mut queue, 10);
        queue.nominate(&key("a"), "n1");
        for (node, expected) in [("n2", ""), ("n1", "a")] {
            let removed = PodInfo { node: node.to_owned(), ..PodInfo::default() };
            queue.requeue_for(&ClusterEvent::PodDeleted(&removed), &SchedulerConfiguration::default());
            assert_eq!(next(&mut queue, 10), expected, "a pod left {node}");
        }
    }
}
