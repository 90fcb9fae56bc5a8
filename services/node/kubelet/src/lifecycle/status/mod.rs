//! Computes a pod's status (phase, conditions and container statuses) with upstream's reasons and messages.
//!
//! [`status`] is pure. It starts from the Pod's current status, to preserve conditions of other writers (the
//! scheduler, readiness gates) and transition times.

pub mod conditions;
pub mod writer;

use std::borrow::Cow;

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
    let reason = worker_state
        .termination
        .as_ref()
        .map(|termination| termination.reason.clone())
        .or(old.reason.clone());
    let message = worker_state
        .termination
        .as_ref()
        .map(|termination| termination.message.clone())
        .or(old.message.clone());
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
    let ready_sandbox =
        sandbox.filter(|candidate| candidate.ready && (pod.is_host_network() || !candidate.ips.is_empty()));
    let ips = match ready_sandbox {
        _ if pod.is_host_network() => context.host_ips.clone(),
        Some(candidate) => candidate.ips.clone(),
        // A terminated pod keeps its last address.
        None => old.pod_ips.iter().flatten().map(|pod_ip| pod_ip.ip.clone()).collect(),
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
        let selected = roles.iter().filter(|(role, _)| selected_roles.contains(role));
        selected.map(|(role, container)| builder.container_status(*role, container)).collect()
    };
    let init_statuses = statuses_for(&[ContainerRole::Init, ContainerRole::Sidecar]);
    let main_statuses = statuses_for(&[ContainerRole::Main]);
    let ephemeral_statuses = statuses_for(&[ContainerRole::Ephemeral]);

    let phase = builder.phase(&main_statuses).to_owned();
    let [requests, limits] = [amounts::pod_requests(pod), amounts::pod_limits(pod)]
        .map(|totals| amounts::to_resource_list(&totals));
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
    // Upstream sorts these two lists by name, and scripts select containers by their position in them.
    for list in
        [&mut status.container_statuses, &mut status.ephemeral_container_statuses].into_iter().flatten()
    {
        list.sort_by(|left, right| left.name.cmp(&right.name));
    }
    status
}

/// Merges the kubelet's last `reported` status with the fields that other writers have since set in
/// `api_pod`.
pub fn merged(api_pod: &Pod, reported: &PodStatus) -> PodStatus {
    let api_status = api_pod.status.clone().unwrap_or_default();
    let mut conditions = api_status.conditions.unwrap_or_default();
    conditions.retain(|condition| !conditions::is_kubelet_owned(condition));
    conditions.extend(
        reported
            .conditions
            .iter()
            .flatten()
            .filter(|condition| conditions::is_kubelet_owned(condition))
            .cloned(),
    );
    // Keep a terminal phase set by another writer, because the pod may already have been replaced.
    let phase = if api_pod.is_terminal() { api_status.phase } else { reported.phase.clone() };
    PodStatus {
        phase,
        conditions: Some(conditions),
        reason: api_status.reason,
        message: api_status.message,
        ..reported.clone()
    }
}

/// Returns true if all init containers have succeeded and all sidecars have started, or a main container
/// exists.
fn is_initialized(
    roles: &[(ContainerRole, Cow<'_, Container>)],
    observed: &ObservedPod,
    worker_state: &WorkerState,
) -> bool {
    let main_exists = roles
        .iter()
        .any(|(role, container)| *role == ContainerRole::Main && observed.latest(&container.name).is_some());
    let is_done = |(role, container): &(ContainerRole, Cow<'_, Container>)| match role {
        ContainerRole::Init => observed
            .latest(&container.name)
            .and_then(ObservedContainer::exit)
            .is_some_and(|exit| exit.code == 0),
        ContainerRole::Sidecar => {
            observed.latest(&container.name).is_some_and(|latest| is_started(container, latest, worker_state))
        }
        ContainerRole::Main | ContainerRole::Ephemeral => true,
    };
    main_exists || roles.iter().all(is_done)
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
    fn container_status(&self, role: ContainerRole, container: &Container) -> ContainerStatus {
        let name = &container.name;
        let latest = self.observed.latest(name);
        let previous_exit = self
            .observed
            .instances(name)
            .skip(1)
            .find_map(|instance| instance.exit().map(|exit| (instance, exit)));
        let waiting = self.plan.waiting.get(name);
        let old = container_statuses(self.old).find(|instance| instance.name == *name);

        let (state, last) = match latest.map(|instance| (instance, &instance.state)) {
            Some((instance, ObservedState::Running { .. }))
                if self.worker_state.hooks.get(&instance.id) == Some(&HookState::Running) =>
            {
                (self.waiting_state(None), previous_exit)
            }
            Some((_, ObservedState::Running { started })) => (running_state(*started), previous_exit),
            Some((instance, ObservedState::Exited(exit)))
                if waiting.is_none() && !self.is_replaced(role, instance) =>
            {
                (terminated_state(instance, exit), previous_exit)
            }
            Some((instance, ObservedState::Exited(exit))) => {
                (self.waiting_state(waiting), Some((instance, exit)))
            }
            _ if self.has_terminated() && self.initialized => (unknown_terminated_state(), previous_exit),
            Some((_, ObservedState::Created | ObservedState::Unknown)) | None => {
                (self.waiting_state(waiting), previous_exit)
            }
        };
        // If the runtime no longer has the previous container, keep the last state from the old status.
        let last_state = match last {
            Some((instance, exit)) => Some(terminated_state(instance, exit)),
            None => old.and_then(|old| old.last_state.clone()).filter(|state| state.terminated.is_some()),
        };
        // A terminal pod may have lost its containers. Keep their last reported status.
        if let Some(old) = old.filter(|_| latest.is_none() && self.pod.is_terminal()) {
            return old.clone();
        }
        let started = latest.is_some_and(|instance| is_started(container, instance, self.worker_state));
        let ready = match role {
            ContainerRole::Init => {
                latest.and_then(ObservedContainer::exit).is_some_and(|exit| exit.code == 0)
            }
            ContainerRole::Ephemeral => false,
            ContainerRole::Main | ContainerRole::Sidecar => {
                let probe_results = latest
                    .and_then(|instance| self.worker_state.probes.get(&instance.id))
                    .copied()
                    .unwrap_or_default();
                started && (container.readiness_probe.is_none() || probe_results.readiness == Some(true))
            }
        };
        let applied = latest.and_then(|instance| self.worker_state.applied_resources.get(&instance.id));
        ContainerStatus {
            allocated_resources: container
                .resources
                .as_ref()
                .and_then(|resources| resources.requests.clone()),
            container_id: latest
                .filter(|instance| instance.state != ObservedState::Created)
                .map(|instance| format!("containerd://{}", instance.id)),
            image: latest
                .map(|instance| instance.image.clone())
                .filter(|image| !image.is_empty() && !image.starts_with("sha256:"))
                .unwrap_or_else(|| container.image.clone().unwrap_or_default()),
            image_id: latest.map(|instance| instance.image_ref.clone()).unwrap_or_default(),
            last_state: Some(last_state.unwrap_or_default()),
            name: name.clone(),
            ready,
            resources: Some(applied.or(container.resources.as_ref()).cloned().unwrap_or_default()),
            restart_count: latest.map_or_else(
                || old.map_or(0, |old| old.restart_count),
                |instance| i32::try_from(instance.attempt).unwrap_or(i32::MAX),
            ),
            started: Some(if role == ContainerRole::Init {
                latest.is_some_and(ObservedContainer::is_running)
            } else {
                started
            }),
            state: Some(state),
            user: latest
                .and_then(|instance| instance.user.clone())
                .map(|user| ContainerUser { linux: Some(user) }),
            volume_mounts: container
                .volume_mounts
                .as_ref()
                .map(|mounts| mounts.iter().map(mount_status).collect()),
            ..ContainerStatus::default()
        }
    }

    /// Returns true if the container will restart although its policy may not say so. Its exit must not be
    /// reported, because the API server would treat it as final.
    fn is_replaced(&self, role: ContainerRole, instance: &ObservedContainer) -> bool {
        let is_of_earlier_run =
            role != ContainerRole::Ephemeral && instance.run < restart::current_run(self.pod, self.observed);
        !self.terminating && (is_of_earlier_run || self.worker_state.replaced.contains(&instance.id))
    }

    fn has_terminated(&self) -> bool {
        self.terminating && self.observed.running().next().is_none()
    }

    /// Returns the phase. It is terminal only when no container runs, including sidecars, because that
    /// signals that the pod's resources are free.
    fn phase(&self, main_statuses: &[ContainerStatus]) -> &str {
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
                && main_statuses.iter().all(succeeded) =>
            {
                "Succeeded"
            }
            _ if self.has_terminated() => "Failed",
            _ if main_statuses.iter().all(has_run) => "Running",
            _ => "Pending",
        }
    }

    fn waiting_state(&self, waiting: Option<&(String, String)>) -> ContainerState {
        let has_init_containers = self.pod.containers().any(|(role, _)| role != ContainerRole::Main);
        let default = if has_init_containers { "PodInitializing" } else { "ContainerCreating" };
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

fn running_state(started: Timestamp) -> ContainerState {
    ContainerState {
        running: Some(ContainerStateRunning { started_at: Some(Time(started)) }),
        ..Default::default()
    }
}

fn terminated_state(instance: &ObservedContainer, exit: &ContainerExit) -> ContainerState {
    let terminated = ContainerStateTerminated {
        container_id: Some(format!("containerd://{}", instance.id)),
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
pub fn truncate_to_seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}

#[cfg(test)]
mod tests;
