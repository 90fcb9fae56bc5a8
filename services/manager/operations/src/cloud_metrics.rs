//! The results of the last sweep and of the last round of the agent release, as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use base_admin::MetricSet;

#[derive(Debug, Default)]
pub struct CloudMetrics {
    pub(crate) orphans: AtomicU64,
    pub(crate) unswept_accounts: AtomicU64,
    pub(crate) failed_agent_updates: AtomicU64,
}

impl CloudMetrics {
    pub fn add_metrics(&self, metrics: &mut MetricSet) {
        let help = "Cloud resources of no cluster in this manager's last sweep, without retained ones";
        metrics.gauge("roadstead_manager_cloud_orphans", help, self.orphans.load(Ordering::Relaxed));
        let help = "Cloud accounts that this manager's last sweep failed to list";
        let unswept = self.unswept_accounts.load(Ordering::Relaxed);
        metrics.gauge("roadstead_manager_cloud_unswept_accounts", help, unswept);
        let help = "Clusters in which a failed node has stopped the rollout of the agent release";
        let failed = self.failed_agent_updates.load(Ordering::Relaxed);
        metrics.gauge("roadstead_manager_agent_updates_failed", help, failed);
    }
}
