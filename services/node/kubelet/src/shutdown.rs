//! Graceful node shutdown (KEP-2000): the node turns NotReady and refuses pods, ordinary pods end, then critical ones.
//!
//! Not here: learning that the machine shuts down (`node-agent`), and periods by priority class (KEP-2712).

use std::time::Duration;

use crate::events::Kind;
use crate::eviction::end_and_release;
use crate::lifecycle::memory::End;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::shared::Shared;

/// Beyond a group's period: for the kill, for volumes, and for the last status to reach the cluster.
const AFTERMATH: Duration = Duration::from_secs(5);

/// Returns when all pods have ended or the grace period is over; at once if there is none.
pub async fn run(shared: &Shared, pods: &Pods) {
    let config = &shared.config.machine;
    if !config.shutdown_grace_period.is_positive() {
        return;
    }
    shared.pressure.send_modify(|pressure| pressure.shutting_down = true);
    shared.events.node(
        &shared.config.node_name,
        Kind::Normal,
        "Shutdown",
        "Shutdown manager detected shutdown event",
    );
    let for_critical = config.shutdown_grace_period_critical_pods;
    for (critical, period) in [(false, config.shutdown_grace_period - for_critical), (true, for_critical)] {
        let left = || {
            let all = pods.all().into_iter().map(|(pod, _)| pod);
            all.filter(|pod| pod.is_critical() == critical && !pod.is_terminal()).collect::<Vec<_>>()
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
            tracing::warn!(critical, "some pods have not ended within the shutdown's grace period");
        }
    }
}
