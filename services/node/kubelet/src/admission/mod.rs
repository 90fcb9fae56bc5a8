//! Decides whether this node admits a pod that is bound to it.
//!
//! The scheduler has usually checked this, but pods can also be bound manually, and two schedulers may race.
//! A pod is checked once, before its first start. A rejected pod is permanently Failed. [`rules`] checks the
//! pod alone, and [`ledger`] checks it against the node's other pods.

pub mod ledger;
pub mod rules;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use node_volumes::VolumeSources;

use crate::context::KubeletContext;
use crate::events::EventType;
use crate::hardware;
use crate::lifecycle::worker_state::PodTermination;
use crate::pod::PodExt;
use crate::pods::PodManager;
use crate::resources::amounts::{self, ResourceAmounts};

/// Adds a new pod to the ledger and returns `None`, or returns the reason it is rejected.
///
/// # Errors
/// Fails if the Node is needed and cannot be read.
pub async fn admit(
    kubelet: &KubeletContext,
    pods: &PodManager,
    pod: &Pod,
) -> Result<Option<PodTermination>, kube::Error> {
    if let Some(reason) = crate::shares::refusal(pod) {
        return Ok(Some(PodTermination::new("PodTooLarge", reason)));
    }
    if let Some(rejection) = kubelet.pressure.borrow().check_pod(pod) {
        return Ok(Some(rejection));
    }

    // The cached Node saves a request for most pods. It may be stale, so confirm before a rejection, which is
    // permanent.
    let seems_tainted = kubelet
        .cluster
        .node()
        .borrow()
        .as_ref()
        .is_some_and(|node| rules::has_untolerated_no_execute_taint(pod, node));
    let node = match seems_tainted || rules::needs_node(pod) {
        true => Some(Api::<Node>::all(kubelet.config.client.clone()).get(&kubelet.config.node_name).await?),
        false => None,
    };

    if let Some(rejection) =
        rules::check_pod(pod, node.as_ref(), &kubelet.config.pods, &kubelet.runtime_features)
    {
        return Ok(Some(rejection));
    }

    // Other components write extended resources into the Node.
    let mut available = amounts::parse(node.and_then(|node| node.status?.allocatable).as_ref());
    available.extend(allocatable(kubelet));
    match kubelet.ledger.admit(pod, &available) {
        Ok(victims) => preempt(kubelet, pods, &victims).await,
        Err(rejection) => return Ok(Some(rejection)),
    }

    let granted = Box::pin(hardware::grant::admit(kubelet, pods, pod)).await;
    Ok(granted.err().map(|rejection| PodTermination::new(rejection.reason(), rejection.to_string())))
}

/// Returns the node's allocatable resources.
pub fn allocatable(kubelet: &KubeletContext) -> ResourceAmounts {
    amounts::parse(Some(&kubelet.cluster.allocatable()))
}

/// Terminates the pods with these UIDs and waits until they have stopped.
async fn preempt(kubelet: &KubeletContext, pods: &PodManager, victims: &[String]) {
    if victims.is_empty() {
        return;
    }
    let termination = PodTermination {
        disruption: true,
        ..PodTermination::new("Preempting", "Preempted in order to admit critical pod")
    };
    let mut terminations = Vec::new();
    for (victim, _) in pods.all().iter().filter(|(pod, _)| victims.iter().any(|uid| uid == pod.uid())) {
        kubelet.events.pod(victim, None, EventType::Warning, &termination.reason, &termination.message);
        terminations.push(pods.terminate(victim.uid(), termination.clone()));
    }
    futures::future::join_all(terminations).await;
}
