//! Calls the planner for a job or its preview, and rejects the plans that must not begin.

use std::collections::BTreeSet;

use base_clock::Timestamp;
use base_fair_cpu::without_permit;
use fleet_model::backup::RestoreChoices;
use store_backup::RestoredState;
use store_mvcc::{KeySpace, StoreKey};
use tenant_restore::{RestoreOptions, RestorePlan};

use super::job::{RestoreKind, is_pending};
use crate::RestoreError;

pub(crate) fn plan(
    kind: &RestoreKind,
    choices: RestoreChoices,
    space: &KeySpace,
    past_state: &RestoredState,
    deleted_volumes: &BTreeSet<String>,
    now: Timestamp,
) -> Result<RestorePlan, RestoreError> {
    let current = without_permit(|| space.entries());
    let options = RestoreOptions {
        with_rbac: false,
        replace_lost_volumes: choices.replace_lost_volumes,
        with_volumes: choices.with_volumes,
        run_jobs: choices.run_jobs,
        share_volumes: choices.share_volumes,
        allow_outbound: choices.allow_outbound,
        allow_public_load_balancers: choices.allow_public_load_balancers,
        allow_unconfined_pods: choices.allow_unconfined_pods,
        allow_inconsistent_volumes: choices.allow_inconsistent_volumes,
    };
    Ok(match kind {
        RestoreKind::Restore { with_rbac } => tenant_restore::restore_before_deletions(
            &current,
            &past_state.entries,
            deleted_volumes,
            RestoreOptions { with_rbac: *with_rbac, ..options },
            now,
        ),
        RestoreKind::Fork { .. } => tenant_restore::fork(&current, &past_state.entries, options, now),
        RestoreKind::Undelete { collection, name } => {
            let root = StoreKey::new(collection.clone(), name.clone());
            if is_pending(space) {
                return Ok(tenant_restore::finish_undelete(
                    &current,
                    &past_state.entries,
                    &root,
                    options,
                    now,
                ));
            }
            tenant_restore::check_undelete(&current, &past_state.entries, &root)?;
            tenant_restore::undelete(&current, &past_state.entries, &root, options, now)?
        }
    })
}

/// Rejects a plan if the deletion of a namespace has begun since its permissions were checked. The namespace would
/// return with revoked ones. The next attempt checks it too.
pub(super) fn require_checked_namespaces(
    space: &KeySpace,
    past_state: &RestoredState,
    checked: &BTreeSet<StoreKey>,
) -> Result<(), RestoreError> {
    let deleted =
        tenant_restore::deleted_namespaces(&past_state.entries, &without_permit(|| space.entries()));
    if deleted.is_subset(checked) { Ok(()) } else { Err(RestoreError::Interrupted) }
}

/// Rejects a plan with a claim that is to get a new volume, and has no suitable snapshot for it.
pub(crate) fn require_snapshots(plan: &RestorePlan) -> Result<(), RestoreError> {
    plan.refusal.clone().map_or(Ok(()), |refusal| Err(refusal.into()))
}
