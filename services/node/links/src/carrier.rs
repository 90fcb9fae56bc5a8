//! Decides which tunnels this node must have, and starts and drains them.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_helpers::links::{LinkEdge, LinkTargets, LinkTunnels, TARGETS_CONFIG_MAP, TUNNELS_CONFIG_MAP};
use base_edge_tunnel::{ALPN, server_name};
use futures::future::BoxFuture;
use node_client::{ApiConnector, PinnedServer};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tracing::{Instrument, info_span, warn};

use crate::pods::{PodConnector, PodTable};
use crate::state::StoredCopy;
use crate::tunnels::TunnelContext;

/// Time for which a replaced carrier keeps taking new requests, while its successor dials the edges.
const HANDOVER_DELAY: Duration = Duration::from_secs(3);

pub struct CarrierConfig {
    pub node_name: String,
    /// Provides the API, and the certificate and proxy for the edges.
    pub connector: ApiConnector,
    /// The directory for the last known state, from which a restarted process serves while the control plane is down.
    /// It must not outlast a reboot, after which the stored addresses may be those of other pods.
    pub state_dir: Option<PathBuf>,
    /// `None` for a simulated node, which refuses every stream with that reason.
    pub pods: Option<PodConnector>,
}

/// Carries the cluster's links while the control plane names this node as a carrier. Clones share their state.
#[derive(Clone, Default)]
pub struct LinkCarrier {
    is_draining: watch::Sender<bool>,
    /// Counts the open tunnels, also those that drain.
    tunnels: TaskTracker,
}

impl LinkCarrier {
    /// Runs until `replaced` is cancelled and the tunnels have drained. Dropping the future closes them.
    ///
    /// Cancel `replaced` when another process of this node has started to carry the links.
    pub fn run(&self, config: CarrierConfig, replaced: CancellationToken) -> BoxFuture<'static, ()> {
        let carrier = self.clone();
        Box::pin(async move {
            let client = match config.connector.client(None) {
                Ok(client) => client,
                Err(error) => {
                    warn!(error = %base_error::chain(&error), "failed to create the client for links");
                    return;
                }
            };
            let stored = |name| StoredCopy::new(name, config.state_dir.as_ref(), &replaced);
            let stored_targets = stored(TARGETS_CONFIG_MAP);
            let (tunnels, following) = stored(TUNNELS_CONFIG_MAP).follow::<LinkTunnels>(&client);
            let is_draining = carrier.is_draining.subscribe();
            let inputs = CarrierInputs { node_name: config.node_name.clone(), tunnels, is_draining };

            // A closed tracker still takes tasks, and can be awaited.
            carrier.tunnels.close();
            tokio::select! {
                () = following => {}
                () = carrier.carry_when_chosen(inputs, &config, &client, &stored_targets) => {}
                () = carrier.hand_over(&replaced) => {}
            }
        })
    }

    /// While this is set, the tunnels finish their requests and close, and no new ones are dialed.
    pub fn set_draining(&self, is_draining: bool) {
        self.is_draining.send_if_modified(|current| std::mem::replace(current, is_draining) != is_draining);
    }

    pub fn has_tunnels(&self) -> bool {
        !self.tunnels.is_empty()
    }

    async fn hand_over(&self, replaced: &CancellationToken) {
        replaced.cancelled().await;
        if self.has_tunnels() {
            tokio::time::sleep(HANDOVER_DELAY).await;
        }
        self.set_draining(true);
        self.tunnels.wait().await;
    }

    /// Watches the targets and keeps tunnels, in each period in which this node is a carrier. Never returns.
    async fn carry_when_chosen(
        &self,
        mut inputs: CarrierInputs,
        config: &CarrierConfig,
        client: &kube::Client,
        stored_targets: &StoredCopy,
    ) {
        let stopped = CancellationToken::new();
        let _stop_tunnels = stopped.clone().drop_guard();
        loop {
            while inputs.desired_edges().is_empty() {
                // Nothing keeps the copy current now.
                stored_targets.store(None);
                inputs.changed().await;
            }

            let pods = config.pods.clone().map(|connector| Arc::new(PodTable::new(connector)));
            let follow_targets = async {
                let Some(pods) = &pods else { return std::future::pending().await };
                let (targets, following) = stored_targets.follow::<LinkTargets>(client);
                tokio::join!(following, pods.follow(targets));
            };
            let context = TunnelContext {
                connector: config.connector.clone(),
                pods: pods.clone(),
                tunnels: self.tunnels.clone(),
                stopped: stopped.clone(),
            };
            tokio::select! {
                () = follow_targets => {}
                () = keep_tunnels(&mut inputs, &context) => {}
            }
        }
    }
}

/// Keeps a tunnel to each desired edge. Returns when none is desired and the last one has drained.
async fn keep_tunnels(inputs: &mut CarrierInputs, context: &TunnelContext) {
    let mut dialers: HashMap<PinnedServer, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        let desired = inputs.desired_edges();
        dialers.retain(|edge, _| desired.contains(edge));
        for edge in desired {
            dialers.entry(edge).or_insert_with_key(|edge| {
                let span = info_span!("link_tunnel", edge = %edge.address);
                AbortOnDropHandle::new(tokio::spawn(context.clone().keep_open(edge.clone()).instrument(span)))
            });
        }

        let is_leaving = dialers.is_empty();
        tokio::select! {
            () = inputs.changed() => {}
            () = context.tunnels.wait(), if is_leaving => return,
        }
    }
}

struct CarrierInputs {
    node_name: String,
    tunnels: watch::Receiver<Option<LinkTunnels>>,
    is_draining: watch::Receiver<bool>,
}

impl CarrierInputs {
    fn desired_edges(&mut self) -> HashSet<PinnedServer> {
        let is_draining = *self.is_draining.borrow_and_update();
        match &*self.tunnels.borrow_and_update() {
            Some(tunnels) if !is_draining && tunnels.carriers.contains(&self.node_name) => {
                let to_server = |edge: &LinkEdge| PinnedServer {
                    address: edge.address.clone(),
                    server_name: server_name(&tunnels.cluster_id),
                    key_hash: edge.key_hash.clone(),
                    alpn: ALPN,
                };
                tunnels.edges.iter().map(to_server).collect()
            }
            _ => HashSet::new(),
        }
    }

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.tunnels.changed() => {}
            Ok(()) = self.is_draining.changed() => {}
            else => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_carrier_that_does_not_drain_dials_the_edges() {
        let edges =
            ["a:1", "b:1"].map(|address| LinkEdge { address: address.to_owned(), key_hash: String::new() });
        let tunnels =
            LinkTunnels { cluster_id: "c".to_owned(), edges: edges.into(), carriers: vec!["n1".to_owned()] };
        for (node, is_known, is_draining, expected) in
            [("n1", true, false, 2), ("n2", true, false, 0), ("n1", true, true, 0), ("n1", false, false, 0)]
        {
            let mut inputs = CarrierInputs {
                node_name: node.to_owned(),
                tunnels: watch::channel(is_known.then(|| tunnels.clone())).1,
                is_draining: watch::channel(is_draining).1,
            };
            assert_eq!(inputs.desired_edges().len(), expected, "{node} {is_known} {is_draining}");
        }
    }
}
