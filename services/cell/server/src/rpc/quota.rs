//! Reads and sets a cluster's storage quota and memory budget for the manager. Both are stored in the
//! cluster's own key space ([`store_mvcc::StorageQuota`]), so any replica can handle the request.

use fleet_rpc::{QuotaUsage, StoreRequest, StoreResponse};
use store_mvcc::{KeySpace, StorageQuota, WriteCommand};
use store_raft::WriteError;
use tonic::Status;

use crate::assignments;
use crate::cluster::hosted::HostedCluster;
use crate::cluster::storage_limit;
use crate::state::CellState;

/// Applies the limits given in `request` and returns the resulting quota and usage.
pub(crate) async fn handle(
    cell: &CellState,
    hosted: &HostedCluster,
    request: &StoreRequest,
) -> Result<StoreResponse, Status> {
    let group = hosted.group();
    let at_ms = cell.clock.now().as_millisecond();

    let to_status = |error: WriteError| match error {
        WriteError::NoSpace => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    };
    group.read_index().await.map_err(to_status)?;

    let space = group.space();
    let current_quota = space.quota();
    let max_bytes = assignments::mib_to_bytes(hosted.limits().storage_mib);
    let quota = StorageQuota {
        bytes: request.quota_bytes.map_or(current_quota.bytes, |bytes| bytes.min(max_bytes)),
        keys: request.quota_keys.unwrap_or(current_quota.keys),
    };

    let budget_op =
        request.quota_memory_bytes.map(|bytes| KeySpace::memory_budget_op((bytes > 0).then_some(bytes)));
    let quota_op = (quota != current_quota).then(|| quota.to_op());
    // The new value replaces the one that the plan has lowered, unless the plan lowers it too.
    let own_op = request.quota_bytes.map(|bytes| storage_limit::own_quota_op(space, bytes, max_bytes));
    let ops: Vec<_> = [quota_op, budget_op, own_op.flatten()].into_iter().flatten().collect();
    if !ops.is_empty() {
        group.write(WriteCommand { ops, at_ms, ..WriteCommand::default() }).await.map_err(to_status)?;
    }
    cell.update_memory_limit(hosted);

    let usage = space.usage();
    let account = hosted.frontend.share.memory();
    let alarms = quota.alarms(usage);
    Ok(StoreResponse {
        revision: space.revision().0,
        bytes: Some(QuotaUsage { used: usage.bytes, quota: quota.bytes, alarm: alarms.bytes }),
        keys: Some(QuotaUsage { used: usage.keys, quota: quota.keys, alarm: alarms.keys }),
        memory: Some(QuotaUsage {
            used: account.allocated_bytes(),
            quota: cell.memory_budget_bytes(hosted),
            alarm: account.is_under_pressure(),
        }),
    })
}
