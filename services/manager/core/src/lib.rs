//! The state and the services that all parts of the manager share: configuration, database, fleet settings, fleet CA,
//! change notifications, the lease and the runner for background work, mail, and the errors of the REST API.
//!
//! Start reading at [`CoreState`]. The state of each other part dereferences to it.
//!
//! Not here: anything about one subject. See `manager-server` for the list of parts.

pub mod authority;
pub mod branding;
pub mod changefeed;
pub mod changes;
pub mod clock;
pub mod config;
pub mod documents;
pub mod egress;
pub mod encrypted_secret;
pub mod error;
pub mod fleet_key;
pub mod leases;
pub mod mail;
pub mod parties;
pub mod pods;
pub mod problem;
pub mod provider_rules;
pub mod rate_limit;
pub mod reencrypt;
pub mod refusals;
pub mod runner;
pub mod safeguards;
pub mod secret;
pub mod settings;
pub mod time;
pub mod validation;

use std::sync::{Arc, OnceLock};

use base_brake::BrakeSource;
use base_clock::{SharedClock, Timestamp};
use base_ids::Slug;
use base_mtls::TlsIdentity;
use base_net::tasks::TaskGroup;
use base_opaque::{Opaque, deref_to_fields};
use fleet_model::branding::Branding;
use fleet_model::fleet::FleetSettings;
use fleet_model::version::BuildVersion;
use futures::future::BoxFuture;
use manager_db::ManagerDb;
use tokio::sync::Notify;

use crate::config::ManagerConfig;
use crate::error::ManagerError;

/// The state that all parts of a manager share.
pub struct CoreState(Opaque<CoreFields>);

deref_to_fields!(CoreState => CoreFields);

/// The fields of [`CoreState`].
pub struct CoreFields {
    pub config: ManagerConfig,
    pub db: ManagerDb,
    /// Shows the fleet's time, which `time` sets.
    pub clock: SharedClock,
    pub time: clock::TimeKeeper,
    pub tasks: TaskGroup,
    pub authority: authority::FleetAuthority,
    /// This manager's identity in mutual TLS.
    pub identity: TlsIdentity,
    pub fleet_settings: settings::SettingsCache,
    pub egress: egress::EgressClients,
    pub mail: mail::Mailer,
    pub parties: parties::PartyCache,
    pub refusals: refusals::RefusalQueue,
    pub feed: changefeed::ChangeFeed,
    /// Wakes event streams.
    pub changes: changes::ChangeNotifier,
    /// Makes the work queue look for changed rows now.
    pub wake_driver: Notify,
    pub lease: leases::BackgroundLease,
    /// An organization that belongs to the operator, who needs no grant for its clusters.
    pub own_organization: OnceLock<Slug>,
}

impl BrakeSource for CoreState {
    fn is_brake_applied(&self) -> bool {
        self.settings().is_brake_applied()
    }
}

impl CoreState {
    /// Reads the fleet's CA and settings from `db`. It starts no task.
    ///
    /// # Errors
    /// Fails if the database was not initialized with this fleet key, if this binary does not support the fleet's
    /// data format, or if the settings for mail or egress are invalid.
    pub fn open(
        config: ManagerConfig,
        db: ManagerDb,
        time: clock::TimeKeeper,
        tasks: TaskGroup,
    ) -> BoxFuture<'static, Result<Arc<CoreState>, ManagerError>> {
        Box::pin(async move {
            let authority = authority::FleetAuthority::open(&db, &config).await?;
            fleet_key::follow(&db, &config.fleet_key).await?;
            let fleet_settings = settings::SettingsCache::open(&db, &config.fleet_key).await?;
            let format = fleet_settings.settings().format;
            BuildVersion::current().check_format(format).map_err(ManagerError::UnsupportedFormat)?;

            let identity = authority.identity.clone();
            identity.set_removed_members(fleet_settings.settings().removed_members.clone());

            Ok(Arc::new(CoreState(Opaque::new(CoreFields {
                db,
                clock: time.clock.clone(),
                time,
                authority,
                identity,
                mail: mail::Mailer::new(&config, fleet_settings.branding.clone())?,
                fleet_settings,
                egress: egress::EgressClients::new(&config, &tasks)?,
                refusals: refusals::RefusalQueue::default(),
                parties: parties::PartyCache::default(),
                feed: changefeed::ChangeFeed::default(),
                changes: changes::ChangeNotifier::default(),
                wake_driver: Notify::new(),
                lease: leases::BackgroundLease::default(),
                own_organization: OnceLock::new(),
                tasks,
                config,
            }))))
        })
    }

    /// Returns the fleet's settings from memory, so it also works while the database is down.
    pub fn settings(&self) -> Arc<FleetSettings> {
        self.fleet_settings.settings()
    }

    /// Returns the operator's name and links from memory.
    pub fn branding(&self) -> Arc<Branding> {
        self.fleet_settings.branding.read().clone()
    }

    /// Returns the current time truncated to milliseconds, the database's precision, so that an immediate
    /// response and a later read show the same time.
    pub fn now(&self) -> Timestamp {
        let now = self.clock.now();
        Timestamp::from_millisecond(now.as_millisecond()).unwrap_or(now)
    }
}
