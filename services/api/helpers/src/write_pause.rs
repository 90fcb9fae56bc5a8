//! The protocol with which the volume controller has a node pause the writes of some pods.
//!
//! Both messages are JSON in annotations of the Node, which no copy includes and no user of a namespace can write.
//!
//! 1. The node publishes a [`PauseStatus`] with a token. A node without that annotation cannot pause.
//! 2. The controller writes a [`PauseRequest`] with the token. The node accepts a token once and forgets it when it
//!    restarts, so a request that is repeated or restored from a backup pauses nothing.
//! 3. The node reports [`PauseState::Paused`], with its next token.
//! 4. The controller sets [`PauseRequest::end`], and the node reports [`PauseState::Completed`]. Every other end is
//!    [`PauseState::Failed`], so the two machines need not compare clocks.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The annotation with the controller's [`PauseRequest`].
pub const REQUEST_ANNOTATION: &str = "disk.roadstead.dev/pause-request";

/// The annotation with the node's [`PauseStatus`].
pub const STATUS_ANNOTATION: &str = "disk.roadstead.dev/pause-status";

/// The time after which a node ends a pause by itself. It leaves a provider time to start a few snapshots, and is below
/// the usual timeouts of clients.
pub const MAX_PAUSE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PauseRequest {
    /// Unique for each pause.
    pub id: String,
    /// The [`PauseStatus::token`] that the controller has read.
    pub token: String,
    /// The UIDs of the pods.
    pub pods: BTreeSet<String>,
    /// True once the controller has finished with the pause.
    pub end: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PauseStatus {
    /// The token that the next request must have.
    pub token: String,
    /// The ID of the request that `state` describes.
    pub request: String,
    pub state: PauseState,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PauseState {
    /// The node has not had a request since it started.
    #[default]
    Idle,
    /// No process of the pods runs.
    Paused,
    /// The pause lasted without interruption until the controller ended it.
    Completed,
    /// The pause did not begin or was interrupted, for this reason.
    Failed(String),
}

impl PauseStatus {
    /// Returns true if the node confirms what `request` asks for, and false if it has not responded yet.
    ///
    /// # Errors
    /// Returns the reason if the node will never confirm it.
    pub fn confirms(&self, request: &PauseRequest) -> Result<bool, &str> {
        if self.request != request.id {
            let is_pending = self.token == request.token;
            return if is_pending { Ok(false) } else { Err("the node restarted or had another request") };
        }

        match &self.state {
            PauseState::Paused => Ok(!request.end),
            PauseState::Completed if request.end => Ok(true),
            PauseState::Idle | PauseState::Completed => Err("the pause has ended"),
            PauseState::Failed(reason) => Err(reason.as_str()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_the_response_to_the_same_request_confirms_it() {
        let superseded = Err("the node restarted or had another request");
        for (token, id, state, end, expected) in [
            ("t1", "", json!("idle"), false, Ok(false)),
            ("t1", "earlier", json!("paused"), false, Ok(false)),
            ("t1", "earlier", json!("completed"), true, Ok(false)),
            ("t2", "own", json!("paused"), false, Ok(true)),
            ("t2", "own", json!("paused"), true, Ok(false)),
            ("t2", "own", json!("completed"), true, Ok(true)),
            ("t2", "own", json!("completed"), false, Err("the pause has ended")),
            ("t2", "own", json!({"failed": "too long"}), true, Err("too long")),
            ("t2", "other", json!("paused"), false, superseded),
            ("t3", "other", json!("completed"), true, superseded),
            ("t3", "", json!("idle"), true, superseded),
        ] {
            let request = PauseRequest { id: "own".into(), token: "t1".into(), pods: BTreeSet::new(), end };
            let status = json!({"token": token, "request": id, "state": state});
            let status: PauseStatus = from_value(status).unwrap();
            assert_eq!(status.confirms(&request), expected, "{status:?}, end: {end}");
        }
    }
}
