//! Multiplexes byte streams over one outbound gRPC connection.
//!
//! A node that cannot be dialed (NAT, firewall) opens one HTTP/2 connection to its server. Either side can
//! then open byte streams through it. [`TunnelRegistry`] is the server side: mount
//! [`TunnelRegistry::service`] where nodes connect, then use [`TunnelRegistry::open`] to reach an address
//! from the node's network. [`TunnelClient`] is the node side. Both return [`TunnelStream`]s, which implement
//! `AsyncRead + AsyncWrite` with half-close and backpressure.
//!
//! Not here: TLS (provided by the connector and the host server), node authentication (the host sets a
//! [`NodeIdentity`] extension), the meaning of addresses, and anything specific to Kubernetes.

mod client;
mod server;
mod stream;

mod proto {
    #![allow(missing_docs, clippy::all)]
    tonic::include_proto!("roadstead.tunnel.v1");
}

pub use client::{AsyncIo, BoxedIo, ClientConfig, TunnelClient, TunnelConnector, TunnelState};
pub use server::{DialHandler, NoDials, NodeIdentity, TunnelRegistry, TunnelService};
pub use stream::TunnelStream;

/// The gRPC service name. A host mounts [`TunnelRegistry::service`] at `/{SERVICE_NAME}/{method}`.
pub const SERVICE_NAME: &str = "roadstead.tunnel.v1.Tunnel";

/// Maximum number of sessions per node: the streams that the server opens for a user. One owner can have half of
/// them, which is enough to follow the logs of a full node whose pods have two containers.
pub const MAX_SESSIONS_PER_NODE: usize = 512;

/// Maximum number of streams that a node should open itself. Half of them are enough for a pod with 250 watches on
/// separate connections, beside the other pods.
pub const MAX_DIALS_PER_NODE: usize = 640;

/// Maximum number of open streams per node, in both directions together. The server's own streams always find room.
///
/// A limit is needed because each stream with a slow reader can hold [`STREAM_WINDOW_BYTES`] of memory.
pub const MAX_STREAMS_PER_NODE: usize = MAX_SESSIONS_PER_NODE + MAX_DIALS_PER_NODE + 128;

/// HTTP/2 receive window of one stream. Small enough that a stalled stream costs little, large enough
/// for about 10 Gbit/s at a millisecond of round trip.
pub const STREAM_WINDOW_BYTES: u32 = 128 * 1024;

/// HTTP/2 receive window of the connection. Even if all streams stall, there is room left for the control
/// stream, so a slow reader cannot block other streams.
pub const CONNECTION_WINDOW_BYTES: u32 = (MAX_STREAMS_PER_NODE as u32 + 64) * STREAM_WINDOW_BYTES;

/// The HTTP/2 `max_concurrent_streams` that a host must set for node connections (hyper's default is 200).
pub const MAX_CONCURRENT_STREAMS: u32 = MAX_STREAMS_PER_NODE as u32 + 64;

const STREAM_ID_HEADER: &str = "roadstead-stream-id";
const TARGET_HEADER: &str = "roadstead-target";
