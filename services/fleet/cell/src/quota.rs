//! Reads and sets a cluster's storage quota for the manager. The quota is stored in the cluster's own key
//! space ([`store_mvcc::StorageQuota`]), so any replica can handle the request.

use fleet_rpc::{QuotaUsage, StoreRequest, StoreResponse};
use store_mvcc::{StorageQuota, WriteCommand};
use store_raft::{RaftGroup, WriteError};
use tonic::Status;

/// Applies the limits given in `request` and returns the resulting quota and usage.
pub(crate) async fn handle(
    group: &RaftGroup,
    request: &StoreRequest,
    at_ms: i64,
) -> Result<StoreResponse, Status> {
    let to_status = |error: WriteError| match error {
        WriteError::NoSpace => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    };
    group.read_index().await.map_err(to_status)?;
    let space = group.space();
    let current_quota = space.quota();
    let quota = StorageQuota {
        bytes: request.quota_bytes.unwrap_or(current_quota.bytes),
        keys: request.quota_keys.unwrap_or(current_quota.keys),
    };
    if quota != current_quota {
        group
            .write(WriteCommand { ops: vec![quota.to_op()], at_ms, ..WriteCommand::default() })
            .await
            .map_err(to_status)?;
    }
    let usage = space.usage();
    let alarms = quota.alarms(usage);
    Ok(StoreResponse {
        revision: space.revision().0,
        bytes: Some(QuotaUsage { used: usage.bytes, quota: quota.bytes, alarm: alarms.bytes }),
        keys: Some(QuotaUsage { used: usage.keys, quota: quota.keys, alarm: alarms.keys }),
    })
}
