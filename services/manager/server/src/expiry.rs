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
    let db = &state.db;
    loop {
        if let Some((now, permit)) = safeguards::pruning_time(&state) {
            let before = |retention: Duration| now.saturating_sub(retention).unwrap_or(now);
            let responses_before = before(rest::idempotency::KEY_RETENTION);
            let outcomes = [
                ("old operations", db.delete_old_operations(before(OPERATION_RETENTION), &permit).await),
                ("old audit events", db.delete_old_audit_events(now, &permit).await),
                ("the reports of former managers", db.delete_orphaned_manager_reports(&permit).await),
                ("expired rows", db.delete_expired(now, responses_before, &permit).await.map(drop)),
            ];
            for (rows, outcome) in outcomes {
                if let Err(error) = outcome {
                    tracing::warn!(error = %base_error::chain(&error), "failed to delete {rows}");
                }
            }
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
