//! Restricts a cloud provider for organizations that may not create machines with it.

use std::sync::Arc;

use async_trait::async_trait;
use base_ids::ClusterId;

use crate::{
    CallScope, CloudError, CloudLoadBalancer, CloudProvider, CloudResource, LoadBalancerSpec, Machine,
    MachineSpec, ProviderDescription, ResourceKind, ResourceSpec, SharedCloud, SnapshotSetSpec, in_scope,
};

/// A provider that refuses to create machines and volumes. Existing ones can still be used and deleted. Its
/// machines are the only load balancer targets: the other nodes that the provider would accept belong to the operator.
pub struct WithoutNewMachines(pub SharedCloud);

fn volumes_not_enabled() -> CloudError {
    CloudError::Unsupported("the operator has not enabled its volumes for this organization".to_owned())
}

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

    async fn reboot_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.0.reboot_machine(cluster, id).await
    }

    async fn boot_log(&self, cluster: ClusterId, id: &str) -> Result<String, CloudError> {
        self.0.boot_log(cluster, id).await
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

    fn scoped(&self, scope: &CallScope) -> Option<SharedCloud> {
        Some(Arc::new(WithoutNewMachines(in_scope(&self.0, scope))))
    }

    async fn ensure_resource(&self, spec: &ResourceSpec) -> Result<CloudResource, CloudError> {
        if spec.id.is_none() && spec.desired.kind() != ResourceKind::Network {
            return Err(volumes_not_enabled());
        }
        self.0.ensure_resource(spec).await
    }

    async fn ensure_snapshot_set(&self, _: &SnapshotSetSpec) -> Result<Vec<CloudResource>, CloudError> {
        Err(volumes_not_enabled())
    }

    async fn list_resources(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
    ) -> Result<Vec<CloudResource>, CloudError> {
        self.0.list_resources(cluster, kind).await
    }

    async fn delete_resource(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
        id: &str,
    ) -> Result<(), CloudError> {
        self.0.delete_resource(cluster, kind, id).await
    }
}
