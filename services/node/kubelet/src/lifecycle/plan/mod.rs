//! Plans the next actions for one pod.
//!
//! [`plan`] compares the Pod with the runtime's state and the worker's state. It does no I/O and reads no
//! clock, so a pod's whole lifecycle can be replayed in a test. The worker executes the actions in order and
//! observes again. A plan without actions means waiting until `resync_at` or until something changes.
//!
//! The checks run in this order: termination, volumes, sandbox, init containers, main containers.
//!
//! Upstream: `computePodActions` in `pkg/kubelet/kuberuntime/kuberuntime_manager.go`.

mod containers;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::lifecycle::observed::{ObservedContainer, ObservedPod, ObservedSandbox};
use crate::lifecycle::restart;
use crate::lifecycle::worker_state::{VolumesState, WorkerState};
use crate::pod::{ContainerRole, PodExt};

#[derive(Debug, Clone, PartialEq)]
pub enum PodSyncAction {
    /// Creates the volumes or updates their content.
    MountVolumes,
    /// Updates the tokens and other content of a terminating pod's volumes.
    RefreshVolumes,
    CreateSandbox {
        attempt: u32,
    },
    /// Stops all processes in the sandbox and releases its address.
    StopSandbox {
        id: String,
    },
    RemoveSandbox {
        id: String,
    },
    Start {
        name: String,
        attempt: u32,
        after: Option<Timestamp>,
    },
    /// Starts a preStop hook before its container is stopped.
    PreStop {
        id: String,
    },
    Stop {
        id: String,
        grace_s: i64,
        reason: String,
        /// True if the container must be restarted regardless of its exit code.
        replace: bool,
    },
    /// Applies the allocated resources to the pod and its running containers.
    Resize,
    RemoveContainer {
        id: String,
    },
    /// Removes the volumes and cgroups after all containers have exited.
    Release,
    /// Reports the final status and deletes the Pod object.
    ConfirmDeletion,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodSyncPlan {
    pub actions: Vec<PodSyncAction>,
    pub resync_at: Option<Timestamp>,
    /// Waiting reason and message by container name, where the default reason does not apply.
    pub waiting: BTreeMap<String, (String, String)>,
}

impl PodSyncPlan {
    fn resync_by(&mut self, time: Timestamp) {
        self.resync_at = Some(self.resync_at.map_or(time, |current| current.min(time)));
    }
}

/// Number of dead containers kept per name in addition to the newest, for `kubectl logs --previous`.
const MAX_DEAD_CONTAINERS: usize = 1;

/// Minimum seconds between the stop signal and SIGKILL when hooks or other containers have used up the grace
/// period.
pub const MIN_GRACE_PERIOD_S: i64 = 2;

/// Returns the next actions for `pod`.
pub fn plan(pod: &Pod, observed: &ObservedPod, worker_state: &WorkerState, now: Timestamp) -> PodSyncPlan {
    let mut planner = PodPlanner { pod, observed, worker_state, now, plan: PodSyncPlan::default() };
    if is_terminating(pod, observed, worker_state) {
        planner.terminate();
        return planner.plan;
    }
    planner.plan.resync_at = active_deadline(pod);
    if plan_volumes(&mut planner.plan, PodSyncAction::MountVolumes, worker_state, now)
        && let Some(sandbox) = planner.plan_sandbox()
    {
        planner.plan_containers(sandbox);
        planner.collect_garbage(sandbox);
    }
    planner.plan
}

/// Returns the time at which `activeDeadlineSeconds` expires.
pub fn active_deadline(pod: &Pod) -> Option<Timestamp> {
    let limit = pod.spec.as_ref()?.active_deadline_seconds?;
    let started = pod.status.as_ref()?.start_time.as_ref()?.0;
    started.checked_add(SignedDuration::from_secs(limit)).ok()
}

/// Returns true if no more containers of the pod will be started.
pub fn is_terminating(pod: &Pod, observed: &ObservedPod, worker_state: &WorkerState) -> bool {
    pod.is_deleted()
        || worker_state.termination.is_some()
        || worker_state.terminating_since.is_some()
        || restart::is_finished(pod, observed, worker_state)
}

/// Returns true if the container is running, and its postStart hook and startup probe, if any, have
/// succeeded.
pub fn is_started(container: &Container, instance: &ObservedContainer, worker_state: &WorkerState) -> bool {
    let probe_results = worker_state.probes.get(&instance.id).copied().unwrap_or_default();
    instance.is_running()
        && worker_state.is_post_start_done(&instance.id)
        && (container.startup_probe.is_none() || probe_results.startup == Some(true))
}

/// The inputs of planning and the plan so far.
struct PodPlanner<'a> {
    pod: &'a Pod,
    observed: &'a ObservedPod,
    worker_state: &'a WorkerState,
    now: Timestamp,
    plan: PodSyncPlan,
}

impl<'a> PodPlanner<'a> {
    /// Plans termination: stops the containers, then the sandbox, then releases everything else.
    fn terminate(&mut self) {
        let PodPlanner { pod, observed, worker_state, .. } = *self;
        if observed.running().next().is_some() {
            self.stop_in_order();
            // The grace period may be longer than the life of a token or a certificate.
            plan_volumes(&mut self.plan, PodSyncAction::RefreshVolumes, worker_state, self.now);
        } else if let Some(sandbox) = observed.sandboxes.iter().find(|sandbox| sandbox.ready) {
            self.plan.actions.push(PodSyncAction::StopSandbox { id: sandbox.id.clone() });
        } else if !worker_state.released {
            self.plan.actions.push(PodSyncAction::Release);
        } else if pod.is_deleted() {
            // Containers are kept until the Pod is deleted, because the final status reports their exits.
            self.plan.actions.push(PodSyncAction::ConfirmDeletion);
        }
    }

    /// Stops main containers together, then sidecars one by one in reverse order. All preStop hooks start at
    /// once (KEP-753).
    fn stop_in_order(&mut self) {
        let PodPlanner { pod, observed, worker_state, now, .. } = *self;
        let grace_s = pod.grace_s().min(
            worker_state.termination.as_ref().and_then(|termination| termination.grace_s).unwrap_or(i64::MAX),
        );

        let mut sidecars = Vec::new();
        for (_, sidecar) in pod.containers().filter(|(role, _)| *role == ContainerRole::Sidecar) {
            let Some(instance) = observed.latest(&sidecar.name).filter(|instance| instance.is_running())
            else {
                continue;
            };
            let has_hook = sidecar.lifecycle.as_ref().is_some_and(|hooks| hooks.pre_stop.is_some());
            if has_hook && grace_s > 0 && !worker_state.pre_stops.contains_key(&instance.id) {
                self.plan.actions.push(PodSyncAction::PreStop { id: instance.id.clone() });
            }
            sidecars.push(instance);
        }

        let others: Vec<&ObservedContainer> =
            observed.running().filter(|instance| !sidecars.contains(instance)).collect();
        let since = worker_state.terminating_since.unwrap_or(now);
        let remaining_s = grace_s.saturating_sub(now.duration_since(since).as_secs());
        let is_any_waiting = sidecars.len() > usize::from(others.is_empty());
        if is_any_waiting
            && remaining_s > 0
            && let Ok(end) = since.checked_add(SignedDuration::from_secs(grace_s))
        {
            self.plan.resync_by(end);
        }

        let (to_stop, grace_s) = match sidecars.last() {
            _ if grace_s == 0 => ([others, sidecars].concat(), 0),
            // No time is left to stop them in order.
            Some(_) if remaining_s <= 0 => ([others, sidecars].concat(), MIN_GRACE_PERIOD_S.min(grace_s)),
            Some(last) if others.is_empty() => (vec![*last], remaining_s.max(MIN_GRACE_PERIOD_S)),
            _ => (others, grace_s),
        };

        for instance in to_stop {
            self.stop(instance, grace_s, format!("Stopping container {}", instance.name), false);
        }
    }

    /// Returns the usable sandbox, or plans the actions that create one.
    fn plan_sandbox(&mut self) -> Option<&'a ObservedSandbox> {
        let PodPlanner { pod, observed, worker_state, now, .. } = *self;
        let newest = observed.sandboxes.first();
        let usable =
            newest.filter(|sandbox| sandbox.ready && (pod.is_host_network() || !sandbox.ips.is_empty()));

        if usable.is_none() && observed.running().next().is_some() {
            // Containers can outlive their sandbox. Stop them, or they would run twice.
            for instance in observed.running() {
                let is_restarted = |(_, container): (ContainerRole, &Container)| {
                    container.name == instance.name && restart::policy(pod, container) != "Never"
                };
                self.stop(
                    instance,
                    pod.grace_s(),
                    format!("Stopping container {}", instance.name),
                    pod.containers().any(is_restarted),
                );
            }
            return None;
        }

        let leftovers = observed.sandboxes.iter().filter(|sandbox| sandbox.ready && Some(*sandbox) != usable);
        self.plan
            .actions
            .extend(leftovers.map(|sandbox| PodSyncAction::StopSandbox { id: sandbox.id.clone() }));

        if usable.is_none() {
            match worker_state.sandbox_failure.as_ref().filter(|failure| now < failure.retry_at) {
                Some(failure) => self.plan.resync_by(failure.retry_at),
                None => self
                    .plan
                    .actions
                    .push(PodSyncAction::CreateSandbox { attempt: newest.map_or(0, |old| old.attempt + 1) }),
            }
        }
        usable
    }

    /// Plans a container stop, unless one with an earlier or similar deadline is in progress.
    fn stop(&mut self, instance: &ObservedContainer, grace_s: i64, reason: String, replace: bool) {
        let grace_s = grace_s.clamp(0, i64::from(i32::MAX));
        let deadline = self.now + SignedDuration::from_secs(grace_s + 1);
        if self.worker_state.stopping.get(&instance.id).is_none_or(|earlier| deadline < *earlier) {
            self.plan.actions.push(PodSyncAction::Stop { id: instance.id.clone(), grace_s, reason, replace });
        }
    }

    fn collect_garbage(&mut self, sandbox: &ObservedSandbox) {
        let observed = self.observed;
        for (_, container) in self.pod.containers() {
            let older = observed
                .instances(&container.name)
                .skip(1 + MAX_DEAD_CONTAINERS)
                .filter(|instance| !instance.is_running());
            self.plan
                .actions
                .extend(older.map(|instance| PodSyncAction::RemoveContainer { id: instance.id.clone() }));
        }
        let is_unused = |old: &&ObservedSandbox| {
            !old.ready
                && old.id != sandbox.id
                && !observed.containers.iter().any(|instance| instance.sandbox == old.id)
        };
        self.plan.actions.extend(
            observed
                .sandboxes
                .iter()
                .filter(is_unused)
                .map(|old| PodSyncAction::RemoveSandbox { id: old.id.clone() }),
        );
    }
}

/// Plans `action` if the volumes must be set up or refreshed. Returns true if they are ready.
fn plan_volumes(
    plan: &mut PodSyncPlan,
    action: PodSyncAction,
    worker_state: &WorkerState,
    now: Timestamp,
) -> bool {
    match &worker_state.volumes {
        VolumesState::Missing => plan.actions.push(action),
        VolumesState::Failed { failure, .. } if now < failure.retry_at => {
            plan.resync_by(failure.retry_at);
            return false;
        }
        VolumesState::Failed { .. } => {
            plan.actions.push(action);
            return false;
        }
        VolumesState::Ready { refresh_at: Some(refresh_time) } if *refresh_time <= now => {
            plan.actions.push(action)
        }
        VolumesState::Ready { refresh_at: Some(refresh_time) } => plan.resync_by(*refresh_time),
        VolumesState::Ready { refresh_at: None } => {}
    }
    worker_state.volumes != VolumesState::Missing
}

#[cfg(test)]
mod tests;
