//! Decides the next action of a node's drain, as a pure function.

use std::collections::BTreeSet;
use std::time::Duration;

use base_clock::Timestamp;

use crate::ledger::{DrainStage, NodeDrain};

/// Time between the start of a drain and its first eviction. By then the scheduler knows about the cordon, and the
/// other machines of the same change are cordoned too, so no pod moves to one of them.
const CORDON_DELAY: Duration = Duration::from_secs(1);

/// Time after the end of its grace period for which a drain waits for a pod. Only finalizers hold it for longer.
const POD_DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for which a drain waits for another node to take over the traffic. A daemon there may never become Ready.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(120);

/// Time for which a drain waits for load balancers, whose provider may be unreachable.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(300);

/// Time for which a drain waits for volumes. Upstream's attach controller waits as long for an unmount.
const DETACH_TIMEOUT: Duration = Duration::from_secs(360);

/// Time that a drain gets after the pool's drain timeout, so that the remaining pods can stop gracefully.
pub(crate) const FINAL_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The groups in which a node's pods are stopped, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodGroup {
    Workload,
    /// A workload with a system priority, such as a storage server. Other workloads may need it to stop.
    CriticalWorkload,
    /// A DaemonSet's pod, or another one that would return to the cordoned node after every eviction.
    Daemon,
    /// A daemon with a system priority, such as a network or storage plug-in. Other daemons may need it to stop.
    CriticalDaemon,
}

impl PodGroup {
    pub(super) fn is_workload(self) -> bool {
        matches!(self, PodGroup::Workload | PodGroup::CriticalWorkload)
    }
}

/// A pod that runs or terminates on the drained node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DrainedPod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub group: PodGroup,
    pub created: Timestamp,
    /// The end of the grace period of a pod that is being deleted.
    pub grace_ends_at: Option<Timestamp>,
}

pub(super) struct DrainInputs<'a> {
    pub drain: &'a NodeDrain,
    pub now: Timestamp,
    /// The end of the pool's drain timeout, from which disruption budgets are ignored.
    pub deadline: Option<Timestamp>,
    /// False if the node cannot confirm that anything has stopped.
    pub is_responsive: bool,
    /// True if the node has stayed NotReady, and not as part of a wider outage. Its pods count for no disruption
    /// budget, but a budget that lacks them would refuse their eviction, and so keep them from being replaced.
    pub is_unreachable: bool,
    pub pods: &'a [DrainedPod],
    /// The UIDs of the pods that keep running until another replica of their workload is Ready.
    pub last_ready: &'a BTreeSet<String>,
    /// Describes the node or the daemon that is about to take over the traffic of load balancers.
    pub handover: Option<&'a str>,
    /// A Service whose load balancer still uses the node.
    pub balancer: Option<&'a str>,
    /// A volume that is still attached, and that no daemon uses.
    pub volume: Option<&'a str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum DrainAction<'a> {
    /// Evict the pods, which respects their disruption budgets.
    Evict(Vec<&'a DrainedPod>),
    /// Delete the pods with their grace periods.
    Delete(Vec<&'a DrainedPod>),
    /// Wait for the reason that the message gives.
    Wait(String),
    Advance(DrainStage),
}

pub(super) fn plan<'a>(inputs: &DrainInputs<'a>) -> DrainAction<'a> {
    let DrainInputs { drain, now, deadline, pods, .. } = *inputs;

    // After the deadline, each stage leaves a part of the final grace period to the later ones.
    let (next_stage, overtime) = match drain.stage {
        DrainStage::Evicting => (DrainStage::HandingOver, FINAL_GRACE_PERIOD / 2),
        DrainStage::HandingOver => (DrainStage::Deregistering, Duration::ZERO),
        DrainStage::Deregistering => (DrainStage::StoppingDaemons, FINAL_GRACE_PERIOD * 2 / 3),
        DrainStage::StoppingDaemons | DrainStage::Drained | DrainStage::Rebooting => {
            (DrainStage::Drained, FINAL_GRACE_PERIOD)
        }
    };
    let is_overdue_by = |time: Duration| deadline.is_some_and(|deadline| now >= deadline + time);
    if is_overdue_by(overtime) {
        return DrainAction::Advance(next_stage);
    }
    if now < drain.started_at + CORDON_DELAY {
        return DrainAction::Wait("cordoning the node".to_owned());
    }

    // The kubelet removes a pod after it has unmounted the volumes. A terminal phase comes earlier.
    let is_stopping =
        |pod: &&DrainedPod| pod.grace_ends_at.is_some_and(|end| now < end + POD_DELETION_TIMEOUT);
    let in_group = |group: PodGroup| pods.iter().filter(move |pod| pod.group == group);
    let keeps_order = drain.stage == DrainStage::Evicting && inputs.is_responsive;
    let keeps_critical_pods = keeps_order
        && in_group(PodGroup::Workload).any(|pod| pod.grace_ends_at.is_none() || is_stopping(&pod));
    let keeps_last_pods = keeps_order && !is_overdue_by(Duration::ZERO);

    // A pod can arrive in any stage, for example if someone has uncordoned the node.
    let (kept, running): (Vec<&DrainedPod>, Vec<&DrainedPod>) = in_group(PodGroup::Workload)
        .chain(in_group(PodGroup::CriticalWorkload).filter(|_| !keeps_critical_pods))
        .filter(|pod| pod.grace_ends_at.is_none())
        .partition(|pod| keeps_last_pods && inputs.last_ready.contains(&pod.uid));
    if !running.is_empty() {
        return match is_overdue_by(Duration::ZERO) || inputs.is_unreachable {
            true => DrainAction::Delete(running),
            false => DrainAction::Evict(running),
        };
    }
    if let Some(DrainedPod { namespace, name, .. }) = kept.first() {
        return DrainAction::Wait(format!(
            "waiting for another replica of pod {namespace}/{name} to become Ready"
        ));
    }
    if !inputs.is_responsive {
        return DrainAction::Advance(DrainStage::Drained);
    }

    let wait_for = |group: PodGroup, noun: &str| {
        let stopping: Vec<&DrainedPod> = in_group(group).filter(is_stopping).collect();
        (!stopping.is_empty()).then(|| DrainAction::Wait(describe_stopping(&stopping, noun)))
    };
    let wait_for_workloads =
        || wait_for(PodGroup::Workload, "pod").or_else(|| wait_for(PodGroup::CriticalWorkload, "pod"));
    let stop_daemons = |group: PodGroup| {
        // A pod that tolerates every taint may return each time that it is stopped.
        let must_stop = |pod: &&DrainedPod| pod.grace_ends_at.is_none() && pod.created <= drain.stage_since;
        let running: Vec<&DrainedPod> = in_group(group).filter(must_stop).collect();
        if running.is_empty() { wait_for(group, "daemon pod") } else { Some(DrainAction::Delete(running)) }
    };
    let within = |timeout: Duration, message: Option<String>| {
        message.filter(|_| now < drain.stage_since + timeout).map(DrainAction::Wait)
    };

    let action = match drain.stage {
        DrainStage::Evicting => wait_for_workloads(),
        DrainStage::HandingOver => {
            let message =
                inputs.handover.map(|subject| format!("waiting for {subject} to take over traffic"));
            within(HANDOVER_TIMEOUT, message)
        }
        DrainStage::Deregistering => {
            let balancer = inputs.balancer.map(|key| {
                format!("waiting for the load balancer of Service {key} to finish its connections")
            });
            let volume = inputs.volume.map(|name| format!("waiting for volume {name} to detach"));
            within(DETACH_TIMEOUT, volume).or_else(|| within(DEREGISTRATION_TIMEOUT, balancer))
        }
        DrainStage::StoppingDaemons => wait_for_workloads()
            .or_else(|| stop_daemons(PodGroup::Daemon))
            .or_else(|| stop_daemons(PodGroup::CriticalDaemon)),
        DrainStage::Drained | DrainStage::Rebooting => None,
    };
    action.unwrap_or(DrainAction::Advance(next_stage))
}

/// Returns the progress message for pods that have been told to stop. `noun` is their kind, in the singular.
pub(super) fn describe_stopping(pods: &[&DrainedPod], noun: &str) -> String {
    match pods {
        [pod] => format!("waiting for {noun} {}/{} to stop", pod.namespace, pod.name),
        pods => format!("waiting for {} {noun}s to stop", pods.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::DrainStage::{Deregistering, Evicting, HandingOver, StoppingDaemons};
    use super::*;

    /// Returns the plan `seconds` after the start of both the drain and its stage. Each word of `facts` adds a pod or
    /// sets an input. A pod that ends in `!` is terminating, with a grace period that ends after 30 s.
    fn check(stage: DrainStage, seconds: u64, facts: &str) -> String {
        let at = |seconds: u64| Timestamp::UNIX_EPOCH + Duration::from_secs(seconds);
        let to_pod = |word: &str| {
            let name = word.trim_end_matches('!');
            let group = match name {
                "web" | "db" | "last" => PodGroup::Workload,
                "storage" => PodGroup::CriticalWorkload,
                "logs" | "returned" => PodGroup::Daemon,
                "cni" => PodGroup::CriticalDaemon,
                _ => return None,
            };
            Some(DrainedPod {
                namespace: "a".to_owned(),
                name: name.to_owned(),
                uid: name.to_owned(),
                group,
                created: at(u64::from(name == "returned")),
                grace_ends_at: word.ends_with('!').then(|| at(30)),
            })
        };
        let pods: Vec<DrainedPod> = facts.split(' ').filter_map(to_pod).collect();
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);

        let inputs = DrainInputs {
            drain: &NodeDrain { stage, ..NodeDrain::start(at(0), false, None) },
            now: at(seconds),
            deadline: has("timeout").then(|| at(10)),
            is_responsive: !has("silent"),
            is_unreachable: has("unreachable"),
            pods: &pods,
            last_ready: &BTreeSet::from(["last".to_owned()]),
            handover: has("handover").then_some("node new"),
            balancer: has("balancer").then_some("a/front"),
            volume: has("volume").then_some("pvc-1"),
        };
        let names = |pods: Vec<&DrainedPod>| Vec::from_iter(pods.iter().map(|pod| &*pod.name)).join(" ");
        match plan(&inputs) {
            DrainAction::Evict(pods) => format!("evict {}", names(pods)),
            DrainAction::Delete(pods) => format!("delete {}", names(pods)),
            DrainAction::Wait(message) => message,
            DrainAction::Advance(stage) => format!("{stage:?}"),
        }
    }

    #[test]
    fn a_drain_stops_workloads_then_traffic_then_daemons() {
        let connections = "waiting for the load balancer of Service a/front to finish its connections";
        for (stage, seconds, facts, expected) in [
            (Evicting, 0, "web", "cordoning the node"),
            (Evicting, 1, "web db logs cni balancer", "evict web db"),
            (Evicting, 9000, "web db!", "evict web"),
            (Evicting, 2, "web! db! logs", "waiting for 2 pods to stop"),
            (Evicting, 89, "db!", "waiting for pod a/db to stop"),
            (Evicting, 90, "db!", "HandingOver"),
            (Evicting, 2, "logs! balancer volume", "HandingOver"),
            (HandingOver, 2, "handover", "waiting for node new to take over traffic"),
            (HandingOver, 120, "handover", "Deregistering"),
            (Deregistering, 2, "logs volume balancer", "waiting for volume pvc-1 to detach"),
            (Deregistering, 2, "logs balancer", connections),
            (Deregistering, 300, "balancer", "StoppingDaemons"),
            (Deregistering, 360, "volume", "StoppingDaemons"),
            (Deregistering, 2, "web balancer", "evict web"),
            (StoppingDaemons, 2, "web! logs", "waiting for pod a/web to stop"),
            (StoppingDaemons, 2, "logs cni", "delete logs"),
            (StoppingDaemons, 12, "logs! cni", "waiting for daemon pod a/logs to stop"),
            (StoppingDaemons, 13, "cni returned", "delete cni"),
            (StoppingDaemons, 14, "returned", "Drained"),
        ] {
            assert_eq!(check(stage, seconds, facts), expected, "{stage:?} after {seconds} s with {facts}");
        }
    }

    #[test]
    fn critical_pods_and_last_ready_replicas_are_evicted_later() {
        let replica = "waiting for another replica of pod a/last to become Ready";
        for (stage, seconds, facts, expected) in [
            (Evicting, 2, "web storage", "evict web"),
            (Evicting, 89, "web! storage", "waiting for pod a/web to stop"),
            (Evicting, 90, "web! storage", "evict storage"),
            (Evicting, 2, "storage logs", "evict storage"),
            (Evicting, 2, "storage! logs", "waiting for pod a/storage to stop"),
            (StoppingDaemons, 2, "storage! logs", "waiting for pod a/storage to stop"),
            (Evicting, 2, "web last", "evict web"),
            (Evicting, 2, "web! last storage", replica),
            (Evicting, 2, "silent last storage", "evict last storage"),
            (Evicting, 10, "timeout last storage", "delete last"),
            (Deregistering, 40, "timeout last! storage", "delete storage"),
        ] {
            assert_eq!(check(stage, seconds, facts), expected, "{stage:?} after {seconds} s with {facts}");
        }
    }

    #[test]
    fn budgets_hold_until_the_timeout_and_a_silent_node_is_not_waited_for() {
        for (stage, seconds, facts, expected) in [
            (Evicting, 2, "silent web", "evict web"),
            (Evicting, 2, "silent unreachable web last storage", "delete web last storage"),
            (Evicting, 2, "silent web! logs volume balancer", "Drained"),
            (Evicting, 9, "timeout web", "evict web"),
            (Evicting, 10, "timeout web logs", "delete web"),
            (Evicting, 39, "timeout web!", "waiting for pod a/web to stop"),
            (Evicting, 40, "timeout web!", "HandingOver"),
            (HandingOver, 10, "timeout handover", "Deregistering"),
            (Deregistering, 49, "timeout volume", "waiting for volume pvc-1 to detach"),
            (Deregistering, 50, "timeout volume", "StoppingDaemons"),
            (StoppingDaemons, 50, "timeout logs", "delete logs"),
            (StoppingDaemons, 70, "timeout logs!", "Drained"),
        ] {
            assert_eq!(check(stage, seconds, facts), expected, "{stage:?} after {seconds} s with {facts}");
        }
    }
}
