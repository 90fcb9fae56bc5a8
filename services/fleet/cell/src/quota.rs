//! A cluster's store quota, as the manager reads and sets it. It is kept in the cluster's own key space
//! ([`store_mvcc::Quota`]), so any replica can be asked.

use fleet_rpc::{QuotaUse, StoreRequest, StoreResponse};
use store_mvcc::{Command, Quota};
use store_raft::{Group, WriteError};
use tonic::Status;

/// Sets what `request` gives, and says how things stand then.
pub(crate) async fn answer(
    group: &Group,
    request: &StoreRequest,
    at_ms: i64,
) -> Result<StoreResponse, Status> {
    let refuse = |error: WriteError| match error {
        WriteError::NoSpace => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    };
    group.read_index().await.map_err(refuse)?;
    let space = group.space();
    let before = space.quota();
    let quota = Quota {
        bytes: request.quota_bytes.unwrap_or(before.bytes),
        keys: request.quota_keys.unwrap_or(before.keys),
    };
    if quota != before {
        group
            .write(Command { ops: vec![quota.to_op()], at_ms, ..Command::default() })
            .await
            .map_err(refuse)?;
    }
    let usage = space.usage();
    let alarms = quota.alarms(usage);
    Ok(StoreResponse {
        revision: space.revision().0,
        bytes: Some(QuotaUse { used: usage.bytes, quota: quota.bytes, alarm: alarms.bytes }),
        keys: Some(QuotaUse { used: usage.keys, quota: quota.keys, alarm: alarms.keys }),
    })
}
