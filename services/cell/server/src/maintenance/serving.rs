//! Samples the cell's disk, links and replicas, and publishes the results for peers, gateways and managers.
//!
//! One loop serves all clusters. It reads only memory, sends no message and wakes no cluster.
//!
//! Not here: the thresholds (`replicas::serving`), and sending clients away (`clients::probes`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use fleet_rpc::peer_link_report::State as LinkState;
use fleet_rpc::replica_health::Obstacle;
use tokio::time::Instant;

use crate::assignments::{ClusterAssignment, ReplicaRole};
use crate::cluster::hosted::HostedCluster;
use crate::peers::health::{CellHealth, LinkMap};
use crate::replicas::serving::{ReplicaSample, SAMPLE_INTERVAL, ServingReport, ServingTracker};
use crate::replicas::state::ReplicaState;
use crate::state::CellState;

/// Never returns.
pub(crate) async fn run(cell: Arc<CellState>) {
    let mut trackers = HashMap::new();
    loop {
        base_ticks::tick(SAMPLE_INTERVAL).await;
        let previous = cell.peers.own_health();
        let health = measure_health(&cell, Instant::now());
        cell.peers.set_own_health(health.clone());

        let report = match health.disk_stalled {
            true => {
                trackers.clear();
                ServingReport { unserved: cell.replicas.ids_where(|_| true), ..ServingReport::default() }
            }
            false => sample_replicas(&cell, &mut trackers),
        };
        if *cell.serving_report() != report {
            *cell.serving.lock() = Arc::new(report);
        }
        cell.clients.prune_departures();

        if *previous != health {
            // The log may be on the stalled disk, so this loop must not wait for it.
            let cell = cell.clone();
            #[expect(clippy::disallowed_methods, reason = "it logs the health of the cell")]
            tokio::task::spawn_blocking(move || log_changes(&cell, &previous, &health));
        }
    }
}

fn measure_health(cell: &CellState, now: Instant) -> CellHealth {
    let mut links = cell.peers.unhealthy_links(now);
    if !links.is_empty() {
        // A link outlives the last cluster that two cells have in common, and even the other cell.
        let mut peers = BTreeSet::new();
        cell.replicas.select(|_, replica| {
            peers.extend(replica.assignment.replicas.iter().map(|assigned| assigned.cell));
            None::<()>
        });
        links.retain(|peer, _| peers.contains(peer));
    }

    let (gateways, lost_gateways) = cell.clients.present_and_lost_gateways(now);
    CellHealth { disk_stalled: cell.host.stalled_for().is_some(), links, gateways, lost_gateways }
}

fn log_changes(cell: &CellState, previous: &CellHealth, current: &CellHealth) {
    let store = cell.store.display();
    match (previous.disk_stalled, current.disk_stalled) {
        (false, true) => tracing::error!(%store, "the disk does not respond; other replicas take over"),
        (true, false) => tracing::info!(%store, "the disk responds again"),
        _ => {}
    }

    for (peer, state) in current.links.iter().filter(|(peer, state)| previous.links.get(peer) != Some(state))
    {
        let state = match state {
            LinkState::Down => "down",
            LinkState::Unstable => "unstable",
            LinkState::Slow => "slow",
        };
        tracing::warn!(cell = %cell.peers.name_of(*peer), state, "the link to a peer cell is not healthy");
    }
    for peer in previous.links.keys().filter(|peer| !current.links.contains_key(peer)) {
        tracing::info!(cell = %cell.peers.name_of(*peer), "the link to a peer cell is no longer a problem");
    }
}

/// Samples every replica. `trackers` keeps the history of those that are not plainly healthy.
fn sample_replicas(cell: &CellState, trackers: &mut HashMap<ClusterId, ServingTracker>) -> ServingReport {
    // With healthy links, a hibernated replica needs no look, and an open one only at its own Raft state.
    let links = Some(cell.peers.link_map()).filter(|links| !links.is_healthy());
    let replicas = cell.replicas.select(|id, replica| {
        let is_plainly_healthy = match replica.state {
            ReplicaState::Open(_) => replica.assignment.replicas.len() <= 1,
            ReplicaState::Hibernated(_) => replica.assignment.replicas.len() <= 1 || links.is_none(),
            _ => false,
        };
        (!is_plainly_healthy).then(|| (id, replica.clone()))
    });

    let previous_trackers = std::mem::take(trackers);
    let mut report = ServingReport::default();
    for (id, replica) in replicas {
        let sample = match &replica.state {
            ReplicaState::Open(hosted) => sample_open(cell.id, hosted, links.as_ref()),
            ReplicaState::Hibernated(_) => sample_hibernated(cell.id, &replica.assignment, links.as_ref()),
            ReplicaState::Closed | ReplicaState::AwaitingKey { .. } | ReplicaState::Damaged { .. } => {
                report.unserved.push(id);
                continue;
            }
        };

        let mut tracker = previous_trackers.get(&id).copied().unwrap_or_default();
        let obstacle = tracker.observe(sample);
        if tracker != ServingTracker::default() {
            trackers.insert(id, tracker);
        }
        if obstacle != Obstacle::None {
            report.obstacles.insert(id, obstacle);
            report.unserved.push(id);
        }
    }
    report
}

/// `links` is `None` if all links are healthy.
fn sample_open(own_cell: CellId, hosted: &HostedCluster, links: Option<&LinkMap>) -> ReplicaSample {
    let Some(progress) = hosted.group().progress() else {
        return ReplicaSample { has_leader: true, ..ReplicaSample::default() };
    };
    let can_commit = |leader: CellId| {
        links.is_none_or(|links| {
            links.connects(own_cell, leader) && links.has_quorum(leader, &hosted.group().membership().voters)
        })
    };
    ReplicaSample {
        has_leader: progress.leader.is_some_and(can_commit),
        is_leader: progress.leader == Some(own_cell),
        applied: progress.applied,
        pending: progress.pending,
    }
}

/// A hibernated replica can serve if it would find a leader after a wake.
fn sample_hibernated(
    own_cell: CellId,
    assignment: &ClusterAssignment,
    links: Option<&LinkMap>,
) -> ReplicaSample {
    let voters = assignment.replicas.iter().filter(|replica| replica.role != ReplicaRole::Joining);
    let voters: Vec<CellId> = voters.map(|replica| replica.cell).collect();
    let has_leader = links.is_none_or(|links| links.reaches_quorum(own_cell, &voters));
    ReplicaSample { has_leader, ..ReplicaSample::default() }
}
