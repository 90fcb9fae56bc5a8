//! Applies the storage limit of a cluster's plan, and remembers the cluster's own quota meanwhile.

use std::sync::Arc;
use std::time::Duration;

use base_clock::SharedClock;
use store_mvcc::{KeyPrecondition, KeySpace, StorageQuota, StoreKey, Term, WriteCommand, WriteOp};
use store_raft::WriteError;

use crate::assignments::mib_to_bytes;
use crate::cloud::ledger;
use crate::cluster::hosted::HostedCluster;

/// Delay before another attempt to store the quota.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Holds the cluster's own storage quota in bytes while its plan has lowered it. The API does not expose it.
fn own_quota_key() -> StoreKey {
    StoreKey::new("_plan", "own-quota")
}

/// Returns the write that saves the cluster's own quota if it is above the plan's limit, and otherwise forgets it.
pub(crate) fn own_quota_op(space: &KeySpace, own_bytes: u64, max_bytes: u64) -> Option<WriteOp> {
    if own_bytes > max_bytes {
        return Some(ledger::put_op(own_quota_key(), own_bytes.to_string().as_bytes()));
    }
    space
        .get(&own_quota_key())
        .map(|_| WriteOp::Delete { key: own_quota_key(), expect: KeyPrecondition::Any })
}

/// Lowers the storage quota to the plan's limit, or raises it again. The leader runs this when its loops start.
pub(crate) async fn apply_storage_limit(hosted: Arc<HostedCluster>, clock: SharedClock, term: Term) {
    while let Err(error) = write_storage_limit(&hosted, &clock, term).await {
        tracing::info!(cluster = %hosted.id(), error = %base_error::chain(&error), "failed to set the storage quota; will retry");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Makes one attempt of [`apply_storage_limit`].
pub(crate) async fn write_storage_limit(
    hosted: &HostedCluster,
    clock: &SharedClock,
    term: Term,
) -> Result<(), WriteError> {
    let group = hosted.group();
    let at_ms = clock.now().as_millisecond();
    let write =
        |op| group.write(WriteCommand { ops: vec![op], fence: Some(term), at_ms, ..WriteCommand::default() });

    let current = group.space().quota();
    let saved: Option<u64> =
        group.space().get(&own_quota_key()).and_then(|entry| serde_json::from_slice(&entry.value.body).ok());
    let own_bytes = saved.unwrap_or(current.bytes);
    let bytes = own_bytes.min(mib_to_bytes(hosted.limits().storage_mib));

    if saved.is_none()
        && let Some(save) = own_quota_op(group.space(), own_bytes, bytes)
    {
        match write(save).await {
            // A full store must not escape the limit. It only loses its own quota.
            Ok(_) | Err(WriteError::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
    }

    if bytes != current.bytes {
        write(StorageQuota { bytes, ..current }.to_op()).await?;
    }
    if let Some(forget) = own_quota_op(group.space(), own_bytes, bytes).filter(|_| bytes == own_bytes) {
        write(forget).await?;
    }
    Ok(())
}
