//! Tells the cells of a cluster's other replicas about its fault. Without this, the client's retry or the next
//! leader would repeat the fault there before the manager has learned of it.

use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use bytes::Bytes;
use fleet_rpc::{ClusterFault, ReportFaultRequest};
use tonic::{Code, Status};

use crate::assignments::{AssignedReplica, ClusterAssignment};
use crate::lifecycle::holds;
use crate::process::faults::FaultRecord;
use crate::state::CellState;

/// Time limit for one attempt to tell a cell.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between the attempts of a restarted cell.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the notice to all other replicas. Returns false if another attempt might reach more of them.
///
/// It opens new connections, because the existing ones depend on a runtime that may be stuck.
pub(crate) async fn send(cell: &CellState, assignment: &ClusterAssignment, record: &FaultRecord) -> bool {
    let others = assignment.replicas.iter().filter(|replica| replica.cell != cell.id);
    let sends = others.map(|replica| send_to(cell, replica, record));
    futures::future::join_all(sends).await.into_iter().all(|is_done| is_done)
}

async fn send_to(cell: &CellState, replica: &AssignedReplica, record: &FaultRecord) -> bool {
    let Ok(mut client) = cell.peers.dial(replica.cell, replica.address) else { return false };
    let request = ReportFaultRequest {
        cluster_id: Bytes::copy_from_slice(record.cluster.as_uuid().as_bytes()),
        fault: Some(record.fault.clone()),
    };
    match tokio::time::timeout(SEND_TIMEOUT, client.report_fault(request)).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => status.code() == Code::PermissionDenied,
        Err(_) => false,
    }
}

/// Repeats the notices after a restart, until the other cells have them or the manager has taken over.
pub(crate) async fn repeat(cell: Arc<CellState>) {
    let records = if cell.dedicated { Vec::new() } else { cell.faults.list() };
    futures::future::join_all(records.iter().map(|record| repeat_one(&cell, record))).await;
}

async fn repeat_one(cell: &CellState, record: &FaultRecord) {
    while let Some(assignment) = cell.replicas.assignment(record.cluster) {
        if assignment.quarantined
            || !cell.faults.contains(record.cluster)
            || send(cell, &assignment, record).await
        {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Handles a notice from the shared cell `from`. Returns once this cell has stopped serving the cluster.
///
/// # Errors
/// `PermissionDenied` unless both cells are replicas of the cluster.
pub(crate) async fn receive(
    cell: &Arc<CellState>,
    from: CellId,
    id: ClusterId,
    fault: &ClusterFault,
) -> Result<(), Status> {
    let has_sender =
        |assignment: &ClusterAssignment| assignment.replicas.iter().any(|replica| replica.cell == from);
    let assignment = cell.replicas.assignment(id).filter(has_sender).ok_or_else(|| {
        Status::permission_denied("the client certificate does not belong to a replica of that cluster")
    })?;
    if cell.dedicated || fault.generation < assignment.released_generation || cell.faults.contains(id) {
        return Ok(());
    }

    // New requests are refused from here on.
    cell.faults.insert(FaultRecord::new(id, fault.cause(), &fault.activity, fault.unix_ms, fault.generation));
    holds::update_quarantine(cell, id);
    tracing::warn!(cluster = %id, cell = %from, "cluster caused a fault on another cell");

    let cell = cell.clone();
    // The sender exits without waiting long.
    crate::error::run_to_completion(async move {
        let stop_serving = async {
            let cluster_lock = cell.cluster_lock(id);
            let _guard = cluster_lock.lock().await;
            // The cluster may have been released or removed since the check above.
            let released_generation =
                cell.replicas.assignment(id).map_or(i64::MAX, |assignment| assignment.released_generation);
            cell.faults.forget_before(id, released_generation).await;
            holds::update_quarantine(&cell, id);
            match cell.cluster(id) {
                Some(hosted) => cell.apply_quarantine(hosted).await.map(drop),
                None => Ok(()),
            }
        };
        tokio::join!(stop_serving, cell.faults.persist()).0
    })
    .await
}
