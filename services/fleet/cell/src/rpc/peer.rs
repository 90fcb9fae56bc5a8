//! Handles requests from other cells.
//!
//! A cell of another shard is served only while it shares a cluster with this one, and only for that cluster.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_pki::MemberSubject;
use fleet_rpc::peer_server::{Peer, PeerServer};
use fleet_rpc::relay_chunk::Message;
use fleet_rpc::{
    PeerCall, PeerFrame, PeerResponse, RelayChunk, RelayOpened, ReportFaultRequest, ReportFaultResponse,
    ShareAccessRequest, ShareAccessResponse,
};
use futures::Stream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::assignments::ClusterAssignment;
use crate::containment::notice;
use crate::peers::link::OTHER_SHARD_REFUSAL;
use crate::peers::relay::{CHUNK_QUEUE_CAPACITY, chunk, relay_kind, splice};
use crate::peers::{MAX_BATCH_BYTES, MAX_BATCH_CALLS, MAX_FRAME_BYTES, parse_cluster_id, root_cause};
use crate::replicas::access::AccessRules;
use crate::state::CellState;

/// Maximum number of concurrent requests from one cell. Further frames wait in the connection.
const MAX_CONCURRENT_CALLS: usize = 1024;

/// Maximum number of response frames queued for sending.
const FRAME_QUEUE_CAPACITY: usize = 16;

/// Interval between checks that a connected cell of another shard still shares a cluster with this one.
const SHARD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct PeerService(Arc<CellState>);

impl PeerService {
    pub(crate) fn server(shared: Arc<CellState>) -> PeerServer<PeerService> {
        PeerServer::new(PeerService(shared)).max_decoding_message_size(MAX_FRAME_BYTES)
    }
}

type Outbound<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Peer for PeerService {
    type ExchangeStream = Outbound<PeerFrame>;
    type RelayStream = Outbound<RelayChunk>;

    async fn exchange(
        &self,
        request: Request<Streaming<PeerFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let caller = calling_cell(&self.0, &request)?;
        let is_foreign = is_in_other_shard(&self.0, &request);
        let subject = MemberSubject::from_peer(&*base_mtls::peer(&request)?);
        let is_dedicated = subject.as_ref().is_some_and(|subject| subject.dedicated);

        let mut inbound = request.into_inner();
        let first = inbound.message().await?.and_then(|frame| frame.hello);
        let hello = first.ok_or_else(|| Status::invalid_argument("the first frame must be a Hello"))?;
        let cell: CellId =
            hello.cell_id.parse().map_err(|_| Status::invalid_argument("the cell ID must be a UUID"))?;
        if cell != caller {
            return Err(Status::permission_denied("the client certificate does not belong to that cell"));
        }

        if let Ok(address) = hello.address.parse() {
            self.0.peers.update_address(cell, address);
            if let Some(subject) = &subject {
                self.0.peers.register(cell, subject.name.as_str(), address);
            }
        }

        let (frames, outbound) = mpsc::channel(FRAME_QUEUE_CAPACITY);
        let health = Some(self.0.peers.own_health().to_message());
        let hello = PeerFrame { hello: Some(self.0.peers.hello()), health, ..PeerFrame::default() };
        // The channel is new and empty, so this send cannot fail.
        let _ = frames.try_send(Ok(hello));

        let shared = self.0.clone();
        self.0.tasks.spawn(async move {
            let exchange = shared.peers.begin_exchange();
            handle_frames(&shared, Caller { cell, is_dedicated, is_foreign }, exchange, inbound, frames)
                .await;
            shared.peers.end_exchange(cell, exchange);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }

    async fn relay(
        &self,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        // Access depends on whether the caller has a replica of the cluster.
        let caller = calling_cell(&self.0, &request)?;
        let outbound = serve_relay(&self.0, caller, request.into_inner()).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound).map(Ok))))
    }

    async fn report_fault(
        &self,
        request: Request<ReportFaultRequest>,
    ) -> Result<Response<ReportFaultResponse>, Status> {
        let caller = calling_cell(&self.0, &request)?;
        let peer = base_mtls::peer(&request)?;
        // A fault in a dedicated cell harms no other cluster, and such a cell is less trusted.
        if fleet_pki::MemberSubject::from_peer(&peer).is_none_or(|subject| subject.dedicated) {
            return Err(Status::permission_denied("only a shared cell may report a fault"));
        }
        let ReportFaultRequest { cluster_id, fault } = request.into_inner();
        let (cluster, fault) = parse_cluster_id(&cluster_id)
            .zip(fault)
            .ok_or_else(|| Status::invalid_argument("a cluster ID and a fault are required"))?;
        notice::receive(&self.0, caller, cluster, &fault).await?;
        Ok(Response::new(ReportFaultResponse {}))
    }

    async fn share_access(
        &self,
        request: Request<ShareAccessRequest>,
    ) -> Result<Response<ShareAccessResponse>, Status> {
        // Only the entries of the caller's own clusters have an effect.
        let caller = calling_cell(&self.0, &request)?;
        for message in request.into_inner().clusters {
            if let Some(id) = parse_cluster_id(&message.cluster_id)
                && let Some(rules) = AccessRules::from_message(message, caller)
            {
                self.0.offer_access(id, rules);
            }
            tokio::task::consume_budget().await;
        }
        Ok(Response::new(ShareAccessResponse {}))
    }
}

/// The other side of an exchange.
struct Caller {
    cell: CellId,
    is_dedicated: bool,
    /// True if the cell is in another shard.
    is_foreign: bool,
}

/// Returns the cell that the client's certificate names. Refuses all other roles, and a cell of another shard that
/// shares no cluster with this one.
fn calling_cell<T>(shared: &CellState, request: &Request<T>) -> Result<CellId, Status> {
    let peer = base_mtls::peer(request)?;
    let id = peer.id.filter(|_| peer.role == fleet_pki::CELL_ROLE);
    let id = id.ok_or_else(|| Status::permission_denied("only a cell may call this service"))?;
    let cell = CellId::from_uuid(*id.as_uuid());
    if is_in_other_shard(shared, request) && !shares_any_cluster(shared, cell) {
        return Err(Status::permission_denied(OTHER_SHARD_REFUSAL));
    }
    Ok(cell)
}

fn is_in_other_shard<T>(shared: &CellState, request: &Request<T>) -> bool {
    let subject = base_mtls::peer(request).ok().and_then(|peer| MemberSubject::from_peer(&peer));
    subject.map(|subject| subject.shard).unwrap_or_default() != shared.shard
}

fn has_replica_on(assignment: &ClusterAssignment, cell: CellId) -> bool {
    assignment.replicas.iter().any(|replica| replica.cell == cell)
}

/// The group counts too, because it can be ahead of the assignment or behind it.
fn shares_cluster(shared: &CellState, id: ClusterId, cell: CellId) -> bool {
    shared.cluster(id).is_some_and(|hosted| hosted.group().cells().contains(&cell))
        || shared.replicas.assignment(id).is_some_and(|assignment| has_replica_on(&assignment, cell))
}

fn shares_any_cluster(shared: &CellState, cell: CellId) -> bool {
    let assigned =
        shared.replicas.select(|id, replica| has_replica_on(&replica.assignment, cell).then_some(id));
    !assigned.is_empty()
        || shared.replicas.open_clusters().iter().any(|hosted| hosted.group().cells().contains(&cell))
}

/// Reads frames until the connection ends. Handles their calls concurrently and sends each response as soon
/// as it is ready.
async fn handle_frames(
    shared: &Arc<CellState>,
    Caller { cell: from, is_dedicated, is_foreign }: Caller,
    exchange: u64,
    mut inbound: Streaming<PeerFrame>,
    frames: mpsc::Sender<Result<PeerFrame, Status>>,
) {
    let (responses, response_rx) = mpsc::channel(MAX_CONCURRENT_CALLS);
    let writer_tasks = shared.tasks.child();
    writer_tasks.spawn(write_responses(response_rx, frames.clone()));

    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS));
    let log_failure = |status: &Status| {
        let cell = shared.peers.name_of(from);
        tracing::info!(%cell, reason = %root_cause(status), "connection from peer cell failed");
    };
    let is_permitted = |cluster: &ClusterId| !is_foreign || shares_cluster(shared, *cluster, from);

    let mut reported_health = None;
    let mut checked_at = Instant::now();
    while let Ok(Some(frame)) = inbound.message().await.inspect_err(log_failure) {
        if is_foreign && checked_at.elapsed() > SHARD_CHECK_INTERVAL {
            if !shares_any_cluster(shared, from) {
                break;
            }
            checked_at = Instant::now();
        }

        if let Some(address) = frame.hello.and_then(|hello| hello.address.parse().ok()) {
            shared.peers.update_address(from, address);
        }

        for announcement in frame.tunnels {
            // Record clusters that are not open yet too, because tunnels are announced only once. Whether
            // that cell has a replica is checked at lookup time.
            if let Some(cluster) = parse_cluster_id(&announcement.cluster_id).filter(is_permitted) {
                if is_dedicated {
                    // It has one cluster, and must not fill this cell's memory with announcements for others.
                    shared.peers.forget_tunnels_of(from);
                }
                shared.peers.set_remote_tunnels(cluster, from, exchange, announcement.nodes);
            }
        }

        if frame.beat > 0 {
            let health = shared.peers.own_health();
            let is_changed =
                reported_health.replace(health.clone()).is_none_or(|sent| !Arc::ptr_eq(&sent, &health));
            let health = is_changed.then(|| health.to_message());
            let beat = PeerFrame { beat: frame.beat, health, ..PeerFrame::default() };
            if frames.send(Ok(beat)).await.is_err() {
                break;
            }
        }

        for call in frame.calls {
            // The semaphore is local to this function and is never closed.
            let Ok(slot) = slots.clone().acquire_owned().await else { break };
            let cluster = parse_cluster_id(&call.cluster_id).filter(is_permitted);
            let shared = shared.clone();
            let responses = responses.clone();
            tokio::spawn(async move {
                let response = handle_call(&shared, from, cluster, call).await;
                // If the connection has closed, the other side detects that itself.
                let _ = responses.send(response).await;
                drop(slot);
            });
        }
    }

    writer_tasks.stop(Duration::ZERO).await;
}

async fn handle_call(
    shared: &Arc<CellState>,
    from: CellId,
    cluster: Option<ClusterId>,
    call: PeerCall,
) -> PeerResponse {
    let message = match cluster {
        Some(cluster) => shared.receive_raft_message(cluster, from, &call.message).await,
        // The cluster ID is invalid or not permitted. Send an empty response, which the caller fails to decode.
        None => bytes::Bytes::new(),
    };
    PeerResponse { id: call.id, message }
}

/// Batches responses into frames.
async fn write_responses(
    mut response_rx: mpsc::Receiver<PeerResponse>,
    frames: mpsc::Sender<Result<PeerFrame, Status>>,
) {
    while let Some(response) = response_rx.recv().await {
        let mut bytes = response.message.len();
        let mut responses = vec![response];
        while responses.len() < MAX_BATCH_CALLS && bytes < MAX_BATCH_BYTES {
            let Ok(response) = response_rx.try_recv() else { break };
            bytes += response.message.len();
            responses.push(response);
        }
        if frames.send(Ok(PeerFrame { answers: responses, ..PeerFrame::default() })).await.is_err() {
            return;
        }
    }
}

/// Handles another cell's request to open a stream.
pub(crate) async fn serve_relay(
    shared: &Arc<CellState>,
    caller: CellId,
    mut inbound: Streaming<RelayChunk>,
) -> Result<mpsc::Receiver<RelayChunk>, Status> {
    let Some(Message::Open(open_request)) = inbound.message().await?.and_then(|chunk| chunk.message) else {
        return Err(Status::invalid_argument("the first chunk must be an Open message"));
    };
    let cluster = parse_cluster_id(&open_request.cluster_id)
        .ok_or_else(|| Status::invalid_argument("invalid cluster ID"))?;
    let address = open_request.address.parse().map_err(|_| Status::invalid_argument("invalid address"))?;
    let hosted =
        shared.cluster(cluster).ok_or_else(|| Status::not_found("this cell does not serve that cluster"))?;
    if !hosted.group().cells().contains(&caller) {
        return Err(Status::permission_denied(
            "the client certificate does not belong to a replica of that cluster",
        ));
    }
    let (chunks, outbound) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let opened = hosted.tunnels().open(&open_request.node, address).await;
    let response = match &opened {
        Ok(_) => RelayOpened::default(),
        Err(error) => {
            // The text must not be empty, because an empty text means success.
            let refused = format!("{error}.");
            RelayOpened { refused, kind: relay_kind(error.kind()) as i32 }
        }
    };
    // The channel is new and empty, so this send cannot fail.
    let _ = chunks.try_send(chunk(Message::Opened(response)));
    if let Ok(stream) = opened {
        shared.tasks.spawn(splice(stream, inbound, chunks));
    }
    Ok(outbound)
}
