//! Finds the pods whose eviction would leave a workload with several replicas without a Ready one.
//!
//! Not here: workloads with one replica. A second pod could only be started by changing the user's objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::{Gvr, Object, Status};
use tenant_client::{ListOptions, SharedApi};

use super::objects::is_ready;
use crate::parse::parse_each;
use crate::runner::PODS;

/// A Ready pod that is not being deleted.
struct ReadyReplica {
    name: String,
    uid: String,
    node: String,
    owner_resource: Gvr,
    owner_name: String,
}

fn to_ready_replica(pod: &Object) -> Option<ReadyReplica> {
    let owner = pod.controller().filter(|_| pod.header.deleting_since.is_none())?;
    let owner_resource = match (owner.api_version.as_str(), owner.kind.as_str()) {
        ("apps/v1", "ReplicaSet") => Gvr::new("apps", "v1", "replicasets"),
        ("apps/v1", "StatefulSet") => Gvr::new("apps", "v1", "statefulsets"),
        ("v1", "ReplicationController") => Gvr::core("replicationcontrollers"),
        _ => return None,
    };
    if !is_ready(pod) {
        return None;
    }

    Some(ReadyReplica {
        name: pod.header.name.to_string(),
        uid: pod.header.uid.to_string(),
        node: pod.field("spec.nodeName")?.as_str()?.to_owned(),
        owner_resource,
        owner_name: owner.name.clone(),
    })
}

/// Returns the UIDs of those of a node's `pods` that must keep running until another replica is Ready.
///
/// If all Ready pods of a workload are on `leaving_nodes`, the one with the lowest name stays. The drains of all these
/// nodes therefore choose the same pod.
pub(super) async fn last_ready_pods(
    api: &SharedApi,
    pods: &[Arc<Object>],
    leaving_nodes: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Status> {
    let locate = |pod: &Object| {
        let replica = to_ready_replica(pod)?;
        Some((pod.header.namespace.as_deref()?.to_owned(), pod.controller()?.uid.clone(), replica.uid))
    };
    let mut owners: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut local_pods = BTreeSet::new();
    for (namespace, owner, uid) in parse_each(pods, locate).await {
        owners.entry(namespace).or_default().insert(owner);
        local_pods.insert(uid);
    }

    let mut last_pods = BTreeSet::new();
    for (namespace, owners) in owners {
        let options = ListOptions { namespace: Some(namespace.clone()), ..ListOptions::default() };
        let listed = api.list(&PODS, options).await?.items;
        let with_owner = |pod: &Object| {
            let owner = owners.get(&pod.controller()?.uid)?;
            Some((owner.clone(), to_ready_replica(pod)?))
        };
        let mut workloads: BTreeMap<String, Vec<ReadyReplica>> = BTreeMap::new();
        for (owner, replica) in parse_each(&listed, with_owner).await {
            workloads.entry(owner).or_default().push(replica);
        }

        for replicas in workloads.values() {
            let are_all_leaving = replicas.iter().all(|replica| leaving_nodes.contains(&replica.node));
            let first = replicas.iter().min_by_key(|replica| &replica.name);
            if let Some(last) = first.filter(|replica| are_all_leaving && local_pods.contains(&replica.uid))
                && has_several_replicas(api, &namespace, last).await?
            {
                last_pods.insert(last.uid.clone());
            }
        }
    }
    Ok(last_pods)
}

/// Reads the desired number of replicas, because the replacement of an evicted pod may not exist yet.
async fn has_several_replicas(api: &SharedApi, namespace: &str, pod: &ReadyReplica) -> Result<bool, Status> {
    match api.get(&pod.owner_resource, Some(namespace), &pod.owner_name).await {
        Ok(owner) => Ok(owner.field("spec.replicas").and_then(|count| count.as_i64()) > Some(1)),
        Err(status) if status.is_not_found() => Ok(false),
        Err(status) => Err(status),
    }
}
