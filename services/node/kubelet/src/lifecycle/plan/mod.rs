//! What has to happen next to one pod.
//!
//! [`plan`] compares the document with what the runtime says and what the worker remembers. It does no I/O and
//! reads no clock, so a pod's whole life can be replayed in a test. The worker carries actions out in order and
//! looks again; a plan without actions means: wait until `again_at` or until something changes.
//!
//! Order of thought: is the pod ending? is its sandbox there? are its init containers through? then its mains.

mod containers;

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::lifecycle::memory::{Memory, VolumesState};
use crate::lifecycle::observed::{Observed, Sandbox, Seen};
use crate::lifecycle::restart;
use crate::pod::{PodExt, Role};

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Make the volumes, or bring their content up to date.
    MountVolumes,
    CreateSandbox {
        attempt: u32,
    },
    /// Ends all in it and gives its address back.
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
    /// Begins a preStop hook ahead of its container's stop.
    PreStop {
        id: String,
    },
    Stop {
        id: String,
        grace_s: i64,
        why: String,
        /// It is to be started again, however it ends.
        replace: bool,
    },
    /// Gives the pod and its running containers the resources that they were allocated.
    Resize,
    RemoveContainer {
        id: String,
    },
    /// Everything has ended: volumes and cgroups go.
    Release,
    /// The last word to the API server: the document may go.
    ConfirmDeletion,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    pub actions: Vec<Action>,
    pub again_at: Option<Timestamp>,
    /// Why a container is not running, where the status must say more than "not yet".
    pub waiting: BTreeMap<String, (String, String)>,
}

impl Plan {
    fn again(&mut self, at: Timestamp) {
        self.again_at = Some(self.again_at.map_or(at, |before| before.min(at)));
    }
}

/// Dead containers kept per name beside the newest: the one that `kubectl logs --previous` reads.
const KEPT_DEAD: usize = 1;

/// What a container gets between the stop signal and the kill when hooks or others have used up the grace period.
pub const LEAST_GRACE_S: i64 = 2;

/// The next steps for `pod`.
pub fn plan(pod: &Pod, seen: &Observed, memory: &Memory, now: Timestamp) -> Plan {
    let mut planner = Planner { pod, seen, memory, now, plan: Plan::default() };
    if is_ending(pod, seen, memory) {
        planner.wind_down();
        return planner.plan;
    }
    planner.plan.again_at = deadline(pod);
    if volumes(&mut planner.plan, memory, now)
        && let Some(sandbox) = planner.sandbox()
    {
        planner.containers(sandbox);
        planner.collect_garbage(sandbox);
    }
    planner.plan
}

/// When the pod's active time is up.
pub fn deadline(pod: &Pod) -> Option<Timestamp> {
    let limit = pod.spec.as_ref()?.active_deadline_seconds?;
    let started = pod.status.as_ref()?.start_time.as_ref()?.0;
    started.checked_add(SignedDuration::from_secs(limit)).ok()
}

/// Nothing of the pod is started any more.
pub fn is_ending(pod: &Pod, seen: &Observed, memory: &Memory) -> bool {
    pod.is_deleted()
        || memory.end.is_some()
        || memory.ending_since.is_some()
        || restart::is_over(pod, seen, memory)
}

/// Running, its postStart hook through and its startup probe, if it has one, content.
pub fn is_started(container: &Container, seen: &Seen, memory: &Memory) -> bool {
    let probed = memory.probes.get(&seen.id).copied().unwrap_or_default();
    seen.is_running()
        && memory.is_past_hook(&seen.id)
        && (container.startup_probe.is_none() || probed.startup == Some(true))
}

/// The question, and the answer so far.
struct Planner<'a> {
    pod: &'a Pod,
    seen: &'a Observed,
    memory: &'a Memory,
    now: Timestamp,
    plan: Plan,
}

impl<'a> Planner<'a> {
    /// The containers, then the sandbox, then all the rest.
    fn wind_down(&mut self) {
        let Planner { pod, seen, memory, .. } = *self;
        if seen.running().next().is_some() {
            self.stop_in_order();
        } else if let Some(sandbox) = seen.sandboxes.iter().find(|sandbox| sandbox.ready) {
            self.plan.actions.push(Action::StopSandbox { id: sandbox.id.clone() });
        } else if !memory.released {
            self.plan.actions.push(Action::Release);
        } else if pod.is_deleted() {
            // The containers are kept until the document goes, since their ends are in the last status.
            self.plan.actions.push(Action::ConfirmDeletion);
        }
    }

    /// Mains first and together, then sidecars one by one from the last. All hooks begin at once (KEP-753).
    fn stop_in_order(&mut self) {
        let Planner { pod, seen, memory, now, .. } = *self;
        let grace_s = pod.grace_s().min(memory.end.as_ref().and_then(|end| end.grace_s).unwrap_or(i64::MAX));
        let mut sidecars = Vec::new();
        for (_, sidecar) in pod.containers().filter(|(role, _)| *role == Role::Sidecar) {
            let Some(one) = seen.latest(&sidecar.name).filter(|one| one.is_running()) else { continue };
            let has_hook = sidecar.lifecycle.as_ref().is_some_and(|hooks| hooks.pre_stop.is_some());
            if has_hook && grace_s > 0 && !memory.pre_stops.contains_key(&one.id) {
                self.plan.actions.push(Action::PreStop { id: one.id.clone() });
            }
            sidecars.push(one);
        }
        let others: Vec<&Seen> = seen.running().filter(|one| !sidecars.contains(one)).collect();
        let left_s = grace_s.saturating_sub(now.duration_since(memory.ending_since.unwrap_or(now)).as_secs());
        let (next, grace_s) = match sidecars.last() {
            Some(last) if others.is_empty() && left_s > 0 => (vec![*last], left_s.max(LEAST_GRACE_S)),
            // No time is left for an order.
            Some(_) if others.is_empty() => (sidecars, LEAST_GRACE_S.min(grace_s)),
            _ => (others, grace_s),
        };
        for one in next {
            self.stop(one, grace_s, format!("Stopping container {}", one.name), false);
        }
    }

    /// The sandbox to run in, if it is there; else what leads to one.
    fn sandbox(&mut self) -> Option<&'a Sandbox> {
        let Planner { pod, seen, memory, now, .. } = *self;
        let newest = seen.sandboxes.first();
        let usable =
            newest.filter(|sandbox| sandbox.ready && (pod.is_host_network() || !sandbox.ips.is_empty()));
        if usable.is_none() && seen.running().next().is_some() {
            // Containers outlive their sandbox, and would run twice.
            for one in seen.running() {
                let is_restarted = |(_, container): (Role, &Container)| {
                    container.name == one.name && restart::policy(pod, container) != "Never"
                };
                self.stop(
                    one,
                    pod.grace_s(),
                    format!("Stopping container {}", one.name),
                    pod.containers().any(is_restarted),
                );
            }
            return None;
        }
        let leftovers = seen.sandboxes.iter().filter(|sandbox| sandbox.ready && Some(*sandbox) != usable);
        self.plan.actions.extend(leftovers.map(|sandbox| Action::StopSandbox { id: sandbox.id.clone() }));
        if usable.is_none() {
            match memory.sandbox_trouble.as_ref().filter(|trouble| now < trouble.until) {
                Some(trouble) => self.plan.again(trouble.until),
                None => self
                    .plan
                    .actions
                    .push(Action::CreateSandbox { attempt: newest.map_or(0, |old| old.attempt + 1) }),
            }
        }
        usable
    }

    /// Stops a container, unless that is under way and would not be faster the second time.
    fn stop(&mut self, one: &Seen, grace_s: i64, why: String, replace: bool) {
        let grace_s = grace_s.clamp(0, i64::from(i32::MAX));
        let gone_by = self.now + SignedDuration::from_secs(grace_s + 1);
        if self.memory.stopping.get(&one.id).is_none_or(|earlier| gone_by < *earlier) {
            self.plan.actions.push(Action::Stop { id: one.id.clone(), grace_s, why, replace });
        }
    }

    fn collect_garbage(&mut self, sandbox: &Sandbox) {
        let seen = self.seen;
        for (_, container) in self.pod.containers() {
            let older = seen.all(&container.name).skip(1 + KEPT_DEAD).filter(|one| !one.is_running());
            self.plan.actions.extend(older.map(|one| Action::RemoveContainer { id: one.id.clone() }));
        }
        let empty = |old: &&Sandbox| {
            !old.ready && old.id != sandbox.id && !seen.containers.iter().any(|one| one.sandbox == old.id)
        };
        self.plan.actions.extend(
            seen.sandboxes.iter().filter(empty).map(|old| Action::RemoveSandbox { id: old.id.clone() }),
        );
    }
}

/// True when the volumes stand.
fn volumes(plan: &mut Plan, memory: &Memory, now: Timestamp) -> bool {
    match &memory.volumes {
        VolumesState::Missing => plan.actions.push(Action::MountVolumes),
        VolumesState::Failed { trouble, .. } if now < trouble.until => {
            plan.again(trouble.until);
            return false;
        }
        VolumesState::Failed { .. } => {
            plan.actions.push(Action::MountVolumes);
            return false;
        }
        VolumesState::Ready { refresh_at: Some(at) } if *at <= now => plan.actions.push(Action::MountVolumes),
        VolumesState::Ready { refresh_at: Some(at) } => plan.again(*at),
        VolumesState::Ready { refresh_at: None } => {}
    }
    memory.volumes != VolumesState::Missing
}

#[cfg(test)]
mod tests;
