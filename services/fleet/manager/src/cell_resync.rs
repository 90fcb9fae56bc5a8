//! Resynchronizes a cell that has started or returned, by comparing its clusters with the database.
//!
//! Lost assignments are sent again. Lost cluster data, and clusters that the database does not know, are
//! reported but not changed.
//!
//! Not here: how a cell applies an assignment (`fleet-cell`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use base_ids::{CellId, ClusterId, Slug};
use fleet_rpc::ReportRequest;
use futures::stream::{self, StreamExt};

use crate::db::DbError;
use crate::lifecycle::driver;
use crate::{ManagerError, ManagerState};

/// Limits on assignments that are resent concurrently, and in total during registration. The driver handles
/// the rest.
const MAX_CONCURRENT_RESENDS: usize = 8;
const MAX_IMMEDIATE_RESENDS: usize = 200;

/// A cluster that one of its cells cannot serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnservedCluster {
    pub cluster: ClusterId,
    pub organization: Slug,
    pub name: Slug,
    /// The cell's error message, which names the file and the remedy.
    pub reason: String,
}

/// The clusters on a cell, each with its error message. The message is empty if the cluster is open.
type CellInventory = HashMap<ClusterId, String>;

pub(crate) async fn resync(
    state: &Arc<ManagerState>,
    id: CellId,
    name: &Slug,
) -> Result<Vec<UnservedCluster>, ManagerError> {
    let expected: BTreeSet<ClusterId> = state.db.clusters_of_cell(id).await?.into_iter().collect();
    let Some(inventory) = fetch_inventory(state, id).await? else { return Ok(Vec::new()) };
    let stale = state.db.stale_replicas(None).await?;
    let is_stale =
        |cluster: ClusterId| stale.iter().any(|entry| (entry.cluster, entry.cell) == (cluster, id));
    let unknown_clusters = inventory.keys().filter(|id| !expected.contains(id) && !is_stale(**id)).count();
    if unknown_clusters > 0 {
        tracing::error!(
            cell = %name,
            unknown_clusters,
            "the cell holds clusters that {} does not know; was the database lost or replaced?",
            state.config.database
        );
    }
    let lost: Vec<ClusterId> = expected.iter().filter(|id| !inventory.contains_key(id)).copied().collect();
    let inventory = if lost.is_empty() {
        inventory
    } else {
        resend_assignments(state, &lost).await?;
        let Some(inventory) = fetch_inventory(state, id).await? else { return Ok(Vec::new()) };
        inventory
    };
    let mut unserved = Vec::new();
    for (id, detail) in
        inventory.into_iter().filter(|(id, detail)| !detail.is_empty() && expected.contains(id))
    {
        let Some(row) = state.db.cluster_row(id).await? else { continue };
        let cluster = row.cluster;
        unserved.push(UnservedCluster {
            cluster: id,
            organization: cluster.organization,
            name: cluster.name,
            reason: detail,
        });
    }
    unserved.sort_by_key(|entry| entry.cluster);
    Ok(unserved)
}

/// Returns the cell's clusters, or `None` if it does not respond. The driver handles that case.
async fn fetch_inventory(state: &ManagerState, id: CellId) -> Result<Option<CellInventory>, ManagerError> {
    let Some(cell) = state.db.cell(id).await? else { return Ok(None) };
    let Ok(report) = state.cells.client(&cell)?.report(ReportRequest::default()).await else {
        return Ok(None);
    };
    let clusters = report.into_inner().clusters.into_iter();
    Ok(Some(
        clusters
            .filter_map(|cluster_report| {
                Some((cluster_report.cluster_id.parse().ok()?, cluster_report.problem))
            })
            .collect(),
    ))
}

/// Resends lost assignments. Clusters that were never confirmed are left to the driver, which may create
/// them.
async fn resend_assignments(state: &Arc<ManagerState>, lost: &[ClusterId]) -> Result<(), DbError> {
    for id in lost {
        state.db.request_reassignment(*id).await?;
    }
    stream::iter(lost.iter().take(MAX_IMMEDIATE_RESENDS).copied())
        .for_each_concurrent(MAX_CONCURRENT_RESENDS, |id| async move {
            if let Err(error) = driver::drive(state, id).await {
                tracing::warn!(
                    tenant = %id,
                    error = %base_error::chain(&error),
                    "failed to reconcile cluster; will retry"
                );
            }
        })
        .await;
    Ok(())
}
