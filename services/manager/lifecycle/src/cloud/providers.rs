//! Calls cloud providers for the manager.
//!
//! A provider's address comes from its enrollment or from the process that runs this manager, and never from a cell,
//! which could otherwise send the organizations' roles to another provider.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cloud_interface::{CloudError, RemoteProvider, SharedCloud, in_scope};
use fleet_model::CallScope;
use fleet_model::fleet::FleetRole;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::LifecycleState;

/// A provider's address, and the name that its certificate must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProviderEndpoint {
    address: SocketAddr,
    server_name: String,
}

/// A provider and one of its accounts.
#[derive(Debug, Clone)]
pub struct ProviderAccount {
    pub provider: String,
    pub scope: CallScope,
}

/// Tells this manager about a provider that does not enroll. It takes precedence over an enrolled one of that name.
pub fn add_provider(state: &LifecycleState, name: &str, address: SocketAddr) {
    let endpoint = ProviderEndpoint { address, server_name: cloud_interface::TLS_NAME.to_owned() };
    state.cloud.added_providers.send_modify(|added| drop(added.insert(name.to_owned(), endpoint)));
}

/// Returns all providers by name.
pub(super) fn endpoints(state: &LifecycleState) -> BTreeMap<String, ProviderEndpoint> {
    let mut endpoints = BTreeMap::new();
    if state.settings().is_drill {
        return endpoints;
    }

    for member in &state.settings().providers {
        let server_name = fleet_pki::server_name(FleetRole::Provider, member.id);
        endpoints.insert(member.name.to_string(), ProviderEndpoint { address: member.address, server_name });
    }
    endpoints.extend(state.cloud.added_providers.borrow().clone());
    endpoints
}

pub fn provider_names(state: &LifecycleState) -> BTreeSet<String> {
    endpoints(state).into_keys().collect()
}

/// Returns a client for the provider `name`. All clients of a provider share one connection.
pub(super) fn connect(state: &LifecycleState, name: &str) -> Result<RemoteProvider, CloudError> {
    let unknown = || CloudError::Unavailable(format!("the fleet has no cloud provider named {name}"));
    let endpoint = endpoints(state).remove(name).ok_or_else(unknown)?;
    let mut clients = state.cloud.clients.lock();
    if let Some((_, client)) = clients.get(name).filter(|(connected, _)| *connected == endpoint) {
        return Ok(client.clone());
    }

    let client =
        RemoteProvider::new(endpoint.address, &endpoint.server_name, &state.identity, state.core.clone())
            .map_err(|error| CloudError::Unavailable(error.to_string()))?;
    clients.insert(name.to_owned(), (endpoint, client.clone()));
    Ok(client)
}

/// Calls cloud providers on behalf of one request, until its deadline.
pub struct ProviderCalls<'a> {
    pub state: &'a LifecycleState,
    deadline: Instant,
}

impl<'a> ProviderCalls<'a> {
    pub fn new(state: &'a LifecycleState, timeout: Duration) -> ProviderCalls<'a> {
        ProviderCalls { state, deadline: Instant::now() + timeout }
    }

    /// Returns the provider as it acts in `account`. Pass its calls to [`ProviderCalls::run`].
    pub fn provider(&self, account: &ProviderAccount) -> Result<SharedCloud, CloudError> {
        let client: SharedCloud = Arc::new(connect(self.state, &account.provider)?);
        Ok(in_scope(&client, &account.scope))
    }

    /// Waits for a call until the deadline.
    pub async fn run<T>(&self, call: BoxFuture<'_, Result<T, CloudError>>) -> Result<T, CloudError> {
        let timed_out = |_| CloudError::Unavailable("it did not respond in time".to_owned());
        tokio::time::timeout_at(self.deadline, call).await.map_err(timed_out)?
    }

    /// Lists the resources in `account` that carry the fleet's ID. A provider without an inventory has none.
    pub async fn inventory(
        &self,
        account: &ProviderAccount,
    ) -> Result<Vec<cloud_interface::InventoryItem>, CloudError> {
        let provider = self.provider(account)?;
        match self.run(provider.list_inventory()).await {
            Err(CloudError::Unsupported(_)) => Ok(Vec::new()),
            listed => listed,
        }
    }
}
