//! What follows from a container's end: the pod's restart policy, the container's own policy and rules (KEP-5307),
//! and the restart of all containers (KEP-5532).
//!
//! A *run* is one pass through a pod from its first init container. Every container is annotated with its run, and an
//! end that calls for `RestartAllContainers` begins the next. So the runtime alone says how far such a restart has
//! come, and a kubelet that is killed in the middle of it has nothing to remember.

use k8s_openapi::api::core::v1::{Container, ContainerRestartRule, Pod};

use super::memory::Memory;
use super::observed::{Observed, Seen};
use crate::pod::{PodExt, Role};

const RESTART_ALL: &str = "RestartAllContainers";

/// The run that containers are started in now. Those of earlier runs are killed and count for nothing.
pub fn current_run(pod: &Pod, seen: &Observed) -> u32 {
    let latest = seen.containers.iter().map(|one| one.run).max().unwrap_or(0);
    let calls_for_next = |container: &Container| {
        let exit = seen.latest(&container.name).filter(|one| one.run == latest).and_then(Seen::exit);
        exit.and_then(|exit| rule(container, exit.code)).is_some_and(|rule| rule.action == RESTART_ALL)
    };
    latest + u32::from(pod.containers().any(|(_, container)| calls_for_next(container)))
}

/// Whether any container has a rule that restarts all.
pub fn may_restart_all(pod: &Pod) -> bool {
    pod.containers()
        .flat_map(|(_, one)| one.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == RESTART_ALL)
}

/// `Always`, `OnFailure` or `Never`: the container's own, or else its pod's.
pub fn policy<'a>(pod: &'a Pod, container: &'a Container) -> &'a str {
    container.restart_policy.as_deref().or_else(|| pod.spec()?.restart_policy.as_deref()).unwrap_or("Always")
}

/// The exit code of a container that has ended and is not started again.
pub fn final_code(
    pod: &Pod,
    role: Role,
    container: &Container,
    seen: &Observed,
    memory: &Memory,
) -> Option<i32> {
    let one = seen.latest(&container.name)?;
    let code = one.exit()?.code;
    let again = match (role, policy(pod, container)) {
        (Role::Ephemeral, _) => false,
        _ if one.run < current_run(pod, seen) || memory.replaced.contains(&one.id) => true,
        (Role::Init, _) if code == 0 => false,
        _ if rule(container, code).is_some() => true,
        (_, "Never") => false,
        (_, "OnFailure") => code != 0,
        _ => true,
    };
    (!again).then_some(code)
}

/// No container will run again, for a pod that nobody deleted.
pub fn is_over(pod: &Pod, seen: &Observed, memory: &Memory) -> bool {
    let codes = |wanted: Role| {
        let of_role = pod.containers().filter(move |(role, _)| *role == wanted);
        of_role.map(|(role, container)| final_code(pod, role, container, seen, memory))
    };
    pod.is_terminal()
        || codes(Role::Init).flatten().any(|code| code != 0)
        || codes(Role::Main).all(|code| code.is_some())
}

/// The first rule that the code meets.
fn rule(container: &Container, code: i32) -> Option<&ContainerRestartRule> {
    container.restart_policy_rules.iter().flatten().find(|rule| {
        let Some(codes) = &rule.exit_codes else { return false };
        codes.values.as_deref().unwrap_or_default().contains(&code) == (codes.operator == "In")
    })
}
