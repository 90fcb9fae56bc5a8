//! One cluster's node tunnels. They are mounted on the cluster's port, used by its API server to reach nodes,
//! and carry pods' connections to the `kubernetes` Service.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Once, OnceLock, Weak};

use async_trait::async_trait;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use base_tunnel::{DialHandler, NodeIdentity, SERVICE_NAME, TunnelRegistry, TunnelService, TunnelStream};
use store_mvcc::{EventKind, KeySpace, ReadError, StoreKey};
use store_raft::RaftGroup;
use tenant_apiserver::{ControlPlane, MountedService, Request, Response, erase};
use tenant_client::{NodeDialer, NodeStream, UserInfo};
use tower::ServiceExt;

use crate::cluster::signing_keys;
use crate::peers::PeerNetwork;
use crate::peers::relay::{self, RelayConnections};

/// The only target that nodes may dial: their cluster's API server, as raw TLS. This serves clients without
/// SNI (`docs/architecture.md`).
const APISERVER: &str = "apiserver";

// The API server cannot name the tunnel's limit, which its connections with nodes must allow.
const _: () = assert!(tenant_apiserver::MAX_CONCURRENT_NODE_STREAMS == base_tunnel::MAX_CONCURRENT_STREAMS);

/// The collection of Node objects.
const NODES: &str = "nodes";

/// Dials nodes through their tunnel, which may end at this cell or at another cell of the cluster.
pub(crate) struct TunnelDialer {
    pub(crate) cluster: ClusterId,
    pub(crate) group: RaftGroup,
    pub(crate) registry: TunnelRegistry,
    pub(crate) peers: Arc<PeerNetwork>,
    pub(crate) relays: RelayConnections,
}

#[async_trait]
impl NodeDialer for TunnelDialer {
    async fn dial(
        &self,
        node: &str,
        address: SocketAddr,
        owner: Option<&str>,
    ) -> io::Result<Box<dyn NodeStream>> {
        if !self.registry.is_connected(node)
            && let Some(cell) = self.peers.tunnel_holder(self.cluster, &self.group.cells(), node)
        {
            return Ok(Box::new(
                relay::open(&self.peers, &self.relays, cell, self.cluster, node, address, owner).await?,
            ));
        }
        Ok(Box::new(self.registry.open(node, address, owner).await?))
    }
    fn connected(&self) -> Vec<String> {
        let mut nodes = self.registry.connected();
        nodes.extend(self.peers.remote_nodes(self.cluster, &self.group.cells()));
        nodes.sort();
        nodes.dedup();
        nodes
    }
}

/// Announces the nodes whose tunnel ends here to the cluster's other cells, for as long as the cluster is
/// served.
pub(crate) async fn announce_tunnels(
    group: RaftGroup,
    cluster: ClusterId,
    registry: TunnelRegistry,
    peers: Arc<PeerNetwork>,
) {
    let mut changes = registry.changes();
    loop {
        changes.mark_unchanged();
        peers.set_local_tunnels(cluster, group.cells(), registry.connected());
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Maximum length of a DNS subdomain. A certificate with a longer name does not identify a node.
const MAX_NODE_NAME_BYTES: usize = 253;

/// Passes tunnel requests from authenticated nodes to the tunnel registry, and tells them of a new CA bundle.
pub(crate) struct TunnelMount {
    service: TunnelService<ApiServerDialHandler>,
    plane: Arc<OnceLock<Weak<ControlPlane>>>,
    registry: TunnelRegistry,
    space: Arc<KeySpace>,
    tasks: TaskGroup,
    /// Starts the Node watch on first use, so that a cluster without nodes has no such task.
    watching: Once,
}

impl TunnelMount {
    pub(crate) fn new(
        registry: &TunnelRegistry,
        plane: Arc<OnceLock<Weak<ControlPlane>>>,
        space: Arc<KeySpace>,
        tasks: TaskGroup,
    ) -> TunnelMount {
        let service = registry.service(ApiServerDialHandler { plane: plane.clone(), tasks: tasks.clone() });
        TunnelMount { service, plane, registry: registry.clone(), space, tasks, watching: Once::new() }
    }

    fn watch_nodes(&self) {
        let registry = self.registry.clone();
        let space = self.space.clone();
        self.tasks.spawn(async move {
            watch_node_deletions(&space, || registry.connected(), |node| registry.disconnect(node)).await;
        });
    }
}

/// Calls `on_deleted` for every deleted Node until the key space closes. If deletions may have been missed,
/// every `connected` node without a Node object counts as deleted. An agent that has not registered its Node
/// yet simply reconnects.
async fn watch_node_deletions(
    space: &Arc<KeySpace>,
    connected: impl Fn() -> Vec<String>,
    on_deleted: impl Fn(&str),
) {
    loop {
        let mut watch = match space.watch(NODES, space.revision()) {
            Ok(watch) => watch,
            Err(ReadError::Closed) => return,
            // A snapshot from a peer replaced the state between the two calls.
            Err(ReadError::Compacted { .. } | ReadError::Future { .. }) => continue,
        };
        loop {
            match watch.next().await {
                Ok(batch) => {
                    let deleted = batch.events.iter().filter(|event| event.kind == EventKind::Delete);
                    deleted.for_each(|event| on_deleted(&event.entry.key.name));
                }
                Err(ReadError::Closed) => return,
                Err(ReadError::Compacted { .. } | ReadError::Future { .. }) => break,
            }
        }
        let exists = |node: &String| space.get(&StoreKey::new(NODES, node.as_str())).is_some();
        connected().iter().filter(|node| !exists(node)).for_each(|node| on_deleted(node));
    }
}

#[async_trait]
impl MountedService for TunnelMount {
    fn handles_path(&self, path: &str) -> bool {
        path.strip_prefix('/')
            .and_then(|rest| rest.strip_prefix(SERVICE_NAME))
            .is_some_and(|rest| rest.starts_with('/'))
    }

    fn is_long_running(&self, _path: &str) -> bool {
        true
    }

    async fn serve(&self, user: UserInfo, mut request: Request) -> Response {
        // Without an identity, the service responds with gRPC's `UNAUTHENTICATED`.
        let node = user.name.strip_prefix("system:node:").filter(|node| {
            (1..=MAX_NODE_NAME_BYTES).contains(&node.len()) && user.is_in_group("system:nodes")
        });
        if node.is_some()
            && request.uri().path().ends_with("/CaBundle")
            && let Some(plane) = self.plane.get().and_then(Weak::upgrade)
        {
            let known_version = request.uri().query().unwrap_or_default().to_owned();
            return signing_keys::serve_ca_bundle(&plane, known_version, self.tasks.stopping());
        }
        if let Some(node) = node {
            self.watching.call_once(|| self.watch_nodes());
            request.extensions_mut().insert(NodeIdentity(node.to_owned()));
        }
        let request = request.map(tonic::body::Body::new);
        match self.service.clone().oneshot(request).await {
            Ok(response) => response.map(erase),
            Err(never) => match never {},
        }
    }
}

/// Handles pods' connections to the `kubernetes` Service. They must authenticate with their own certificate
/// or token and do not inherit the node's identity.
pub(crate) struct ApiServerDialHandler {
    /// A weak reference that is set later, because the control plane owns the mount that owns this handler.
    plane: Arc<OnceLock<Weak<ControlPlane>>>,
    tasks: TaskGroup,
}

impl DialHandler for ApiServerDialHandler {
    fn admit(&self, _node: &str, target: &str) -> io::Result<()> {
        if target == APISERVER {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("unknown tunnel target {target:?}")))
    }

    fn accept(&self, node: &str, _target: &str, stream: TunnelStream) {
        let Some(plane) = self.plane.get().and_then(Weak::upgrade) else { return };
        let node = node.to_owned();
        self.tasks.spawn(async move {
            if let Err(error) = plane.accept(stream).await {
                tracing::debug!(%node, error = %base_error::chain(&error), "connection through a node ended");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use parking_lot::Mutex;
    use store_mvcc::{KeyPrecondition, KeySpaceLimits, StoredValue, WriteCommand, WriteOp};

    use super::*;

    async fn write(group: &RaftGroup, ops: Vec<WriteOp>) {
        group.write(WriteCommand { ops, at_ms: 1, ..WriteCommand::default() }).await.unwrap();
    }

    fn put(name: &str) -> WriteOp {
        let value = StoredValue { body: "{}".into(), stamp: Default::default() };
        let key = StoreKey::new(NODES, name);
        WriteOp::Put { key, value, expect: KeyPrecondition::Any, expires_at_ms: None, shared: false }
    }

    fn delete(name: &str) -> WriteOp {
        WriteOp::Delete { key: StoreKey::new(NODES, name), expect: KeyPrecondition::Any }
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_node_loses_its_tunnel() {
        // A ring buffer of one event, so that a watcher that does not read after each write misses events.
        let limits = KeySpaceLimits { ring_bytes: 1, ..KeySpaceLimits::default() };
        let group = RaftGroup::in_memory(limits);
        write(&group, vec![put("a"), put("b"), put("c")]).await;
        let disconnected = Arc::new(Mutex::new(Vec::new()));
        let space = group.space().clone();
        let notified = disconnected.clone();
        let watch_task = tokio::spawn(async move {
            let connected = || vec!["b".to_owned(), "c".to_owned()];
            watch_node_deletions(&space, connected, |node| notified.lock().push(node.to_owned())).await;
        });
        let settle = || tokio::time::sleep(Duration::from_millis(1));
        settle().await;
        write(&group, vec![put("a")]).await;
        settle().await;
        assert!(disconnected.lock().is_empty(), "an update is not a deletion");
        write(&group, vec![delete("a")]).await;
        settle().await;
        assert_eq!(std::mem::take(&mut *disconnected.lock()), ["a"]);
        write(&group, vec![delete("b"), put("d"), put("e")]).await;
        settle().await;
        assert_eq!(*disconnected.lock(), ["b"], "a missed deletion is found by the resync");
        group.close().await;
        watch_task.await.unwrap();
    }
}
