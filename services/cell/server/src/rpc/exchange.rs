//! Serves the stream of frames that another cell has opened: its Raft messages, heartbeats and tunnel lists.
//!
//! Reading, handling and responding all happen while HTTP/2 polls the stream of responses. An everyday message
//! therefore wakes no other task for its transport, and the responses to one frame share a frame too.
//!
//! Not here: checking who opened the stream (`peer`), and the other end (`peers::link`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use base_fair_cpu::TaskMultiplexer;
use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use fleet_rpc::{HeldTunnels, PeerCall, PeerFrame, PeerResponse};
use futures::{FutureExt, Stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Streaming;

use crate::assignments::ClusterAssignment;
use crate::peers::{MAX_BATCH_BYTES, MAX_BATCH_CALLS, parse_cluster_id, root_cause};
use crate::state::CellState;

/// Maximum number of concurrent requests from one cell. Further frames wait in the connection.
const MAX_CONCURRENT_CALLS: usize = 1024;

/// Maximum number of unread frames that are skipped to find the error of a connection that has ended.
const MAX_DISCARDED_FRAMES: usize = 1024;

/// Interval between checks that a connected cell of another shard still shares a cluster with this one.
const SHARD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The other side of an exchange.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub(super) cell: CellId,
    pub(super) is_dedicated: bool,
    /// True if the cell is in another shard.
    pub(super) is_foreign: bool,
}

/// One connection from another cell. Dropping it forgets the tunnels that were announced on it.
struct Exchange {
    shared: Arc<CellState>,
    caller: Caller,
    id: u64,
    calls: TaskMultiplexer,
    outbox: Arc<Mutex<Outbox>>,
}

/// The frames from the other cell. Logs why they ended, if that was an error.
struct Inbox<'a> {
    exchange: &'a Exchange,
    frames: Streaming<PeerFrame>,
}

/// The frames that wait to be sent. Nothing is added to them while the other cell does not read.
#[derive(Default)]
struct Outbox {
    due: VecDeque<PeerFrame>,
    /// The next frame, and the size of its responses.
    filling: PeerFrame,
    filling_bytes: usize,
    /// False while `filling` has only responses that may wait.
    is_filling_due: bool,
}

/// Returns the frames for the caller, beginning with this cell's Hello. They end with `inbound`, or when the cell stops.
pub(super) fn serve(
    shared: Arc<CellState>,
    caller: Caller,
    inbound: Streaming<PeerFrame>,
) -> impl Stream<Item = PeerFrame> + Send + use<> {
    let health = Some(shared.peers.own_health().to_message());
    let hello = PeerFrame { hello: Some(shared.peers.hello()), health, ..PeerFrame::default() };
    let outbox = Arc::new(Mutex::new(Outbox { due: VecDeque::from([hello]), ..Outbox::default() }));

    let id = shared.peers.begin_exchange();
    let exchange =
        Exchange { shared, caller, id, calls: TaskMultiplexer::without_share(), outbox: outbox.clone() };
    let serving = async move {
        let stopping = exchange.shared.tasks.stopping();
        exchange.calls.run(stopping.run_until_cancelled(exchange.handle_frames(inbound))).await;
    };

    let mut serving = Some(serving.boxed());
    futures::stream::poll_fn(move |context| {
        // Only this poll adds to the outbox, so the outbox needs no waker.
        if let Some(frame) = outbox.lock().take_frame() {
            return Poll::Ready(Some(frame));
        }
        serving.take_if(|serving| serving.poll_unpin(context).is_ready());
        match outbox.lock().take_frame() {
            None if serving.is_some() => Poll::Pending,
            frame => Poll::Ready(frame),
        }
    })
}

impl Exchange {
    /// Reads frames until the connection ends. Their calls run concurrently.
    async fn handle_frames(&self, frames: Streaming<PeerFrame>) {
        let peers = &self.shared.peers;
        let from = self.caller.cell;
        let mut inbox = Inbox { exchange: self, frames };

        let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS));
        let mut reported_health = None;
        let mut checked_at = Instant::now();
        let decompressor = peers.decompressors.open(from);
        while let Some(mut frame) = inbox.next_frame().await {
            if let Err(error) = decompressor.decompress(&mut frame, MAX_BATCH_CALLS) {
                let cell = peers.name_of(from);
                tracing::warn!(%cell, error = %base_error::chain(&error), "failed to read a frame from a peer cell");
                break;
            }
            if self.caller.is_foreign && checked_at.elapsed() > SHARD_CHECK_INTERVAL {
                if !shares_any_cluster(&self.shared, from) {
                    break;
                }
                checked_at = Instant::now();
            }

            if let Some(address) = frame.hello.and_then(|hello| hello.address.parse().ok()) {
                peers.update_address(from, address);
            }
            frame.tunnels.into_iter().for_each(|announcement| self.record_tunnels(announcement));

            if frame.beat > 0 {
                let health = peers.own_health();
                let mut outbox = self.outbox.lock();
                if reported_health.replace(health.clone()).is_none_or(|sent| !Arc::ptr_eq(&sent, &health)) {
                    outbox.filling.health = Some(health.to_message());
                }
                outbox.filling.beat = frame.beat;
                outbox.is_filling_due = true;
            }

            for call in frame.calls {
                // The semaphore is local to this function and is never closed.
                let Ok(slot) = slots.clone().acquire_owned().await else { break };
                let response = self.handle_call(call);
                self.calls.spawn(response.map(|()| drop(slot)));
            }
        }
    }

    /// Parses a cluster ID, and returns it if the caller may send messages about that cluster.
    fn permitted_cluster(&self, id: &[u8]) -> Option<ClusterId> {
        let Caller { cell, is_foreign, .. } = self.caller;
        parse_cluster_id(id).filter(|cluster| !is_foreign || shares_cluster(&self.shared, *cluster, cell))
    }

    /// Records clusters that are not open yet too, because tunnels are announced only once. Whether the caller has a
    /// replica is checked at lookup time.
    fn record_tunnels(&self, announcement: HeldTunnels) {
        let Some(cluster) = self.permitted_cluster(&announcement.cluster_id) else { return };
        if self.caller.is_dedicated {
            // It has one cluster, and must not fill this cell's memory with announcements for others.
            self.shared.peers.forget_tunnels_of(self.caller.cell);
        }
        self.shared.peers.set_remote_tunnels(cluster, self.caller.cell, self.id, announcement.nodes);
    }

    /// Returns a future that handles the call and puts its response into the outbox.
    fn handle_call(&self, call: PeerCall) -> impl Future<Output = ()> + use<> {
        let PeerCall { id, cluster_id, message, defer_response, .. } = call;
        let cluster = self.permitted_cluster(&cluster_id);
        let is_brief = cluster.is_none_or(|cluster| self.shared.host.is_brief(cluster, &message));
        let shared = self.shared.clone();
        let from = self.caller.cell;
        let handling = async move {
            match cluster {
                Some(cluster) => shared.receive_raft_message(cluster, from, &message).await,
                // The cluster ID is invalid or not permitted. Send an empty response, which the caller fails to decode.
                None => Bytes::new(),
            }
        };

        let outbox = self.outbox.clone();
        async move {
            // Long work in this task would delay the messages of all other clusters.
            let message =
                if is_brief { handling.await } else { tokio::spawn(handling).await.unwrap_or_default() };
            outbox.lock().add_response(PeerResponse { id, message }, defer_response);
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.shared.peers.end_exchange(self.caller.cell, self.id);
    }
}

impl Inbox<'_> {
    async fn next_frame(&mut self) -> Option<PeerFrame> {
        self.frames.message().await.unwrap_or_else(|status| {
            let cell = self.exchange.shared.peers.name_of(self.exchange.caller.cell);
            tracing::info!(%cell, reason = %root_cause(&status), "connection from peer cell failed");
            None
        })
    }
}

impl Drop for Inbox<'_> {
    fn drop(&mut self) {
        // When the connection fails, HTTP/2 drops the responses without polling them again. The error is still
        // unread then, and may be behind a few frames.
        for _ in 0..MAX_DISCARDED_FRAMES {
            if self.next_frame().now_or_never().flatten().is_none() {
                break;
            }
        }
    }
}

impl Outbox {
    fn add_response(&mut self, response: PeerResponse, may_wait: bool) {
        self.filling_bytes += response.message.len();
        self.filling.answers.push(response);
        self.is_filling_due |= !may_wait;
        if self.filling.answers.len() >= MAX_BATCH_CALLS || self.filling_bytes >= MAX_BATCH_BYTES {
            self.finish_frame();
        }
    }

    fn finish_frame(&mut self) {
        self.due.push_back(std::mem::take(&mut self.filling));
        self.filling_bytes = 0;
        self.is_filling_due = false;
    }

    fn take_frame(&mut self) -> Option<PeerFrame> {
        if self.is_filling_due {
            self.finish_frame();
        }
        self.due.pop_front()
    }
}

fn has_replica_on(assignment: &ClusterAssignment, cell: CellId) -> bool {
    assignment.replicas.iter().any(|replica| replica.cell == cell)
}

/// The group counts too, because it can be ahead of the assignment or behind it.
pub(super) fn shares_cluster(shared: &CellState, id: ClusterId, cell: CellId) -> bool {
    shared.cluster(id).is_some_and(|hosted| hosted.group().cells().contains(&cell))
        || shared.replicas.assignment(id).is_some_and(|assignment| has_replica_on(&assignment, cell))
}

pub(super) fn shares_any_cluster(shared: &CellState, cell: CellId) -> bool {
    let assigned =
        shared.replicas.select(|id, replica| has_replica_on(&replica.assignment, cell).then_some(id));
    !assigned.is_empty()
        || shared.replicas.open_clusters().iter().any(|hosted| hosted.group().cells().contains(&cell))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deferred_response_waits_for_another_one_or_for_a_full_frame() {
        let mut outbox = Outbox::default();
        let mut add = |may_wait| {
            outbox.add_response(PeerResponse::default(), may_wait);
            outbox.take_frame().map(|frame| frame.answers.len())
        };
        assert_eq!([add(true), add(true), add(false), add(false)], [None, None, Some(3), Some(1)]);

        let frames: Vec<usize> = (0..2 * MAX_BATCH_CALLS).filter_map(|_| add(true)).collect();
        assert_eq!(frames, [MAX_BATCH_CALLS; 2]);
    }
}
