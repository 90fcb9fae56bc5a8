//! Health checks of cells. Each cell is probed four times a second, so that a failed cell is skipped before
//! clients notice and its connections are closed.
//!
//! A cell that has exited refuses new connections and resets existing ones. A cell that hangs, or whose
//! machine is down, does neither: the kernel keeps accepting for the first, and the second sends nothing. The
//! probe therefore needs a response from the cell process, but involves no key.
//!
//! Probes share one connection per cell. That is cheaper than connecting, and TCP repeats a lost probe after
//! 200 ms, whereas it repeats a lost SYN only after the probe's whole timeout. The shared connection also lets a
//! stopping cell close its listener first, and then finish its running requests.
//!
//! A cell that fails its probe may have moved while the managers are down, so the next probe follows its DNS name.
//!
//! Not here: what follows from the responses (`backends`).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use base_preamble::probe::{ProbeRequest, ProbeResponse};
use fleet_member::AddressSearch;
use fleet_model::fleet::{CellAddresses, FleetSettings};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::backends::{BackendHealth, ProbeFailure};
use crate::routes::RouteTable;

/// Interval between probes of one cell.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A cell that does not respond to a probe, or to a new connection, within this time is marked down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after looking for other replicas, for each cluster that a cell cannot serve. A long list then takes only a
/// small share of the CPU, and 5,000 clusters are still reviewed twice a second.
const REVIEW_PAUSE_PER_CLUSTER: Duration = Duration::from_micros(100);

/// Runs a health check for every cell in the routing table, following changes to the table.
pub(crate) async fn run(
    routes: RouteTable,
    backends: BackendHealth,
    settings: watch::Receiver<FleetSettings>,
) {
    let mut table = routes.subscribe();
    let mut probe_tasks = tokio::task::JoinSet::new();
    loop {
        let routed = table.borrow_and_update().values().flatten().copied().collect();
        for address in backends.set_routed(&routed) {
            probe_tasks.spawn(probe_loop(address, routes.clone(), backends.clone(), settings.clone()));
        }
        while probe_tasks.try_join_next().is_some() {}

        routes.debounce().await;
        if table.changed().await.is_err() {
            return;
        }
    }
}

async fn probe_loop(
    address: SocketAddr,
    routes: RouteTable,
    backends: BackendHealth,
    mut settings: watch::Receiver<FleetSettings>,
) {
    let table = routes.subscribe();
    let mut connection = None;
    let mut search = AddressSearch::default();
    let mut target = address;
    let mut next_review = Instant::now();
    while !backends.forget_if_unused(address) {
        let now = Instant::now();
        let mut served_elsewhere = Vec::new();
        if now >= next_review {
            let unserved = backends.unserved(address);
            served_elsewhere = backends.served_elsewhere(address, &unserved, &table.borrow(), now);
            next_review = now + REVIEW_PAUSE_PER_CLUSTER * unserved.len() as u32;
        }

        let mut outcome = probe(target, &mut connection, &ProbeRequest { served_elsewhere }.encode()).await;
        // Only the first response of a connection has the cell's name.
        let is_in_doubt = outcome.as_ref().map_or(true, |response| response.name.is_some());
        let cell = is_in_doubt.then(|| named_cell_at(&settings.borrow().cells, address).cloned()).flatten();
        if let Some(cell) = cell
            && !outcome.as_ref().is_ok_and(|response| response.name.as_ref() == Some(&cell.name))
        {
            // The cell is silent, or another one has taken its address.
            outcome = outcome.and(Err(ProbeFailure::Refused));
            connection = None;
            target = search.next_address(target, address, &cell.api);
        } else if outcome.is_ok() {
            backends.set_reached_at(address, target);
        } else {
            target = address;
        }

        backends.record(address, outcome, Instant::now());
        base_ticks::tick(PROBE_INTERVAL).await;

        // The managers may have given the address to another cell, which a new connection shows.
        if target != address && settings.has_changed().unwrap_or(false) {
            settings.mark_unchanged();
            connection = None;
            let cells = &settings.borrow().cells;
            if cells.iter().any(|cell| cell.api.resolved == address)
                && named_cell_at(cells, address).is_none()
            {
                target = address;
            }
        }
    }
}

/// Returns the cell whose DNS name a manager has resolved to `address`. If several cells claim the address, it returns
/// none, so that a hostile cell cannot attract the clients of another.
fn named_cell_at(cells: &[CellAddresses], address: SocketAddr) -> Option<&CellAddresses> {
    let mut claims = cells.iter().filter(|cell| cell.api.resolved == address);
    claims.next().filter(|cell| cell.api.name.is_some() && claims.next().is_none())
}

/// Sends one probe, on `connection` if that still works. After a failure, `connection` is `None`.
async fn probe(
    address: SocketAddr,
    connection: &mut Option<TcpStream>,
    request: &[u8],
) -> Result<ProbeResponse, ProbeFailure> {
    loop {
        let is_reused = connection.is_some();
        let mut stream = match connection.take() {
            Some(stream) => stream,
            None => with_timeout(TcpStream::connect(address)).await?,
        };

        let exchange = async {
            stream.set_nodelay(true)?;
            stream.write_all(request).await?;
            ProbeResponse::read(&mut stream).await
        };
        match with_timeout(exchange).await {
            // A closed connection proves nothing: the cell may have restarted since the last probe.
            Err(ProbeFailure::Refused) if is_reused => {}
            outcome => {
                *connection = outcome.is_ok().then_some(stream);
                return outcome;
            }
        }
    }
}

async fn with_timeout<T>(step: impl Future<Output = io::Result<T>>) -> Result<T, ProbeFailure> {
    let outcome = tokio::time::timeout(PROBE_TIMEOUT, step).await.map_err(|_| ProbeFailure::Silent)?;
    outcome.map_err(|_| ProbeFailure::Refused)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn probes_share_a_connection_and_only_silence_marks_the_cell_down() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = RouteTable::load(std::path::Path::new("/nowhere/routes.json")).unwrap();
        routes.replace(HashMap::from([("c1".to_owned(), vec![address])]));
        let backends = BackendHealth::default();
        let down = backends.begin_use(address).down;
        tokio::spawn(run(routes, backends.clone(), watch::channel(FleetSettings::default()).1));
        let respond_twice = async || {
            let (mut stream, _) = listener.accept().await.unwrap();
            for _ in 0..2 {
                ProbeRequest::read(&mut stream).await.unwrap();
                stream.write_all(&ProbeResponse::default().encode()).await.unwrap();
            }
            stream
        };
        drop(respond_twice().await);
        let _silent = respond_twice().await;
        assert!(!down.is_cancelled(), "a closed connection is replaced");
        tokio::time::timeout(Duration::from_secs(30), down.cancelled()).await.expect("the cell is down");
        let _recovered = respond_twice().await;
        assert_eq!(backends.count_all_and_down(), (1, 0));
    }

    #[test]
    fn a_name_is_followed_only_if_one_cell_claims_the_address() {
        let address = SocketAddr::from(([10, 0, 0, 1], 7001));
        let cell = |name: &str| {
            let api = fleet_model::fleet::AdvertisedAddress { name: name.parse().ok(), resolved: address };
            CellAddresses {
                id: base_ids::CellId::generate(),
                name: "a".parse().unwrap(),
                zone: String::new(),
                rpc: api.clone(),
                api,
            }
        };
        assert!(named_cell_at(&[cell("own.example:7001")], address).is_some());
        assert!(named_cell_at(&[cell("")], address).is_none());
        assert!(named_cell_at(&[cell("hostile.example:7001"), cell("")], address).is_none());
    }
}
