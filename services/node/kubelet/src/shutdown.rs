//! Graceful node shutdown (KEP-2000): the node turns NotReady and refuses pods, and its pods end in stages, from the
//! lowest priority up (KEP-2712).
//!
//! Not here: learning that the machine shuts down (`node-agent`).

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;

use crate::events::Kind;
use crate::eviction::end_and_release;
use crate::lifecycle::memory::End;
use crate::pod::{CRITICAL_PRIORITY, PodExt};
use crate::pods::Pods;
use crate::shared::Shared;

/// Beyond a group's period: for the kill, for volumes, and for the last status to reach the cluster.
const AFTERMATH: Duration = Duration::from_secs(5);

/// Returns when all pods have ended or the grace period is over; at once if there is none.
pub async fn run(shared: &Shared, pods: &Pods) {
    let periods = shared.config.machine.shutdown_periods();
    if periods.is_empty() {
        return;
    }
    shared.pressure.send_modify(|pressure| pressure.shutting_down = true);
    shared.events.node(
        &shared.config.node_name,
        Kind::Normal,
        "Shutdown",
        "Shutdown manager detected shutdown event",
    );
    for (priority, period) in &periods {
        let left = || {
            let all = pods.all().into_iter().map(|(pod, _)| pod);
            all.filter(|pod| stage(&periods, pod) == Some(*priority) && !pod.is_terminal())
                .collect::<Vec<_>>()
        };
        let ends = left().into_iter().map(|pod| async move {
            let end = End::new("Terminated", "Pod was terminated in response to imminent node shutdown.");
            let grace_s = Some(pod.grace_s().min(period.as_secs()).max(1));
            end_and_release(shared, pods, &pod, End { grace_s, disruption: true, ..end }).await;
        });
        let ends = futures::future::join_all(ends);
        let told = async {
            ends.await;
            while left().iter().any(|pod| !pod.is_static()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        if tokio::time::timeout(period.unsigned_abs() + AFTERMATH, told).await.is_err() {
            tracing::warn!(priority, "timed out waiting for pods to terminate during shutdown");
        }
    }
}

/// The highest stage that the pod's priority reaches, or else the lowest. Static pods count as critical.
fn stage(periods: &BTreeMap<i32, SignedDuration>, pod: &Pod) -> Option<i32> {
    let own = pod.spec().and_then(|spec| spec.priority).unwrap_or(0);
    let priority = if pod.is_critical() { own.max(CRITICAL_PRIORITY) } else { own };
    periods.range(..=priority).next_back().or(periods.first_key_value()).map(|(stage, _)| *stage)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    #[test]
    fn a_pod_has_the_period_of_the_highest_priority_that_it_reaches() {
        let stages =
            [(1000, 7), (0, 5)].map(|(from, s)| json!({ "priority": from, "shutdownGracePeriodSeconds": s }));
        let config: crate::MachineConfig =
            from_value(json!({ "shutdownGracePeriodByPodPriority": stages })).unwrap();
        let periods = config.shutdown_periods();
        for (priority, seconds) in [(-1, 5), (999, 5), (1000, 7), (2_000_000_000, 7)] {
            let pod = from_value(json!({ "spec": { "priority": priority } })).unwrap();
            assert_eq!(periods[&super::stage(&periods, &pod).unwrap()].as_secs(), seconds, "{priority}");
        }
    }
}
