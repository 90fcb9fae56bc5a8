//! Whether this node takes a pod that was bound to it.
//!
//! The scheduler has usually seen to that, but pods are also bound by hand, and two schedulers may race. A pod is
//! judged once, before its first start; one that is refused has Failed for good. [`rules`] judges the pod by itself,
//! the [`ledger`] beside the node's other pods.

pub mod ledger;
pub mod rules;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use node_volumes::Sources;

use crate::events::Kind;
use crate::hardware;
use crate::lifecycle::memory::End;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::resources::amounts::{self, Amounts};
use crate::shared::Shared;

/// Enters a new pod into the ledger, or says why it is refused. `Err`: the Node is needed and cannot be read now.
pub async fn admit(shared: &Shared, pods: &Pods, pod: &Pod) -> Result<Option<End>, kube::Error> {
    if let Some(refusal) = shared.pressure.borrow().refusal(pod) {
        return Ok(Some(refusal));
    }
    // The watched Node spares most pods a request, but may be behind, and a refusal is for good.
    let seems_tainted =
        shared.cluster.node().borrow().as_ref().is_some_and(|node| rules::is_driven_off(pod, node));
    let node = match seems_tainted || rules::needs_node(pod) {
        true => Some(Api::<Node>::all(shared.config.client.clone()).get(&shared.config.node_name).await?),
        false => None,
    };
    if let Some(refusal) = rules::refusal(pod, node.as_ref(), &shared.config.pods, &shared.runtime) {
        return Ok(Some(refusal));
    }
    // Extended resources are written into the Node by others.
    let mut room = amounts::parse(node.and_then(|node| node.status?.allocatable).as_ref());
    room.extend(allocatable(shared));
    match shared.ledger.admit(pod, &room) {
        Ok(victims) => preempt(shared, pods, &victims).await,
        Err(refusal) => return Ok(Some(refusal)),
    }
    let granted = Box::pin(hardware::grant::admit(shared, pods, pod)).await;
    Ok(granted.err().map(|refusal| End::new(refusal.reason(), refusal.to_string())))
}

/// What this kubelet offers to pods.
pub fn allocatable(shared: &Shared) -> Amounts {
    amounts::parse(Some(&shared.cluster.allocatable()))
}

/// Ends the pods of these uids and waits until they have.
async fn preempt(shared: &Shared, pods: &Pods, victims: &[String]) {
    if victims.is_empty() {
        return;
    }
    let end = End { disruption: true, ..End::new("Preempting", "Preempted in order to admit critical pod") };
    let mut ending = Vec::new();
    for (victim, _) in pods.all().iter().filter(|(one, _)| victims.iter().any(|uid| uid == one.uid())) {
        shared.events.pod(victim, None, Kind::Warning, &end.reason, &end.message);
        ending.push(pods.end(victim.uid(), end.clone()));
    }
    futures::future::join_all(ending).await;
}
