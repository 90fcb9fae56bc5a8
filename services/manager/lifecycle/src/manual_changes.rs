//! Keeps a mistaken SQL statement from destroying clusters, or from hiding them.
//!
//! Not here: a database that was restored (`freshness`).

use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use fleet_model::safeguards::{Safeguard, SafeguardMode};
use manager_core::safeguards::report_mistake;
use manager_db::DbError;

use crate::freshness::{self, Freshness};
use crate::{LifecycleState, cell_resync};

/// Interval between counts of the clusters. With it, missing rows are reported within a minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Ends a purge that no manager has started. Returns true if the cluster's row has changed.
pub(crate) async fn cancel_unrequested_purge(state: &LifecycleState, id: ClusterId) -> Result<bool, DbError> {
    // Version 0.1.0 does not mark its purges, but they have an operation.
    if state.settings().safeguard_mode(Safeguard::FleetOwner) != SafeguardMode::Enforced
        || state.db.running_deletion(id).await?.is_some()
        || !state.db.cancel_unrequested_purge(id).await?
    {
        return Ok(false);
    }

    state.changes.notify();
    let reason =
        format!("the state of cluster {id} was changed to `deleting` by hand, and has been changed back");
    report_mistake(state, Safeguard::FleetOwner, &reason).await;
    Ok(true)
}

/// Never returns. Run it under the lease.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let mut count = 0;
    loop {
        // The change feed logs an outage of the database.
        count = restore_deleted_rows(&state, count).await.unwrap_or(count);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Adopts the cells' clusters if rows have disappeared since the call that has returned `previous_count`.
pub async fn restore_deleted_rows(state: &LifecycleState, previous_count: i64) -> Result<i64, DbError> {
    let count = state.db.count_clusters_ever().await?;
    if count >= previous_count {
        return Ok(count);
    }
    // A restore or a failover also lowers the count, until the database has caught up.
    if freshness::wait_until_current(state).await? != Freshness::Current {
        return Ok(previous_count);
    }

    let before = state.db.count_clusters_ever().await?;
    cell_resync::adopt_from_all_cells(state).await?;
    let after = state.db.count_clusters_ever().await?;
    if before < previous_count && after > before {
        let reason =
            "clusters were deleted from the database without a purge, and have been adopted from their cells";
        report_mistake(state, Safeguard::FleetOwner, reason).await;
    }
    Ok(after)
}
