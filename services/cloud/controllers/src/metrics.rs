//! Counts what the cloud controllers of all clusters of a cell do. No label names a cluster.
//!
//! Not here: exporting the counts (`cell-server`).

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use base_ids::ClusterId;
use cloud_interface::{
    CloudError, CloudLoadBalancer, CloudProvider, CloudResource, LoadBalancerSpec, Machine, MachineSpec,
    ProviderDescription, ResourceKind, ResourceSpec, SharedCloud, SnapshotSetSpec,
};
use parking_lot::Mutex;

use crate::model::ProviderRegistry;

/// A counter for each value of one label. Known values start at zero, so that their first increase has a rate.
#[derive(Debug)]
pub struct LabeledCounter(Mutex<BTreeMap<&'static str, u64>>);

impl LabeledCounter {
    fn new(labels: &[&'static str]) -> LabeledCounter {
        LabeledCounter(Mutex::new(labels.iter().map(|label| (*label, 0)).collect()))
    }

    pub(crate) fn increment(&self, label: &'static str) {
        *self.0.lock().entry(label).or_default() += 1;
    }

    /// Returns the counts since the process started.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().clone()
    }
}

/// The counters that all clusters of a cell share.
#[derive(Debug)]
pub struct CloudMetrics {
    /// Failed provider calls, by [`CloudError::reason`].
    pub call_failures: LabeledCounter,
    /// Resources whose ID was recorded in the ledger, by kind.
    pub created: LabeledCounter,
    /// Resources whose deletion was confirmed, by kind.
    pub deleted: LabeledCounter,
    /// Machines that were repaired, or added or removed to resize a pool, and volumes that were attached or expanded.
    pub operations: LabeledCounter,
}

impl Default for CloudMetrics {
    fn default() -> CloudMetrics {
        let kinds = ["load-balancer", "machine", "network", "snapshot", "volume"];
        CloudMetrics {
            call_failures: LabeledCounter::new(&[
                "CloudUnreachable",
                "InvalidRequest",
                "MissingPermission",
                "NoCapacity",
                "QuotaExceeded",
                "Throttled",
                "Unsupported",
            ]),
            created: LabeledCounter::new(&kinds),
            deleted: LabeledCounter::new(&kinds),
            operations: LabeledCounter::new(&[
                "attach_volume",
                "expand_volume",
                "repair",
                "scale_down",
                "scale_up",
            ]),
        }
    }
}

/// Returns the same providers, with their failures counted in `metrics`.
pub(crate) fn count_failures(providers: ProviderRegistry, metrics: &Arc<CloudMetrics>) -> ProviderRegistry {
    let wrap = |(name, inner): (String, SharedCloud)| {
        let provider: SharedCloud = Arc::new(MeasuredProvider { inner, metrics: metrics.clone() });
        (name, provider)
    };
    ProviderRegistry(providers.0.into_iter().map(wrap).collect())
}

/// Forwards the calls that the controllers make.
struct MeasuredProvider {
    inner: SharedCloud,
    metrics: Arc<CloudMetrics>,
}

impl MeasuredProvider {
    fn count<T>(&self, result: Result<T, CloudError>) -> Result<T, CloudError> {
        result.inspect_err(|error| self.metrics.call_failures.increment(error.reason()))
    }
}

#[async_trait]
impl CloudProvider for MeasuredProvider {
    async fn describe(&self) -> Result<ProviderDescription, CloudError> {
        self.count(self.inner.describe().await)
    }

    async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, CloudError> {
        self.count(self.inner.create_machine(spec).await)
    }

    async fn list_machines(&self, cluster: ClusterId) -> Result<Vec<Machine>, CloudError> {
        self.count(self.inner.list_machines(cluster).await)
    }

    async fn delete_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.count(self.inner.delete_machine(cluster, id).await)
    }

    async fn reboot_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.count(self.inner.reboot_machine(cluster, id).await)
    }

    async fn boot_log(&self, cluster: ClusterId, id: &str) -> Result<String, CloudError> {
        self.count(self.inner.boot_log(cluster, id).await)
    }

    async fn ensure_balancer(&self, spec: &LoadBalancerSpec) -> Result<CloudLoadBalancer, CloudError> {
        self.count(self.inner.ensure_balancer(spec).await)
    }

    async fn list_balancers(&self, cluster: ClusterId) -> Result<Vec<CloudLoadBalancer>, CloudError> {
        self.count(self.inner.list_balancers(cluster).await)
    }

    async fn delete_balancer(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.count(self.inner.delete_balancer(cluster, id).await)
    }

    async fn ensure_resource(&self, spec: &ResourceSpec) -> Result<CloudResource, CloudError> {
        self.count(self.inner.ensure_resource(spec).await)
    }

    async fn ensure_snapshot_set(&self, spec: &SnapshotSetSpec) -> Result<Vec<CloudResource>, CloudError> {
        match self.inner.ensure_snapshot_set(spec).await {
            // This is no failure, because the controllers then pause the writers instead.
            unsupported @ Err(CloudError::Unsupported(_)) => unsupported,
            result => self.count(result),
        }
    }

    async fn list_resources(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
    ) -> Result<Vec<CloudResource>, CloudError> {
        self.count(self.inner.list_resources(cluster, kind).await)
    }

    async fn delete_resource(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
        id: &str,
    ) -> Result<(), CloudError> {
        self.count(self.inner.delete_resource(cluster, kind, id).await)
    }
}
