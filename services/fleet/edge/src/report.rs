//! Counts the bytes that each cluster has sent to visitors, and reports them to a manager with the edge's address, key
//! and certificate.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use fleet_model::HostPort;
use fleet_rpc::{LinkUsage, MAX_USAGE_PER_REPORT, ReportEdgeRequest};
use parking_lot::Mutex;
use tonic::Status;

use crate::SharedState;
use crate::certificate::{self, WildcardCertificate};
use crate::managers::{self, Client};

/// An edge that is killed loses the usage of at most this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Nodes learn of a new edge only through its first report.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes of each cluster since the process started.
#[derive(Default)]
pub(crate) struct UsageLedger(Mutex<HashMap<String, ClusterUsage>>);

#[derive(Default)]
struct ClusterUsage {
    organization_id: String,
    sent_bytes: Arc<AtomicU64>,
    reported_bytes: u64,
}

impl UsageLedger {
    /// Returns a cluster's counter. It continues if the cluster leaves the table and returns, because the manager
    /// ignores a count that has fallen.
    pub(crate) fn meter(&self, cluster_id: &str, organization_id: &str) -> Arc<AtomicU64> {
        let mut clusters = self.0.lock();
        let usage = clusters.entry(cluster_id.to_owned()).or_default();
        usage.organization_id = organization_id.to_owned();
        usage.sent_bytes.clone()
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.0.lock().values().map(|usage| usage.sent_bytes.load(Ordering::Relaxed)).sum()
    }

    fn unreported(&self) -> Vec<LinkUsage> {
        let mut unreported = Vec::new();
        self.0.lock().retain(|cluster_id, usage| {
            let is_in_use = Arc::strong_count(&usage.sent_bytes) > 1;
            let sent_bytes = usage.sent_bytes.load(Ordering::Relaxed);
            if sent_bytes > usage.reported_bytes {
                let organization_id = usage.organization_id.clone();
                unreported.push(LinkUsage { cluster_id: cluster_id.clone(), organization_id, sent_bytes });
            }
            is_in_use || sent_bytes > 0
        });
        unreported
    }

    fn mark_reported(&self, reported: &[LinkUsage]) {
        let mut clusters = self.0.lock();
        for entry in reported {
            if let Some(usage) = clusters.get_mut(&entry.cluster_id) {
                usage.reported_bytes = usage.reported_bytes.max(entry.sent_bytes);
            }
        }
    }
}

#[derive(Clone)]
pub(crate) struct Reporter {
    state: SharedState,
    /// The fields that are the same in every report.
    constant: ReportEdgeRequest,
}

impl Reporter {
    pub(crate) fn new(state: SharedState, node_address: &HostPort, key_hash: String) -> Reporter {
        let constant = ReportEdgeRequest {
            node_address: node_address.to_string(),
            key_hash,
            run_id: uuid::Uuid::new_v4().to_string(),
            ..ReportEdgeRequest::default()
        };
        Reporter { state, constant }
    }

    /// Never returns.
    pub(crate) async fn run(self) {
        let mut was_failing = false;
        loop {
            let failure = self.report().await.err();
            if let Some(status) = failure.as_ref().filter(|_| !was_failing) {
                tracing::warn!(error = %base_error::chain(status), "failed to report to a manager; will retry");
            }
            was_failing = failure.is_some();
            tokio::time::sleep(if was_failing { RETRY_INTERVAL } else { REPORT_INTERVAL }).await;
        }
    }

    /// Sends one report, or several if the usage does not fit into one.
    pub(crate) async fn report(&self) -> Result<(), Status> {
        let mut unreported = self.state.usage.unreported();
        loop {
            let usage = unreported.split_off(unreported.len().saturating_sub(MAX_USAGE_PER_REPORT));
            let request = self.build_report(usage.clone());
            let send = move |mut client: Client| {
                let request = request.clone();
                async move { client.report_edge(request).await }
            };
            managers::call(&self.state, send).await?;

            self.state.usage.mark_reported(&usage);
            if unreported.is_empty() {
                return Ok(());
            }
        }
    }

    fn build_report(&self, usage: Vec<LinkUsage>) -> ReportEdgeRequest {
        let expires_at = self.state.certificate.as_ref().and_then(WildcardCertificate::expires_at);
        let since_epoch =
            expires_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        ReportEdgeRequest {
            usage,
            certificate_expires_at_ms: i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX),
            certificate_problem: certificate::problem(&self.state).unwrap_or_default(),
            ..self.constant.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_reported_until_it_arrives_and_survives_its_cluster() {
        let ledger = UsageLedger::default();
        let counts = || Vec::from_iter(ledger.unreported().iter().map(|usage| usage.sent_bytes));
        drop(ledger.meter("unused", "acme"));
        ledger.meter("shop", "acme").fetch_add(5, Ordering::Relaxed);
        assert_eq!(counts(), [5]);
        assert_eq!(counts(), [5]);

        ledger.mark_reported(&ledger.unreported());
        assert!(counts().is_empty());
        ledger.meter("shop", "acme").fetch_add(2, Ordering::Relaxed);
        assert_eq!(counts(), [7]);
        assert_eq!(ledger.0.lock().len(), 1);
    }
}
