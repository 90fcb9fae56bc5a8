//! Offers a release of the node agent to a cluster's nodes, a few at a time.
//!
//! All state is in two annotations of each Node, so any replica can continue. Start reading at [`update`].
//!
//! Not here: choosing the clusters and the time (the manager), and verifying the release (`node-agent`).

use api_machinery::{Gvr, Status};
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use tenant_client::{ListOptions, PatchRequest, SharedApi};

use crate::truncate_message;

/// Holds the text of an [`AgentOffer`].
const OFFER_ANNOTATION: &str = "roadstead.dev/agent-release";
/// The agent writes an [`AgentReport`] here.
const REPORT_ANNOTATION: &str = "roadstead.dev/agent";

/// A tenant can create any number of Nodes, but the response must fit into one message.
const MAX_LISTED_NODES: usize = 1000;
/// Nodes that update at the same time. It also bounds the writes of one query, and the downloads of one cluster.
const MAX_BATCH_SIZE: usize = 50;

/// A release that the nodes should run.
pub struct AgentOffer {
    pub version: String,
    pub architecture: String,
    /// The signed release, as a Node's annotation carries it.
    pub json: String,
}

/// The progress of one node's update. The states that need attention sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentUpdateState {
    /// The node has refused the release or rolled it back.
    Failed,
    Updating,
    Pending,
    NotReady,
    /// The machine's owner has turned updates off.
    Disabled,
    /// The node has another architecture or a stock kubelet.
    Unsupported,
    Current,
}

/// The agent of one node.
pub struct NodeAgentStatus {
    pub name: String,
    /// Empty if the node does not report one.
    pub version: String,
    pub state: AgentUpdateState,
    /// The reason for a failure.
    pub message: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AgentReport {
    version: String,
    architecture: String,
    auto_update: bool,
    /// The text of the offer that has failed.
    failed_offer: String,
    message: String,
}

/// Parses `MAJOR.MINOR.PATCH` into a value that sorts like the versions. A suffix after a hyphen is ignored.
fn parse_version(text: &str) -> Option<[u32; 3]> {
    let numbers = text.split('-').next()?.split('.').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u32>>>()?.try_into().ok()
}

/// Describes a node.
fn node_status(
    name: String,
    annotations: &Value,
    is_ready: bool,
    offer: Option<&AgentOffer>,
) -> NodeAgentStatus {
    let text = annotations[REPORT_ANNOTATION].as_str().unwrap_or_default();
    let report: AgentReport = base_json::from_str(text).unwrap_or_default();
    let running = parse_version(&report.version);
    let state = match offer {
        _ if running.is_none() => AgentUpdateState::Unsupported,
        None => AgentUpdateState::Current,
        Some(offer) if running >= parse_version(&offer.version) => AgentUpdateState::Current,
        Some(_) if !report.auto_update => AgentUpdateState::Disabled,
        Some(offer) if offer.architecture != report.architecture => AgentUpdateState::Unsupported,
        Some(offer) if report.failed_offer == offer.json => AgentUpdateState::Failed,
        Some(offer) if annotations[OFFER_ANNOTATION].as_str() == Some(&offer.json) => {
            AgentUpdateState::Updating
        }
        Some(_) if is_ready => AgentUpdateState::Pending,
        Some(_) => AgentUpdateState::NotReady,
    };
    let message = if state == AgentUpdateState::Failed { report.message.as_str() } else { "" };
    NodeAgentStatus {
        name,
        version: truncate_message(&report.version),
        state,
        message: truncate_message(message),
    }
}

/// Returns the nodes that start their update now: one until a node has the release, then a tenth of the cluster at a
/// time, and none after a failure.
fn next_nodes(nodes: &[NodeAgentStatus]) -> Vec<String> {
    let with_state = |state: AgentUpdateState| nodes.iter().filter(move |node| node.state == state);
    let limit =
        match (with_state(AgentUpdateState::Failed).count(), with_state(AgentUpdateState::Current).count()) {
            (0, 0) => 1,
            (0, _) => (nodes.len() / 10).clamp(1, MAX_BATCH_SIZE),
            _ => 0,
        };
    let free = limit.saturating_sub(with_state(AgentUpdateState::Updating).count());
    with_state(AgentUpdateState::Pending).take(free).map(|node| node.name.clone()).collect()
}

/// Describes the nodes as they are before the call. With `advance`, it then offers the release to those that are next.
///
/// # Errors
/// Fails if the nodes cannot be listed. A failed offer is only logged, because the next call repeats it.
pub fn update<'a>(
    api: &'a SharedApi,
    offer: Option<&'a AgentOffer>,
    advance: bool,
) -> BoxFuture<'a, Result<Vec<NodeAgentStatus>, Status>> {
    Box::pin(async move {
        let resource = Gvr::core("nodes");
        let items = api.list(&resource, ListOptions::default()).await?.items;
        let mut nodes = Vec::with_capacity(items.len());
        for node in items {
            let conditions = node.field("status.conditions").unwrap_or_default();
            let is_ready = conditions.as_array().is_some_and(|all| {
                all.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
            });
            let annotations = node.field("metadata.annotations").unwrap_or_default();
            nodes.push(node_status(node.header.name.to_string(), &annotations, is_ready, offer));
            tokio::task::coop::consume_budget().await;
        }

        let next = if advance { next_nodes(&nodes) } else { Vec::new() };
        for name in next {
            let patch =
                json!({"metadata": {"annotations": {OFFER_ANNOTATION: offer.map(|offer| &offer.json)}}});
            if let Err(status) = api.patch(&resource, None, None, &name, PatchRequest::Merge(patch)).await {
                tracing::info!(node = name.as_str(), error = %base_error::chain(&status), "failed to offer an agent release; will retry");
            }
        }

        nodes.sort_by_key(|node| node.state);
        nodes.truncate(MAX_LISTED_NODES);
        Ok(nodes)
    })
}

#[cfg(test)]
mod tests {
    use AgentUpdateState::{Current, Disabled, Failed, NotReady, Pending, Unsupported, Updating};

    use super::*;

    #[test]
    fn the_annotations_decide_the_state() {
        let offer = AgentOffer {
            version: "0.10.0".to_owned(),
            architecture: "x86_64".to_owned(),
            json: "new".to_owned(),
        };
        for (change, offered, is_ready, expected) in [
            (json!({}), "", true, Pending),
            (json!({}), "", false, NotReady),
            (json!({}), "new", false, Updating),
            (json!({"failedOffer": "new"}), "new", true, Failed),
            (json!({"failedOffer": "old"}), "old", true, Pending),
            (json!({"version": "0.10.0"}), "new", true, Current),
            (json!({"autoUpdate": false}), "", true, Disabled),
            (json!({"architecture": "aarch64"}), "", true, Unsupported),
            (json!({"version": null}), "", true, Unsupported),
        ] {
            let mut report = json!({"version": "0.9.0", "architecture": "x86_64", "autoUpdate": true});
            fleet_model::merge_patch::apply(&mut report, &change);
            let annotations = json!({REPORT_ANNOTATION: report.to_string(), OFFER_ANNOTATION: offered});
            let status = node_status(String::new(), &annotations, is_ready, Some(&offer));
            assert_eq!(status.state, expected, "{change}");
        }
    }

    #[test]
    fn a_rollout_starts_with_one_node_and_stops_at_a_failure() {
        for (others, expected) in [
            (&[][..], 1),
            (&[Updating][..], 0),
            (&[Current][..], 3),
            (&[Current, Updating][..], 2),
            (&[Current, Failed][..], 0),
        ] {
            let states = [Pending; 30].into_iter().chain(others.iter().copied());
            let node = |state| NodeAgentStatus {
                name: String::new(),
                version: String::new(),
                state,
                message: String::new(),
            };
            assert_eq!(next_nodes(&states.map(node).collect::<Vec<_>>()).len(), expected, "{others:?}");
        }
    }
}
