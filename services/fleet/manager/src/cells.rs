//! gRPC connections to the cells.
//!
//! Not here: choosing the cell and the request (`cell_calls`, `lifecycle`, `observe`).

use std::collections::HashMap;
use std::time::Duration;

use base_ids::CellId;
use base_net::pki::CertificateAndKey;
use fleet_rpc::cell_client::CellClient;
use parking_lot::Mutex;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::db::CellRow;

/// A cell that does not respond within this time is treated as unavailable, and the driver retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A running cell accepts a connection immediately. After this timeout, another replica is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// One connection per cell, created on first use and cached.
pub(crate) struct CellClients {
    tls: ClientTlsConfig,
    channels: Mutex<HashMap<CellId, Channel>>,
}

/// Maximum response size. A report can cover all clusters of a cell, including their machines.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

impl CellClients {
    pub(crate) fn new(ca_pem: &str, identity: &CertificateAndKey) -> CellClients {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca_pem))
            .identity(Identity::from_pem(&identity.cert_pem, &identity.key_pem))
            .domain_name("cell");
        CellClients { tls, channels: Mutex::default() }
    }

    /// Returns a client for `cell`. It connects lazily, on its first call.
    pub(crate) fn client(&self, cell: &CellRow) -> Result<CellClient<Channel>, tonic::transport::Error> {
        self.channel(cell)
            .map(|channel| CellClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    /// Returns the underlying channel, for the cell's other services.
    pub(crate) fn channel(&self, cell: &CellRow) -> Result<Channel, tonic::transport::Error> {
        if let Some(channel) = self.channels.lock().get(&cell.id) {
            return Ok(channel.clone());
        }
        let channel = Endpoint::from_shared(format!("https://{}", cell.rpc_address))?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(CALL_TIMEOUT)
            .tls_config(self.tls.clone())?
            .connect_lazy();
        self.channels.lock().insert(cell.id, channel.clone());
        Ok(channel)
    }

    /// Drops the cached connection after the cell's address has changed.
    pub(crate) fn invalidate(&self, id: CellId) {
        self.channels.lock().remove(&id);
    }
}
