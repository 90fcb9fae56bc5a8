//! Health checks of cells. Each cell is probed four times a second, so that a failed cell is skipped before
//! clients notice and its connections are closed.
//!
//! A cell that has exited refuses new connections and resets existing ones. A cell that hangs, or whose
//! machine is down, does neither: the kernel keeps accepting for the first, and the second sends nothing. The
//! probe therefore needs a response from the cell process, but involves no cluster or key.
//!
//! Probes share one connection per cell. That is cheaper than connecting, and TCP repeats a lost probe after
//! 200 ms, whereas it repeats a lost SYN only after the probe's whole timeout.
//!
//! Not here: the addresses of cells (`routes`).

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_handover::preamble::{PROBE, PROBE_FULL};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::routes::RouteTable;

/// Interval between probes of one cell.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A cell that does not respond to a probe within this time is marked down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The health of each cell, by address. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackendHealth(Arc<Mutex<HashMap<SocketAddr, BackendState>>>);

/// The result of the latest probe, best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeResult {
    #[default]
    Ready,
    /// The cell serves its connections, but new ones would wait.
    Full,
    Down,
}

#[derive(Debug, Default)]
struct BackendState {
    health: ProbeResult,
    /// Closes the connections to this cell when canceled. It is then replaced for later connections.
    disconnect: CancellationToken,
}

impl BackendHealth {
    /// Removes and returns the first of the healthiest `candidates`.
    pub(crate) fn take_best(&self, candidates: &mut Vec<SocketAddr>) -> Option<SocketAddr> {
        let states = self.0.lock();
        let health = |address| states.get(address).map(|backend| backend.health).unwrap_or_default();
        let (index, _) = candidates.iter().enumerate().min_by_key(|(_, address)| health(*address))?;
        Some(candidates.remove(index))
    }

    /// Returns the number of cells, and the number of those that are down.
    pub(crate) fn count_all_and_down(&self) -> (usize, usize) {
        let states = self.0.lock();
        (states.len(), states.values().filter(|backend| backend.health == ProbeResult::Down).count())
    }

    /// Returns a token that is canceled when the cell is marked down.
    pub(crate) fn down_token(&self, address: SocketAddr) -> CancellationToken {
        self.0.lock().entry(address).or_default().disconnect.clone()
    }

    fn record(&self, address: SocketAddr, health: ProbeResult) {
        let mut states = self.0.lock();
        let backend = states.entry(address).or_default();
        if std::mem::replace(&mut backend.health, health) != health {
            tracing::info!(%address, ?health, "cell health changed");
        }
        if health == ProbeResult::Down {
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
    let mut connection = None;
    loop {
        let attempt = async {
            // A closed connection proves nothing: the cell may have restarted since the last probe.
            if let Some(stream) = connection.take()
                && let Ok(probed) = probe(stream).await
            {
                return Ok(probed);
            }
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            probe(stream).await
        };
        let probed = tokio::time::timeout(PROBE_TIMEOUT, attempt).await.ok().and_then(Result::ok);
        backends.record(address, probed.as_ref().map_or(ProbeResult::Down, |(_, health)| *health));
        connection = probed.map(|(stream, _)| stream);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn probe(mut stream: TcpStream) -> io::Result<(TcpStream, ProbeResult)> {
    stream.write_all(PROBE).await?;
    let health = if stream.read_u8().await? == PROBE_FULL { ProbeResult::Full } else { ProbeResult::Ready };
    Ok((stream, health))
}

#[cfg(test)]
mod tests {
    use base_handover::preamble::PROBE_READY;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn full_and_down_cells_are_tried_last_and_only_down_cells_are_disconnected() {
        let [a, b, c] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let backends = BackendHealth::default();
        let order = || {
            let mut candidates = vec![a, b, c];
            std::iter::from_fn(|| backends.take_best(&mut candidates)).collect::<Vec<_>>()
        };
        let tokens = [a, b].map(|address| backends.down_token(address));
        assert_eq!(order(), [a, b, c]);
        backends.record(a, ProbeResult::Down);
        backends.record(b, ProbeResult::Full);
        assert_eq!(tokens.map(|token| token.is_cancelled()), [true, false]);
        assert_eq!((order(), backends.count_all_and_down()), (vec![c, b, a], (2, 1)));
        let after = backends.down_token(a);
        backends.record(a, ProbeResult::Ready);
        assert!(!after.is_cancelled(), "new connections get a fresh token");
        assert_eq!(order(), [a, c, b]);
    }

    #[tokio::test]
    async fn probes_share_a_connection_and_only_silence_marks_the_cell_down() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let routes = RouteTable::load(std::path::Path::new("/nowhere/routes.json")).unwrap();
        routes.replace(HashMap::from([("c1".to_owned(), vec![address])]));
        let backends = BackendHealth::default();
        let down = backends.down_token(address);
        tokio::spawn(watch(routes, backends.clone()));
        let respond_twice = async || {
            let (mut stream, _) = listener.accept().await.unwrap();
            for _ in 0..2 {
                stream.read_exact(&mut [0; PROBE.len()]).await.unwrap();
                stream.write_u8(PROBE_READY).await.unwrap();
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
}
