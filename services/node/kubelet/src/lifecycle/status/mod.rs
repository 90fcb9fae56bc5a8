//! Computes a pod's status (phase, conditions and container statuses) with upstream's reasons and messages.
//!
//! [`status`] is pure. It starts from the Pod's current status, to preserve conditions of other writers (the
//! scheduler, readiness gates) and transition times.

pub mod conditions;
pub mod writer;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, HostIP, Pod, PodIP, PodStatus, ResourceRequirements, VolumeMount,
    VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::lifecycle::observed::{ContainerExit, ObservedContainer, ObservedPod, ObservedState};
use crate::lifecycle::plan::{PodSyncPlan, is_started, is_terminating};
use crate::lifecycle::worker_state::{HookState, WorkerState};
use crate::lifecycle::{recovery, restart};
use crate::pod::{ContainerRole, PodExt, container_statuses};
use crate::resources::amounts;
use crate::resources::qos::qos_class;

/// Inputs of the status that do not come from the pod.
#[derive(Debug, Clone)]
pub struct StatusContext {
    pub host_ips: Vec<String>,
    pub now: Timestamp,
}

pub fn status(
    pod: &Pod,
    observed: &ObservedPod,
    worker_state: &WorkerState,
    plan: &PodSyncPlan,
    context: &StatusContext,
) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    let start_time = old.start_time.clone().or_else(|| Some(Time(truncate_to_seconds(context.now))));
    let reason = worker_state.termination.as_ref().map(|end| end.reason.clone()).or(old.reason.clone());
    let message = worker_state.termination.as_ref().map(|end| end.message.clone()).or(old.message.clone());
    let observed_generation = pod.metadata.generation;
    // A rejected pod has no container statuses.
    if (worker_state.termination.is_some() || pod.is_terminal())
        && old.container_statuses.is_none()
        && observed.sandboxes.is_empty()
    {
        let phase = if pod.is_terminal() { old.phase.clone() } else { Some("Failed".to_owned()) };
        return PodStatus { phase, reason, message, observed_generation, start_time, ..old };
    }
    let roles = pod.all_containers();
    let sandbox = observed.sandboxes.first();
    let ready_sandbox = sandbox.filter(|one| one.ready && (pod.is_host_network() || !one.ips.is_empty()));
    let ips = match ready_sandbox {
        _ if pod.is_host_network() => context.host_ips.clone(),
        Some(one) => one.ips.clone(),
        // A terminated pod keeps its last address.
        None => old.pod_ips.iter().flatten().map(|known| known.ip.clone()).collect(),
    };

    let initialized = is_initialized(&roles, observed, worker_state);
    let builder = StatusBuilder {
        pod,
        observed,
        worker_state,
        plan,
        initialized,
        terminating: is_terminating(pod, observed, worker_state),
        old: &old,
    };
    let statuses_for = |selected_roles: &[ContainerRole]| -> Vec<ContainerStatus> {
        let mine = roles.iter().filter(|(role, _)| selected_roles.contains(role));
        mine.map(|(role, container)| builder.container(*role, container)).collect()
    };
    let init_statuses = statuses_for(&[ContainerRole::Init, ContainerRole::Sidecar]);
    let main_statuses = statuses_for(&[ContainerRole::Main]);
    let ephemeral_statuses = statuses_for(&[ContainerRole::Ephemeral]);

    let phase = builder.phase(&main_statuses).to_owned();
    let [requests, limits] =
        [amounts::pod_requests(pod), amounts::pod_limits(pod)].map(|all| amounts::to_resource_list(&all));
    let mut status = PodStatus {
        conditions: None,
        container_statuses: Some(main_statuses).filter(|list| !list.is_empty()),
        ephemeral_container_statuses: Some(ephemeral_statuses).filter(|list| !list.is_empty()),
        host_ip: context.host_ips.first().cloned(),
        host_ips: Some(context.host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        init_container_statuses: Some(init_statuses).filter(|list| !list.is_empty()),
        message,
        observed_generation,
        phase: Some(phase),
        pod_ip: ips.first().cloned(),
        pod_ips: Some(ips.iter().map(|ip| PodIP { ip: ip.clone() }).collect())
            .filter(|ips: &Vec<_>| !ips.is_empty()),
        qos_class: old.qos_class.clone().or_else(|| Some(qos_class(pod).as_str().to_owned())),
        reason,
        resources: worker_state
            .applied_pod_resources
            .clone()
            .or_else(|| Some(ResourceRequirements { requests: requests.clone(), limits, claims: None })),
        allocated_resources: requests,
        start_time,
        ..old.clone()
    };
    status.conditions = Some(builder.conditions(&status, ready_sandbox.is_some(), context.now));
    status
}

/// Merges the kubelet's last `reported` status with the fields that other writers have since set in
/// `document`.
pub fn merged(document: &Pod, reported: &PodStatus) -> PodStatus {
    let theirs = document.status.clone().unwrap_or_default();
    let mut conditions = theirs.conditions.unwrap_or_default();
    conditions.retain(|one| !conditions::is_kubelet_owned(one));
    conditions.extend(
        reported.conditions.iter().flatten().filter(|one| conditions::is_kubelet_owned(one)).cloned(),
    );
    // Keep a terminal phase set by another writer, because the pod may already have been replaced.
    let phase = if document.is_terminal() { theirs.phase } else { reported.phase.clone() };
    PodStatus {
        phase,
        conditions: Some(conditions),
        reason: theirs.reason,
        message: theirs.message,
        ..reported.clone()
    }
}

/// Returns true if all init containers have succeeded and all sidecars have started, or a main container
/// exists.
fn is_initialized(
    roles: &[(ContainerRole, Container)],
    observed: &ObservedPod,
    worker_state: &WorkerState,
) -> bool {
    let main_exists =
        roles.iter().any(|(role, one)| *role == ContainerRole::Main && observed.latest(&one.name).is_some());
    let through = |(role, one): &(ContainerRole, Container)| match role {
        ContainerRole::Init => {
            observed.latest(&one.name).and_then(ObservedContainer::exit).is_some_and(|exit| exit.code == 0)
        }
        ContainerRole::Sidecar => {
            observed.latest(&one.name).is_some_and(|latest| is_started(one, latest, worker_state))
        }
        ContainerRole::Main | ContainerRole::Ephemeral => true,
    };
    main_exists || roles.iter().all(through)
}

struct StatusBuilder<'a> {
    pod: &'a Pod,
    observed: &'a ObservedPod,
    worker_state: &'a WorkerState,
    plan: &'a PodSyncPlan,
    initialized: bool,
    terminating: bool,
    old: &'a PodStatus,
}

impl StatusBuilder<'_> {
    fn container(&self, role: ContainerRole, container: &Container) -> ContainerStatus {
        let name = &container.name;
        let latest = self.observed.latest(name);
        let previous_exit =
            self.observed.all(name).skip(1).find_map(|one| one.exit().map(|exit| (one, exit)));
        let waiting = self.plan.waiting.get(name);
        let old = container_statuses(self.old).find(|one| one.name == *name);

        let (state, last) = match latest.map(|one| (one, &one.state)) {
            Some((one, ObservedState::Running { .. }))
                if self.worker_state.hooks.get(&one.id) == Some(&HookState::Running) =>
            {
                (self.waiting(None), previous_exit)
            }
            Some((_, ObservedState::Running { started })) => (running(*started), previous_exit),
            Some((one, ObservedState::Exited(exit))) if waiting.is_none() && !self.is_replaced(role, one) => {
                (terminated(one, exit), previous_exit)
            }
            Some((one, ObservedState::Exited(exit))) => (self.waiting(waiting), Some((one, exit))),
            _ if self.has_terminated() && self.initialized => (unknown_terminated_state(), previous_exit),
            Some((_, ObservedState::Created | ObservedState::Unknown)) | None => {
                (self.waiting(waiting), previous_exit)
            }
        };
        // If the runtime no longer has the previous container, keep the last state from the old status.
        let last_state = match last {
            Some((one, exit)) => Some(terminated(one, exit)),
            None => old.and_then(|old| old.last_state.clone()).filter(|state| state.terminated.is_some()),
        };
        // A terminal pod may have lost its containers. Keep their last reported status.
        if let Some(old) = old.filter(|_| latest.is_none() && self.pod.is_terminal()) {
            return old.clone();
        }
        let started = latest.is_some_and(|one| is_started(container, one, self.worker_state));
        let ready = match role {
            ContainerRole::Init => {
                latest.and_then(ObservedContainer::exit).is_some_and(|exit| exit.code == 0)
            }
            ContainerRole::Ephemeral => false,
            ContainerRole::Main | ContainerRole::Sidecar => {
                let probed =
                    latest.and_then(|one| self.worker_state.probes.get(&one.id)).copied().unwrap_or_default();
                started && (container.readiness_probe.is_none() || probed.readiness == Some(true))
            }
        };
        let applied = latest.and_then(|one| self.worker_state.applied_resources.get(&one.id));
        ContainerStatus {
            allocated_resources: container.resources.as_ref().and_then(|set| set.requests.clone()),
            container_id: latest
                .filter(|one| one.state != ObservedState::Created)
                .map(|one| format!("containerd://{}", one.id)),
            image: latest
                .map(|one| one.image.clone())
                .filter(|image| !image.is_empty() && !image.starts_with("sha256:"))
                .unwrap_or_else(|| container.image.clone().unwrap_or_default()),
            image_id: latest.map(|one| one.image_ref.clone()).unwrap_or_default(),
            last_state: Some(last_state.unwrap_or_default()),
            name: name.clone(),
            ready,
            resources: Some(applied.or(container.resources.as_ref()).cloned().unwrap_or_default()),
            restart_count: latest.map_or_else(
                || old.map_or(0, |old| old.restart_count),
                |one| i32::try_from(one.attempt).unwrap_or(i32::MAX),
            ),
            started: Some(if role == ContainerRole::Init {
                latest.is_some_and(ObservedContainer::is_running)
            } else {
                started
            }),
            state: Some(state),
            user: latest.and_then(|one| one.user.clone()).map(|user| ContainerUser { linux: Some(user) }),
            volume_mounts: container
                .volume_mounts
                .as_ref()
                .map(|mounts| mounts.iter().map(mount_status).collect()),
            ..ContainerStatus::default()
        }
    }

    /// Returns true if the container will restart although its policy may not say so. Its exit must not be
    /// reported, because the API server would treat it as final.
    fn is_replaced(&self, role: ContainerRole, one: &ObservedContainer) -> bool {
        let is_of_earlier_run =
            role != ContainerRole::Ephemeral && one.run < restart::current_run(self.pod, self.observed);
        !self.terminating && (is_of_earlier_run || self.worker_state.replaced.contains(&one.id))
    }

    fn has_terminated(&self) -> bool {
        self.terminating && self.observed.running().next().is_none()
    }

    /// Returns the phase. It is terminal only when no container runs, including sidecars, because that
    /// signals that the pod's resources are free.
    fn phase(&self, mains: &[ContainerStatus]) -> &str {
        let has_run = |main: &ContainerStatus| {
            [&main.state, &main.last_state]
                .into_iter()
                .flatten()
                .any(|state| state.running.is_some() || state.terminated.is_some())
        };
        let succeeded = |main: &ContainerStatus| {
            self.observed
                .latest(&main.name)
                .and_then(ObservedContainer::exit)
                .is_some_and(|exit| exit.code == 0)
        };
        match self.old.phase.as_deref() {
            Some(last @ ("Succeeded" | "Failed")) => last,
            _ if self.has_terminated()
                && self.worker_state.termination.is_none()
                && mains.iter().all(succeeded) =>
            {
                "Succeeded"
            }
            _ if self.has_terminated() => "Failed",
            _ if mains.iter().all(has_run) => "Running",
            _ => "Pending",
        }
    }

    fn waiting(&self, waiting: Option<&(String, String)>) -> ContainerState {
        let has_inits = self.pod.containers().any(|(role, _)| role != ContainerRole::Main);
        let default = if has_inits { "PodInitializing" } else { "ContainerCreating" };
        let (reason, message) = match waiting {
            Some((reason, message)) => {
                (reason.clone(), Some(message.clone()).filter(|text| !text.is_empty()))
            }
            None => (default.to_owned(), None),
        };
        ContainerState {
            waiting: Some(ContainerStateWaiting { reason: Some(reason), message }),
            ..Default::default()
        }
    }
}

fn running(started: Timestamp) -> ContainerState {
    ContainerState {
        running: Some(ContainerStateRunning { started_at: Some(Time(started)) }),
        ..Default::default()
    }
}

fn terminated(one: &ObservedContainer, exit: &ContainerExit) -> ContainerState {
    let terminated = ContainerStateTerminated {
        container_id: Some(format!("containerd://{}", one.id)),
        exit_code: exit.code,
        finished_at: Some(Time(exit.finished)),
        message: Some(exit.message.clone()).filter(|text| !text.is_empty()),
        reason: Some(exit.reason.clone()),
        signal: None,
        started_at: exit.started.map(Time),
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

/// Returns the state of a container whose pod terminated before it ran.
fn unknown_terminated_state() -> ContainerState {
    let terminated = ContainerStateTerminated {
        exit_code: recovery::UNKNOWN_CODE,
        reason: Some(recovery::UNKNOWN_REASON.to_owned()),
        message: Some(recovery::UNKNOWN_MESSAGE.to_owned()),
        ..Default::default()
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

fn mount_status(mount: &VolumeMount) -> VolumeMountStatus {
    let read_only = mount.read_only.filter(|read_only| *read_only);
    let recursive = matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
    VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only,
        recursive_read_only: read_only.map(|_| if recursive { "Enabled" } else { "Disabled" }.to_owned()),
        ..Default::default()
    }
}

/// Truncates a time to whole seconds, the precision of the API.
pub fn truncate_to_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

#[cfg(test)]
mod tests;
