//! Decides whether this cell has caught up, so that another one may stop. It is `/readyz/rollout` on the admin port.
//!
//! A replica *lags* from the start of the process until it has once been level with its leader, and afterward while it
//! does not serve. The check runs only when it is asked, so a fleet that does not use it pays nothing.
//!
//! Not here: counting the replicas of a cell that this one replaces (`manager-operations`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use futures::{StreamExt, stream};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::assignments::{ClusterAssignment, ReplicaRole};
use crate::replicas::state::ReplicaState;
use crate::state::CellState;

/// Maximum number of replicas checked concurrently. Each check is one round trip to the leader.
pub(crate) const MAX_CONCURRENT_CHECKS: usize = 64;

/// Time for the checks of one request. It is shorter than the admin port's limit. The next request checks the rest.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for a leader to wake a hibernated follower that has missed writes, once the two are connected.
const WAKE_DELAY: Duration = Duration::from_secs(3);

/// A replica that lags for this long counts as damaged. The largest cluster is copied in much less time.
const DAMAGED_AFTER: Duration = Duration::from_secs(300);

/// One damaged replica is tolerated, or this fraction (1/20) of them. More point to a fault of the cell or its release,
/// which a rollout must not carry to the next cell.
const TOLERATED_DIVISOR: usize = 20;

/// The state between two requests.
pub(crate) struct RolloutCheck {
    cell: Arc<CellState>,
    awaited_replicas: watch::Receiver<Option<u32>>,
    progress: Mutex<RolloutProgress>,
}

struct RolloutProgress {
    /// The replicas from before this process that have not caught up yet.
    unconfirmed: BTreeSet<ClusterId>,
    /// The time since which each peer has been connected.
    connected_since: BTreeMap<CellId, Instant>,
    lagging_since: BTreeMap<ClusterId, Instant>,
    /// The number of the predecessors' replicas, and the time of its last change.
    awaited: (usize, Instant),
}

impl RolloutCheck {
    pub(crate) fn new(cell: Arc<CellState>, awaited_replicas: watch::Receiver<Option<u32>>) -> RolloutCheck {
        let progress = RolloutProgress {
            unconfirmed: cell.replicas.ids_where(|_| true).into_iter().collect(),
            connected_since: BTreeMap::new(),
            lagging_since: BTreeMap::new(),
            awaited: (0, Instant::now()),
        };
        RolloutCheck { cell, awaited_replicas, progress: Mutex::new(progress) }
    }

    /// Returns the reason why no other cell should stop now, if there is one.
    pub(crate) async fn run(&self) -> Result<(), String> {
        let cell = &self.cell;
        let mut progress = self.progress.lock().await;
        let awaited = self.count_awaited()?;

        // A joining replica is no part of a quorum yet, and a quarantined cluster has none to lose.
        let mut voters =
            cell.replicas.select(|id, replica| is_voter(cell.id, &replica.assignment).then_some(id));
        voters.retain(|id| !id.is_canary() && !cell.is_quarantined(*id));
        progress.unconfirmed.retain(|id| voters.binary_search(id).is_ok());
        self.confirm(&mut progress).await;

        let now = Instant::now();
        let unserved = &cell.serving_report().unserved;
        let lags = |id: &&ClusterId| progress.unconfirmed.contains(id) || unserved.binary_search(id).is_ok();
        let since = |id: &ClusterId| (*id, progress.lagging_since.get(id).copied().unwrap_or(now));
        progress.lagging_since = voters.iter().filter(lags).map(since).collect();
        if progress.awaited.0 != awaited {
            progress.awaited = (awaited, now);
        }

        let own = progress.lagging_since.values().copied();
        let lags: Vec<Duration> =
            own.chain(std::iter::repeat_n(progress.awaited.1, awaited)).map(|since| now - since).collect();
        let total = voters.len() + awaited;
        match is_tolerable(&lags, total) {
            true => Ok(()),
            false => Err(format!("{} of {total} replicas have not caught up", lags.len())),
        }
    }

    /// Returns the number of replicas that are still to be rebuilt. Only a cell that replaces another needs a manager for it.
    fn count_awaited(&self) -> Result<usize, &'static str> {
        let predecessors = self.cell.fleet_settings.borrow().predecessors_of(self.cell.id);
        if predecessors.ok_or("the cell has not registered with a manager yet")?.is_empty() {
            return Ok(0);
        }

        // No cell has more replicas than a probe can list, and the number sizes a vector.
        let awaited = self
            .awaited_replicas
            .borrow()
            .ok_or("no manager has reported on the cell that this one replaces")?;
        Ok((awaited as usize).min(base_preamble::probe::MAX_LISTED_CLUSTERS))
    }

    /// Takes the replicas that have caught up out of `progress.unconfirmed`.
    async fn confirm(&self, progress: &mut RolloutProgress) {
        let cell = &*self.cell;
        let now = Instant::now();
        let links = cell.peers.link_map();
        let connected = links.0.keys().filter(|peer| links.connects(cell.id, **peer));
        let since = |peer: &CellId| (*peer, progress.connected_since.get(peer).copied().unwrap_or(now));
        progress.connected_since = connected.map(since).collect();

        // A hibernated replica cannot know of later writes until every possible leader has had time to wake it.
        let could_be_woken = |id: &ClusterId| {
            let is_settled =
                |peer| progress.connected_since.get(&peer).is_some_and(|since| now - *since >= WAKE_DELAY);
            let peers =
                cell.replicas.assignment(*id).map(|assignment| assignment.replicas).unwrap_or_default();
            peers.iter().all(|peer| peer.cell == cell.id || is_settled(peer.cell))
        };
        let can_be_checked =
            |id: &ClusterId| cell.replicas.state(*id).hibernated().is_none() || could_be_woken(id);
        let candidates: Vec<ClusterId> =
            progress.unconfirmed.iter().copied().filter(can_be_checked).collect();

        let check = |id: ClusterId| async move { has_caught_up(cell, id).await.then_some(id) };
        let checks = stream::iter(candidates).map(check).buffer_unordered(MAX_CONCURRENT_CHECKS);
        let confirmed: Vec<Option<ClusterId>> =
            checks.take_until(tokio::time::sleep(CHECK_TIMEOUT)).collect().await;
        for id in confirmed.iter().flatten() {
            progress.unconfirmed.remove(id);
        }
    }
}

fn is_voter(cell: CellId, assignment: &ClusterAssignment) -> bool {
    !assignment.replicas.iter().any(|replica| replica.cell == cell && replica.role == ReplicaRole::Joining)
}

/// Returns true if a rollout may go on. `lags` has the time for which each lagging replica has lagged, out of `total`.
fn is_tolerable(lags: &[Duration], total: usize) -> bool {
    lags.len() <= (total / TOLERATED_DIVISOR).max(1) && lags.iter().all(|lag| *lag >= DAMAGED_AFTER)
}

/// Returns true if this cell's replica serves and has caught up. A hibernated one has, because a leader wakes a follower that
/// lags, and does not hibernate before it has caught up.
pub(crate) async fn has_caught_up(cell: &CellState, id: ClusterId) -> bool {
    if cell.host.stalled_for().is_some() || cell.serving_report().obstacles.contains_key(&id) {
        return false;
    }
    let hosted = match cell.replicas.state(id) {
        ReplicaState::Open(hosted) => hosted,
        state => return matches!(state, ReplicaState::Hibernated(_)),
    };
    hosted.group().membership().is_voter && hosted.group().read_index().await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_cluster_delays_a_rollout_and_a_broken_cell_stops_it() {
        for (case, lag_seconds, total, expected) in [
            ("an empty cell", vec![], 0, true),
            ("all have caught up", vec![], 100, true),
            ("one is catching up", vec![299], 100, false),
            ("one is damaged", vec![300], 3, true),
            ("one is damaged and one is catching up", vec![300, 1], 100, false),
            ("a few are damaged", vec![300; 5], 100, true),
            ("many are damaged", vec![3600; 6], 100, false),
            ("all are damaged", vec![3600; 2], 2, false),
        ] {
            let lags: Vec<Duration> = lag_seconds.into_iter().map(Duration::from_secs).collect();
            assert_eq!(is_tolerable(&lags, total), expected, "{case}");
        }
    }
}
