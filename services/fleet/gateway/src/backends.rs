//! Health checks of cells. Each cell is probed four times a second, so that a failed cell is skipped before
//! clients notice and its connections are closed.
//!
//! A cell that has exited refuses new connections and resets existing ones. A cell that hangs, or whose
//! machine is down, does neither: the kernel keeps accepting for the first, and the second sends nothing. The
//! probe therefore needs a response from the cell process, but involves no cluster or key.
//!
//! Not here: the addresses of cells (`routes`).

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::routes::RouteTable;

/// Interval between probes of one cell.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A cell that does not respond to a probe within this time is marked down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Not a valid TLS record, so a cell responds with an alert and closes the connection.
const PROBE_PAYLOAD: &[u8] = b"are you there?\n";

/// The health of each cell, by address. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackendHealth(Arc<Mutex<HashMap<SocketAddr, BackendState>>>);

#[derive(Debug, Default)]
struct BackendState {
    down: bool,
    /// Closes the connections to this cell when canceled. It is then replaced for later connections.
    disconnect: CancellationToken,
}

impl BackendHealth {
    /// Returns `addresses` in the order to try them: unchanged, except that cells marked down come last.
    pub(crate) fn healthy_first(&self, addresses: &[SocketAddr]) -> Vec<SocketAddr> {
        let states = self.0.lock();
        let mut addresses = addresses.to_vec();
        addresses.sort_by_key(|address| states.get(address).is_some_and(|backend| backend.down));
        addresses
    }

    /// Returns a token that is canceled when the cell is marked down.
    pub(crate) fn down_token(&self, address: SocketAddr) -> CancellationToken {
        self.0.lock().entry(address).or_default().disconnect.clone()
    }

    pub(crate) fn set_alive(&self, address: SocketAddr, alive: bool) {
        let mut states = self.0.lock();
        let backend = states.entry(address).or_default();
        if alive == backend.down {
            tracing::info!(%address, alive, "cell health changed");
        }
        backend.down = !alive;
        if !alive {
            std::mem::take(&mut backend.disconnect).cancel();
        }
    }
}

/// Runs a health check for every cell in the routing table, following changes to the table.
pub(crate) async fn watch(routes: RouteTable, backends: BackendHealth) {
    let mut watched: HashMap<SocketAddr, tokio::task::AbortHandle> = HashMap::new();
    let mut table = routes.subscribe();
    let mut probe_tasks = tokio::task::JoinSet::new();
    loop {
        let desired: HashSet<SocketAddr> = table.borrow_and_update().values().flatten().copied().collect();
        watched.retain(|address, task| {
            let keep = desired.contains(address);
            if !keep {
                task.abort();
                backends.0.lock().remove(address);
            }
            keep
        });
        for address in desired {
            let backends = backends.clone();
            watched.entry(address).or_insert_with(|| probe_tasks.spawn(probe_loop(address, backends)));
        }
        while probe_tasks.try_join_next().is_some() {}
        routes.debounce().await;
        if table.changed().await.is_err() {
            return;
        }
    }
}

async fn probe_loop(address: SocketAddr, backends: BackendHealth) {
    loop {
        let result = tokio::time::timeout(PROBE_TIMEOUT, probe(address)).await;
        backends.set_alive(address, matches!(result, Ok(Ok(()))));
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn probe(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    stream.write_all(PROBE_PAYLOAD).await?;
    let mut response = [0; 1];
    stream.read_exact(&mut response).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn down_cells_are_tried_last_and_disconnected() {
        let addresses: Vec<SocketAddr> =
            (1..4).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect();
        let backends = BackendHealth::default();
        let before = backends.down_token(addresses[0]);
        assert_eq!(backends.healthy_first(&addresses), addresses);
        backends.set_alive(addresses[0], false);
        assert!(before.is_cancelled());
        assert_eq!(backends.healthy_first(&addresses), [addresses[1], addresses[2], addresses[0]]);
        let after = backends.down_token(addresses[0]);
        assert!(!after.is_cancelled(), "new connections get a fresh token");
        backends.set_alive(addresses[0], true);
        assert!(!after.is_cancelled());
        assert_eq!(backends.healthy_first(&addresses), addresses);
    }

    #[tokio::test]
    async fn hanging_cell_is_marked_down_and_recovers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = RouteTable::load(std::path::Path::new("/nowhere/routes.json")).unwrap();
        routes.replace(HashMap::from([("c1".to_owned(), vec![address])]));
        let backends = BackendHealth::default();
        let down = backends.down_token(address);
        let watching = tokio::spawn(watch(routes, backends.clone()));
        // The kernel accepts connections, but nothing responds.
        tokio::time::timeout(Duration::from_secs(5), down.cancelled()).await.expect("found dead");
        let server_task = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                // The backlog also holds probes that have timed out.
                let _ = stream.write_all(&[21, 3, 3, 0, 2, 2, 70]).await;
                let _ = stream.read(&mut [0; 64]).await;
            }
        });
        let recovered = async {
            while backends.0.lock()[&address].down {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), recovered).await.expect("found again");
        server_task.abort();
        watching.abort();
    }
}
