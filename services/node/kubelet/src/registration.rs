//! Registers the Node object when the kubelet starts, and again if it is deleted.
//!
//! Not here: the Node's status and Lease (`node`).
//!
//! Upstream: `pkg/kubelet/kubelet_node_status.go`, which registers only at the start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeSpec, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::config::KubeletConfig;
use crate::context::KubeletContext;

/// Minimum time between two registrations. It also limits the load if a controller keeps deleting the Node.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The taints with which a node pool and the Cluster Autoscaler mark a node whose machine they are removing.
const REMOVAL_TAINTS: [&str; 2] = ["roadstead.dev/shutting-down", "ToBeDeletedByClusterAutoscaler"];

/// The annotation that makes the attach/detach controller, not the kubelet, attach this node's volumes.
const MANAGED_ATTACH: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

/// The annotation of a Node whose labels its node pool keeps up to date.
const SET_BY_NODE_POOL: &str = "roadstead.dev/set-by-node-pool";

/// Registers the Node again whenever it is deleted, unless it was being taken out of service. Never returns.
pub async fn keep_registered(kubelet: Arc<KubeletContext>) {
    loop {
        kubelet.cluster.node_deleted().await;
        let deleted = kubelet.cluster.node().borrow().clone();
        if deleted.as_deref().is_some_and(is_leaving) {
            tracing::warn!(
                "the Node object was cordoned and then deleted; restart the agent to register again"
            );
            continue;
        }

        tracing::warn!("the Node object was deleted; registering again");
        register(&kubelet, deleted.as_deref()).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns true if the Node is cordoned or marked for removal. Its deletion is then the last step of a drain, and a new
/// Node would attract pods to a machine that is about to stop.
fn is_leaving(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
        || taints(node).any(|taint| REMOVAL_TAINTS.contains(&taint.key.as_str()))
}

fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

/// Undoes the initial labels and taints in `node` that its pool has changed since the machine was created. The pool adds
/// the missing labels, some of which a node may not set.
fn keep_pool_marks(node: &mut Node, deleted: &Node) {
    let Some(marks) = deleted.annotations().get(SET_BY_NODE_POOL) else { return };
    node.annotations_mut().insert(SET_BY_NODE_POOL.to_owned(), marks.clone());
    node.labels_mut()
        .retain(|key, value| key.contains("kubernetes.io/") || deleted.labels().get(key) == Some(&*value));

    // The control plane derives these taints from the Node's conditions.
    let kept = taints(deleted).filter(|taint| !taint.key.starts_with("node.kubernetes.io/"));
    node.spec.get_or_insert_default().taints = Some(kept.cloned().collect());
}

/// Creates or updates the Node, retrying until it succeeds. Returns the Node's UID. `deleted` is the last version of a
/// Node that was deleted while this kubelet was running.
pub async fn register(kubelet: &KubeletContext, deleted: Option<&Node>) -> String {
    let nodes = Api::<Node>::all(kubelet.config.client.clone());
    loop {
        match try_register(&nodes, &kubelet.config, deleted).await {
            Ok(uid) => return uid,
            Err(error) => {
                tracing::warn!(error = %base_error::chain(&error), "failed to register node; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn try_register(
    nodes: &Api<Node>,
    config: &KubeletConfig,
    deleted: Option<&Node>,
) -> Result<String, kube::Error> {
    let name = &config.node_name;
    let mut labels = labels(config);
    let follows_cluster = config.machine.kubernetes_version.is_none();
    let keys = [MANAGED_ATTACH, crate::version::FOLLOWS_CLUSTER_VERSION];
    let annotations = BTreeMap::from([
        (MANAGED_ATTACH.to_owned(), "true".to_owned()),
        (crate::version::FOLLOWS_CLUSTER_VERSION.to_owned(), follows_cluster.to_string()),
    ]);

    if let Some(existing) = nodes.get_opt(name).await? {
        if existing.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(SET_BY_NODE_POOL)) {
            // The pool may have changed or removed these labels since the machine was created.
            labels.retain(|key, _| !config.labels.contains_key(key));
        }

        let current = existing.metadata.labels.clone().unwrap_or_default();
        let is_annotated = existing.metadata.annotations.is_some_and(|existing_annotations| {
            keys.iter().all(|key| existing_annotations.contains_key(*key))
        });
        if !is_annotated || labels.iter().any(|(key, value)| current.get(key) != Some(value)) {
            let patch = json!({ "metadata": { "labels": labels, "annotations": annotations } });
            nodes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
        return Ok(existing.metadata.uid.unwrap_or_default());
    }

    let mut node = Node {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            labels: Some(labels),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: Some(config.taints.clone()).filter(|taints| !taints.is_empty()),
            ..NodeSpec::default()
        }),
        ..Node::default()
    };
    if let Some(deleted) = deleted {
        keep_pool_marks(&mut node, deleted);
    }

    match nodes.create(&PostParams::default(), &node).await {
        Ok(created) => Ok(created.metadata.uid.unwrap_or_default()),
        // The Node was created concurrently, which can only have been by this kubelet before a restart.
        Err(kube::Error::Api(response)) if response.code == 409 => {
            Ok(nodes.get(name).await?.metadata.uid.unwrap_or_default())
        }
        Err(error) => Err(error),
    }
}

fn labels(config: &KubeletConfig) -> BTreeMap<String, String> {
    let arch = node_runtime::images::architecture();
    let built_in = [
        ("kubernetes.io/hostname", config.node_name.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", arch),
    ];
    let mut labels = config.labels.clone();
    labels.extend(built_in.map(|(key, value)| (key.to_owned(), value.to_owned())));
    labels
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    fn node(labels: Value, taint_keys: &[&str]) -> Node {
        let taints: Vec<Value> =
            taint_keys.iter().map(|key| json!({ "key": key, "effect": "NoSchedule" })).collect();
        from_value(json!({ "metadata": { "labels": labels }, "spec": { "taints": taints } })).unwrap()
    }

    #[test]
    fn a_node_that_was_taken_out_of_service_does_not_return() {
        for (unschedulable, taint, expected) in [
            (None, "dedicated", false),
            (Some(false), "roadstead.dev/outdated", false),
            (Some(true), "dedicated", true),
            (None, "roadstead.dev/shutting-down", true),
            (None, "ToBeDeletedByClusterAutoscaler", true),
        ] {
            let mut deleted = node(json!({}), &[taint]);
            deleted.spec.get_or_insert_default().unschedulable = unschedulable;
            assert_eq!(is_leaving(&deleted), expected, "{unschedulable:?} {taint}");
        }
    }

    #[test]
    fn a_pools_node_returns_without_the_labels_and_taints_that_the_pool_removed() {
        let labels = json!({ "kept": "1", "changed": "1", "removed": "1", "kubernetes.io/os": "linux" });
        let initial = node(labels, &["removed"]);
        let mut deleted =
            node(json!({ "kept": "1", "changed": "2" }), &["added", "node.kubernetes.io/not-ready"]);

        let mut actual = initial.clone();
        keep_pool_marks(&mut actual, &deleted);
        assert_eq!(actual, initial, "a node without a pool starts over");

        let mut expected = node(json!({ "kept": "1", "kubernetes.io/os": "linux" }), &["added"]);
        for marked in [&mut deleted, &mut expected] {
            marked.annotations_mut().insert(SET_BY_NODE_POOL.to_owned(), "marks".to_owned());
        }
        keep_pool_marks(&mut actual, &deleted);
        assert_eq!(actual, expected);
    }
}
