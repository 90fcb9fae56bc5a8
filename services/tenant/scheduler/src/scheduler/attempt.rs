//! One attempt for one pod: from the queue to its binding, or to the word why there is none.

use std::sync::Arc;
use std::time::Duration;

use api_placement::{
    Change, DeviceKind, Placement, Plugin, PodInfo, Preemption, Profile, Stored, Unschedulable, is_gated,
    place, preempt,
};
use api_reconcile::{EventText, Regarding};
use base_clock::rfc3339;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{Scheduler, WRITES_AT_ONCE};
use crate::sources::Of;
use crate::waiting::{Key, News};
use crate::writes::{
    Preparation, SCHEDULER_ERROR, UNSCHEDULABLE, Written, bind, clear_nomination, deallocate, evict,
    prepare_and_bind, tell,
};

impl Scheduler {
    pub(super) fn may_decide(&self) -> bool {
        self.sources.are_listed() && self.writes.len() < WRITES_AT_ONCE
    }

    /// False when there is nothing to decide now.
    pub(super) async fn decide_next(&mut self) -> bool {
        let now = self.clock.monotonic();
        let Some((key, pod)) = self.may_decide().then(|| self.waiting.pop(now)).flatten() else {
            return false;
        };
        if self.configuration.profile(&pod.scheduler).is_none() {
            self.nominate(&key, "");
            self.waiting.hold(&key);
        } else if let Some(telling) = self.telling.get_mut(&key) {
            telling.deferred = Some(pod);
        } else if !self.knows_enough(&pod) {
            self.waiting.put_back(&key);
        } else if pod.device_claims.is_empty() && pod.needs.claims.is_empty() {
            self.decide_about(key, &pod, now);
        } else {
            // A search for devices or volumes may take a second, and cannot yield.
            base_turns::aside(|| self.decide_about(key, &pod, now)).await;
        }
        true
    }

    /// What only some pods need is watched from the first of them on.
    fn knows_enough(&mut self, pod: &PodInfo) -> bool {
        let mut needed = Vec::new();
        if pod.spreads_by_default() {
            needed.push(Of::Services);
            needed.extend(pod.owner.as_ref().and_then(|(kind, _)| Of::kind(kind)));
        }
        if !pod.needs.claims.is_empty() {
            needed.extend(Stored::ALL.map(Of::Storage));
        }
        if !pod.device_claims.is_empty() {
            needed.extend(DeviceKind::ALL.map(Of::Devices));
        }
        let mut known = true;
        for of in needed {
            // Each is asked for, so that all of them are on their way at once.
            known &= self.sources.want(&self.api, of);
        }
        known
    }

    fn decide_about(&mut self, key: Key, pod: &Arc<PodInfo>, now: Duration) {
        self.renew_lease();
        let Some(profile) = self.configuration.profile(&pod.scheduler) else { return };
        self.decisions = self.decisions.wrapping_add(1);
        let cluster = &mut self.state.cluster;
        if is_gated(pod, cluster, profile) {
            return self.waiting.park(&key, [Plugin::DynamicResources].into_iter().collect(), now);
        }
        let mut why = match place(pod, cluster, profile, self.decisions) {
            Ok(placement) => {
                let Profile { volumes_timeout, devices_timeout, .. } = *profile;
                self.withdraw(&key, &placement.node);
                self.state.assume(&key, pod, &placement);
                let (api, pod) = (self.api.clone(), pod.clone());
                if placement.volumes.is_empty() && placement.claims.is_empty() {
                    return self.writes.push(bind(api, key, pod, placement).boxed());
                }
                let how = Preparation { volumes_timeout, devices_timeout, now: rfc3339(self.clock.now()) };
                return self.preparing.push(prepare_and_bind(api, key, pod, placement, how).boxed());
            }
            Err(why) => why,
        };
        if why.may_preempt() && !self.sources.want(&self.api, Of::Budgets) {
            self.waiting.put_back(&key);
            return;
        }
        let found = preempt(pod, cluster, profile, &mut why, self.decisions);
        if let Some(claim) = why.deallocate.take() {
            self.write_about(&key, deallocate(self.api.clone(), pod.clone(), claim).boxed());
        }
        self.refuse(key, pod, &why, found, now);
    }

    fn refuse(
        &mut self,
        key: Key,
        pod: &Arc<PodInfo>,
        why: &Unschedulable,
        found: Option<Preemption>,
        now: Duration,
    ) {
        let nominated = match &found {
            Some(found) => Some(found.node.as_str()),
            None if pod.nominated.is_empty() || why.is_expected => None,
            None => Some(""),
        };
        if let Some(node) = nominated {
            self.nominate(&key, node);
        }
        self.waiting.park(&key, why.by, now);
        // Each victim that leaves is a reason to look, and none to write that the others are still there.
        if !why.is_expected {
            let reason = if why.error.is_some() { SCHEDULER_ERROR } else { UNSCHEDULABLE };
            self.report(&key, pod, reason, why.to_string(), nominated);
        }
        let Some(found) = found else { return };
        for below in self.state.cluster.nominees_below(&found.node, pod.priority()) {
            let key = key_of(&below);
            self.nominate(&key, "");
            self.waiting.hurry(&key);
            self.write_about(&key, clear_nomination(self.api.clone(), below).boxed());
        }
        for victim in found.victims.into_iter().filter(|victim| !victim.is_deleting) {
            let what = format!("Preempted by pod {} on node {}", pod.uid, victim.node);
            let text = EventText::normal("Preempted", what).action("Preempting");
            self.record(regarding(&victim), &pod.scheduler, text);
            self.state.expect_to_leave(&victim, true);
            let now = rfc3339(self.clock.now());
            self.writes
                .push(evict(self.api.clone(), victim, key.clone(), pod.scheduler.clone(), now).boxed());
        }
    }

    /// By an Event and the pod's condition, as far as it is news.
    fn report(
        &mut self,
        key: &Key,
        pod: &Arc<PodInfo>,
        reason: &'static str,
        message: String,
        nominated: Option<&str>,
    ) {
        let news = self.waiting.tell(key, &message, self.clock.monotonic());
        if news != News::None {
            let text = EventText::warning("FailedScheduling", message.clone()).action("Scheduling");
            self.record(regarding(pod), &pod.scheduler, text);
        }
        if matches!(news, News::First | News::Other) || nominated.is_some() {
            let since = (news == News::First).then(|| rfc3339(self.clock.now()));
            let node = nominated.map(str::to_owned);
            self.write_about(key, tell(self.api.clone(), pod.clone(), reason, message, node, since).boxed());
        }
    }
    /// A write that ends in [`Written::Told`].
    fn write_about(&mut self, key: &Key, write: BoxFuture<'static, Written>) {
        self.telling.entry(key.clone()).or_default().writes += 1;
        self.writes.push(write);
    }

    /// No room is kept for the pod any more; unless it goes `to` that very node, others may have it.
    pub(super) fn withdraw(&mut self, key: &Key, to: &str) {
        if let Some(nominee) = self.state.withdraw(key).filter(|nominee| nominee.node != to) {
            self.wake(&Change::PodGone(&nominee));
        }
    }
    /// Room is made for the pod on `node`; on none when that is empty.
    pub(super) fn nominate(&mut self, key: &Key, node: &str) {
        self.withdraw(key, node);
        let pod = self.waiting.nominate(key, node);
        if let Some(pod) = pod.filter(|_| !node.is_empty()) {
            self.state.nominate(key, pod, node);
        }
    }

    pub(super) fn written(&mut self, written: Written) {
        let now = self.clock.monotonic();
        match written {
            Written::Bound { key, pod, placement, claims, result } => {
                if self.state.cluster.devices.settle(&pod.uid, &placement.claims, claims) {
                    self.wake(&Change::Devices);
                }
                match result {
                    Ok(()) => {
                        let what = format!("Successfully assigned {}/{} to {}", key.0, key.1, placement.node);
                        let text = EventText::normal("Scheduled", what).action("Binding");
                        self.record(regarding(&pod), &pod.scheduler, text);
                    }
                    Err(why) => self.unreserve(&key, &pod, placement, why),
                }
            }
            Written::Evicted { victim, by, result } => {
                if let Err(status) = result {
                    tracing::info!(pod = %victim.name, %status, "failed to delete preemption victim");
                    self.state.expect_to_leave(&victim, false);
                    self.waiting.start_over(&by, now);
                }
            }
            Written::Told { pod, result } => {
                let key = key_of(&pod);
                if let Err(status) = result {
                    tracing::debug!(pod = %pod.name, %status, "failed to write pod scheduling status");
                    self.waiting.start_over(&key, now);
                }
                let Some(mut telling) = self.telling.remove(&key) else { return };
                telling.writes -= 1;
                if telling.writes > 0 {
                    self.telling.insert(key, telling);
                } else if telling.deferred.is_some_and(|pod| self.waiting.has(&key, &pod)) {
                    self.waiting.put_back(&key);
                }
            }
        }
    }

    /// The pod was not bound: what it had taken is free, and it comes again after its backoff.
    fn unreserve(&mut self, key: &Key, pod: &Arc<PodInfo>, placement: Placement, why: String) {
        tracing::debug!(pod = %pod.name, node = placement.node, why, "failed to bind pod");
        self.state.forget(key, pod, &placement);
        if !placement.volumes.is_empty() {
            self.wake(&Change::Storage);
        }
        self.wake(&Change::PodGone(&PodInfo { node: placement.node, ..(**pod).clone() }));
        if self.waiting.has(key, pod) {
            self.nominate(key, "");
            self.waiting.retry(key, self.clock.monotonic());
            self.report(key, pod, SCHEDULER_ERROR, why, Some(""));
        }
    }
}

fn key_of(pod: &PodInfo) -> Key {
    (pod.namespace.as_str().into(), pod.name.as_str().into())
}

fn regarding(pod: &PodInfo) -> Regarding {
    Regarding {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        namespace: Some(pod.namespace.clone()),
        name: pod.name.clone(),
        uid: pod.uid.clone(),
        resource_version: String::new(),
    }
}
