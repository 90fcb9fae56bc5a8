//! A private link: an edge, and a node that leads to the application.

use std::time::Duration;

use anyhow::{Result, ensure};
use api_helpers::links::LinkEdge;
use hyper::StatusCode;

use crate::application::Application;
use crate::edge::EdgeProcess;
use crate::lab::{Lab, Process};
use crate::relay::DelayingRelay;
use crate::{node, visitor};

pub struct PrivateLink {
    pub node: Process,
    pub edge: EdgeProcess,
    _relay: Option<DelayingRelay>,
}

impl PrivateLink {
    /// Waits until the link serves. With a `round_trip`, the node dials the edge through a relay that adds this time.
    pub async fn start(
        lab: &Lab,
        application: &Application,
        round_trip: Option<Duration>,
    ) -> Result<PrivateLink> {
        let edge = EdgeProcess::start(lab, 1).await?;
        let relay = match round_trip {
            Some(round_trip) => Some(DelayingRelay::start(edge.node_address, round_trip).await?),
            None => None,
        };
        let address = relay.as_ref().map_or(edge.node_address, |relay| relay.address);
        let dialed = LinkEdge { address: address.to_string(), key_hash: edge.key_hash.clone() };
        let node = node::start(lab, dialed, application.addresses.plain)?;
        visitor::wait_until_serving(lab, edge.address).await?;

        // A link that checked no session would be measured with less work.
        let status = visitor::status_without_session(lab, edge.address).await?;
        ensure!(status == StatusCode::UNAUTHORIZED, "a request without a session got {status}");
        Ok(PrivateLink { node, edge, _relay: relay })
    }

    /// Returns the IDs of the edge's and the node's processes.
    pub fn pids(&self) -> [i32; 2] {
        [self.edge.process.pid(), self.node.pid()]
    }
}
