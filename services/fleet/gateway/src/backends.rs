//! The health of cells and of their replicas, and the choice among a cluster's replicas. Start at
//! [`BackendHealth::take_best`].
//!
//! Each cell reports the clusters that it cannot serve, but only the gateway sees all replicas of a cluster. It
//! therefore decides when clients should leave a replica: once another one has been serving for a while. If no replica
//! serves, clients stay where they are, and get local reads and 503.
//!
//! Not here: sending the probes (`probes`), and the addresses of cells (`routes`).

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{ClusterId, Slug};
use base_net::link_stability::LinkStability;
use base_preamble::probe::ProbeResponse;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::routes::RouteMap;

/// Time for which another replica must have been serving before clients are sent to it. Replicas that fail together
/// report that within this time of each other. The request is repeated at the same interval.
const SEND_AWAY_DELAY: Duration = Duration::from_secs(2);

/// The health of each cell, by address. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackendHealth(Arc<Mutex<HashMap<SocketAddr, BackendState>>>);

/// A link from a gateway to a cell that does not work well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnhealthyLink {
    /// The cell's API address.
    pub address: SocketAddr,
    /// False if the cell responds now, but was silent for a moment in the last seconds.
    pub is_down: bool,
}

/// The reason why a probe got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeFailure {
    /// The cell hangs, or packets are lost.
    Silent,
    /// The cell has exited, or is restarting.
    Refused,
}

#[derive(Debug, Default)]
struct BackendState {
    name: Option<Slug>,
    /// The address at which the cell last responded. It differs from that in the routes after a move.
    reached_at: Option<SocketAddr>,
    is_down: bool,
    /// The cell serves its connections, but new ones would wait.
    is_full: bool,
    stability: LinkStability,
    /// The clusters that the cell cannot serve, each with the time since which another replica could.
    unserved: HashMap<ClusterId, Option<Instant>>,
    /// Closes the connections to this cell when canceled. It is then replaced for later connections.
    disconnect: CancellationToken,
    /// Every [`BackendUse`] holds a clone.
    users: Arc<()>,
    is_routed: bool,
    is_probed: bool,
}

/// Keeps a cell probed while a connection to it is open, even if no route names it any more.
pub(crate) struct BackendUse {
    /// Canceled when the cell is marked down.
    pub(crate) down: CancellationToken,
    /// The address to connect to.
    pub(crate) address: SocketAddr,
    _user: Arc<()>,
}

impl BackendState {
    /// Returns a key by which the best replica of `cluster` sorts first.
    fn rank(&self, cluster: Option<ClusterId>, now: Instant) -> [bool; 4] {
        let is_unserved = cluster.is_some_and(|cluster| self.unserved.contains_key(&cluster));
        [self.is_down, is_unserved, self.is_full, self.stability.is_unstable(now)]
    }

    fn accepts_clients_of(&self, cluster: ClusterId) -> bool {
        !self.is_down && !self.is_full && !self.unserved.contains_key(&cluster)
    }
}

impl BackendHealth {
    /// Removes and returns the first of the healthiest `candidates`, which are replicas of `cluster`.
    pub(crate) fn take_best(
        &self,
        cluster: Option<ClusterId>,
        candidates: &mut Vec<SocketAddr>,
    ) -> Option<SocketAddr> {
        let states = self.0.lock();
        let now = Instant::now();
        let rank =
            |address| states.get(address).map(|backend| backend.rank(cluster, now)).unwrap_or_default();
        let (index, _) = candidates.iter().enumerate().min_by_key(|(_, address)| rank(*address))?;
        Some(candidates.remove(index))
    }

    /// Returns the number of cells that the routes name, and the number of those that are down.
    pub(crate) fn count_all_and_down(&self) -> (usize, usize) {
        let states = self.0.lock();
        let routed = || states.values().filter(|backend| backend.is_routed);
        (routed().count(), routed().filter(|backend| backend.is_down).count())
    }

    pub(crate) fn unhealthy_links(&self, now: Instant) -> Vec<UnhealthyLink> {
        let states = self.0.lock();
        let routed = states.iter().filter(|(_, backend)| backend.is_routed);
        let unhealthy = routed.filter(|(_, backend)| backend.is_down || backend.stability.is_unstable(now));
        unhealthy
            .map(|(address, backend)| UnhealthyLink { address: *address, is_down: backend.is_down })
            .collect()
    }

    pub(crate) fn begin_use(&self, address: SocketAddr) -> BackendUse {
        let mut states = self.0.lock();
        let backend = states.entry(address).or_default();
        let address = backend.reached_at.unwrap_or(address);
        BackendUse { down: backend.disconnect.clone(), address, _user: backend.users.clone() }
    }

    /// Records that the cell which the routes name by `address` has responded at `actual`.
    pub(crate) fn set_reached_at(&self, address: SocketAddr, actual: SocketAddr) {
        let previous = self.0.lock().entry(address).or_default().reached_at.replace(actual);
        if previous.unwrap_or(address) != actual {
            tracing::info!(%address, %actual, "found a cell at another address");
        }
    }

    /// Records the cells that the routes name. Returns the cells for which the caller must start to send probes.
    pub(crate) fn set_routed(&self, routed: &HashSet<SocketAddr>) -> Vec<SocketAddr> {
        let mut states = self.0.lock();
        for address in routed {
            states.entry(*address).or_default();
        }

        let mut unprobed = Vec::new();
        for (address, backend) in states.iter_mut() {
            backend.is_routed = routed.contains(address);
            unprobed.extend((!std::mem::replace(&mut backend.is_probed, true)).then_some(*address));
        }
        unprobed
    }

    /// Forgets a cell that has neither routes nor connections. Returns true if its probes must end.
    pub(crate) fn forget_if_unused(&self, address: SocketAddr) -> bool {
        let mut states = self.0.lock();
        let is_used = |backend: &BackendState| backend.is_routed || Arc::strong_count(&backend.users) > 1;
        if states.get(&address).is_some_and(is_used) {
            return false;
        }
        states.remove(&address);
        true
    }

    /// Returns the clusters that the cell at `address` cannot serve.
    pub(crate) fn unserved(&self, address: SocketAddr) -> Vec<ClusterId> {
        self.0
            .lock()
            .get(&address)
            .map(|backend| backend.unserved.keys().copied().collect())
            .unwrap_or_default()
    }

    /// Returns those of the `unserved` clusters whose clients the cell at `address` should send away now.
    pub(crate) fn served_elsewhere(
        &self,
        address: SocketAddr,
        unserved: &[ClusterId],
        routes: &RouteMap,
        now: Instant,
    ) -> Vec<ClusterId> {
        // Every new connection needs the lock, so the routes are looked up before it is taken.
        let with_route = |id: &ClusterId| Some((*id, routes.get(&fleet_model::server_name(id))?));
        let routed: Vec<_> = unserved.iter().filter_map(with_route).collect();

        let mut states = self.0.lock();
        let serves = |id, replica| states.get(replica).is_some_and(|backend| backend.accepts_clients_of(id));
        let alternatives =
            routed.iter().filter(|(id, replicas)| replicas.iter().any(|replica| serves(*id, replica)));
        let with_alternative: HashSet<ClusterId> = alternatives.map(|(id, _)| *id).collect();

        let mut due = Vec::new();
        for (cluster, since) in states.get_mut(&address).into_iter().flat_map(|backend| &mut backend.unserved)
        {
            if !with_alternative.contains(cluster) {
                *since = None;
            } else if now - *since.get_or_insert(now) >= SEND_AWAY_DELAY {
                *since = Some(now);
                due.push(*cluster);
            }
        }
        due
    }

    pub(crate) fn record(
        &self,
        address: SocketAddr,
        outcome: Result<ProbeResponse, ProbeFailure>,
        now: Instant,
    ) {
        let mut states = self.0.lock();
        let backend = states.entry(address).or_default();
        let was_down = std::mem::replace(&mut backend.is_down, outcome.is_err());

        match outcome {
            Ok(response) => {
                backend.stability.record_contact(now);
                backend.is_full = response.is_full;
                backend.name = response.name.or(backend.name.take());
                if let Some(clusters) = response.unserved {
                    let with_time = |cluster| (cluster, backend.unserved.get(&cluster).copied().flatten());
                    backend.unserved = clusters.into_iter().map(with_time).collect();
                }
            }
            Err(failure) => {
                match failure {
                    ProbeFailure::Silent => backend.stability.record_silence(now),
                    ProbeFailure::Refused => backend.stability.record_restart(),
                }
                std::mem::take(&mut backend.disconnect).cancel();
            }
        }

        let is_down = backend.is_down;
        if is_down != was_down {
            let cell = backend.name.as_ref().map_or_else(|| "unknown".to_owned(), Slug::to_string);
            drop(states);
            match is_down {
                true => tracing::warn!(%cell, %address, "cell does not respond"),
                false => tracing::info!(%cell, %address, "cell responds again"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY: Result<ProbeResponse, ProbeFailure> =
        Ok(ProbeResponse { is_full: false, name: None, unserved: None });

    fn addresses<const N: usize>() -> [SocketAddr; N] {
        std::array::from_fn(|index| SocketAddr::from(([127, 0, 0, 1], 1 + index as u16)))
    }

    fn unserved(clusters: &[ClusterId]) -> Result<ProbeResponse, ProbeFailure> {
        Ok(ProbeResponse { unserved: Some(clusters.to_vec()), ..ProbeResponse::default() })
    }

    #[test]
    fn the_healthiest_replica_is_tried_first_and_only_down_cells_are_disconnected() {
        let cells @ [down, cut_off, full, unstable, healthy] = addresses();
        let cluster = ClusterId::generate();
        let backends = BackendHealth::default();
        backends.set_routed(&cells.into());
        let order = |cluster| {
            let mut candidates = cells.to_vec();
            std::iter::from_fn(|| backends.take_best(Some(cluster), &mut candidates)).collect::<Vec<_>>()
        };
        let connections = [down, cut_off, full].map(|address| backends.begin_use(address));
        assert_eq!(order(cluster), cells);

        let now = Instant::now();
        backends.record(down, Err(ProbeFailure::Refused), now);
        backends.record(cut_off, unserved(&[cluster]), now);
        backends.record(cut_off, READY, now);
        backends.record(full, Ok(ProbeResponse { is_full: true, ..ProbeResponse::default() }), now);
        backends.record(unstable, Err(ProbeFailure::Silent), now);
        backends.record(unstable, READY, now);
        assert_eq!(connections.map(|connection| connection.down.is_cancelled()), [true, false, false]);
        assert_eq!(order(cluster), [healthy, unstable, full, cut_off, down]);
        assert_eq!(order(ClusterId::generate()), [cut_off, healthy, unstable, full, down]);
        assert_eq!(backends.count_all_and_down(), (5, 1));

        let later_connection = backends.begin_use(down);
        backends.record(down, READY, now);
        assert!(!later_connection.down.is_cancelled(), "new connections get a fresh token");
        assert_eq!(backends.unhealthy_links(now), [UnhealthyLink { address: unstable, is_down: false }]);
    }

    #[test]
    fn clients_are_sent_away_only_while_another_replica_keeps_serving() {
        let cells @ [first, second, third] = addresses();
        let cluster = ClusterId::generate();
        let routes = RouteMap::from([(fleet_model::server_name(&cluster), cells.to_vec())]);
        let backends = BackendHealth::default();
        backends.set_routed(&cells.into());
        let start = Instant::now();

        for (second_of_test, report, is_sent_away) in [
            (0, Some((first, unserved(&[cluster]))), false),
            // The other replicas fail at about the same time.
            (1, Some((second, unserved(&[cluster]))), false),
            (1, Some((third, Err(ProbeFailure::Silent))), false),
            (10, None, false),
            (11, Some((second, unserved(&[]))), false),
            (12, Some((first, unserved(&[cluster]))), false),
            (13, None, true),
            (14, None, false),
            (15, None, true),
            (16, Some((first, unserved(&[]))), false),
            (30, None, false),
        ] {
            let now = start + Duration::from_secs(second_of_test);
            report.into_iter().for_each(|(cell, outcome)| backends.record(cell, outcome, now));
            let expected = Vec::from_iter(is_sent_away.then_some(cluster));
            assert_eq!(
                backends.served_elsewhere(first, &backends.unserved(first), &routes, now),
                expected,
                "at {second_of_test} s"
            );
        }
    }

    #[test]
    fn a_cell_without_routes_is_probed_until_its_last_connection_ends() {
        let [cell] = addresses();
        let backends = BackendHealth::default();
        assert_eq!(backends.set_routed(&[cell].into()), [cell]);
        let connection = backends.begin_use(cell);
        assert_eq!(backends.set_routed(&HashSet::new()), []);
        assert!(!backends.forget_if_unused(cell));
        drop(connection);
        assert!(backends.forget_if_unused(cell));
        assert_eq!(backends.set_routed(&[cell].into()), [cell]);
    }
}
