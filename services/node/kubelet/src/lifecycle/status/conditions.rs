//! The conditions of a pod that are the kubelet's to write. Those of others are left as they are.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{Sides, seconds};
use crate::lifecycle::restart;
use crate::pod::{PodExt, Role, container_statuses};

const OURS: [&str; 8] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
    "PodResizePending",
    "PodResizeInProgress",
    "AllContainersRestarting",
];

/// The one reason of `DisruptionTarget` that is a node's.
const BY_KUBELET: &str = "TerminationByKubelet";

/// Whether the kubelet has the last word on it.
pub fn is_ours(condition: &PodCondition) -> bool {
    OURS.contains(&condition.type_.as_str()) || is_disruption(condition)
}

/// Whether it says that this node ended the pod through no fault of the pod's.
pub fn is_disruption(condition: &PodCondition) -> bool {
    condition.type_ == "DisruptionTarget" && condition.reason.as_deref() == Some(BY_KUBELET)
}

impl Sides<'_> {
    /// All conditions that go with the phase and the containers of `status`.
    pub(super) fn conditions(
        &self,
        status: &PodStatus,
        sandbox_ready: bool,
        now: Timestamp,
    ) -> Vec<PodCondition> {
        let mut fresh = vec![condition("PodReadyToStartContainers", sandbox_ready, "", "")];
        fresh.extend(self.readiness(status));
        fresh.push(condition("PodScheduled", true, "", ""));
        fresh.extend(self.occasional());

        let old = self.old.conditions.as_deref().unwrap_or_default();
        for one in &mut fresh {
            let same = old.iter().find(|old| old.type_ == one.type_ && old.status == one.status);
            one.last_transition_time =
                same.and_then(|old| old.last_transition_time.clone()).or(Some(Time(seconds(now))));
            one.observed_generation = one.observed_generation.or(self.pod.metadata.generation);
        }
        let stays = |old: &&PodCondition| !is_ours(old) && fresh.iter().all(|one| one.type_ != old.type_);
        old.iter().filter(stays).chain(&fresh).cloned().collect()
    }

    /// `Initialized`, `Ready` and `ContainersReady`.
    fn readiness(&self, status: &PodStatus) -> [PodCondition; 3] {
        let names = |lacks: fn(Role, &ContainerStatus) -> bool| {
            let lacking = self
                .pod
                .containers()
                .zip(container_statuses(status))
                .filter(|((role, _), one)| lacks(*role, one));
            lacking.map(|(_, one)| one.name.as_str()).collect::<Vec<_>>().join(" ")
        };
        let phase = status.phase.as_deref().unwrap_or_default();
        let initialised = if phase == "Succeeded" {
            condition("Initialized", true, "PodCompleted", "")
        } else if self.initialised {
            condition("Initialized", true, "", "")
        } else {
            let names = names(|role, one| {
                (role == Role::Init && !one.ready) || (role == Role::Sidecar && one.started != Some(true))
            });
            condition(
                "Initialized",
                false,
                "ContainersNotInitialized",
                &format!("containers with incomplete status: [{names}]"),
            )
        };
        let (reason, message) = match (phase, names(|role, one| role != Role::Init && !one.ready).as_str()) {
            ("Succeeded", _) => ("PodCompleted", String::new()),
            ("Failed", _) => ("PodFailed", String::new()),
            (_, "") => ("", String::new()),
            (_, names) => ("ContainersNotReady", format!("containers with unready status: [{names}]")),
        };
        let gates = self.pod.spec().and_then(|spec| spec.readiness_gates.as_deref()).unwrap_or_default();
        let closed: Vec<String> = gates.iter().filter_map(|gate| self.closed(&gate.condition_type)).collect();
        let ready = if reason.is_empty() && !closed.is_empty() {
            condition("Ready", false, "ReadinessGatesNotReady", &closed.join(", "))
        } else {
            condition("Ready", reason.is_empty(), reason, &message)
        };
        [initialised, ready, condition("ContainersReady", reason.is_empty(), reason, &message)]
    }

    /// Why a readiness gate is closed, if it is.
    fn closed(&self, gate: &str) -> Option<String> {
        match self
            .old
            .conditions
            .iter()
            .flatten()
            .find(|one| one.type_ == gate)
            .map(|one| one.status.as_str())
        {
            Some("True") => None,
            Some(other) => {
                Some(format!("the status of pod readiness gate \"{gate}\" is not \"True\", but {other}"))
            }
            None => Some(format!("corresponding condition of pod readiness gate \"{gate}\" does not exist.")),
        }
    }

    /// Those that most pods never have.
    fn occasional(&self) -> Vec<PodCondition> {
        let Sides { pod, seen, memory, ending, .. } = *self;
        let mut all = Vec::new();
        if let Some(end) = memory.end.as_ref().filter(|end| end.disruption) {
            all.push(condition("DisruptionTarget", true, BY_KUBELET, &end.message));
        }
        if let Some(pending) = memory.resize_pending.as_ref().filter(|_| !ending) {
            all.push(condition("PodResizePending", true, pending.reason, &pending.message));
        }
        if let Some(resize) = memory.resize_in_progress.as_ref().filter(|_| !ending) {
            let (reason, message) =
                resize.trouble.as_ref().map_or(("", ""), |trouble| (&trouble.reason, &trouble.message));
            all.push(PodCondition {
                observed_generation: resize.generation,
                ..condition("PodResizeInProgress", true, reason, message)
            });
        }
        if restart::may_restart_all(pod) {
            let run = restart::current_run(pod, seen);
            let restarting = !ending && run > 0 && seen.containers.iter().all(|one| one.run < run);
            let (reason, message) = if restarting {
                ("RestartAllContainersStarted", "container exited with restart policy rule")
            } else {
                ("", "")
            };
            all.push(condition("AllContainersRestarting", restarting, reason, message));
        }
        all
    }
}

fn condition(kind: &str, holds: bool, reason: &str, message: &str) -> PodCondition {
    let unless_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    PodCondition {
        type_: kind.to_owned(),
        status: if holds { "True" } else { "False" }.to_owned(),
        reason: unless_empty(reason),
        message: unless_empty(message),
        ..PodCondition::default()
    }
}
