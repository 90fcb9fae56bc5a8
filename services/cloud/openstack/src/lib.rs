//! The OpenStack cloud provider: Nova servers as machines, Neutron networks, Cinder volumes and Octavia load balancers.
//!
//! [`OpenStackProvider`] implements the provider trait, and `main.rs` serves it. `machines`, `networks`, `volumes` and
//! `balancers` each map one kind of resource. They send their `requests` with the token of one of the `accounts`. Every
//! resource carries `tags` that name its owner, so all state is in the project, and this process stores none.
//!
//! Not here: deciding when to create or delete resources (`cloud-controllers`), and user data (`cloud-program`).

mod accounts;
mod balancers;
mod config;
mod errors;
mod http;
mod inventory;
mod listeners;
mod machines;
mod networks;
mod permissions;
mod requests;
mod tags;
mod volumes;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base_clock::SharedClock;
use base_ids::ClusterId;
use cloud_interface::{
    AccountCheck, CallScope, CloudError, CloudLoadBalancer, CloudProvider, CloudResource, DesiredResource,
    InventoryItem, LoadBalancerSpec, Machine, MachineSpec, ProviderCapabilities, ProviderDescription,
    ResourceKind, ResourceSpec, SharedCloud,
};
use cloud_program::{RefusedAccount, TokenLocks};
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub use config::OpenStackConfig;
pub use http::request_metrics;

use accounts::{Account, Accounts};
use http::Service;

/// The OpenStack cloud provider for one region, in one scope. Clones share their tokens and locks.
#[derive(Clone)]
pub struct OpenStackProvider {
    scope: CallScope,
    /// The account of `scope`.
    account: Arc<Account>,
    accounts: Arc<Accounts>,
    config: Arc<OpenStackConfig>,
    /// The description in the default scope.
    description: Arc<ProviderDescription>,
    /// The configured flavors, by name.
    flavors: Arc<HashMap<String, machines::Flavor>>,
    clock: SharedClock,
    locks: TokenLocks,
    /// The create requests of the last minute whose outcome is unknown, with the monotonic time at which each was sent.
    unsettled_creates: Arc<Mutex<HashMap<String, Duration>>>,
    /// The IDs of each cluster's servers, until Nova has confirmed that they are gone.
    known_servers: Arc<Mutex<HashMap<ClusterId, BTreeSet<String>>>>,
}

impl OpenStackProvider {
    /// Creates the provider in the default scope. Reads the catalog, the flavors and the zones once, which also verifies
    /// the operator's credential.
    ///
    /// # Errors
    /// `Invalid` if the configuration is invalid or a flavor does not exist. `Denied` or `Unavailable` if a request fails.
    pub fn connect(
        config: OpenStackConfig,
        clock: SharedClock,
    ) -> BoxFuture<'static, Result<OpenStackProvider, CloudError>> {
        Box::pin(async move {
            config.validate().map_err(CloudError::Invalid)?;
            let config = Arc::new(config);
            let accounts = Accounts::new(config.clone(), clock.clone())?;
            let account = accounts.get(None);

            let session = accounts.session(&account, None).await?;
            let has_octavia = session.endpoints.contains_key(&Service::Octavia);
            let description = ProviderDescription {
                name: "openstack".to_owned(),
                capabilities: ProviderCapabilities {
                    machines: true,
                    balancers: has_octavia,
                    udp: has_octavia,
                    networks: true,
                    volumes: session.endpoints.contains_key(&Service::Cinder),
                    copies_across_zones: config.volume_zone.is_some(),
                    ..ProviderCapabilities::default()
                },
                machine_types: Vec::new(),
                address_pools: Vec::new(),
                region: config.region.clone(),
                zones: Vec::new(),
            };

            let mut provider = OpenStackProvider {
                scope: CallScope::default(),
                account,
                accounts: accounts.into(),
                config,
                description: description.into(),
                flavors: Arc::default(),
                clock,
                locks: TokenLocks::default(),
                unsettled_creates: Arc::default(),
                known_servers: Arc::default(),
            };
            provider.load_flavors_and_zones().await?;
            Ok(provider)
        })
    }

    fn with_scope(&self, scope: CallScope) -> OpenStackProvider {
        let account = self.accounts.get(scope.access.application_credential.as_ref());
        OpenStackProvider { scope, account, ..self.clone() }
    }
}

#[async_trait]
impl CloudProvider for OpenStackProvider {
    async fn describe(&self) -> Result<ProviderDescription, CloudError> {
        let mut description = ProviderDescription::clone(&self.description);
        description.capabilities.max_disk_gib = self.max_disk_gib();
        Ok(description)
    }
    fn scoped(&self, scope: &CallScope) -> Option<SharedCloud> {
        Some(match scope.access.role {
            Some(_) => Arc::new(RefusedAccount("OpenStack needs an application credential, not a role")),
            None => Arc::new(self.with_scope(scope.clone())),
        })
    }

    async fn create_machine(&self, spec: &MachineSpec) -> Result<Machine, CloudError> {
        let _guard = self.locks.lock(spec.cluster, spec.client_token.as_str()).await;
        self.create_server(spec).await
    }
    async fn list_machines(&self, cluster: ClusterId) -> Result<Vec<Machine>, CloudError> {
        self.list_servers(cluster).await
    }
    async fn delete_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.delete_server(cluster, id).await
    }
    async fn reboot_machine(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.reboot_server(cluster, id).await
    }
    async fn boot_log(&self, cluster: ClusterId, id: &str) -> Result<String, CloudError> {
        self.console_output(cluster, id).await
    }

    async fn ensure_balancer(&self, spec: &LoadBalancerSpec) -> Result<CloudLoadBalancer, CloudError> {
        let _guard = self.locks.lock(spec.cluster, spec.client_token.as_str()).await;
        self.ensure_load_balancer(spec).await
    }
    async fn list_balancers(&self, cluster: ClusterId) -> Result<Vec<CloudLoadBalancer>, CloudError> {
        self.list_load_balancers(cluster).await
    }
    async fn delete_balancer(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.delete_load_balancer(cluster, id).await
    }

    async fn ensure_resource(&self, spec: &ResourceSpec) -> Result<CloudResource, CloudError> {
        let _guard = self.locks.lock(spec.cluster, spec.client_token.as_str()).await;
        match &spec.desired {
            DesiredResource::Network => {
                Ok(self.ensure_network(spec.cluster).await?.to_resource(spec.cluster))
            }
            DesiredResource::Volume(desired) => self.ensure_volume(spec, desired).await,
            DesiredResource::Snapshot { volume_id, retain } => {
                self.ensure_snapshot(spec, volume_id, *retain).await
            }
        }
    }
    async fn list_resources(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
    ) -> Result<Vec<CloudResource>, CloudError> {
        match kind {
            ResourceKind::Network => self.list_networks(cluster).await,
            ResourceKind::Volume | ResourceKind::Snapshot => self.list_storage(cluster, kind).await,
        }
    }
    async fn delete_resource(
        &self,
        cluster: ClusterId,
        kind: ResourceKind,
        id: &str,
    ) -> Result<(), CloudError> {
        match kind {
            ResourceKind::Network => self.delete_network(cluster, id).await,
            ResourceKind::Volume => self.delete_volume(cluster, id).await,
            ResourceKind::Snapshot => self.delete_snapshot(cluster, id).await,
        }
    }

    async fn hand_over_volume(&self, cluster: ClusterId, id: &str) -> Result<(), CloudError> {
        self.hand_over(cluster, id).await
    }

    async fn check_account(&self) -> Result<AccountCheck, CloudError> {
        self.check_scope().await
    }
    async fn list_inventory(&self) -> Result<Vec<InventoryItem>, CloudError> {
        self.inventory().await
    }
    async fn delete_inventory_item(&self, item: &InventoryItem) -> Result<(), CloudError> {
        self.delete_from_inventory(item).await
    }
}
