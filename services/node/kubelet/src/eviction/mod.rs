//! Node-pressure eviction and limits of local ephemeral storage (kubernetes.io/docs, pages of these names).
//!
//! [`run`] looks at what is left of memory, disk and process ids. `thresholds` says what that means, `choice` which
//! pod goes, one at a time; for disk, garbage goes first. [`Pressure`] is what the Node's status and admission read.
//!
//! Not here: notifications of the kernel between two looks; memory that runs out
//! faster meets the limit of the pods' cgroup.

mod choice;
pub mod thresholds;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use self::choice::{Share, binary};
use self::thresholds::{DISK_PRESSURE, History, MEMORY_PRESSURE, Shortage, Signal};
use crate::events::Kind;
use crate::gc;
use crate::lifecycle::memory::End;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::resources::{amounts, qos};
use crate::shared::Shared;
use crate::stats::node::Level;
use crate::stats::{self, cgroup, disk};

/// The reason in an evicted pod's status.
pub const EVICTED: &str = "Evicted";

/// What a pod gets to end in when it cannot be waited for; upstream's.
const IMMEDIATE_S: i64 = 1;

/// How long beyond its grace an evicted pod may take to give back what it had, before the next one is chosen.
const CLEAN_UP_PATIENCE: Duration = Duration::from_secs(30);

/// Why the node takes no pods, or only some.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Types of the pressure conditions that are true.
    pub conditions: BTreeSet<&'static str>,
    pub shutting_down: bool,
}

/// The node's [`Pressure`], and its changes.
pub type PressureWatch = watch::Sender<Pressure>;

impl Pressure {
    /// Why a new pod is refused, if it is.
    pub fn refusal(&self, pod: &Pod) -> Option<End> {
        if self.shutting_down {
            return Some(End::new("NodeShutdown", "Pod was rejected as the node is shutting down."));
        }
        let conditions = Vec::from_iter(self.conditions.iter().copied());
        let admitted = match conditions[..] {
            [] => true,
            [MEMORY_PRESSURE] => qos::qos_class(pod) != "BestEffort" || tolerates_memory_pressure(pod),
            _ => false,
        };
        (!admitted && !pod.is_critical())
            .then(|| End::new(EVICTED, format!("The node had condition: [{}]. ", conditions.join(" "))))
    }
}

fn tolerates_memory_pressure(pod: &Pod) -> bool {
    pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).any(|one| {
        matches!(one.key.as_deref(), None | Some("" | "node.kubernetes.io/memory-pressure"))
            && matches!(one.effect.as_deref(), None | Some("" | "NoSchedule"))
            && one.value.as_deref().is_none_or(str::is_empty)
    })
}

/// Keeps the node from running out, for ever.
pub async fn run(shared: Arc<Shared>, pods: Pods) {
    let mut history = History::default();
    loop {
        let shortage = look(&shared, &mut history).await;
        // Before the first list of pods, every image would look unused.
        if pods.is_synced()
            && !enforce_storage_limits(&shared, &pods).await
            && let Some(shortage) = shortage
        {
            relieve(&shared, &pods, &mut history, shortage).await;
        }
        tokio::time::sleep(shared.config.machine.interval()).await;
    }
}

async fn look(shared: &Shared, history: &mut History) -> Option<Shortage> {
    let (node_fs, image_fs) = (stats::node::node_fs(shared), stats::node::image_fs(shared).await);
    let levels = [
        (Signal::Memory, stats::node::memory(shared)),
        (Signal::NodeFs, node_fs.map(|fs| fs.bytes)),
        (Signal::NodeFsInodes, node_fs.map(|fs| fs.inodes)),
        (Signal::ImageFs, image_fs.map(|fs| fs.bytes)),
        (Signal::ImageFsInodes, image_fs.map(|fs| fs.inodes)),
        (Signal::Pids, stats::node::pids()),
    ];
    // What cannot be measured evicts nobody: some file systems do not count inodes.
    let known =
        |(signal, level): (Signal, Option<Level>)| Some((signal, level.filter(|level| level.capacity > 0)?));
    let levels: BTreeMap<_, _> = levels.into_iter().filter_map(known).collect();
    let shortage = history.observe(&shared.config.machine, &levels, shared.config.clock.monotonic());
    shared.pressure.send_if_modified(|now| {
        std::mem::replace(&mut now.conditions, history.conditions()) != now.conditions
    });
    shortage
}

/// True when a pod was evicted.
async fn enforce_storage_limits(shared: &Arc<Shared>, pods: &Pods) -> bool {
    let mut limited = evictable(pods);
    limited.retain(|pod| choice::has_storage_limit(pod));
    let disks = disk::measure(shared, &limited).await;
    let mut evictions = Vec::new();
    for (pod, disk) in limited.iter().zip(&disks) {
        if let Some(message) = choice::exceeded_limit(pod, disk) {
            // No disruption: the pod's own fault, which a Job's failure policy must count.
            evictions.push(evict(
                shared,
                pods,
                pod,
                End { grace_s: Some(IMMEDIATE_S), ..End::new(EVICTED, message) },
            ));
        }
    }
    !futures::future::join_all(evictions).await.is_empty()
}

async fn relieve(shared: &Arc<Shared>, pods: &Pods, history: &mut History, mut shortage: Shortage) {
    let message = format!("Attempting to reclaim {}", shortage.signal.resource());
    shared.events.node(&shared.config.node_name, Kind::Warning, "EvictionThresholdMet", message);
    if shortage.signal.condition() == DISK_PRESSURE {
        gc::reclaim(shared, pods).await;
        let Some(still) = look(shared, history).await else { return };
        shortage = still;
    }
    let Shortage { signal, threshold, available } = shortage;
    let candidates = evictable(pods);
    let shares = shares(shared, &candidates, signal).await;
    let Some((pod, share)) = candidates.iter().zip(shares).min_by_key(|(_, share)| share.rank()) else {
        return;
    };

    let (resource, least, available) = (signal.resource(), binary(threshold.least), binary(available));
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {least}, available: {available}. "
    );
    if let Some(requested) = share.requested.filter(|requested| share.used > *requested) {
        let (name, used, requested) = (pod.name(), binary(share.used), binary(requested));
        message += &format!(
            "Pod {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
        );
    }
    let allowed_s = threshold.grace.map_or(0, |_| shared.config.machine.eviction_max_pod_grace_period);
    let grace_s = Some(pod.grace_s().min(allowed_s.into()).max(IMMEDIATE_S));
    evict(shared, pods, pod, End { grace_s, disruption: true, ..End::new(EVICTED, message) }).await;
}

async fn shares(shared: &Arc<Shared>, pods: &[Arc<Pod>], signal: Signal) -> Vec<Share> {
    let disks = disk::measure(shared, if signal.condition() == DISK_PRESSURE { pods } else { &[] }).await;
    let share = |(index, pod): (usize, &Arc<Pod>)| {
        let usage = cgroup::read(&shared.cgroups, &shared.cgroups.pod_path(pod)).unwrap_or_default();
        let disk = disks.get(index).map(disk::PodDisk::total).unwrap_or_default();
        let requested = Some(
            amounts::pod_requests(pod)
                .get(signal.resource())
                .map_or(0, |amount| amount.value().unsigned_abs()),
        );
        let (used, requested) = match signal {
            Signal::Memory => (usage.working_set_bytes, requested),
            Signal::NodeFs | Signal::ImageFs => (disk.bytes, requested),
            Signal::NodeFsInodes | Signal::ImageFsInodes => (disk.inodes, None),
            Signal::Pids => (usage.tasks, None),
        };
        Share { priority: pod.spec().and_then(|spec| spec.priority).unwrap_or(0), used, requested }
    };
    pods.iter().enumerate().map(share).collect()
}

fn evictable(pods: &Pods) -> Vec<Arc<Pod>> {
    let all = pods.all().into_iter().filter(|(_, view)| view.status.reason.as_deref() != Some(EVICTED));
    all.map(|(pod, _)| pod).filter(|pod| !pod.is_terminal() && !pod.is_critical()).collect()
}

/// Returns when the pod's processes and volumes are gone, so that the next look does not blame another for them.
async fn evict(shared: &Shared, pods: &Pods, pod: &Pod, end: End) {
    tracing::warn!(pod = pod.name(), namespace = pod.namespace(), reason = end.message, "evicting pod");
    shared.events.pod(pod, None, Kind::Warning, EVICTED, end.message.clone());
    let grace = Duration::from_secs(end.grace_s.map_or(0, i64::unsigned_abs));
    if tokio::time::timeout(grace + CLEAN_UP_PATIENCE, end_and_release(shared, pods, pod, end)).await.is_err()
    {
        tracing::warn!(
            pod = pod.name(),
            namespace = pod.namespace(),
            "timed out waiting for an evicted pod to terminate"
        );
    }
}

/// Ends a pod and waits until it is released, of which the removal of its cgroup is the last step.
pub async fn end_and_release(shared: &Shared, pods: &Pods, pod: &Pod, end: End) {
    pods.end(pod.uid(), end).await;
    while cgroup::read(&shared.cgroups, &shared.cgroups.pod_path(pod)).is_some() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_under_pressure_takes_only_pods_that_it_would_not_evict_first() {
        let plain = json!({ "containers": [{ "name": "a" }] });
        let burstable =
            json!({ "containers": [{ "name": "a", "resources": { "requests": { "memory": "1Mi" } } }] });
        let tolerant = json!({ "containers": [], "tolerations": [{ "operator": "Exists" }] });
        let critical = json!({ "containers": [], "priority": 2_000_000_000 });
        for (conditions, shutting_down, spec, refused) in [
            (&[][..], false, &plain, None),
            (&[MEMORY_PRESSURE], false, &plain, Some(EVICTED)),
            (&[MEMORY_PRESSURE], false, &burstable, None),
            (&[MEMORY_PRESSURE], false, &tolerant, None),
            (&[MEMORY_PRESSURE, DISK_PRESSURE], false, &burstable, Some(EVICTED)),
            (&[DISK_PRESSURE], false, &tolerant, Some(EVICTED)),
            (&[DISK_PRESSURE], false, &critical, None),
            (&[], true, &critical, Some("NodeShutdown")),
        ] {
            let pressure = Pressure { conditions: conditions.iter().copied().collect(), shutting_down };
            let refusal = pressure.refusal(&serde_json::from_value(json!({ "spec": spec })).unwrap());
            assert_eq!(refusal.as_ref().map(|end| &end.reason[..]), refused, "{pressure:?} {spec}");
        }
    }
}
