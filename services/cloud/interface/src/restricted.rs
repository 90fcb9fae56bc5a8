//! Restricts a cloud provider for organizations that may not create machines with it.

use async_trait::async_trait;
use base_ids::ClusterId;

use crate::{
    CloudError, CloudLoadBalancer, CloudProvider, LoadBalancerSpec, Machine, MachineSpec,
    ProviderDescription, SharedCloud,
};

/// A provider that refuses to create machines. Existing machines can still be listed and deleted, and they
/// are the only load balancer targets: the other nodes that the provider would accept belong to the operator.
pub struct WithoutNewMachines(pub SharedCloud);

#[async_trait]
impl CloudProvider for WithoutNewMachines {
    async fn describe(&self) -> Result<ProviderDescription, CloudError> {
        self.0.describe().await
    }

    async fn create_machine(&self, _: &MachineSpec) -> Result<Machine, CloudError> {
        let reason = "the operator has not enabled its machines for this organization";
        Err(CloudError::Unsupported(reason.to_owned()))
    }

    async fn list_machines(&self, cluster: ClusterId) -> Result<Vec<Machine>, CloudError> {
        self.0.list_machines(cluster).await
    }

    async fn delete_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.0.delete_machine(cluster, id).await
    }

    async fn ensure_balancer(&self, spec: &LoadBalancerSpec) -> Result<CloudLoadBalancer, CloudError> {
        let mut spec = spec.clone();
        spec.targets.retain(|target| target.machine_id.is_some());
        self.0.ensure_balancer(&spec).await
    }

    async fn list_balancers(&self, cluster: ClusterId) -> Result<Vec<CloudLoadBalancer>, CloudError> {
        self.0.list_balancers(cluster).await
    }

    async fn delete_balancer(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.0.delete_balancer(cluster, id).await
    }
}
