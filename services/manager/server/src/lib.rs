//! The manager: a REST API for organizations, clusters and API tokens, with its state in SQL.
//!
//! A request first changes database rows. The lifecycle then reconciles the cells with those rows. It reads only the
//! rows, so it also finishes any work that a crash interrupted.
//!
//! This crate wires the parts together and tests them as a whole. Start reading at [`Manager::start`]. Each part is a
//! crate `manager-NAME` with its own state:
//!
//! | part | subject | uses |
//! |---|---|---|
//! | `shares` | fair use of the CPU and of pools | |
//! | `db` | SQL statements | `shares` |
//! | `core` | configuration, fleet settings, leases, mail, errors | `db` |
//! | `identity` | authentication, accounts, single sign-on | `core` |
//! | `lifecycle` | clusters, node pools, calls to cells, routes | `core` |
//! | `billing` | plans, metering, statements | `lifecycle` |
//! | `recovery` | disaster recovery, copies of the database | `lifecycle` |
//! | `operations` | members, replica placement | `recovery` |
//! | `prober` | probes through the gateways, outages | `lifecycle` |
//! | `downloads` | the CLI's installer, the Terraform registry | |
//! | `http` | the REST API | all of them but `prober` |
//!
//! Not here: a cluster's keys and objects (the manager sees only certificates), and serving a cluster's
//! clients.

mod fleet_id;
mod fleet_id_check;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_admin::AdminServer;
use base_clock::{Clock, SharedClock, Timestamp};
use base_ids::{CellId, FleetMemberId, Slug, UserId};
use base_net::tasks::TaskGroup;
use fleet_model::enrollment::CreateEnrollmentToken;
use fleet_model::fleet::FleetRole;
use fleet_model::{ApiToken, CreateToken, CreatedToken, EmailAddress, Role, SecretString, User};
use fleet_pki::FleetKey;
use futures::future::BoxFuture;
use manager_billing::BillingState;
use manager_core::clock::TimeKeeper;
use manager_core::{CoreState, authority, leases, safeguards, secret};
use manager_db as db;
use manager_http::{ApiState, HttpState, rest};
use manager_identity::{IdentityState, auth};
use manager_lifecycle::{LifecycleState, cell_resync, feed_reader};
use manager_operations::{OperationsState, members, replicas, rpc, upgrade};
use manager_recovery::ownership::start::Confirmation;
use manager_recovery::{fleet_store, ownership};

pub use fleet_id::{DatabaseOwner, claim_database, database_owner};
pub use fleet_id_check::{FleetDirectory, verify_and_claim_database};
pub use fleet_model::enrollment::EnrollmentToken;
pub use manager_core::authority::{FleetInit, is_initialized};
pub use manager_core::config::{ClientsConfig, HttpsConfig, ManagerConfig};
pub use manager_core::error::ManagerError;
pub use manager_core::mail::{MailConfig, MailDestination};
pub use manager_core::pods::{PodGrant, PodTokenError, PodVerifier};
pub use manager_db::{DatabaseUrl, DbError, ParseDatabaseUrlError};
pub use manager_http::https::HttpsError;
pub use manager_identity::auth::password::PasswordError;
pub use manager_lifecycle::backup_store::bucket::has_readable_dump;
pub use manager_lifecycle::cell_resync::UnservedCluster;
pub use manager_recovery::RecoveryError;
pub use manager_recovery::backup_move::{WRITERS_STOP_WITHIN, move_backups};
pub use manager_recovery::disaster_recovery::restore::{
    RecoverOptions, RecoveredFleet, recover_fleet, recover_into_new_store, rehearse_recovery, start_drill,
};
pub use manager_recovery::migrate::migrate_fleet;
pub use manager_recovery::ownership::OBJECTION_WAIT;
pub use manager_recovery::ownership::takeover::take_over;
pub use tenant_outbound::EgressConfig;

/// A handle to a running manager. Clones refer to the same manager.
///
/// Its methods bypass authentication. They are for the process that starts the manager, which enrolls its own
/// members and creates the first credentials.
#[derive(Clone)]
pub struct Manager {
    state: Arc<OperationsState>,
    api: ApiState,
    /// The bound address of the REST API.
    pub rest_address: SocketAddr,
    /// The bound address of the gRPC service that members call.
    pub rpc_address: SocketAddr,
}

impl Manager {
    /// Opens the database, binds both listeners and spawns the background loops on `tasks`. The database
    /// closes when `tasks` is stopped. It waits for as long as the database may be a copy.
    ///
    /// # Errors
    /// Fails if the database cannot be opened or was not initialized with this fleet key ([`init_fleet`]), if
    /// this binary does not support the fleet's data format, if a certificate is invalid, or if an address
    /// cannot be bound.
    pub fn start(
        config: ManagerConfig,
        clock: SharedClock,
        tasks: &TaskGroup,
    ) -> BoxFuture<'static, Result<Manager, ManagerError>> {
        Box::pin(start_manager(config, clock, tasks.clone()))
    }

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

async fn start_manager(
    mut config: ManagerConfig,
    clock: SharedClock,
    tasks: TaskGroup,
) -> Result<Manager, ManagerError> {
    let db = db::ManagerDb::open(&config.database).await?;
    ownership::start::confine_drill(&db, &mut config).await?;
    let time = TimeKeeper::open(clock.clone(), &db, config.compare_clocks).await?;
    let configured = config.clone();
    let (backup_store, freshness) = fleet_store::open(&db, &mut config, time.clock.now()).await?;
    manager_recovery::migrate::at_start(&db, &config).await?;
    let core = CoreState::open(config, db, time, tasks.clone()).await?;
    upgrade::record_version(&core.db).await?;

    let lifecycle = LifecycleState::open(core.clone(), backup_store, freshness).await?;
    let Confirmation::Confirmed(claim) = ownership::start::confirm(&lifecycle).await? else {
        core.db.close().await;
        return Manager::start(configured, clock, &tasks).await;
    };

    manager_recovery::disaster_recovery::backups::check_store_at_start(&lifecycle).await;

    let operations = OperationsState::new(lifecycle.clone());
    let api = ApiState {
        identity: IdentityState::new(core.clone())?,
        billing: BillingState::new(lifecycle.clone()),
        operations: operations.clone(),
        http: HttpState::new(lifecycle.clone()),
    };

    // Gateways must not receive the routes of a restored database before it has the newer clusters.
    cell_resync::adopt_from_all_cells(&lifecycle).await?;
    feed_reader::load(&lifecycle).await?;

    let listen_error = |cause| ManagerError::Listen { address: core.config.rpc_listen, cause };
    let rpc_listener = base_net::listener::bind(core.config.rpc_listen).map_err(listen_error)?;
    let rpc_address = rpc_listener.local_addr().map_err(listen_error)?;
    members::this_manager::start(&operations, rpc_address).await?;
    rpc::serve(&operations, rpc_listener);
    manager_shares::start_watchdog(&tasks).map_err(ManagerError::Watchdog)?;
    let rest_address = rest::serve(api.clone()).await?;
    core.mail.set_bound_address(rest_address);

    manager_lifecycle::spawn_loops(&lifecycle);
    manager_billing::spawn_loops(&api.billing);
    manager_recovery::spawn_loops(&lifecycle);
    manager_operations::spawn_loops(&operations);
    tasks.spawn(ownership::watch::run(operations.ownership.clone(), claim));
    if !core.settings().is_drill {
        manager_events::spawn_loops(&lifecycle);
    }
    manager_prober::spawn_loops(&lifecycle);
    tasks.spawn(manager_core::refusals::run(core.clone()));
    leases::spawn_exclusive(&core, "expiry", &core, delete_expired_rows);

    let stop = tasks.stopping();
    tasks.spawn_graceful(async move {
        stop.cancelled().await;
        // The stop must not wait for a database that is down.
        let _ =
            tokio::time::timeout(Duration::from_secs(1), manager_core::refusals::flush(&core, None)).await;
        leases::release(&core).await;
        core.db.close().await;
    });
    Ok(Manager { state: operations, api, rest_address, rpc_address })
}

/// Creates the schema, the fleet ID and the fleet CA, unless they exist. A manager starts only on an initialized
/// database.
///
/// # Errors
/// Fails if the database cannot be opened or written, or if its CA was wrapped by another fleet key.
pub fn init_fleet<'a>(
    database: &'a DatabaseUrl,
    key: &'a FleetKey,
) -> BoxFuture<'a, Result<FleetInit, ManagerError>> {
    authority::init_fleet(database, key, None)
}

/// Creates the operator account `email` if it is missing, and returns a new API token with the operator role.
/// It needs no running manager. The password of an existing account stays as it is.
///
/// # Errors
/// Fails if the database cannot be written, if the password has an invalid length, or if the account exists and
/// is not an operator.
pub fn create_first_operator<'a>(
    database: &'a DatabaseUrl,
    email: &'a EmailAddress,
    password: &'a SecretString,
) -> BoxFuture<'a, Result<String, ManagerError>> {
    Box::pin(async move {
        let db = db::ManagerDb::open(database).await?;
        let create = async {
            let now = Timestamp::now();
            match db.user_by_email(email).await? {
                Some(existing) => {
                    if !db.is_operator(existing.user.id).await? {
                        return Err(ManagerError::NotOperator(email.clone()));
                    }
                }
                None => {
                    auth::password::check(password)?;
                    let hash = auth::password::PasswordService::new()?
                        .hash(auth::password::LOCAL_CLIENT, password)
                        .await?;
                    let user =
                        User { id: UserId::generate(), email: email.clone(), name: "Operator".to_owned() };
                    db.insert_user(&user, &hash, true, now).await?;
                }
            }

            let secret = secret::generate(secret::TOKEN_PREFIX);
            let token = db::NewToken {
                id: &secret.id,
                description: "created by `roadstead fleet init`",
                role: Role::Operator,
                organization: None,
                cluster: None,
                created_by: None,
                created_by_token: None,
                secret_hash: &secret.hash,
                created_at: now,
                expires_at: None,
            };
            db.put_token(&token).await?;
            Ok(secret.plaintext)
        };

        let token = create.await;
        db.close().await;
        token
    })
}

/// Interval between deletions of expired sessions, invitations and stored responses. Correctness does not
/// depend on it.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Time for which finished operations can be looked up. Receipts are never deleted.
const OPERATION_RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

async fn delete_expired_rows(state: Arc<CoreState>) {
    loop {
        let Some((now, permit)) = safeguards::pruning_time(&state) else {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            continue;
        };

        let operations_before = now.saturating_sub(OPERATION_RETENTION).unwrap_or(now);
        if let Err(error) = state.db.delete_old_operations(operations_before, &permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete old operations");
        }
        if let Err(error) = state.db.delete_old_audit_events(now, &permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete old audit events");
        }
        if let Err(error) = state.db.delete_orphaned_manager_reports(&permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete the reports of former managers");
        }
        let responses_before = now.saturating_sub(rest::idempotency::KEY_RETENTION).unwrap_or(now);
        if let Err(error) = state.db.delete_expired(now, responses_before, &permit).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to delete expired rows");
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}
