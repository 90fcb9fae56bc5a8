//! The containers of a pod whose sandbox stands: which to start, in what order, and which to replace.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};

use super::{Action, Planner, is_started};
use crate::lifecycle::memory::{Hook, ImageState, Trouble};
use crate::lifecycle::observed::{Sandbox, Seen, State};
use crate::lifecycle::restart;
use crate::pod::{PodExt, Role, container_statuses, mark};
use crate::resources::resize::needs_restart;

/// How long a failure has its moment in the status before the back-off, or the next try, takes its place.
const ERROR_SHOWN: SignedDuration = SignedDuration::from_secs(2);

impl Planner<'_> {
    pub(super) fn containers(&mut self, sandbox: &Sandbox) {
        let Planner { pod, seen, memory, .. } = *self;
        let run = restart::current_run(pod, seen);
        if seen.running().any(|one| one.run < run) {
            for one in seen.running() {
                self.stop(one, 0, "Restarting all containers".to_owned(), false);
            }
            return;
        }
        self.resize();
        let here = |name: &str| seen.latest(name).filter(|one| one.sandbox == sandbox.id && one.run == run);
        let initialised =
            pod.containers().any(|(role, main)| role == Role::Main && here(&main.name).is_some());
        // Those further down the list wait for an init container, a sidecar's start or a postStart hook.
        let mut held = false;
        for (role, container) in &pod.roles() {
            let latest = here(&container.name);
            let running = latest.filter(|one| one.is_running());
            let is_through =
                || latest.is_some() && restart::final_code(pod, *role, container, seen, memory) == Some(0);
            match (role, running) {
                // Never held: a pod that is stuck is what one wants to debug.
                (Role::Ephemeral, None) => self.start(*role, container, sandbox),
                (Role::Ephemeral, Some(_)) => {}
                (Role::Init, _) if initialised || is_through() => {}
                (_, Some(one)) => {
                    self.keep_or_replace(container, one);
                    held |= *role == Role::Init
                        || memory.hooks.get(&one.id) == Some(&Hook::Running)
                        || (*role == Role::Sidecar && !initialised && !is_started(container, one, memory));
                }
                (_, None) if held => {}
                (_, None) => {
                    let before = self.plan.actions.len();
                    self.start(*role, container, sandbox);
                    let has_hook =
                        container.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some());
                    held = (*role != Role::Main && !initialised)
                        || (has_hook && self.plan.actions.len() > before);
                }
            }
        }
    }

    /// After those containers have ended that take a resize only by a restart, and before they start again.
    fn resize(&mut self) {
        let Some(resize) = &self.memory.resize_in_progress else { return };
        if let Some(trouble) = resize.trouble.as_ref().filter(|trouble| self.now < trouble.until) {
            self.plan.again(trouble.until);
        } else if !self.pod.containers().any(|(_, container)| self.restarts_to_resize(container)) {
            self.plan.actions.push(Action::Resize);
        }
    }

    fn restarts_to_resize(&self, container: &Container) -> bool {
        let running = self.seen.latest(&container.name).filter(|one| one.is_running());
        running
            .and_then(|one| self.memory.given.get(&one.id))
            .is_some_and(|given| needs_restart(container, given))
    }

    fn keep_or_replace(&mut self, container: &Container, one: &Seen) {
        let pod = self.pod;
        let probed = self.memory.probes.get(&one.id).copied().unwrap_or_default();
        let grace_of = |probe: &Option<Probe>| probe.as_ref()?.termination_grace_period_seconds;
        // Unhealthy is a failure, even if the container answers its stop signal with a 0.
        let on_failure = restart::policy(pod, container) != "Never";
        let (why, grace_s, replace) = if let Some(Hook::Failed(_)) = self.memory.hooks.get(&one.id) {
            return self.stop(one, pod.grace_s(), "FailedPostStartHook".to_owned(), false);
        } else if one.mark != mark(container) {
            ("definition changed", None, true)
        } else if probed.startup == Some(false) {
            ("failed startup probe", grace_of(&container.startup_probe), on_failure)
        } else if probed.liveness == Some(false) {
            ("failed liveness probe", grace_of(&container.liveness_probe), on_failure)
        } else if self.restarts_to_resize(container) {
            ("resize requires restart", None, true)
        } else {
            return;
        };
        let why = format!("Container {} {why}{}", one.name, if replace { ", will be restarted" } else { "" });
        self.stop(one, grace_s.unwrap_or(pod.grace_s()), why, replace);
    }

    fn start(&mut self, role: Role, container: &Container, sandbox: &Sandbox) {
        let Planner { pod, seen, memory, .. } = *self;
        let name = &container.name;
        let latest = seen.latest(name);
        match latest.map(|one| (one, &one.state)) {
            Some((one, State::Unknown)) => {
                // It may have run. Told to stop, the runtime makes up its mind that it has ended, and that end
                // decides on a restart and explains it in `lastState`.
                return self.stop(one, 0, format!("Container {name} is in an unknown state"), false);
            }
            Some((one, State::Running { .. })) => {
                return self.stop(
                    one,
                    pod.grace_s(),
                    format!("Container {name} outlived its sandbox"),
                    false,
                );
            }
            Some((one, State::Created)) => {
                self.plan.actions.push(Action::RemoveContainer { id: one.id.clone() });
            }
            Some((_, State::Exited(_))) | None => {}
        }
        // An init container that is asked for again is wanted for a new sandbox, whatever its end was.
        if role != Role::Init && restart::final_code(pod, role, container, seen, memory).is_some() {
            return;
        }
        if let Some((reason, message, until)) =
            self.obstacle(container, latest.filter(|one| one.sandbox == sandbox.id))
        {
            self.plan.waiting.insert(name.clone(), (reason, message));
            return self.plan.again(until);
        }
        if memory.images.get(name) == Some(&ImageState::Pulling) {
            return;
        }
        let attempt = match latest {
            // It never ran: the number is still free.
            Some(one) if one.state == State::Created => one.attempt,
            Some(one) => one.attempt + 1,
            None => attempts_told(pod, name),
        };
        let after = latest.and_then(Seen::exit).map(|exit| exit.finished);
        self.plan.actions.push(Action::Start { name: name.clone(), attempt, after });
    }

    /// Why the container must wait: reason, message, and until when that is so.
    fn obstacle(&self, container: &Container, latest: Option<&Seen>) -> Option<(String, String, Timestamp)> {
        let Planner { pod, memory, now, .. } = *self;
        let name = &container.name;
        if let Some((one, exit)) = latest.and_then(|one| Some((one, one.exit()?))) {
            let backoff = memory.restarts.get(name).copied().unwrap_or_default();
            if let Some(until) = backoff.wait_until(exit.finished, now) {
                let whose = format!("{}_{}({})", pod.name(), pod.namespace(), pod.uid());
                let pause = human(backoff.pause());
                let mut message = format!("back-off {pause} restarting failed container={name} pod={whose}");
                // Neither the container's log nor its exit code tells of the hook.
                if let Some(Hook::Failed(why)) = memory.hooks.get(&one.id) {
                    message += &format!(": PostStartHookError: {why}");
                }
                return Some(("CrashLoopBackOff".to_owned(), message, until));
            }
            let shown = exit.finished..exit.finished + ERROR_SHOWN;
            if let Some(Hook::Failed(message)) = memory.hooks.get(&one.id).filter(|_| shown.contains(&now)) {
                return Some(("PostStartHookError".to_owned(), message.clone(), shown.end));
            }
        }
        let of_image = match memory.images.get(name) {
            Some(ImageState::Failed { trouble, .. }) => Some(trouble),
            Some(ImageState::Pulling | ImageState::Pulled { .. }) | None => None,
        };
        let Trouble { reason, message, at, until } = of_image
            .into_iter()
            .chain(memory.failed_starts.get(name))
            .find(|trouble| now < trouble.until)?
            .clone();
        Some(match reason.as_str() {
            "ErrImagePull" if now < at + ERROR_SHOWN => (reason, message, at + ERROR_SHOWN),
            "ErrImagePull" => {
                let image = container.image.as_deref().unwrap_or_default();
                (
                    "ImagePullBackOff".to_owned(),
                    format!("Back-off pulling image \"{image}\": {reason}: {message}"),
                    until,
                )
            }
            _ => (reason, message, until),
        })
    }
}

/// Starts that the API server knows of and the runtime doesn't: a node that was swept empty counts on.
fn attempts_told(pod: &Pod, name: &str) -> u32 {
    let told = pod.status.iter().flat_map(container_statuses).find(|one| one.name == name);
    told.filter(|one| one.container_id.is_some() || one.restart_count > 0)
        .map_or(0, |one| u32::try_from(one.restart_count).unwrap_or(0) + 1)
}

/// `10s`, `1m20s`, `5m0s`: as Go prints durations.
fn human(duration: SignedDuration) -> String {
    let s = duration.as_secs();
    if s < 60 { format!("{s}s") } else { format!("{}m{}s", s / 60, s % 60) }
}
