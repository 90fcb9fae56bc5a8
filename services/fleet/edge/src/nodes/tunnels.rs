//! The open tunnels of one cluster.

use std::sync::Arc;
use std::time::Duration;

use base_edge_tunnel::Tunnel;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::nodes::trust::NodeCredential;

/// A cluster has up to three carriers. Tunnels that drain stay open beside their replacements.
const MAX_TUNNELS: usize = 12;

#[derive(Default)]
pub(crate) struct TunnelSet(Mutex<Tunnels>);

#[derive(Default)]
struct Tunnels {
    /// Oldest first.
    open: Vec<Arc<NodeTunnel>>,
    last_lost_at: Option<Instant>,
}

pub(crate) struct NodeTunnel {
    pub(crate) tunnel: Tunnel,
    pub(crate) credential: NodeCredential,
}

/// Removes a tunnel from its set when it is dropped.
pub(crate) struct Registration<'a> {
    set: &'a TunnelSet,
    node: Arc<NodeTunnel>,
}

impl TunnelSet {
    /// Adds a tunnel. In a full set, it closes the oldest one that drains, or else the oldest.
    pub(crate) fn insert(&self, tunnel: Tunnel, credential: NodeCredential) -> Registration<'_> {
        let node = Arc::new(NodeTunnel { tunnel, credential });
        let mut tunnels = self.0.lock();
        if tunnels.open.len() >= MAX_TUNNELS {
            let index = tunnels.open.iter().position(|node| !node.tunnel.is_usable()).unwrap_or(0);
            tunnels.open.remove(index).tunnel.close();
        }
        tunnels.open.push(node.clone());
        Registration { set: self, node }
    }

    pub(crate) fn list(&self) -> Vec<Arc<NodeTunnel>> {
        self.0.lock().open.clone()
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().open.len()
    }

    /// Returns the newest revision of the targets that a usable tunnel has. A node with an older one may be cut off
    /// from the control plane, and its addresses may be those of other pods by now.
    pub(crate) fn newest_revision(&self) -> u64 {
        let tunnels = self.0.lock();
        let usable = tunnels.open.iter().filter(|node| node.tunnel.is_usable());
        usable.map(|node| node.tunnel.revision()).max().unwrap_or(0)
    }

    /// Returns the tunnels that open new streams and have the newest targets, the one with the fewest streams first.
    pub(crate) fn usable(&self) -> Vec<Arc<NodeTunnel>> {
        let newest_revision = self.newest_revision();
        let mut usable = self.list();
        usable.retain(|node| node.tunnel.is_usable() && node.tunnel.revision() >= newest_revision);
        usable.sort_by_cached_key(|node| node.tunnel.open_streams());
        usable
    }

    /// Returns true if a tunnel drains, or has closed within `timeout`. Its replacement is then probably on its way.
    pub(crate) fn expects_replacement(&self, timeout: Duration) -> bool {
        let tunnels = self.0.lock();
        tunnels.last_lost_at.is_some_and(|lost_at| lost_at.elapsed() < timeout)
            || tunnels.open.iter().any(|node| !node.tunnel.is_usable())
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut tunnels = self.set.0.lock();
        tunnels.open.retain(|node| !Arc::ptr_eq(node, &self.node));
        tunnels.last_lost_at = Some(Instant::now());
    }
}
