//! One scheduling attempt for one pod: from the queue to its binding, or to the report of why it is
//! unschedulable.

use std::sync::Arc;
use std::time::Duration;

use api_kinds::FeatureGate;
use api_machinery::steps::{self, Interrupted};
use api_reconcile::{EventText, InvolvedObject};
use api_scheduling::{
    ClusterEvent, DeviceKind, FitError, PodInfo, PreemptionCandidate, ScheduleResult, SchedulerPlugin,
    SchedulerProfile, StorageKind, is_gated, preempt, schedule_pod,
};
use base_clock::rfc3339;
use base_fair_cpu::{offload, work_limit, yield_if_overdue};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{MAX_CONCURRENT_WRITES, Scheduler};
use crate::informers::WatchedResource;
use crate::queue::{ObjectKey, ReportChange};
use crate::writes::{
    PreBindOptions, SCHEDULER_ERROR, UNSCHEDULABLE, WriteOutcome, bind, clear_nomination, deallocate, evict,
    prepare_and_bind, write_unscheduled_condition,
};

/// The result of an attempt, before anything is written.
enum Decision {
    /// The pod's ResourceClaims are not ready.
    Gated,
    Placed(ScheduleResult),
    /// Preemption needs the disruption budgets, which have not been listed yet.
    NeedsBudgets,
    Unschedulable(Box<FitError>, Option<PreemptionCandidate>),
}

impl Scheduler {
    pub(super) fn may_schedule(&self) -> bool {
        self.informers.all_synced() && self.writes.len() < MAX_CONCURRENT_WRITES
    }

    /// Attempts the next pod in the queue. Returns false if no pod can be attempted now.
    pub(super) async fn schedule_next(&mut self) -> bool {
        let now = self.clock.monotonic();
        let Some((key, pod)) = self.may_schedule().then(|| self.queue.pop(now)).flatten() else {
            return false;
        };
        if self.configuration.profile(&pod.scheduler).is_none() {
            self.nominate(&key, "");
            self.queue.hold(&key);
        } else if let Some(status_writes) = self.status_writes.get_mut(&key) {
            status_writes.deferred = Some(pod);
        } else if let Some(until) = self.limiter.wait_until(&key, now) {
            self.queue.postpone(&key, until);
        } else if !self.ensure_informers(&pod) {
            self.queue.put_back(&key);
        } else {
            self.schedule_one(key, &pod, now).await;
        }
        true
    }

    fn needs_devices(&self, pod: &PodInfo) -> bool {
        !pod.device_claims.is_empty() || self.state.cluster.devices.provides_resources_for(pod)
    }

    /// Starts the informers that this pod needs, and returns true if all of them have synced. Informers that
    /// only some pods need start with the first such pod.
    fn ensure_informers(&mut self, pod: &PodInfo) -> bool {
        let mut needed = Vec::new();
        if pod.spreads_by_default() {
            needed.push(WatchedResource::Services);
            needed.extend(pod.owner.as_ref().and_then(|(kind, _)| WatchedResource::from_owner_kind(kind)));
        }
        if !pod.requirements.claims.is_empty() {
            needed.extend(StorageKind::ALL.map(WatchedResource::Storage));
        }
        if !pod.extended_resources.is_empty() {
            needed.push(WatchedResource::Devices(DeviceKind::Classes));
        }
        if self.needs_devices(pod) {
            needed.extend(DeviceKind::REQUIRED.map(WatchedResource::Devices));
            if self.version.has(FeatureGate::DraDeviceTaintRules) {
                needed.push(WatchedResource::Devices(DeviceKind::TaintRules));
            }
        }
        let mut all_synced = true;
        for source in needed {
            // Do not short-circuit, so that all informers start concurrently.
            all_synced &= self.informers.ensure_started(&self.api, source);
        }
        all_synced
    }

    async fn schedule_one(&mut self, key: ObjectKey, pod: &Arc<PodInfo>, now: Duration) {
        self.renew_lease();
        self.decisions = self.decisions.wrapping_add(1);

        // A search for devices or volumes can take a second and cannot yield, so offload it.
        let is_long =
            self.needs_devices(pod) || !pod.requirements.claims.is_empty() || self.limiter.is_slow(&key);
        let cpu_limit = self.limiter.cpu_limit(&key, now);
        let mut decide = || steps::run_until(work_limit(cpu_limit), || self.decide(pod));
        let decision = if is_long { offload(decide).await } else { decide() };
        yield_if_overdue().await;

        let decision = match decision {
            Ok(decision) => decision,
            Err(Interrupted) => return self.handle_interruption(key, pod, cpu_limit),
        };
        self.limiter.record_success(&key, now, self.clock.monotonic());

        match decision {
            Decision::Gated => {
                self.queue.park(&key, [SchedulerPlugin::DynamicResources].into_iter().collect(), now);
            }
            Decision::Placed(placement) => self.start_binding(key, pod, placement),
            Decision::NeedsBudgets => self.queue.put_back(&key),
            Decision::Unschedulable(mut diagnosis, candidate) => {
                if let Some(claim) = diagnosis.deallocate.take() {
                    self.start_status_write(&key, deallocate(self.api.clone(), pod.clone(), claim).boxed());
                }
                self.handle_unschedulable(key, pod, &diagnosis, candidate, now).await;
            }
        }
    }

    /// Searches for a node or for victims. It can be interrupted, so it must not change the queue or start a write.
    fn decide(&mut self, pod: &PodInfo) -> Decision {
        let cluster = &mut self.state.cluster;
        let profile = self.configuration.profile(&pod.scheduler);
        let Some(profile) = profile.filter(|profile| !is_gated(pod, cluster, profile)) else {
            return Decision::Gated;
        };

        let mut diagnosis = match schedule_pod(pod, cluster, profile, self.decisions) {
            Ok(placement) => return Decision::Placed(placement),
            Err(diagnosis) => diagnosis,
        };
        if diagnosis.may_preempt() && !self.informers.ensure_started(&self.api, WatchedResource::Budgets) {
            return Decision::NeedsBudgets;
        }

        let candidate = preempt(pod, cluster, profile, &mut diagnosis, self.decisions);
        Decision::Unschedulable(Box::new(diagnosis), candidate)
    }

    fn start_binding(&mut self, key: ObjectKey, pod: &Arc<PodInfo>, placement: ScheduleResult) {
        let Some(&SchedulerProfile { volumes_timeout, devices_timeout, .. }) =
            self.configuration.profile(&pod.scheduler)
        else {
            return;
        };
        self.remove_nomination(&key, &placement.node);
        self.state.assume(&key, pod, &placement);

        let api = self.api.clone();
        let pod = pod.clone();
        if placement.volumes.is_empty() && placement.claims.is_empty() {
            return self.writes.push(bind(api, key, pod, placement).boxed());
        }
        let options = PreBindOptions { volumes_timeout, devices_timeout, now: rfc3339(self.clock.now()) };
        self.pre_binds.push(prepare_and_bind(api, key, pod, placement, options).boxed());
    }

    /// Queues a pod again whose attempt took too long. It then waits for as long as the limiter says.
    fn handle_interruption(&mut self, key: ObjectKey, pod: &Arc<PodInfo>, cpu_limit: Duration) {
        self.state.cluster.undo_attempt();
        self.queue.put_back(&key);

        if self.limiter.record_interruption(key.clone(), cpu_limit, self.clock.monotonic()) {
            let message = "scheduling this pod needs too much CPU time or memory; use fewer or smaller affinity terms, \
                           constraints, tolerations and volumes";
            self.nominate(&key, "");
            self.report_failure(&key, pod, SCHEDULER_ERROR, message.to_owned(), Some(""));
        }
    }

    async fn handle_unschedulable(
        &mut self,
        key: ObjectKey,
        pod: &Arc<PodInfo>,
        diagnosis: &FitError,
        candidate: Option<PreemptionCandidate>,
        now: Duration,
    ) {
        let nominated = match &candidate {
            Some(candidate) => Some(candidate.node.as_str()),
            None if pod.nominated.is_empty() || diagnosis.is_waiting_for_victims => None,
            None => Some(""),
        };
        if let Some(node) = nominated {
            self.nominate(&key, node);
        }
        self.queue.park(&key, diagnosis.rejected_by, now);

        // Each removed victim triggers a retry. Do not report a failure while the other victims are still
        // terminating.
        if !diagnosis.is_waiting_for_victims {
            let reason = if diagnosis.error.is_some() { SCHEDULER_ERROR } else { UNSCHEDULABLE };
            self.report_failure(&key, pod, reason, diagnosis.to_string(), nominated);
        }

        let Some(candidate) = candidate else { return };
        let displaced_pods = self.state.cluster.nominees_below(&candidate.node, pod.priority());
        for displaced in displaced_pods {
            yield_if_overdue().await;
            let key = key_of(&displaced);
            self.nominate(&key, "");
            self.queue.activate(&key);
            self.start_status_write(&key, clear_nomination(self.api.clone(), displaced).boxed());
        }

        let mut victims = candidate.victims;
        victims.retain(|victim| !victim.is_deleting);
        for victim in victims {
            yield_if_overdue().await;
            let message = format!("Preempted by pod {} on node {}", pod.uid, victim.node);
            let text = EventText::normal("Preempted", message).action("Preempting");
            self.record(involved_object(&victim), &pod.scheduler, text);
            self.state.set_victim(&victim, true);
            let now = rfc3339(self.clock.now());
            self.writes
                .push(evict(self.api.clone(), victim, key.clone(), pod.scheduler.clone(), now).boxed());
        }
    }

    /// Reports a scheduling failure through an Event and the pod's condition, unless it was already reported.
    fn report_failure(
        &mut self,
        key: &ObjectKey,
        pod: &Arc<PodInfo>,
        reason: &'static str,
        message: String,
        nominated: Option<&str>,
    ) {
        let change = self.queue.record_failure(key, &message, self.clock.monotonic());
        if change != ReportChange::Unchanged {
            self.api.log_error(
                "scheduler",
                &format!("failed to schedule pod {}/{}: {message}", pod.namespace, pod.name),
            );
            let text = EventText::warning("FailedScheduling", message.clone()).action("Scheduling");
            self.record(involved_object(pod), &pod.scheduler, text);
        }
        if matches!(change, ReportChange::First | ReportChange::Changed) || nominated.is_some() {
            let since = (change == ReportChange::First).then(|| rfc3339(self.clock.now()));
            let node = nominated.map(str::to_owned);
            self.start_status_write(
                key,
                write_unscheduled_condition(self.api.clone(), pod.clone(), reason, message, node, since)
                    .boxed(),
            );
        }
    }
    /// Starts a write that ends in [`WriteOutcome::StatusWritten`].
    fn start_status_write(&mut self, key: &ObjectKey, write: BoxFuture<'static, WriteOutcome>) {
        self.status_writes.entry(key.clone()).or_default().writes += 1;
        self.writes.push(write);
    }

    /// Removes the pod's nomination. Unless `target_node` is the nominated node, other pods are requeued,
    /// because they may use the freed room.
    pub(super) fn remove_nomination(&mut self, key: &ObjectKey, target_node: &str) {
        if let Some(nominee) = self.state.remove_nomination(key).filter(|nominee| nominee.node != target_node)
        {
            self.requeue_for(&ClusterEvent::PodDeleted(&nominee));
        }
    }
    /// Nominates the pod for `node`, or clears its nomination if `node` is empty.
    pub(super) fn nominate(&mut self, key: &ObjectKey, node: &str) {
        self.remove_nomination(key, node);
        let pod = self.queue.nominate(key, node);
        if let Some(pod) = pod.filter(|_| !node.is_empty()) {
            self.state.nominate(key, pod, node);
        }
    }

    pub(super) fn handle_write_outcome(&mut self, outcome: WriteOutcome) {
        let now = self.clock.monotonic();
        match outcome {
            WriteOutcome::Bound { key, pod, placement, claims, result } => {
                if self.state.cluster.devices.finish_assumption(&pod.uid, &placement.claims, claims) {
                    self.requeue_for(&ClusterEvent::Devices);
                }
                match result {
                    Ok(()) => {
                        let message =
                            format!("Successfully assigned {}/{} to {}", key.0, key.1, placement.node);
                        let text = EventText::normal("Scheduled", message).action("Binding");
                        self.record(involved_object(&pod), &pod.scheduler, text);
                    }
                    Err(error) => self.unreserve(&key, &pod, placement, error),
                }
            }
            WriteOutcome::Evicted { victim, preemptor, result } => {
                if let Err(status) = result {
                    tracing::info!(
                        pod = %victim.name,
                        error = %base_error::chain(&status),
                        "failed to delete preemption victim"
                    );
                    self.state.set_victim(&victim, false);
                    self.queue.handle_failed_write(&preemptor, now);
                }
            }
            WriteOutcome::StatusWritten { pod, result } => {
                let key = key_of(&pod);
                if let Err(status) = result {
                    tracing::debug!(
                        pod = %pod.name,
                        error = %base_error::chain(&status),
                        "failed to write pod scheduling status"
                    );
                    self.queue.handle_failed_write(&key, now);
                }

                let Some(mut status_writes) = self.status_writes.remove(&key) else { return };
                status_writes.writes -= 1;
                if status_writes.writes > 0 {
                    self.status_writes.insert(key, status_writes);
                } else if status_writes.deferred.is_some_and(|pod| self.queue.contains(&key, &pod)) {
                    self.queue.put_back(&key);
                }
            }
        }
    }

    /// Handles a failed binding: frees the pod's assumed resources and retries it after its backoff.
    fn unreserve(&mut self, key: &ObjectKey, pod: &Arc<PodInfo>, placement: ScheduleResult, error: String) {
        tracing::debug!(pod = %pod.name, node = placement.node, error, "failed to bind pod");
        self.api
            .log_error("scheduler", &format!("failed to bind pod {}/{}: {error}", pod.namespace, pod.name));
        self.state.forget(key, pod, &placement);
        if !placement.volumes.is_empty() {
            self.requeue_for(&ClusterEvent::Storage);
        }
        self.requeue_for(&ClusterEvent::PodDeleted(&PodInfo { node: placement.node, ..(**pod).clone() }));
        if self.queue.contains(key, pod) {
            self.nominate(key, "");
            self.queue.retry(key, self.clock.monotonic());
            self.report_failure(key, pod, SCHEDULER_ERROR, error, Some(""));
        }
    }
}

fn key_of(pod: &PodInfo) -> ObjectKey {
    (pod.namespace.as_str().into(), pod.name.as_str().into())
}

fn involved_object(pod: &PodInfo) -> InvolvedObject {
    InvolvedObject {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: Some(pod.namespace.clone()),
        name: pod.name.clone(),
        uid: pod.uid.clone(),
        resource_version: String::new(),
    }
}
