//! Deletes the rows that have expired.

use std::sync::Arc;
use std::time::Duration;

use manager_core::{CoreState, safeguards};
use manager_http::rest;

/// Interval between deletions of expired sessions, invitations and stored responses. Correctness does not
/// depend on it.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Time for which finished operations can be looked up. Receipts are never deleted.
const OPERATION_RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

/// Never returns. Run it under the lease.
pub(crate) async fn run(state: Arc<CoreState>) {
    loop {
        let Some((now, permit)) = safeguards::pruning_time(&state) else {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            continue;
        };

        let operations_before = now.saturating_sub(OPERATION_RETENTION).unwrap_or(now);
        if let Err(error) = state.db.delete_old_operations(operations_before, &permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete old operations");
        }
        if let Err(error) = state.db.delete_old_audit_events(now, &permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete old audit events");
        }
        if let Err(error) = state.db.delete_orphaned_manager_reports(&permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete the reports of former managers");
        }
        let responses_before = now.saturating_sub(rest::idempotency::KEY_RETENTION).unwrap_or(now);
        if let Err(error) = state.db.delete_expired(now, responses_before, &permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete expired rows");
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
