//! The manager's REST API: its listener and certificate, middleware, handlers and OpenAPI document.
//!
//! Start reading at [`rest::routes`], the table of all routes. A handler extracts only the state that it needs, for
//! example `State<Arc<BillingState>>`. Only the router holds all of them ([`ApiState`]).
//!
//! Not here: the use cases that handlers call. See `manager-server` for the list of parts.

pub mod https;
mod kubeconfig_keys;
pub mod limits;
pub mod metrics;
mod proxy;
pub mod request_id;
pub mod rest;
pub mod unread_responses;

use std::ops::Deref;
use std::sync::Arc;

use axum::extract::FromRef;
use base_opaque::{Opaque, deref_to_fields};
use manager_billing::BillingState;
use manager_core::CoreState;
use manager_downloads::ClientStore;
use manager_edges::EdgesState;
use manager_identity::IdentityState;
use manager_lifecycle::LifecycleState;
use manager_operations::OperationsState;

/// The in-memory state of the listener and of the proxy to clusters. It dereferences to the [`LifecycleState`].
pub struct HttpState(Opaque<HttpFields>);

deref_to_fields!(HttpState => HttpFields);

/// The fields of [`HttpState`].
pub struct HttpFields {
    pub lifecycle: Arc<LifecycleState>,
    pub https: https::HttpsCertificate,
    pub limits: limits::ClientLimits,
    /// `None` if the operator has configured no directory of clients.
    clients: Option<ClientStore>,
    metrics: metrics::RequestMetrics,
    kubeconfig_keys: kubeconfig_keys::KubeconfigKeys,
    cluster_connections: proxy::ClusterConnections,
    tokens: proxy::TokenCache,
}

impl HttpState {
    pub fn new(lifecycle: Arc<LifecycleState>) -> Arc<HttpState> {
        let clients = lifecycle.config.clients.clone();
        let clients =
            clients.map(|config| ClientStore::start(config.directory, config.public_key, &lifecycle.tasks));
        Arc::new(HttpState(Opaque::new(HttpFields {
            lifecycle,
            clients,
            https: https::HttpsCertificate::default(),
            limits: limits::ClientLimits::default(),
            metrics: metrics::RequestMetrics::default(),
            kubeconfig_keys: kubeconfig_keys::KubeconfigKeys::new(),
            cluster_connections: proxy::ClusterConnections::default(),
            tokens: proxy::TokenCache::default(),
        })))
    }
}

impl Deref for HttpFields {
    type Target = LifecycleState;
    fn deref(&self) -> &LifecycleState {
        &self.lifecycle
    }
}

/// The router's state, from which each handler extracts its part.
#[derive(Clone)]
pub struct ApiState {
    pub identity: Arc<IdentityState>,
    pub billing: Arc<BillingState>,
    pub edges: Arc<EdgesState>,
    pub operations: Arc<OperationsState>,
    pub http: Arc<HttpState>,
}

impl FromRef<ApiState> for Arc<CoreState> {
    fn from_ref(state: &ApiState) -> Arc<CoreState> {
        state.http.core.clone()
    }
}

impl FromRef<ApiState> for Arc<IdentityState> {
    fn from_ref(state: &ApiState) -> Arc<IdentityState> {
        state.identity.clone()
    }
}

impl FromRef<ApiState> for Arc<LifecycleState> {
    fn from_ref(state: &ApiState) -> Arc<LifecycleState> {
        state.http.lifecycle.clone()
    }
}

impl FromRef<ApiState> for Arc<BillingState> {
    fn from_ref(state: &ApiState) -> Arc<BillingState> {
        state.billing.clone()
    }
}

impl FromRef<ApiState> for Arc<EdgesState> {
    fn from_ref(state: &ApiState) -> Arc<EdgesState> {
        state.edges.clone()
    }
}

impl FromRef<ApiState> for Arc<OperationsState> {
    fn from_ref(state: &ApiState) -> Arc<OperationsState> {
        state.operations.clone()
    }
}

impl FromRef<ApiState> for Arc<HttpState> {
    fn from_ref(state: &ApiState) -> Arc<HttpState> {
        state.http.clone()
    }
}
