//! gRPC connections to the cells.
//!
//! Not here: choosing the cell and the request (`cell_calls`, `driver`, `observe`).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use base_ids::{CellId, FleetMemberId};
use base_mtls::{MtlsError, TlsIdentity};
use base_telemetry::TracedChannel;
use fleet_model::fleet::FleetRole;
use fleet_rpc::cell_client::CellClient;
use futures::StreamExt;
use futures::future::BoxFuture;
use http_body_util::{BodyStream, StreamBody};
use manager_db::CellRow;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

/// A cell that does not respond within this time is treated as unavailable, and the driver retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A running cell accepts a connection immediately. After this timeout, another replica is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection fails when a certificate that opened it expires, and the manager's certificate has opened all of them.
/// Connections are therefore replaced earlier. A certificate that is in use has half of its lifetime left.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(fleet_pki::CERTIFICATE_LIFETIME.as_secs() / 6);

/// One connection per cell, created on first use and cached.
pub struct CellClients {
    identity: TlsIdentity,
    call_timeout: Duration,
    channels: Mutex<HashMap<CellId, (SocketAddr, CellChannel)>>,
}

/// Maximum response size. It fits the inventory of 70,000 replicas. The codec of `fleet_rpc` limits the memory of the
/// decoded message.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// A connection to a cell that also limits the time of a response's body. The timeout of a [`Channel`] ends with the
/// headers, after which a hostile cell could hold up a loop that serves all shards.
#[derive(Debug, Clone)]
pub struct CellChannel {
    channel: TracedChannel<Channel>,
    timeout: Duration,
    /// This is a time of the wall clock, like the expiry of a certificate.
    replace_at: SystemTime,
}

impl CellChannel {
    /// Returns true if [`CellClients`] no longer returns this connection, so a stream should leave it too.
    pub(crate) fn is_too_old(&self) -> bool {
        SystemTime::now() >= self.replace_at
    }

    pub(crate) fn into_client(self) -> CellClient<CellChannel> {
        CellClient::new(self).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }
}

impl Service<http::Request<Body>> for CellChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        // This is the only stream, and `observe` limits the time of each of its messages.
        let is_stream = request.uri().path().ends_with("/WatchHealth");
        let timeout = self.timeout;
        let sending = self.channel.call(request);
        Box::pin(async move {
            let response = sending.await?;
            Ok(if is_stream { response } else { response.map(|body| end_after(body, timeout)) })
        })
    }
}

/// Cuts `body` off after `timeout`. A call whose message is incomplete then fails.
fn end_after(body: Body, timeout: Duration) -> Body {
    Body::new(StreamBody::new(BodyStream::new(body).take_until(tokio::time::sleep(timeout))))
}

impl CellClients {
    pub fn new(identity: TlsIdentity) -> CellClients {
        CellClients::with_call_timeout(identity, CALL_TIMEOUT)
    }

    /// Like [`CellClients::new`], for calls that may take longer than usual.
    pub fn with_call_timeout(identity: TlsIdentity, call_timeout: Duration) -> CellClients {
        CellClients { identity, call_timeout, channels: Mutex::default() }
    }

    /// Returns a client for `cell`. It connects lazily, on its first call.
    pub fn client(&self, cell: &CellRow) -> Result<CellClient<CellChannel>, MtlsError> {
        self.channel(cell).map(CellChannel::into_client)
    }

    /// Returns the underlying channel, for the cell's other services. It accepts only this cell's certificate.
    pub fn channel(&self, cell: &CellRow) -> Result<CellChannel, MtlsError> {
        if let Some((address, channel)) = self.channels.lock().get(&cell.id)
            && *address == cell.rpc_address
            && !channel.is_too_old()
        {
            return Ok(channel.clone());
        }
        let server_name =
            fleet_pki::server_name(FleetRole::Cell, FleetMemberId::from_uuid(*cell.id.as_uuid()));
        let channel = self.identity.channel(&cell.rpc_address.to_string(), &server_name, |endpoint| {
            endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(self.call_timeout)
        })?;

        let replace_at = SystemTime::now() + MAX_CONNECTION_AGE;
        let channel = CellChannel { channel: TracedChannel(channel), timeout: self.call_timeout, replace_at };
        self.channels.lock().insert(cell.id, (cell.rpc_address, channel.clone()));
        Ok(channel)
    }

    /// Drops the cached connection after the cell has restarted or was removed.
    pub fn invalidate(&self, id: CellId) {
        self.channels.lock().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn a_response_that_never_ends_is_cut_off() {
        let frames = BodyStream::new(Body::new("start".to_owned())).chain(stream::pending());
        let body = end_after(Body::new(StreamBody::new(frames)), Duration::from_millis(10));

        let drained = tokio::time::timeout(Duration::from_secs(60), BodyStream::new(body).count()).await;
        assert!(drained.is_ok());
    }
}
