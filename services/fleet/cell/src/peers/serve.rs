//! Handles requests from other cells.

use std::pin::Pin;
use std::sync::Arc;

use base_ids::CellId;
use fleet_rpc::peer_server::{Peer, PeerServer};
use fleet_rpc::{PeerAnswer, PeerCall, PeerFrame, RelayChunk};
use futures::Stream;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use super::{
    MAX_BATCH_BYTES, MAX_BATCH_CALLS, MAX_FRAME_BYTES, certificate_name, parse_cluster_id, relay, root_cause,
};
use crate::CellState;

/// Maximum number of concurrent requests from one cell. Further frames wait in the connection.
const MAX_CONCURRENT_CALLS: usize = 1024;
/// Maximum number of response frames queued for sending.
const FRAME_QUEUE_CAPACITY: usize = 16;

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
        let peer_names = peer_dns_names(&request);
        let mut inbound = request.into_inner();
        let first = inbound.message().await?.and_then(|frame| frame.hello);
        let hello = first.ok_or_else(|| Status::invalid_argument("the first frame must be a Hello"))?;
        let cell: CellId =
            hello.cell_id.parse().map_err(|_| Status::invalid_argument("the cell ID must be a UUID"))?;
        if !peer_names.contains(&certificate_name(cell)) {
            return Err(Status::permission_denied("the client certificate does not belong to that cell"));
        }
        if let Ok(address) = hello.address.parse() {
            self.0.peers.update_address(cell, address);
        }
        let (frames, outbound) = mpsc::channel(FRAME_QUEUE_CAPACITY);
        let hello = PeerFrame { hello: Some(self.0.peers.hello()), ..PeerFrame::default() };
        // The channel is new and empty, so this send cannot fail.
        let _ = frames.try_send(Ok(hello));
        let shared = self.0.clone();
        self.0.tasks.spawn(async move {
            let exchange = shared.peers.begin_exchange();
            handle_frames(&shared, cell, exchange, inbound, frames).await;
            shared.peers.end_exchange(cell, exchange);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }

    async fn relay(
        &self,
        request: Request<Streaming<RelayChunk>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        // Any cell may call this. Access depends on whether it has a replica of the cluster.
        let peer_names = peer_dns_names(&request);
        let outbound = relay::serve(&self.0, &peer_names, request.into_inner()).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound).map(Ok))))
    }
}

/// Returns the DNS names in the client's certificate. Gateways and managers have no cell name.
fn peer_dns_names<T>(request: &Request<T>) -> Vec<String> {
    let certificates = request.peer_certs();
    let Some(der) = certificates.as_ref().and_then(|chain| chain.first()) else { return Vec::new() };
    let Ok((_, certificate)) = x509_parser::certificate::X509Certificate::from_der(der) else {
        return Vec::new();
    };
    let Ok(Some(alt_names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = alt_names.value.general_names.iter();
    names
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        })
        .collect()
}

/// Reads frames until the connection ends. Handles their calls concurrently and sends each response as soon
/// as it is ready.
async fn handle_frames(
    shared: &Arc<CellState>,
    from: CellId,
    exchange: u64,
    mut inbound: Streaming<PeerFrame>,
    frames: mpsc::Sender<Result<PeerFrame, Status>>,
) {
    let (responses, response_rx) = mpsc::channel(MAX_CONCURRENT_CALLS);
    let writer_tasks = shared.tasks.child();
    writer_tasks.spawn(write_responses(response_rx, frames.clone()));
    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS));
    let log_failure = |status: &Status| {
        tracing::info!(cell = %from, reason = %root_cause(status), "connection from peer cell failed");
    };
    while let Ok(Some(frame)) = inbound.message().await.inspect_err(log_failure) {
        for announcement in frame.tunnels {
            // Record clusters that are not open yet too, because tunnels are announced only once. Whether
            // that cell has a replica is checked at lookup time.
            if let Some(cluster) = parse_cluster_id(&announcement.cluster_id) {
                shared.peers.set_remote_tunnels(cluster, from, exchange, announcement.nodes);
            }
        }
        if frame.beat > 0 {
            let beat = PeerFrame { beat: frame.beat, ..PeerFrame::default() };
            if frames.send(Ok(beat)).await.is_err() {
                break;
            }
        }
        for call in frame.calls {
            // The semaphore is local to this function and is never closed.
            let Ok(slot) = slots.clone().acquire_owned().await else { break };
            let (shared, responses) = (shared.clone(), responses.clone());
            tokio::spawn(async move {
                let response = handle_call(&shared, from, call).await;
                // If the connection has closed, the other side detects that itself.
                let _ = responses.send(response).await;
                drop(slot);
            });
        }
    }
    writer_tasks.stop(std::time::Duration::ZERO).await;
}

async fn handle_call(shared: &Arc<CellState>, from: CellId, call: PeerCall) -> PeerAnswer {
    let message = match parse_cluster_id(&call.cluster_id) {
        Some(cluster) => shared.receive_raft_message(cluster, from, &call.message).await,
        // The cluster ID is invalid. Send an empty response, which the caller fails to decode.
        None => bytes::Bytes::new(),
    };
    PeerAnswer { id: call.id, message }
}

/// Batches responses into frames.
async fn write_responses(
    mut response_rx: mpsc::Receiver<PeerAnswer>,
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
