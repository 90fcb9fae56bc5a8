//! Moves leaders off draining cells, and balances them over the other shared cells.
//!
//! The cells report their leaders, so the database is read only for a cell that has too many.

use std::collections::HashMap;
use std::time::Duration;

use base_ids::CellId;
use fleet_model::replication::{ClusterReplicas, LeaderCounts, LeaderTransfer, balance, is_leader_imbalance};
use fleet_rpc::TransferLeadershipRequest;
use futures::stream::{self, StreamExt};
use manager_db::DbError;
use manager_lifecycle::replication::{membership_client, observed_cells};
use tokio::time::Instant;

use super::isolation;
use crate::OperationsState;

/// Interval between rounds: long enough to observe the previous round's leadership transfers.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of concurrent transfers. It is small because every new leader starts its controllers.
const CONCURRENCY: usize = 8;
/// Time after which a round's plan is out of date.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of cells whose clusters one round reads.
const MAX_CELLS_PER_ROUND: usize = 4;
/// Time for which an active cell is skipped after none of its leaders could move, unless its leaders change.
const SKIP_TIME: Duration = Duration::from_secs(600);

/// The last look at a cell's clusters.
struct Examination {
    at: Instant,
    /// Set if no leader could move: the cell's number of leaders, and the number of cells that could take one.
    fruitless_with: Option<(usize, usize)>,
}

/// Never returns.
pub(super) async fn run(state: &OperationsState) {
    let mut examined = HashMap::new();
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if let Ok(Err(error)) = tokio::time::timeout(ROUND_TIMEOUT, run_round(state, &mut examined)).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to balance leaders");
        }
    }
}

async fn run_round(
    state: &OperationsState,
    examined: &mut HashMap<CellId, Examination>,
) -> Result<(), DbError> {
    let cells = state.replication.cells.lock().clone();
    let mut fleet = observed_cells(state, &cells);
    // Cells with degraded links take no leaders, and give away their own without the manager.
    fleet
        .retain(|id, cell| !cell.dedicated && (cell.is_evacuating() || !state.health.has_degraded_link(*id)));
    let leaders_on = |cell: CellId| state.observed.leaders_on(cell) as usize;
    let eligible = fleet.iter().filter(|(_, cell)| cell.reachable && !cell.is_evacuating());
    let mut counts: LeaderCounts = eligible.map(|(id, _)| (*id, leaders_on(*id))).collect();
    let Some(fewest) = counts.values().min().copied() else { return Ok(()) };

    let mut sources: Vec<CellId> = fleet.keys().copied().collect();
    sources.retain(|cell| {
        let Some(count) = counts.get(cell) else { return leaders_on(*cell) > 0 };
        let is_skipped = |last: &Examination| {
            last.fruitless_with == Some((*count, counts.len())) && last.at.elapsed() < SKIP_TIME
        };
        is_leader_imbalance(*count, fewest) && !examined.get(cell).is_some_and(is_skipped)
    });
    sources.sort_by_key(|cell| examined.get(cell).map(|last| last.at));

    let mut transfers = isolation::leader_transfers(state).await?;
    for source in sources.into_iter().take(MAX_CELLS_PER_ROUND) {
        let mut placements = state.db.placements_on(source).await?;
        placements.retain(|placement| {
            let cells = [&placement.replicas.staying()[..], &placement.replicas.leaving[..]].concat();
            state.observed.leader(placement.cluster, &cells) == Some(source)
        });
        let has_changes = placements.iter().any(|placement| placement.changing);
        let settled = placements.into_iter().filter(|placement| !placement.changing);
        let clusters: Vec<_> = settled
            .map(|placement| {
                (placement.cluster, ClusterReplicas { leader: Some(source), ..placement.replicas })
            })
            .collect();

        let planned = balance(&clusters, &mut counts);
        let fruitless_with = (planned.is_empty() && !has_changes).then(|| (leaders_on(source), counts.len()));
        examined.insert(source, Examination { at: Instant::now(), fruitless_with });
        transfers.extend(planned);
    }

    if transfers.is_empty() {
        return Ok(());
    }

    let cells = &state.db.cells().await?;
    let transfer = |LeaderTransfer { cluster, from, to }| async move {
        if !state.observed.can_write(from) || !state.observed.can_write(to) {
            return;
        }
        let Ok(mut leader) = membership_client(state, cells, from) else { return };
        let request = TransferLeadershipRequest { cluster_id: cluster.to_string(), cell_id: to.to_string() };
        if let Err(status) = leader.transfer_leadership(request).await {
            tracing::debug!(%cluster, error = %base_error::chain(&status), "failed to transfer leadership");
        }
    };
    stream::iter(transfers).for_each_concurrent(CONCURRENCY, transfer).await;
    Ok(())
}
