//! The operations that the process which has started a manager can call directly.

use std::net::SocketAddr;
use std::sync::Arc;

use base_admin::AdminServer;
use base_ids::{CellId, FleetMemberId, Slug, UserId};
use fleet_model::enrollment::{CreateEnrollmentToken, EnrollmentToken};
use fleet_model::fleet::FleetRole;
use fleet_model::gates::Gate;
use fleet_model::{ApiToken, CreateToken, CreatedToken, EmailAddress, SecretString, User};
use futures::future::BoxFuture;
use manager_core::error::ManagerError;
use manager_core::secret;
use manager_db as db;
use manager_http::ApiState;
use manager_identity::auth;
use manager_lifecycle::cell_resync::UnservedCluster;
use manager_operations::{OperationsState, members, replicas};

/// A handle to a running manager. Clones refer to the same manager.
///
/// Its methods bypass authentication. They are for the process that starts the manager, which enrolls its own
/// members and creates the first credentials.
#[derive(Clone)]
pub struct Manager {
    pub(crate) state: Arc<OperationsState>,
    pub(crate) api: ApiState,
    /// The bound address of the REST API.
    pub rest_address: SocketAddr,
    /// The bound address of the gRPC service that members call.
    pub rpc_address: SocketAddr,
}

impl Manager {
    /// Resolves once this manager has stopped its tasks, because its database has turned out to be a copy.
    pub fn refused(&self) -> BoxFuture<'_, ManagerError> {
        Box::pin(async move { ManagerError::CopyRefused(self.state.ownership.refused().await) })
    }

    /// Returns the trusted fleet CAs. There are two during a rotation.
    pub fn ca_bundle_pem(&self) -> String {
        self.state.authority.bundle_pem()
    }

    /// Returns the value of `--ca-hash` in a join command.
    pub fn ca_hash(&self) -> String {
        self.state.authority.current().ca_hash.clone()
    }

    /// Issues a certificate from the fleet CA, for a cloud provider that this process sets up itself.
    pub fn issue_certificate(
        &self,
        profile: &base_net::pki::CertificateProfile,
    ) -> Result<base_net::pki::CertificateAndKey, ManagerError> {
        Ok(self.state.authority.signing_ca().issue(profile)?)
    }

    /// Returns the members that were removed from the fleet.
    pub fn removed_members(&self) -> std::collections::BTreeSet<FleetMemberId> {
        self.state.settings().removed_members.clone()
    }

    /// Returns false while the feature waits for `roadstead fleet finalize`.
    pub fn allows(&self, gate: Gate) -> bool {
        self.state.settings().allows(gate)
    }

    /// Adds a cloud provider that this process sets up itself. This manager then calls it, and sends it the grants.
    pub fn add_provider(&self, name: &str, address: SocketAddr) {
        manager_lifecycle::cloud::add_provider(&self.state, name, address);
    }

    /// Creates a token for a member that this process starts itself. Unlike a token from the REST API, it lets
    /// its holder choose the member ID, so that a cell that has lost its key keeps its clusters.
    pub fn create_enrollment_token<'a>(
        &'a self,
        role: FleetRole,
        zone: &'a str,
        dedicated: bool,
    ) -> BoxFuture<'a, Result<EnrollmentToken, ManagerError>> {
        Box::pin(async move {
            let request = CreateEnrollmentToken {
                role,
                zone: zone.to_owned(),
                host: None,
                dedicated,
                expires_in_seconds: None,
                shard: None,
            };
            Ok(members::create_token(&self.state, secret::random_hex::<16>(), &request, true, None).await?)
        })
    }

    /// Registers a cell without enrollment, on a host of its own, for benchmarks. Returns the clusters that are
    /// assigned to it but that it cannot serve.
    ///
    /// # Errors
    /// Returns `ManagerError::CellName` if another cell has the same name.
    pub fn register_cell<'a>(
        &'a self,
        id: CellId,
        name: &'a Slug,
        rpc_address: SocketAddr,
        api_address: SocketAddr,
        capacity: u32,
    ) -> BoxFuture<'a, Result<Vec<UnservedCluster>, ManagerError>> {
        Box::pin(async move {
            let cell = db::CellRegistration {
                id,
                name: name.clone(),
                zone: String::new(),
                host: name.to_string(),
                rpc_address,
                api_address,
                capacity,
                dedicated: false,
                shard: Default::default(),
            };
            members::heartbeat::register_cell(&self.state, &cell, true).await
        })
    }

    /// Returns one host name for each replica that waits for a free dedicated cell, most urgent first. It is the
    /// host where the replica is now, if it has one. Replicas for which a free cell exists are not listed.
    ///
    /// The caller is expected to start those cells. While it keeps calling, this manager therefore accepts requests for
    /// more dedicated cells than the fleet has.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn hosts_needing_dedicated_cells(&self) -> BoxFuture<'_, Result<Vec<String>, ManagerError>> {
        Box::pin(async move {
            *self.state.replication.demand_polled_at.lock() = Some(self.state.clock.monotonic());
            Ok(replicas::isolation::waiting_hosts(&self.state).await?)
        })
    }

    /// Returns a counter that increases after any manager has changed a cluster.
    pub fn cluster_changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.state.feed.subscribe(manager_core::changefeed::Topic::Clusters)
    }

    /// Creates an API token without a caller, to bootstrap access to a new fleet.
    pub fn create_token<'a>(
        &'a self,
        request: &'a CreateToken,
    ) -> BoxFuture<'a, Result<CreatedToken, ManagerError>> {
        Box::pin(async move {
            let scope = auth::NewTokenScope {
                id: secret::random_hex::<8>(),
                organization: None,
                cluster: None,
                created_by: None,
                created_by_token: None,
                max_expires_at: None,
            };
            Ok(auth::create_token(&self.state, request, scope).await?)
        })
    }

    /// Names an organization that belongs to the operator, who then needs no grant for its clusters even if it has
    /// members. Only the first call has an effect.
    pub fn set_own_organization(&self, name: base_ids::Slug) {
        self.state.own_organization.get_or_init(|| name);
    }

    /// Adds the metrics of this manager and of the fleet to `admin`. The manager is ready only while its
    /// database responds.
    pub fn register_metrics(&self, admin: &AdminServer) {
        manager_http::metrics::register(&self.api, admin);
    }

    /// Includes the disk that `probe` watches in this manager's health. Only the first call has an effect.
    pub fn set_disk_probe(&self, probe: base_files::DiskProbe) {
        self.state.health.disk_probe.get_or_init(|| probe);
    }

    /// Returns true if the cluster exists, or is deleted and not yet purged.
    pub fn has_cluster(&self, id: base_ids::ClusterId) -> BoxFuture<'_, Result<bool, ManagerError>> {
        Box::pin(async move { Ok(self.state.db.cluster_row(id).await?.is_some()) })
    }

    /// Returns the forks that were made directly from `source`, and are not yet purged.
    pub fn forks_of(
        &self,
        source: base_ids::ClusterId,
    ) -> BoxFuture<'_, Result<Vec<manager_db::ForkRow>, ManagerError>> {
        Box::pin(async move { Ok(self.state.db.forks_of(source).await?) })
    }

    /// Returns true if a user with this email address exists.
    pub fn has_user<'a>(&'a self, email: &'a EmailAddress) -> BoxFuture<'a, Result<bool, ManagerError>> {
        Box::pin(async move { Ok(self.state.db.user_by_email(email).await?.is_some()) })
    }

    /// Creates a user with the operator role.
    ///
    /// # Errors
    /// Fails if the password has an invalid length or the email address is in use.
    pub fn create_operator<'a>(
        &'a self,
        email: &'a EmailAddress,
        name: &'a str,
        password: &'a SecretString,
    ) -> BoxFuture<'a, Result<(), ManagerError>> {
        Box::pin(async move {
            auth::password::check(password)?;
            let hash = self.api.identity.passwords.hash(auth::password::LOCAL_CLIENT, password).await?;
            let user = User { id: UserId::generate(), email: email.clone(), name: name.to_owned() };
            Ok(self.state.db.insert_user(&user, &hash, true, self.state.now()).await?)
        })
    }

    /// Returns true if `secret` is a valid API token or session secret.
    pub fn accepts<'a>(&'a self, secret: &'a str) -> BoxFuture<'a, Result<bool, ManagerError>> {
        Box::pin(async move { Ok(auth::authenticate(&self.state, secret).await?.is_some()) })
    }

    /// Lists all API tokens, without their secrets.
    pub fn tokens(&self) -> BoxFuture<'_, Result<Vec<ApiToken>, ManagerError>> {
        Box::pin(async move { Ok(self.state.db.tokens(db::TokenScope::default(), "", i64::MAX).await?) })
    }
}
