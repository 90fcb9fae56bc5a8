//! Passes revocations and access entries to a cluster's other replicas, in case no manager reaches them.
//!
//! A peer gets the rules of a cluster when they change, and those of all common clusters after either cell has
//! started, because it may have held them only in memory.
//!
//! Not here: applying them (`lifecycle::access`).

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_rpc::ShareAccessRequest;
use futures::future::join_all;

use crate::peers::MAX_BATCH_BYTES;
use crate::replicas::access::approximate_bytes;
use crate::state::CellState;

/// Interval between checks for peers that have started or become reachable again.
const CHECK_INTERVAL: Duration = crate::peers::HEARTBEAT_INTERVAL.saturating_mul(2);
/// Time limit for one request, including its connection on a slow link.
const SEND_TIMEOUT: Duration = Duration::from_secs(3);

/// The clusters whose access rules one peer has not confirmed yet.
#[derive(Default)]
struct PeerQueue {
    /// The run of the peer's process that has received everything else.
    boot_id: Option<u64>,
    clusters: BTreeSet<ClusterId>,
}

/// Never returns.
pub(crate) async fn run(cell: Arc<CellState>) {
    let mut queues: HashMap<CellId, PeerQueue> = HashMap::new();
    loop {
        tokio::select! {
            () = base_ticks::tick(CHECK_INTERVAL) => {}
            () = cell.access_changed.notified() => {}
        }
        let changed = std::mem::take(&mut *cell.changed_access.lock());
        for assignment in changed.into_iter().filter_map(|id| cell.replicas.assignment(id)) {
            for replica in assignment.replicas.iter().filter(|replica| replica.cell != cell.id) {
                queues.entry(replica.cell).or_default().clusters.insert(assignment.cluster);
            }
        }

        let mut sends = Vec::new();
        for (peer, boot_id, address) in cell.peers.connected_processes() {
            // A cell that has moved is at an address that no assignment names.
            cell.egress.refuse(address.ip());
            let queue = queues.entry(peer).or_default();
            if queue.boot_id.replace(boot_id) != Some(boot_id) {
                queue.clusters.extend(changed_clusters_with(&cell, peer));
            }
            if !queue.clusters.is_empty() {
                sends.push(send(&cell, peer, address, std::mem::take(&mut queue.clusters)));
            }
        }
        for (peer, unsent) in join_all(sends).await {
            queues.entry(peer).or_default().clusters = unsent;
        }
    }
}

/// Returns the clusters that have a replica on `peer`, and whose rules may have changed since their creation.
fn changed_clusters_with(cell: &CellState, peer: CellId) -> Vec<ClusterId> {
    cell.replicas.select(|id, replica| {
        let is_common = replica.assignment.replicas.iter().any(|assigned| assigned.cell == peer);
        (is_common && replica.assignment.generation > 1).then_some(id)
    })
}

/// Sends the rules of `clusters` in batches. Returns the peer, and the clusters that it has not confirmed.
async fn send(
    cell: &CellState,
    peer: CellId,
    address: SocketAddr,
    mut clusters: BTreeSet<ClusterId>,
) -> (CellId, BTreeSet<ClusterId>) {
    let Ok(mut client) = cell.peers.dial(peer, address) else { return (peer, clusters) };
    while !clusters.is_empty() {
        let mut request = ShareAccessRequest::default();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_BATCH_BYTES
            && let Some(id) = clusters.pop_first()
        {
            let message = cell.replicas.access_from_manager(id).map(|rules| rules.to_message(id));
            bytes += message.as_ref().map_or(0, approximate_bytes);
            request.clusters.extend(message);
            batch.push(id);
        }

        if !matches!(tokio::time::timeout(SEND_TIMEOUT, client.share_access(request)).await, Ok(Ok(_))) {
            clusters.extend(batch);
            break;
        }
    }
    (peer, clusters)
}
