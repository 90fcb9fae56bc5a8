//! Copies the facts with which edges verify a cluster's nodes from its cells into the database: its CA, and its revoked
//! nodes. Edges therefore get them also while the cells are down.
//!
//! A query wakes the cluster, so it is sent only for a first link, after a revocation through the REST API, and when
//! the leader's health shows a digest other than the stored one. Only the cluster's own cells are heard.
//!
//! Not here: the verification (`fleet-edge`).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use base_net::limiter::KeyedLimiter;
use base_net::pki::certs_from_pem;
use fleet_model::Cluster;
use fleet_model::link_directives::{NodeTrustQuery, NodeTrustReport};
use fleet_rpc::{NodeTrust, RevokedNode};
use futures::future::BoxFuture;
use manager_core::problem::{ApiError, MAX_PATCH_ATTEMPTS, concurrent_modification};
use manager_core::runner::TaskRunner;
use manager_db::{DbError, DocumentOwner, StoredNodeTrust};
use manager_lifecycle::{LifecycleState, cell_calls};

use crate::EdgesState;

const DOCUMENT_NAME: &str = "nodes";

/// Interval between comparisons of the digests, which cells sample as often.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The limit is per cell, so that one which does not respond delays only its own clusters.
const MAX_CONCURRENT_QUERIES_PER_CELL: usize = 2;

/// Limit of a report, which every manager and edge keeps in memory. It fits the revocations of 20,000 machines, and a
/// revocation is kept for a year.
const MAX_REPORT_BYTES: usize = 2 << 20;

/// The bytes that a revocation takes in addition to its texts.
const REVOCATION_OVERHEAD_BYTES: usize = 32;

/// After a query, the cluster pauses for this long, and as long again for each [`BYTES_PER_PAUSE`] of the report. That
/// bounds the writes that a cell can cause.
const QUERY_PAUSE: Duration = Duration::from_millis(500);
const BYTES_PER_PAUSE: usize = 64 << 10;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the stored trust of a cluster, as edges get it.
pub(crate) async fn read(state: &LifecycleState, id: ClusterId) -> Result<Option<NodeTrust>, DbError> {
    let stored = state.db.document::<StoredNodeTrust>(DocumentOwner::Cluster(id), DOCUMENT_NAME).await?;
    Ok(stored.map(|row| to_message(row.value.report)))
}

fn to_message(report: NodeTrustReport) -> NodeTrust {
    let certificates = certs_from_pem(&report.client_ca_pem).unwrap_or_default();
    let revoked = report.revoked_nodes.into_iter();
    NodeTrust {
        client_ca_der: certificates.iter().map(|certificate| certificate.to_vec().into()).collect(),
        revoked_nodes: revoked
            .map(|node| RevokedNode { name: node.name, required_group: node.required_group })
            .collect(),
    }
}

/// Deletes the trust of a cluster that has no links any more. Its cells stop reporting changes, so a later link must
/// not start with it.
pub(crate) async fn forget(state: &LifecycleState, id: ClusterId) {
    let deleted =
        state.db.delete_document::<StoredNodeTrust>(DocumentOwner::Cluster(id), DOCUMENT_NAME).await;
    if let Err(error) = deleted {
        tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to delete the trust in nodes");
    }
}

/// Stores the present trust of `cluster`, if it has links. [`crate::confirm`] then waits until the edges have it.
pub fn refresh<'a>(state: &'a LifecycleState, cluster: &'a Cluster) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        if !state.db.cluster_links(cluster.id).await?.is_empty() {
            fetch(state, cluster, 0).await?;
        }
        Ok(())
    })
}

/// Queries and stores the trust, unless the stored one has the `digest` that the cell has reported. 0 stands for an
/// unknown digest. Returns the size of the report.
async fn fetch(state: &LifecycleState, cluster: &Cluster, digest: u64) -> Result<usize, ApiError> {
    let owner = DocumentOwner::Cluster(cluster.id);
    for _ in 0..MAX_PATCH_ATTEMPTS {
        // The query is linearizable and starts after this read, so the write never replaces a newer report.
        let stored = state.db.document::<StoredNodeTrust>(owner, DOCUMENT_NAME).await?;
        if digest != 0 && stored.as_ref().is_some_and(|row| row.value.digest == digest) {
            return Ok(0);
        }

        let mut report = cell_calls::query(state, cluster, &NodeTrustQuery {}).await?;
        let size = report_bytes(&report);
        if size > MAX_REPORT_BYTES {
            // Leaving out revocations would admit revoked nodes.
            tracing::error!(cluster = %cluster.id, size, "too many revoked nodes; edges admit no node");
            report = NodeTrustReport::default();
        }

        let trust = StoredNodeTrust { digest, report };
        let is_stored = match stored {
            Some(mut row) => {
                row.value = trust;
                state.db.update_document(&row).await?
            }
            None => match state.db.insert_document(owner, DOCUMENT_NAME, &trust).await {
                Err(DbError::Constraint) => false,
                inserted => inserted?,
            },
        };
        if is_stored {
            state.changes.notify();
            return Ok(size.min(MAX_REPORT_BYTES));
        }
    }
    Err(concurrent_modification())
}

/// Returns the size of the report as it is stored, in which a control character takes six bytes.
fn report_bytes(report: &NodeTrustReport) -> usize {
    let text_bytes = |text: &str| text.len() + 5 * text.bytes().filter(u8::is_ascii_control).count();
    let revocations = report.revoked_nodes.iter();
    let revocations = revocations
        .map(|node| text_bytes(&node.name) + text_bytes(&node.required_group) + REVOCATION_OVERHEAD_BYTES);
    text_bytes(&report.client_ca_pem) + revocations.sum::<usize>()
}

/// Decides whether a cluster's trust must be checked. `reported` is its leader's digest, which is 0 unless the cluster
/// is open. `checked` is the digest of the last successful check, or 0, and `None` before the first attempt.
fn needs_check(has_trust: bool, reported: u64, checked: Option<u64>) -> bool {
    match reported {
        0 => !has_trust && checked.is_none(),
        _ => !has_trust || checked != Some(reported),
    }
}

/// Follows the trust of all clusters in the table. Never returns.
pub(crate) async fn run(state: Arc<EdgesState>) {
    let mut runner = TaskRunner::<ClusterId>::default();
    let limiter = KeyedLimiter::<CellId>::new(MAX_CONCURRENT_QUERIES_PER_CELL);
    let mut checked = HashMap::<ClusterId, Arc<AtomicU64>>::new();
    loop {
        tokio::select! {
            () = base_ticks::tick(SCAN_INTERVAL) => {}
            () = state.trust_missing.notified() => {}
        }

        let clusters = state.table.trust_states();
        checked.retain(|id, _| clusters.contains_key(id));
        for (id, has_trust) in clusters {
            let cells = state.routes.cells(id);
            let digest = state.observed.node_trust_digest(id, &cells);
            let last_digest = checked.get(&id).map(|digest| digest.load(Ordering::Relaxed));
            if !needs_check(has_trust, digest, last_digest) || runner.is_running(&id) {
                continue;
            }

            // A cluster has no route while it is being created.
            let Some(cell) = state.observed.by_preference(id, &cells).first().copied() else { continue };
            let check = TrustCheck { id, cell, digest, checked: checked.entry(id).or_default().clone() };
            runner.start(id, base_telemetry::in_cluster(id, check.run(state.clone(), limiter.clone())));
        }
    }
}

/// One attempt to bring the trust of a cluster up to date.
struct TrustCheck {
    id: ClusterId,
    /// The cell that gets the query first.
    cell: CellId,
    digest: u64,
    /// Gets `digest` after a success.
    checked: Arc<AtomicU64>,
}

impl TrustCheck {
    async fn run(self, state: Arc<EdgesState>, limiter: KeyedLimiter<CellId>) {
        let permit = limiter.acquire(self.cell).await;
        let outcome = Box::pin(self.fetch(&state)).await;
        drop(permit);

        let pause = match outcome {
            Ok(size) => {
                self.checked.store(self.digest, Ordering::Relaxed);
                QUERY_PAUSE.saturating_mul(u32::try_from(1 + size / BYTES_PER_PAUSE).unwrap_or(u32::MAX))
            }
            Err(error) => {
                tracing::warn!(
                    reason = error.response_parts().2,
                    "failed to fetch the trust in nodes; will retry"
                );
                RETRY_INTERVAL
            }
        };
        tokio::time::sleep(pause).await;
    }

    async fn fetch(&self, state: &LifecycleState) -> Result<usize, ApiError> {
        match state.db.cluster_row(self.id).await? {
            Some(row) => fetch(state, &row.cluster, self.digest).await,
            None => Ok(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_cluster_is_woken_only_once_and_only_without_trust() {
        for (case, has_trust, reported, checked, expected) in [
            ("first link", false, 0, None, true),
            ("hibernated by hand before the first link", false, 0, Some(0), false),
            ("hibernated, and the manager has restarted", true, 0, None, false),
            ("hibernated later", true, 0, Some(7), false),
            ("unchanged", true, 7, Some(7), false),
            ("revocation", true, 8, Some(7), true),
            ("open after a failure", false, 7, Some(0), true),
            ("deleted by another manager", false, 7, Some(7), true),
        ] {
            assert_eq!(needs_check(has_trust, reported, checked), expected, "{case}");
        }
    }
}
