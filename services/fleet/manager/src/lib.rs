//! The manager: a REST API for organizations, clusters and API tokens, with its state in SQL.
//!
//! A request first changes database rows. `lifecycle` then reconciles the cells with those rows. It reads
//! only the rows, so it also finishes any work that a crash interrupted. Start reading at [`Manager::start`].
//! The routes are in `http/routes.rs` and the SQL statements in `db`.
//!
//! Imports go one way: `http`, then the use cases (`lifecycle`, `replication` and the other modules), then
//! `db`. `tests/layers.rs` checks this.
//!
//! Not here: a cluster's keys and objects (the manager sees only certificates), and serving a cluster's
//! clients.

mod activity;
mod auth;
mod cell_calls;
mod cell_resync;
mod cells;
mod db;
mod fleet_id;
mod fleet_id_check;
mod http;
mod lifecycle;
mod observe;
mod problem;
mod proxy;
mod replication;
mod routing;
#[cfg(test)]
mod tests;
mod validation;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_clock::{SharedClock, Timestamp};
use base_ids::{CellId, Slug, UserId};
use base_net::pki::CertificateAndKey;
use base_net::tasks::TaskGroup;
use base_net::tls::TlsError;
use fleet_model::{ApiToken, CreateToken, CreatedToken, EmailAddress, SecretString, User};
use tokio::sync::Semaphore;

pub use auth::password::PasswordError;
pub use cell_resync::UnservedCluster;
pub use db::{DatabaseUrl, DbError, ParseDatabaseUrlError};
pub use fleet_id::{DatabaseOwner, claim_database, database_owner};
pub use fleet_id_check::{FleetDirectory, verify_and_claim_database};

/// Configuration of a manager: its listen addresses, database and certificates.
#[derive(Debug, Clone)]
pub struct ManagerConfig {
    /// Listen address of the REST API (HTTPS).
    pub listen: SocketAddr,
    /// Listen address of the gRPC service for gateways.
    pub rpc_listen: SocketAddr,
    pub database: DatabaseUrl,
    /// Certificate and key of the REST listener.
    pub https: CertificateAndKey,
    /// The fleet's CA, for mutual TLS with cells and gateways. `fleet` is this manager's identity under it.
    pub fleet_ca_pem: String,
    pub fleet: CertificateAndKey,
    /// Gateway addresses. The first one is written into kubeconfigs.
    pub gateway_addresses: Vec<SocketAddr>,
}

/// An error from starting a manager or from calling it in-process.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    #[error("cannot listen on {address}: {cause}; is another manager running?")]
    Listen { address: SocketAddr, cause: std::io::Error },
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error("another cell named {0} is already registered; give this one a different name")]
    CellName(Slug),
    #[error("failed to configure TLS")]
    Tls(#[from] TlsError),
    #[error("failed to process a certificate")]
    Pki(#[from] base_net::pki::PkiError),
    #[error("failed to process the password")]
    Password(#[from] PasswordError),
    #[error("failed to load the receipt signing key")]
    Receipts(#[from] lifecycle::receipts::ReceiptError),
    #[error("failed to configure TLS for the gRPC server")]
    Rpc(#[from] tonic::transport::Error),
}

/// A handle to a running manager. Clones refer to the same manager.
///
/// Its methods bypass authentication. They are for the process that starts the manager, which registers cells
/// and creates the first credentials.
#[derive(Clone)]
pub struct Manager {
    state: Arc<ManagerState>,
    /// The bound address of the REST API.
    pub rest_address: SocketAddr,
    /// The bound address of the gRPC service from which gateways get the routing table.
    pub rpc_address: SocketAddr,
}

/// State shared by all handlers and background tasks of a manager.
pub(crate) struct ManagerState {
    pub(crate) config: ManagerConfig,
    pub(crate) db: db::ManagerDb,
    pub(crate) cells: cells::CellClients,
    pub(crate) routes: routing::RoutePublisher,
    pub(crate) observed: observe::ObservedFleet,
    pub(crate) activity: activity::ActivityTracker,
    pub(crate) clock: SharedClock,
    pub(crate) metrics: http::HttpMetrics,
    pub(crate) passwords: auth::password::PasswordService,
    pub(crate) throttle: auth::throttle::SignInRateLimiter,
    /// Wakes the lifecycle driver.
    pub(crate) wake_driver: tokio::sync::Notify,
    /// Wakes event streams.
    pub(crate) changes: lifecycle::changes::ChangeNotifier,
    /// Allows one driver run per cluster at a time in this manager. A concurrent run in another manager is
    /// redundant but harmless.
    pub(crate) cluster_locks: lifecycle::keyed_semaphore::KeyedSemaphore<base_ids::ClusterId>,
    pub(crate) deletions: lifecycle::keyed_semaphore::KeyedSemaphore<base_ids::OrgId>,
    pub(crate) replication: replication::ReplicationState,
    pub(crate) providers: lifecycle::reports::ProviderCatalog,
    pub(crate) receipts: lifecycle::receipts::ReceiptSigner,
    pub(crate) cluster_connections: proxy::ClusterConnections,
    pub(crate) tokens: proxy::TokenCache,
    /// Limits on concurrent event streams and proxied requests. Requests beyond a limit are rejected.
    pub(crate) event_stream_permits: Arc<Semaphore>,
    pub(crate) proxy_permits: Arc<Semaphore>,
    pub(crate) tasks: TaskGroup,
}

impl ManagerState {
    /// Returns the current time truncated to milliseconds, the database's precision, so that an immediate
    /// response and a later read show the same time.
    pub(crate) fn now(&self) -> Timestamp {
        let now = self.clock.now();
        Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now)
    }
}

/// Limits on concurrent streams. Each open console page holds one event stream and a few watches.
const MAX_EVENT_STREAMS: usize = 1024;
const MAX_PROXIED_REQUESTS: usize = 4096;

impl Manager {
    /// Opens the database, binds both listeners and spawns the background loops on `tasks`. The database
    /// closes when `tasks` is stopped.
    ///
    /// # Errors
    /// Fails if the database cannot be opened, a certificate or key is invalid, or an address cannot be
    /// bound.
    pub async fn start(
        config: ManagerConfig,
        clock: SharedClock,
        tasks: &TaskGroup,
    ) -> Result<Manager, ManagerError> {
        let db = db::ManagerDb::open(&config.database).await?;
        let receipts = lifecycle::receipts::ReceiptSigner::open(&db).await?;
        let cells = cells::CellClients::new(&config.fleet_ca_pem, &config.fleet);
        let state = Arc::new(ManagerState {
            db,
            cells,
            routes: routing::RoutePublisher::default(),
            observed: observe::ObservedFleet::default(),
            activity: activity::ActivityTracker::default(),
            clock,
            metrics: http::HttpMetrics::default(),
            passwords: auth::password::PasswordService::new()?,
            throttle: auth::throttle::SignInRateLimiter::default(),
            wake_driver: tokio::sync::Notify::new(),
            changes: lifecycle::changes::ChangeNotifier::default(),
            cluster_locks: lifecycle::keyed_semaphore::KeyedSemaphore::new(1),
            deletions: lifecycle::keyed_semaphore::KeyedSemaphore::new(
                lifecycle::driver::MAX_CONCURRENT_DELETIONS,
            ),
            replication: replication::ReplicationState::default(),
            providers: lifecycle::reports::ProviderCatalog::default(),
            receipts,
            cluster_connections: proxy::ClusterConnections::default(),
            tokens: proxy::TokenCache::default(),
            event_stream_permits: Arc::new(Semaphore::new(MAX_EVENT_STREAMS)),
            proxy_permits: Arc::new(Semaphore::new(MAX_PROXIED_REQUESTS)),
            tasks: tasks.clone(),
            config,
        });
        routing::publish(&state).await?;
        let rpc_address = routing::serve(state.clone(), tasks).await?;
        let rest_address = http::serve(state.clone(), tasks).await?;
        tasks.spawn(lifecycle::driver::run(state.clone()));
        tasks.spawn(lifecycle::reports::run(state.clone()));
        tasks.spawn(replication::run(state.clone()));
        tasks.spawn(replication::maintenance::run(state.clone()));
        tasks.spawn(observe::run(state.clone()));
        tasks.spawn(delete_expired_rows(state.clone()));
        let (closing_state, stop) = (state.clone(), tasks.stopping());
        tasks.spawn_graceful(async move {
            stop.cancelled().await;
            closing_state.db.close().await;
        });
        Ok(Manager { state, rest_address, rpc_address })
    }

    /// Registers a cell or updates its addresses. Returns the clusters that are assigned to it but that it
    /// cannot serve.
    ///
    /// # Errors
    /// Returns [`ManagerError::CellName`] if another cell has the same name.
    pub async fn register_cell(
        &self,
        id: CellId,
        name: &Slug,
        rpc_address: SocketAddr,
        api_address: SocketAddr,
        capacity: u32,
    ) -> Result<Vec<UnservedCluster>, ManagerError> {
        self.state.db.upsert_cell(id, name, rpc_address, api_address, capacity).await.map_err(|error| {
            match error {
                DbError::Constraint => ManagerError::CellName(name.clone()),
                other => ManagerError::Db(other),
            }
        })?;
        self.state.cells.invalidate(id);
        replication::maintenance::record_recoveries(&self.state, &self.state.db.cells().await?, id).await?;
        routing::publish(&self.state).await?;
        let unserved = cell_resync::resync(&self.state, id, name).await?;
        self.state.wake_driver.notify_one();
        Ok(unserved)
    }

    /// Creates an API token without a caller, to bootstrap access to a new fleet.
    pub async fn create_token(&self, request: &CreateToken) -> Result<CreatedToken, ManagerError> {
        let scope = auth::NewTokenScope {
            id: auth::secret::random_hex::<8>(),
            organization: None,
            cluster: None,
            created_by: None,
            max_expires_at: None,
        };
        Ok(auth::create_token(&self.state, request, scope).await?)
    }

    /// Returns true if a user with this email address exists.
    pub async fn has_user(&self, email: &EmailAddress) -> Result<bool, ManagerError> {
        Ok(self.state.db.user_by_email(email).await?.is_some())
    }

    /// Creates a user with the operator role.
    ///
    /// # Errors
    /// Fails if the password has an invalid length or the email address is in use.
    pub async fn create_operator(
        &self,
        email: &EmailAddress,
        name: &str,
        password: &SecretString,
    ) -> Result<(), ManagerError> {
        auth::password::check(password)?;
        let hash = self.state.passwords.hash(password).await?;
        let user = User { id: UserId::generate(), email: email.clone(), name: name.to_owned() };
        Ok(self.state.db.insert_user(&user, &hash, true, self.state.now()).await?)
    }

    /// Returns true if `secret` is a valid API token or session secret.
    pub async fn accepts(&self, secret: &str) -> Result<bool, ManagerError> {
        Ok(auth::authenticate(&self.state, secret).await?.is_some())
    }

    /// Lists all API tokens, without their secrets.
    pub async fn tokens(&self) -> Result<Vec<ApiToken>, ManagerError> {
        Ok(self.state.db.tokens(db::TokenScope::default(), "", i64::MAX).await?)
    }
}

/// Interval between deletions of expired sessions, invitations and stored responses. Correctness does not
/// depend on it.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Time for which finished operations can be looked up. Receipts are never deleted.
const OPERATION_RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

async fn delete_expired_rows(state: Arc<ManagerState>) {
    loop {
        let now = state.now();
        let operations_before = now.saturating_sub(OPERATION_RETENTION).unwrap_or(now);
        if let Err(error) = state.db.delete_old_operations(operations_before).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete old operations");
        }
        let responses_before = now.saturating_sub(http::idempotency::KEY_RETENTION).unwrap_or(now);
        if let Err(error) = state.db.delete_expired(now, responses_before).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete expired rows");
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
