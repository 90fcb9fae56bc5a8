//! Compares a plan with the quotas of the cluster's store and of its volumes.

use base_clock::Timestamp;
use base_fair_cpu::without_permit;
use store_backup::RestoredState;
use store_mvcc::{EntryMap, KeySpace, KeySpaceLimits, StorageQuota, Term, WriteCommand};
use store_raft::RaftGroup;
use tenant_restore::{RestoreOptions, RestorePlan};

use super::job::RestoreKind;
use crate::RestoreError;

/// A generous estimate of the quota used by the job's own entry.
const JOB_BYTES: i64 = 2048;
/// Upper bound for the headroom given to a fork whose quota is raised. It equals the largest quota that the
/// manager sets.
const MAX_QUOTA_BYTES: u64 = 1 << 30;

/// Returns the limits with which a fork starts, if its plan limits each cluster's storage to `storage_mib`.
pub(crate) fn fork_limits(storage_mib: Option<u32>) -> KeySpaceLimits {
    let plan_bytes = storage_mib.map_or(u64::MAX, |mib| u64::from(mib) << 20);
    KeySpaceLimits {
        quota_bytes: plan_bytes.min(KeySpaceLimits::DEFAULT.quota_bytes),
        ..KeySpaceLimits::DEFAULT
    }
}

/// Rejects a fork of `past` that would exceed the quota of a new cluster with `limits`. The new cluster's
/// bootstrap objects are not counted.
pub(crate) fn check_fork(
    past_state: &RestoredState,
    limits: KeySpaceLimits,
    now: Timestamp,
) -> Result<(), RestoreError> {
    let plan =
        tenant_restore::fork(&EntryMap::default(), &past_state.entries, RestoreOptions::default(), now);
    let fits_quota = required_quota_increase(&KeySpace::new(limits), &plan).is_none();
    if fits_quota { Ok(()) } else { Err(RestoreError::TooLargeToFork) }
}

/// Rejects a plan whose new volumes, or snapshots of the same size, do not fit beside those that `space` has. Its pods
/// would otherwise be stopped, and could not start again.
pub(crate) fn require_volume_quota(
    plan: &RestorePlan,
    space: &KeySpace,
    quota_gib: Option<u32>,
) -> Result<(), RestoreError> {
    let Some(quota_gib) = quota_gib else { return Ok(()) };
    let used = tenant_restore::storage_bytes(&without_permit(|| space.entries()));
    let free = (u64::from(quota_gib) << 30).saturating_sub(used);
    let needed = plan.volumes.iter().map(|volume| volume.size_bytes).fold(0, u64::saturating_add);
    match needed <= free {
        true => Ok(()),
        false => {
            Err(RestoreError::OverVolumeQuota { needed_gib: needed.div_ceil(1 << 30), free_gib: free >> 30 })
        }
    }
}

/// Rejects a plan that exceeds the cluster's quota, or raises the quota if the job is allowed to.
pub(super) async fn ensure_quota(
    group: &RaftGroup,
    term: Term,
    kind: &RestoreKind,
    plan: &RestorePlan,
    now: Timestamp,
) -> Result<(), RestoreError> {
    let Some(quota) = required_quota_increase(group.space(), plan) else { return Ok(()) };
    if !matches!(kind, RestoreKind::Fork { may_raise_quota: true, .. }) {
        return Err(RestoreError::OverQuota);
    }
    let ops = vec![quota.to_op()];
    group
        .write(WriteCommand {
            ops,
            fence: Some(term),
            at_ms: now.as_millisecond(),
            ..WriteCommand::default()
        })
        .await?;
    Ok(())
}

/// Returns `None` if `plan` fits the quota. Otherwise returns the required quota plus 25%, so that the
/// cluster does not start with an alarm.
pub(crate) fn required_quota_increase(space: &KeySpace, plan: &RestorePlan) -> Option<StorageQuota> {
    let sufficient_limit = |quota: u64, needed: u64| {
        if needed <= quota { quota } else { (needed + needed / 4).min(MAX_QUOTA_BYTES).max(needed) }
    };
    let usage = space.usage();
    let quota = space.quota();
    let required = StorageQuota {
        bytes: sufficient_limit(
            quota.bytes,
            usage.bytes.saturating_add_signed(plan.growth_bytes + JOB_BYTES),
        ),
        // The job record and the raised quota take one key each.
        keys: sufficient_limit(quota.keys, usage.keys.saturating_add_signed(plan.growth_keys + 2)),
    };
    (required != quota).then_some(required)
}
