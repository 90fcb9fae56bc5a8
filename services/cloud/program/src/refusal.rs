//! Stands in for a provider in a scope whose account it cannot use.

use async_trait::async_trait;
use base_ids::ClusterId;
use cloud_interface::{
    AccountCheck, CloudError, CloudLoadBalancer, CloudProvider, CloudResource, InventoryItem,
    LoadBalancerSpec, Machine, MachineSpec, ProviderDescription, ResourceKind, ResourceSpec, SnapshotSetSpec,
};

/// A provider that refuses every call as `Invalid`, with this reason. The account check reports the reason as a problem.
///
/// A provider returns it for the credential of another cloud, instead of acting in the operator's account.
pub struct RefusedAccount(pub &'static str);

impl RefusedAccount {
    fn refuse<T>(&self) -> Result<T, CloudError> {
        Err(CloudError::Invalid(self.0.to_owned()))
    }
}

#[async_trait]
impl CloudProvider for RefusedAccount {
    async fn check_account(&self) -> Result<AccountCheck, CloudError> {
        Ok(AccountCheck { problems: vec![self.0.to_owned()], ..AccountCheck::default() })
    }

    async fn describe(&self) -> Result<ProviderDescription, CloudError> {
        self.refuse()
    }
    async fn create_machine(&self, _: &MachineSpec) -> Result<Machine, CloudError> {
        self.refuse()
    }
    async fn list_machines(&self, _: ClusterId) -> Result<Vec<Machine>, CloudError> {
        self.refuse()
    }
    async fn delete_machine(&self, _: ClusterId, _: &str) -> Result<(), CloudError> {
        self.refuse()
    }
    async fn reboot_machine(&self, _: ClusterId, _: &str) -> Result<(), CloudError> {
        self.refuse()
    }
    async fn boot_log(&self, _: ClusterId, _: &str) -> Result<String, CloudError> {
        self.refuse()
    }
    async fn ensure_balancer(&self, _: &LoadBalancerSpec) -> Result<CloudLoadBalancer, CloudError> {
        self.refuse()
    }
    async fn list_balancers(&self, _: ClusterId) -> Result<Vec<CloudLoadBalancer>, CloudError> {
        self.refuse()
    }
    async fn delete_balancer(&self, _: ClusterId, _: &str) -> Result<(), CloudError> {
        self.refuse()
    }
    async fn ensure_resource(&self, _: &ResourceSpec) -> Result<CloudResource, CloudError> {
        self.refuse()
    }
    async fn ensure_snapshot_set(&self, _: &SnapshotSetSpec) -> Result<Vec<CloudResource>, CloudError> {
        self.refuse()
    }
    async fn list_resources(&self, _: ClusterId, _: ResourceKind) -> Result<Vec<CloudResource>, CloudError> {
        self.refuse()
    }
    async fn delete_resource(&self, _: ClusterId, _: ResourceKind, _: &str) -> Result<(), CloudError> {
        self.refuse()
    }
    async fn hand_over_volume(&self, _: ClusterId, _: &str) -> Result<(), CloudError> {
        self.refuse()
    }
    async fn list_inventory(&self) -> Result<Vec<InventoryItem>, CloudError> {
        self.refuse()
    }
    async fn delete_inventory_item(&self, _: &InventoryItem) -> Result<(), CloudError> {
        self.refuse()
    }
}
