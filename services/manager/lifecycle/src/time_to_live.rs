//! Deletes the clusters whose time to live has ended.
//!
//! This is an ordinary deletion, so deletion protection prevents it, and the cluster can be recovered. Its machines
//! cannot, so it waits for the brake and for a confirmed clock.
//!
//! The setting is a duration from the creation, so that a pipeline's configuration does not depend on the time of day.

use std::sync::Arc;
use std::time::Duration;

use base_brake::BrakeSource;
use fleet_model::Cluster;
use manager_db::DbError;

use crate::{LifecycleState, deletion};

/// Interval between checks. Each searches the specifications of all clusters in the database.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

fn has_expired(state: &LifecycleState, cluster: &Cluster) -> bool {
    cluster.scheduled_deletion().is_some_and(|due| state.time.has_ended(cluster.created_at, due))
}

/// Never returns. Run it under a lease.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = delete_expired(&state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to list clusters with a time to live");
        }
    }
}

/// Starts deleting each cluster whose time to live has ended.
pub async fn delete_expired(state: &Arc<LifecycleState>) -> Result<(), DbError> {
    for listed in state.db.clusters_with_time_to_live().await? {
        let id = listed.id;
        // An admin may have extended the time while earlier clusters were deleted.
        if !has_expired(state, &listed)
            || !state.db.cluster_row(id).await?.is_some_and(|row| has_expired(state, &row.cluster))
        {
            continue;
        }
        let Some(permit) = state.deletion_permit() else { break };
        match deletion::delete_unattended(state, id, &permit).await {
            Ok(_) => tracing::info!(cluster = %id, "the time to live has ended; deleting the cluster"),
            Err(reason) => tracing::warn!(cluster = %id, ?reason, "failed to delete cluster; will retry"),
        }
    }
    Ok(())
}
