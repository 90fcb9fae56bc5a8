//! Decides on restarts after a container exits: the pod's restart policy, the container's own policy and
//! rules (KEP-5307), and restarting all containers (KEP-5532).
//!
//! A *run* is one pass through a pod, starting at its first init container. Every container is annotated with
//! its run, and an exit that matches a `RestartAllContainers` rule begins the next run. The runtime therefore
//! records the progress of such a restart, and a kubelet that is killed during one needs no other state.

use k8s_openapi::api::core::v1::{Container, ContainerRestartRule, Pod};

use super::observed::{ObservedContainer, ObservedPod};
use super::worker_state::WorkerState;
use crate::pod::{ContainerRole, PodExt};

const RESTART_ALL: &str = "RestartAllContainers";

/// Returns the run in which containers are started now. Containers of earlier runs are killed and their exits
/// are ignored.
pub fn current_run(pod: &Pod, observed: &ObservedPod) -> u32 {
    let latest_run = observed.containers.iter().map(|instance| instance.run).max().unwrap_or(0);
    let triggers_next_run = |container: &Container| {
        let exit = observed
            .latest(&container.name)
            .filter(|instance| instance.run == latest_run)
            .and_then(ObservedContainer::exit);
        exit.and_then(|exit| matching_rule(container, exit.code))
            .is_some_and(|rule| rule.action == RESTART_ALL)
    };
    latest_run + u32::from(pod.containers().any(|(_, container)| triggers_next_run(container)))
}

/// Returns true if any container has a `RestartAllContainers` rule.
pub fn may_restart_all(pod: &Pod) -> bool {
    pod.containers()
        .flat_map(|(_, container)| container.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == RESTART_ALL)
}

/// Returns the container's restart policy, or else the pod's: `Always`, `OnFailure` or `Never`.
pub fn policy<'a>(pod: &'a Pod, container: &'a Container) -> &'a str {
    container.restart_policy.as_deref().or_else(|| pod.spec()?.restart_policy.as_deref()).unwrap_or("Always")
}

/// Returns the exit code of a container that has exited and will not be restarted.
pub fn final_exit_code(
    pod: &Pod,
    role: ContainerRole,
    container: &Container,
    observed: &ObservedPod,
    worker_state: &WorkerState,
) -> Option<i32> {
    let instance = observed.latest(&container.name)?;
    let code = instance.exit()?.code;
    let will_restart = match (role, policy(pod, container)) {
        (ContainerRole::Ephemeral, _) => false,
        _ if instance.run < current_run(pod, observed) || worker_state.replaced.contains(&instance.id) => {
            true
        }
        (ContainerRole::Init, _) if code == 0 => false,
        _ if matching_rule(container, code).is_some() => true,
        (_, "Never") => false,
        (_, "OnFailure") => code != 0,
        _ => true,
    };
    (!will_restart).then_some(code)
}

/// Returns true if no container will run again. Does not consider deletion of the pod.
pub fn is_finished(pod: &Pod, observed: &ObservedPod, worker_state: &WorkerState) -> bool {
    let codes = |selected_role: ContainerRole| {
        let containers = pod.containers().filter(move |(role, _)| *role == selected_role);
        containers.map(|(role, container)| final_exit_code(pod, role, container, observed, worker_state))
    };
    pod.is_terminal()
        || codes(ContainerRole::Init).flatten().any(|code| code != 0)
        || codes(ContainerRole::Main).all(|code| code.is_some())
}

/// Returns the first restart rule that matches the exit code.
fn matching_rule(container: &Container, code: i32) -> Option<&ContainerRestartRule> {
    container.restart_policy_rules.iter().flatten().find(|rule| {
        let Some(codes) = &rule.exit_codes else { return false };
        codes.values.as_deref().unwrap_or_default().contains(&code) == (codes.operator == "In")
    })
}
