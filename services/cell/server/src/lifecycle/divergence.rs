//! Records the differences between replicas as holds, and keeps a copy of a replica before its state is given up.
//!
//! Not here: finding the difference (`store-raft`), the rebuild (`repair`), and reading the kept files (`inspect`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use store_raft::{ComparisonMode, Divergence, DivergenceVerdict};
use tonic::Status;

use crate::holds::Hold;
use crate::lifecycle::holds;
use crate::state::CellState;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a replica could not be copied. Each attempt writes its whole state.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Call it before the cell accepts requests, because the first message to a returning replica may be a snapshot.
pub(crate) fn apply_mode(cell: &CellState) {
    let is_enforced = cell.enforced_safeguards().replica_digest;
    cell.host.set_comparison_mode(if is_enforced {
        ComparisonMode::Enforced
    } else {
        ComparisonMode::ReportOnly
    });
}

/// Never returns.
pub(crate) async fn run(cell: Arc<CellState>) {
    loop {
        apply_mode(&cell);
        let divergences: BTreeMap<ClusterId, Divergence> = cell.host.divergences().into_iter().collect();
        record_verdicts(&cell, &divergences);

        let mut has_failed = false;
        for (id, divergence) in divergences {
            if divergence.verdict == DivergenceVerdict::Minority
                && let Err(error) = replace(&cell, id).await
            {
                tracing::error!(cluster = %id, error = %base_error::chain(&error), "failed to set the replica aside; will retry");
                has_failed = true;
            }
        }
        if has_failed { tokio::time::sleep(RETRY_DELAY) } else { base_ticks::tick(CHECK_INTERVAL) }.await;
    }
}

fn record_verdicts(cell: &CellState, divergences: &BTreeMap<ClusterId, Divergence>) {
    for id in cell.holds.all().keys().chain(divergences.keys()) {
        let current = divergences.get(id).map(|Divergence { verdict, differing }| {
            let names: Vec<String> = differing.iter().map(|peer| cell.peers.name_of(*peer)).collect();
            Hold::Differs { verdict: *verdict, peers: names.join(" and ") }
        });
        cell.holds.update(*id, |holds| {
            holds.retain(|hold| !matches!(hold, Hold::Differs { .. }));
            holds.extend(current);
        });
    }
}

async fn replace(cell: &CellState, id: ClusterId) -> io::Result<()> {
    let cluster_lock = cell.cluster_lock(id);
    let Ok(_guard) = cluster_lock.try_lock() else { return Ok(()) };
    if cell.enforced_safeguards().replica_digest {
        keep_copy(cell, id, vec![Hold::Outvoted]).await?;
        holds::apply_or_log(cell, id).await;
    }
    Ok(())
}

/// Asks the store and not the list of holds, which may lag behind the end of a tie.
pub(crate) fn is_tied(cell: &CellState, id: ClusterId) -> bool {
    cell.host
        .divergences()
        .iter()
        .any(|(other, found)| *other == id && found.verdict == DivergenceVerdict::Tie)
}

/// Keeps a copy of a tied replica before the operator chooses another. Idempotent within one process.
///
/// # Errors
/// `FAILED_PRECONDITION` if the replica is in no tie.
pub(crate) async fn keep_tied_copy(cell: &CellState, id: ClusterId) -> Result<(), Status> {
    let cluster_lock = cell.cluster_lock(id);
    let _guard = cluster_lock.lock().await;
    let present = cell.host.last_log_position(id);
    let is_present =
        |hold: &Hold| matches!(hold, Hold::SetAside { log_end: end @ Some(_), .. } if *end == present);
    if cell.holds.of(id).iter().any(is_present) {
        return Ok(());
    }
    if !is_tied(cell, id) {
        return Err(Status::failed_precondition("the replica is in no tie"));
    }
    keep_copy(cell, id, Vec::new())
        .await
        .map_err(|error| Status::unavailable(base_error::chain(&error).to_string()))
}

/// Copies the replica, and then records the copy together with the holds `new`. The caller holds the cluster lock.
async fn keep_copy(cell: &CellState, id: ClusterId, mut new: Vec<Hold>) -> io::Result<()> {
    let directory = cell.set_aside_directory(id);
    let log_end = cell.host.last_log_position(id);
    let path = cell.host.keep_copy(id, &directory).await.map_err(io::Error::other)?;
    let copy: u32 =
        path.file_name().unwrap_or_default().to_string_lossy().parse().map_err(io::Error::other)?;

    new.push(Hold::SetAside { copy, log_end });
    holds::record_copy(&cell.holds, id, &directory, new).await
}
