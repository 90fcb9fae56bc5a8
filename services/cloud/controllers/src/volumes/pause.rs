//! Has a node pause the writes of pods, so that snapshots which are taken in turn are from one moment.
//!
//! Not here: the protocol ([`api_helpers::write_pause`]), and freezing the pods (`node-kubelet`).

use std::time::Duration;

use api_helpers::write_pause::{MAX_PAUSE, PauseRequest, PauseStatus, REQUEST_ANNOTATION, STATUS_ANNOTATION};
use api_machinery::Document;
use rand::RngExt;
use serde_json::json;
use tenant_client::PatchRequest;

use super::{StorageError, VolumeController};
use crate::runner::NODES;

/// Time for a node to respond. It takes at most 7 s to flush the volumes and freeze the pods.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The wait for a response lengthens the pause, so the interval is short.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A pause that a node has confirmed. If it is dropped, the pods stay paused until [`MAX_PAUSE`] has passed.
#[derive(Debug)]
#[must_use]
pub(super) struct WritePause {
    node: String,
    request: PauseRequest,
}

impl VolumeController {
    /// Returns once the node has confirmed that these pods (UIDs, all on `node`) write nothing. It interrupts an earlier
    /// pause on that node.
    ///
    /// # Errors
    /// Fails at once for a stock kubelet, an older agent and an unreachable node. Also fails if the node refuses, as it
    /// does for a terminating pod, or does not respond within [`RESPONSE_TIMEOUT`].
    pub(super) async fn pause_writes(&self, node: &str, pods: &[String]) -> Result<WritePause, StorageError> {
        let failure = |reason: String| {
            StorageError::new("PauseFailed", format!("failed to pause writes on node {node}: {reason}"))
        };
        let token = self.read_pause_status(node).await.map_err(failure)?.token;
        let id = format!("{:016x}", self.context.random.lock().random::<u64>());
        let mut request = PauseRequest { id, token, pods: pods.iter().cloned().collect(), end: false };

        let Err(reason) = self.send_pause_request(node, &request).await else {
            return Ok(WritePause { node: node.to_owned(), request });
        };

        // A node that sees the request late must not pause for nothing. If this fails, the pause ends by itself.
        request.end = true;
        let _ = tokio::time::timeout(MAX_PAUSE, self.write_pause_request(node, &request)).await;
        Err(failure(reason))
    }

    /// Ends the pause. Returns true only if the node confirms that it lasted without interruption until this request.
    pub(super) async fn end_pause(&self, pause: WritePause) -> bool {
        let WritePause { node, mut request } = pause;
        request.end = true;

        let result = self.send_pause_request(&node, &request).await;
        if let Err(reason) = &result {
            tracing::info!(cluster = %self.context.cluster, %node, %reason, "failed to complete a pause of writes");
        }
        result.is_ok()
    }

    /// Writes `request`, and waits until the node confirms it.
    async fn send_pause_request(&self, node: &str, request: &PauseRequest) -> Result<(), String> {
        let exchange = async {
            self.write_pause_request(node, request).await?;
            loop {
                let status = self.read_pause_status(node).await?;
                if status.confirms(request).map_err(str::to_owned)? {
                    return Ok::<(), String>(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
        response.map_err(|_| format!("the node did not respond within {} s", RESPONSE_TIMEOUT.as_secs()))?
    }

    async fn write_pause_request(&self, node: &str, request: &PauseRequest) -> Result<(), String> {
        let annotations = json!({REQUEST_ANNOTATION: json!(request).to_string()});
        let patch = PatchRequest::Merge(json!({"metadata": {"annotations": annotations}}));
        let patched = self.context.api.patch(&NODES, None, None, node, patch).await;
        patched.map(drop).map_err(|status| status.message)
    }

    async fn read_pause_status(&self, node: &str) -> Result<PauseStatus, String> {
        let node = self.read(&NODES, "", node).await.map_err(|status| status.message)?;
        pause_status(&node.ok_or("the Node does not exist")?).map_err(str::to_owned)
    }
}

/// Returns the status that `node` has published, or the reason why it cannot respond to a request.
fn pause_status(node: &Document) -> Result<PauseStatus, &'static str> {
    let conditions = node.get_array("status.conditions");
    if conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown") {
        return Err("the node is unreachable");
    }

    let status = node.annotation(STATUS_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
    status.ok_or("the node runs a stock kubelet or an older agent")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_cannot_respond_gets_no_request() {
        let unsupported = Err("the node runs a stock kubelet or an older agent");
        for (ready, annotation, expected) in [
            ("True", Some(r#"{"token": "t1"}"#), Ok("t1")),
            ("False", Some(r#"{"token": "t1"}"#), Ok("t1")),
            ("Unknown", Some(r#"{"token": "t1"}"#), Err("the node is unreachable")),
            ("True", Some("yes"), unsupported),
            ("True", None, unsupported),
        ] {
            let node = json!({
                "metadata": {"annotations": {STATUS_ANNOTATION: annotation}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });
            let actual = pause_status(&Document::from_value(node).unwrap()).map(|status| status.token);
            assert_eq!(actual, expected.map(str::to_owned), "{ready} {annotation:?}");
        }
    }
}
