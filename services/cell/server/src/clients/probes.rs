//! Responds to a gateway's health probes ([`base_preamble::probe`]).
//!
//! The cell says which clusters it cannot serve. The gateway knows whether another replica can, and then asks the cell
//! to send the clients away. Probes are not authenticated, so a request for a cluster that the cell serves is ignored.
//!
//! A request closes only that gateway's connections and the direct ones, because another gateway may reach no other
//! replica.
//!
//! Not here: deciding whether a replica serves (`maintenance::serving`).

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base_preamble::PeekableStream;
use base_preamble::probe::{ProbeRequest, ProbeResponse};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::replicas::serving::ServingReport;
use crate::state::CellState;

/// Time limit for one probe, including the pause before it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Responds to probes until the connection fails.
pub(crate) async fn respond(
    mut stream: PeekableStream<TcpStream>,
    gateway: IpAddr,
    cell: &CellState,
) -> io::Result<()> {
    let mut reported: Option<Arc<ServingReport>> = None;
    loop {
        let exchange = async {
            let request = ProbeRequest::read(&mut stream).await?;
            cell.clients.record_probe(gateway, Instant::now());

            let report = cell.serving_report();
            for id in request.served_elsewhere {
                if report.unserved.binary_search(&id).is_ok() {
                    cell.clients.send_away(id, gateway);
                }
            }

            let previous = reported.replace(report.clone());
            let response = ProbeResponse {
                is_full: cell.clients.slots.available_permits() == 0 || cell.clients.stopping.is_cancelled(),
                name: previous.is_none().then(|| cell.peers.own_name()).flatten(),
                unserved: previous
                    .is_none_or(|sent| !Arc::ptr_eq(&sent, &report))
                    .then(|| report.unserved.clone()),
            };
            stream.write_all(&response.encode()).await
        };
        tokio::time::timeout(PROBE_TIMEOUT, exchange).await.map_err(|_| io::ErrorKind::TimedOut)??;
    }
}
