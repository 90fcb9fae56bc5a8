//! A pod's status: phase, conditions and containers, in upstream's words.
//!
//! [`status`] is pure. It starts from the status in the document, because conditions of other writers
//! (the scheduler's, readiness gates') must survive and transitions keep their times.

pub mod conditions;
pub mod writer;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, HostIP, Pod, PodIP, PodStatus, ResourceRequirements, VolumeMount,
    VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::lifecycle::memory::{Hook, Memory};
use crate::lifecycle::observed::{Exit, Observed, Seen, State};
use crate::lifecycle::plan::{Plan, is_ending, is_started};
use crate::lifecycle::{recall, restart};
use crate::pod::{PodExt, Role, container_statuses};
use crate::resources::amounts;
use crate::resources::qos::qos_class;

/// What a status needs to know beside the pod.
#[derive(Debug, Clone)]
pub struct Facts {
    pub host_ips: Vec<String>,
    pub now: Timestamp,
}

pub fn status(pod: &Pod, seen: &Observed, memory: &Memory, plan: &Plan, facts: &Facts) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    let start_time = old.start_time.clone().or_else(|| Some(Time(seconds(facts.now))));
    let reason = memory.end.as_ref().map(|end| end.reason.clone()).or(old.reason.clone());
    let message = memory.end.as_ref().map(|end| end.message.clone()).or(old.message.clone());
    let observed_generation = pod.metadata.generation;
    // A pod that was refused has no containers to tell of.
    if (memory.end.is_some() || pod.is_terminal())
        && old.container_statuses.is_none()
        && seen.sandboxes.is_empty()
    {
        let phase = if pod.is_terminal() { old.phase.clone() } else { Some("Failed".to_owned()) };
        return PodStatus { phase, reason, message, observed_generation, start_time, ..old };
    }
    let roles = pod.roles();
    let sandbox = seen.sandboxes.first();
    let ready_sandbox = sandbox.filter(|one| one.ready && (pod.is_host_network() || !one.ips.is_empty()));
    let ips = match ready_sandbox {
        _ if pod.is_host_network() => facts.host_ips.clone(),
        Some(one) => one.ips.clone(),
        // A pod that ended keeps the address it had.
        None => old.pod_ips.iter().flatten().map(|known| known.ip.clone()).collect(),
    };

    let initialised = is_initialised(&roles, seen, memory);
    let sides =
        Sides { pod, seen, memory, plan, initialised, ending: is_ending(pod, seen, memory), old: &old };
    let of = |wanted: &[Role]| -> Vec<ContainerStatus> {
        let mine = roles.iter().filter(|(role, _)| wanted.contains(role));
        mine.map(|(role, container)| sides.container(*role, container)).collect()
    };
    let init_statuses = of(&[Role::Init, Role::Sidecar]);
    let main_statuses = of(&[Role::Main]);
    let ephemeral_statuses = of(&[Role::Ephemeral]);

    let phase = sides.phase(&main_statuses).to_owned();
    let [requests, limits] =
        [amounts::pod_requests(pod), amounts::pod_limits(pod)].map(|all| amounts::print(&all));
    let mut status = PodStatus {
        conditions: None,
        container_statuses: Some(main_statuses).filter(|list| !list.is_empty()),
        ephemeral_container_statuses: Some(ephemeral_statuses).filter(|list| !list.is_empty()),
        host_ip: facts.host_ips.first().cloned(),
        host_ips: Some(facts.host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        init_container_statuses: Some(init_statuses).filter(|list| !list.is_empty()),
        message,
        observed_generation,
        phase: Some(phase),
        pod_ip: ips.first().cloned(),
        pod_ips: Some(ips.iter().map(|ip| PodIP { ip: ip.clone() }).collect())
            .filter(|ips: &Vec<_>| !ips.is_empty()),
        qos_class: old.qos_class.clone().or_else(|| Some(qos_class(pod).to_owned())),
        reason,
        resources: memory
            .given_to_pod
            .clone()
            .or_else(|| Some(ResourceRequirements { requests: requests.clone(), limits, claims: None })),
        allocated_resources: requests,
        start_time,
        ..old.clone()
    };
    status.conditions = Some(sides.conditions(&status, ready_sandbox.is_some(), facts.now));
    status
}

/// What the kubelet last `told`, with what others have written into the document since.
pub fn merged(document: &Pod, told: &PodStatus) -> PodStatus {
    let theirs = document.status.clone().unwrap_or_default();
    let mut conditions = theirs.conditions.unwrap_or_default();
    conditions.retain(|one| !conditions::is_ours(one));
    conditions.extend(told.conditions.iter().flatten().filter(|one| conditions::is_ours(one)).cloned());
    // Whoever declared the pod over may have replaced it already.
    let phase = if document.is_terminal() { theirs.phase } else { told.phase.clone() };
    PodStatus {
        phase,
        conditions: Some(conditions),
        reason: theirs.reason,
        message: theirs.message,
        ..told.clone()
    }
}

/// Every init container is through, every sidecar started.
fn is_initialised(roles: &[(Role, Container)], seen: &Observed, memory: &Memory) -> bool {
    let main_exists = roles.iter().any(|(role, one)| *role == Role::Main && seen.latest(&one.name).is_some());
    let through = |(role, one): &(Role, Container)| match role {
        Role::Init => seen.latest(&one.name).and_then(Seen::exit).is_some_and(|exit| exit.code == 0),
        Role::Sidecar => seen.latest(&one.name).is_some_and(|latest| is_started(one, latest, memory)),
        Role::Main | Role::Ephemeral => true,
    };
    main_exists || roles.iter().all(through)
}

struct Sides<'a> {
    pod: &'a Pod,
    seen: &'a Observed,
    memory: &'a Memory,
    plan: &'a Plan,
    initialised: bool,
    ending: bool,
    old: &'a PodStatus,
}

impl Sides<'_> {
    fn container(&self, role: Role, container: &Container) -> ContainerStatus {
        let name = &container.name;
        let latest = self.seen.latest(name);
        let previous_exit = self.seen.all(name).skip(1).find_map(|one| one.exit().map(|exit| (one, exit)));
        let waiting = self.plan.waiting.get(name);
        let old = container_statuses(self.old).find(|one| one.name == *name);

        let (state, last) = match latest.map(|one| (one, &one.state)) {
            Some((one, State::Running { .. })) if self.memory.hooks.get(&one.id) == Some(&Hook::Running) => {
                (self.waiting(None), previous_exit)
            }
            Some((_, State::Running { started })) => (running(*started), previous_exit),
            Some((one, State::Exited(exit))) if waiting.is_none() && !self.is_replaced(role, one) => {
                (terminated(one, exit), previous_exit)
            }
            Some((one, State::Exited(exit))) => (self.waiting(waiting), Some((one, exit))),
            _ if self.has_ended() && self.initialised => (never_seen(), previous_exit),
            Some((_, State::Created | State::Unknown)) | None => (self.waiting(waiting), previous_exit),
        };
        // What the runtime no longer knows, the document still does.
        let last_state = match last {
            Some((one, exit)) => Some(terminated(one, exit)),
            None => old.and_then(|old| old.last_state.clone()).filter(|state| state.terminated.is_some()),
        };
        // A pod that ended long ago may have lost its containers: its last word stands.
        if let Some(old) = old.filter(|_| latest.is_none() && self.pod.is_terminal()) {
            return old.clone();
        }
        let started = latest.is_some_and(|one| is_started(container, one, self.memory));
        let ready = match role {
            Role::Init => latest.and_then(Seen::exit).is_some_and(|exit| exit.code == 0),
            Role::Ephemeral => false,
            Role::Main | Role::Sidecar => {
                let probed =
                    latest.and_then(|one| self.memory.probes.get(&one.id)).copied().unwrap_or_default();
                started && (container.readiness_probe.is_none() || probed.readiness == Some(true))
            }
        };
        let given = latest.and_then(|one| self.memory.given.get(&one.id));
        ContainerStatus {
            allocated_resources: container.resources.as_ref().and_then(|set| set.requests.clone()),
            container_id: latest
                .filter(|one| one.state != State::Created)
                .map(|one| format!("containerd://{}", one.id)),
            image: latest
                .map(|one| one.image.clone())
                .filter(|image| !image.is_empty() && !image.starts_with("sha256:"))
                .unwrap_or_else(|| container.image.clone().unwrap_or_default()),
            image_id: latest.map(|one| one.image_ref.clone()).unwrap_or_default(),
            last_state: Some(last_state.unwrap_or_default()),
            name: name.clone(),
            ready,
            resources: Some(given.or(container.resources.as_ref()).cloned().unwrap_or_default()),
            restart_count: latest.map_or_else(
                || old.map_or(0, |old| old.restart_count),
                |one| i32::try_from(one.attempt).unwrap_or(i32::MAX),
            ),
            started: Some(if role == Role::Init { latest.is_some_and(Seen::is_running) } else { started }),
            state: Some(state),
            user: latest.and_then(|one| one.user.clone()).map(|user| ContainerUser { linux: Some(user) }),
            volume_mounts: container
                .volume_mounts
                .as_ref()
                .map(|mounts| mounts.iter().map(mount_status).collect()),
            ..ContainerStatus::default()
        }
    }

    /// It starts again although its policy may not say so. The API server would hold it to an end that it was told.
    fn is_replaced(&self, role: Role, one: &Seen) -> bool {
        let is_of_earlier_run =
            role != Role::Ephemeral && one.run < restart::current_run(self.pod, self.seen);
        !self.ending && (is_of_earlier_run || self.memory.replaced.contains(&one.id))
    }

    fn has_ended(&self) -> bool {
        self.ending && self.seen.running().next().is_none()
    }

    /// A final one only when nothing runs any more, sidecars included: it tells others that the pod's room is free.
    fn phase(&self, mains: &[ContainerStatus]) -> &str {
        let has_run = |main: &ContainerStatus| {
            [&main.state, &main.last_state]
                .into_iter()
                .flatten()
                .any(|state| state.running.is_some() || state.terminated.is_some())
        };
        let went_well = |main: &ContainerStatus| {
            self.seen.latest(&main.name).and_then(Seen::exit).is_some_and(|exit| exit.code == 0)
        };
        match self.old.phase.as_deref() {
            Some(last @ ("Succeeded" | "Failed")) => last,
            _ if self.has_ended() && self.memory.end.is_none() && mains.iter().all(went_well) => "Succeeded",
            _ if self.has_ended() => "Failed",
            _ if mains.iter().all(has_run) => "Running",
            _ => "Pending",
        }
    }

    fn waiting(&self, why: Option<&(String, String)>) -> ContainerState {
        let has_inits = self.pod.containers().any(|(role, _)| role != Role::Main);
        let default = if has_inits { "PodInitializing" } else { "ContainerCreating" };
        let (reason, message) = match why {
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

fn terminated(one: &Seen, exit: &Exit) -> ContainerState {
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

/// Of a container whose pod ended before it ran.
fn never_seen() -> ContainerState {
    let terminated = ContainerStateTerminated {
        exit_code: recall::UNKNOWN_CODE,
        reason: Some(recall::UNKNOWN.to_owned()),
        message: Some(recall::UNKNOWN_MESSAGE.to_owned()),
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

/// The API's times have no fractions.
pub fn seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

#[cfg(test)]
mod tests;
