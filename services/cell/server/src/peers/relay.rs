//! Relays byte streams to nodes whose tunnel ends at another cell.
//!
//! Relaying is limited to one hop: a cell that does not hold the requested tunnel returns an error and does
//! not forward the request.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;

use base_ids::{CellId, ClusterId, FleetMemberId};
use bytes::Bytes;
use fleet_model::fleet::FleetRole;
use fleet_rpc::peer_client::PeerClient;
use fleet_rpc::relay_chunk::Message;
use fleet_rpc::relay_opened::Kind;
use fleet_rpc::{RelayChunk, RelayEnd, RelayOpen};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::peers::PeerNetwork;
use crate::peers::link::{CONNECT_TIMEOUT, KEEP_ALIVE};

/// Sizes of one chunk and of the pipe to the local reader. HTTP/2 flow control provides the rest of the
/// backpressure.
const CHUNK_BYTES: usize = 32 << 10;
const PIPE_BYTES: usize = 64 << 10;
pub(crate) const CHUNK_QUEUE_CAPACITY: usize = 2;

/// Time allowed for the other cell to have its node connect. It exceeds that cell's own timeout, so that its
/// more specific error arrives first.
const OPEN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// One cluster's connections to other cells, which close when this is dropped.
///
/// Relayed streams do not use the connection that carries the Raft messages of all clusters. A few streams that
/// clients do not read would use up its flow control window.
#[derive(Default)]
pub(crate) struct RelayConnections(Mutex<HashMap<CellId, RelayConnection>>);

struct RelayConnection {
    /// The boot ID and the address of the other cell's process.
    process: (u64, SocketAddr),
    channel: Channel,
}

impl RelayConnections {
    /// Returns a client that connects on first use, or `None` if `cell` is unreachable.
    fn client(&self, peers: &PeerNetwork, cell: CellId) -> Option<PeerClient<Channel>> {
        let process = peers.link_to(cell)?.connected_process()?;
        let connect = || {
            let server_name =
                fleet_pki::server_name(FleetRole::Cell, FleetMemberId::from_uuid(*cell.as_uuid()));
            let channel = peers.fleet.identity.channel(&process.1.to_string(), &server_name, |endpoint| {
                endpoint
                    .connect_timeout(CONNECT_TIMEOUT)
                    .initial_stream_window_size(base_tunnel::STREAM_WINDOW_BYTES)
                    .initial_connection_window_size(base_tunnel::CONNECTION_WINDOW_BYTES)
                    .http2_keep_alive_interval(KEEP_ALIVE)
                    .keep_alive_timeout(KEEP_ALIVE)
            });
            channel.ok()
        };
        self.channel(cell, process, connect).map(PeerClient::new)
    }

    /// Returns the only channel to `cell`. Calls `connect` if there is none to its current `process`.
    pub(crate) fn channel(
        &self,
        cell: CellId,
        process: (u64, SocketAddr),
        connect: impl FnOnce() -> Option<Channel>,
    ) -> Option<Channel> {
        let mut connections = self.0.lock();
        if let Some(connection) = connections.get(&cell).filter(|connection| connection.process == process) {
            return Some(connection.channel.clone());
        }
        let channel = connect()?;
        connections.insert(cell, RelayConnection { process, channel: channel.clone() });
        Some(channel)
    }
}

/// Opens a stream from `node` to `address`, through `cell`, which holds the node's tunnel.
pub(crate) async fn open(
    peers: &PeerNetwork,
    connections: &RelayConnections,
    cell: CellId,
    cluster: ClusterId,
    node: &str,
    address: SocketAddr,
    owner: Option<&str>,
) -> io::Result<DuplexStream> {
    let not_connected =
        |reason: String| io::Error::new(io::ErrorKind::NotConnected, format!("node {node}: {reason}"));
    let client = connections.client(peers, cell);
    let mut client =
        client.ok_or_else(|| not_connected("the cell that holds its tunnel is unreachable".to_owned()))?;

    let (chunks, outbound) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let open_request = RelayOpen {
        cluster_id: Bytes::copy_from_slice(cluster.as_uuid().as_bytes()),
        node: node.to_owned(),
        address: address.to_string(),
        owner: owner.unwrap_or_default().to_owned(),
    };
    // The channel is new and empty, so this send cannot fail.
    let _ = chunks.try_send(chunk(Message::Open(open_request)));

    let opening = async {
        let mut inbound = client.relay(ReceiverStream::new(outbound)).await?.into_inner();
        let first_chunk = inbound.message().await?;
        Ok::<_, Status>((first_chunk, inbound))
    };
    let timed_out = |_| {
        io::Error::new(io::ErrorKind::TimedOut, format!("node {node}: timed out waiting for cell {cell}"))
    };
    let open_result = tokio::time::timeout(OPEN_TIMEOUT, opening).await.map_err(timed_out)?;
    let (first_chunk, inbound) = open_result.map_err(|status| not_connected(status.message().to_owned()))?;

    match first_chunk.and_then(|chunk| chunk.message) {
        Some(Message::Opened(opened)) if opened.refused.is_empty() => {}
        Some(Message::Opened(opened)) => {
            return Err(io::Error::new(io_kind(opened.kind()), opened.refused));
        }
        _ => return Err(not_connected("unexpected response from the cell that holds its tunnel".to_owned())),
    }

    let (caller_end, relay_end) = tokio::io::duplex(PIPE_BYTES);
    // The task ends when its streams end.
    tokio::spawn(splice(relay_end, inbound, chunks));
    Ok(caller_end)
}

pub(crate) fn chunk(message: Message) -> RelayChunk {
    RelayChunk { message: Some(message) }
}

/// Copies bytes in both directions until both have ended. An error in one direction aborts the other: the
/// call ends when both halves are dropped, and the remote side receives no `End` message.
pub(crate) async fn splice(
    stream: impl AsyncRead + AsyncWrite,
    mut inbound: Streaming<RelayChunk>,
    chunks: mpsc::Sender<RelayChunk>,
) {
    let (mut read, mut write) = tokio::io::split(stream);
    let send_to_peer = async {
        loop {
            let mut bytes = bytes::BytesMut::with_capacity(CHUNK_BYTES);
            let is_eof = read.read_buf(&mut bytes).await? == 0;
            let message = if is_eof { Message::End(RelayEnd {}) } else { Message::Data(bytes.freeze()) };
            chunks.send(chunk(message)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            if is_eof {
                return Ok(());
            }
        }
    };
    let receive_from_peer = async {
        loop {
            match inbound.message().await.ok().flatten().and_then(|chunk| chunk.message) {
                Some(Message::Data(bytes)) => write.write_all(&bytes).await?,
                Some(Message::End(_)) => return write.shutdown().await,
                _ => return Err(io::ErrorKind::ConnectionReset.into()),
            }
        }
    };
    if let Err(error) = tokio::try_join!(send_to_peer, receive_from_peer) {
        tracing::debug!(error = %base_error::chain(&error), "failed to relay stream");
    }
}

pub(crate) fn relay_kind(error_kind: io::ErrorKind) -> Kind {
    match error_kind {
        io::ErrorKind::NotConnected => Kind::NotConnected,
        io::ErrorKind::ConnectionRefused => Kind::Refused,
        io::ErrorKind::HostUnreachable => Kind::Unreachable,
        io::ErrorKind::TimedOut => Kind::TimedOut,
        io::ErrorKind::PermissionDenied => Kind::Forbidden,
        io::ErrorKind::ResourceBusy => Kind::Busy,
        _ => Kind::Unspecified,
    }
}

fn io_kind(error_kind: Kind) -> io::ErrorKind {
    match error_kind {
        Kind::NotConnected => io::ErrorKind::NotConnected,
        Kind::Refused => io::ErrorKind::ConnectionRefused,
        Kind::Unreachable => io::ErrorKind::HostUnreachable,
        Kind::TimedOut => io::ErrorKind::TimedOut,
        Kind::Forbidden => io::ErrorKind::PermissionDenied,
        Kind::Busy => io::ErrorKind::ResourceBusy,
        Kind::Unspecified => io::ErrorKind::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn cluster_has_one_connection_to_each_cell() {
        let connections = RelayConnections::default();
        let first = CellId::generate();
        let second = CellId::generate();
        for (case, cell, boot, must_connect, expected_open) in [
            ("the first stream", first, 1, true, 1),
            ("another stream", first, 1, false, 1),
            ("another cell", second, 1, true, 2),
            ("a restarted cell", first, 2, true, 2),
        ] {
            let mut has_connected = false;
            let connect = || {
                has_connected = true;
                Some(Channel::from_static("http://127.0.0.1:1").connect_lazy())
            };
            assert!(
                connections.channel(cell, (boot, SocketAddr::from(([127, 0, 0, 1], 1))), connect).is_some()
            );
            assert_eq!((has_connected, connections.0.lock().len()), (must_connect, expected_open), "{case}");
        }
    }
}
