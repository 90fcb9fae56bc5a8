//! The interface between cells, which carries a group's messages to its other replicas.
//!
//! Messages are opaque bytes in our own encoding (`message`). A transport adds addressing, mutual
//! authentication, batching and backpressure, and passes incoming messages to [`crate::RaftHost::receive`].
//! It also monitors the other cells, so that groups need no heartbeats of their own (see
//! `docs/architecture.md`).

use std::fmt;

use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use futures::future::BoxFuture;

/// The reason why a message got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TransportError {
    /// The cell is unreachable and the message was not sent. An immediate retry will not help.
    #[error("cell {cell} is unreachable: {reason}")]
    Unreachable { cell: CellId, reason: String },
    /// The connection broke during the call. The message may have arrived.
    #[error("the connection to cell {cell} broke: {reason}")]
    Broken { cell: CellId, reason: String },
}

/// The liveness of another cell, as seen from this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PeerStatus {
    /// The cell responds. `boot` identifies the run of its process and changes with every restart.
    Up { boot: u64 },
    /// The cell has missed its heartbeats, was never reached, or reports that its disk is stalled.
    Down,
}

/// How soon a caller needs its response. The request is always sent at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseUrgency {
    Prompt,
    /// The caller only needs to notice a failure. The response may wait for another one, or for a heartbeat.
    Deferred,
}

/// Sends request messages to other cells, returns their responses, and tracks which cells are up.
pub trait PeerTransport: fmt::Debug + Send + Sync + 'static {
    /// Sends `message` to the cell `to`, which must pass it to its [`crate::RaftHost::receive`] for `tenant`
    /// and return the result. Dropping the future abandons the call.
    fn call(
        &self,
        to: CellId,
        tenant: ClusterId,
        message: Bytes,
        urgency: ResponseUrgency,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// Returns the last known status of `cell`. It is called often and must not do I/O.
    fn peer_status(&self, cell: CellId) -> PeerStatus;

    /// Resolves when the status of a cell may have changed since the previous call resolved. There is one caller.
    fn status_changed(&self) -> BoxFuture<'_, ()>;
}
