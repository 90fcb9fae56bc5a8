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
//! | `links` | rights to links, sharing, sessions | `identity` |
//! | `edges` | the link table, and its confirmation by edges | `links` |
//! | `recovery` | disaster recovery, copies of the database | `lifecycle` |
//! | `operations` | members, replica placement | `recovery` |
//! | `prober` | probes through the gateways, outages | `lifecycle` |
//! | `downloads` | the CLI's installer, the Terraform registry | |
//! | `http` | the REST API | all of them but `prober` |
//!
//! Not here: a cluster's keys and objects (the manager sees only certificates), and serving a cluster's
//! clients.

mod expiry;
mod handle;
mod init;
mod start;
#[cfg(test)]
mod tests;

pub use handle::Manager;
pub use init::{create_first_operator, init_fleet};
pub use manager_core::authority::{FleetInit, is_initialized};
pub use manager_core::config::{ClientsConfig, HttpsConfig, ManagerConfig};
pub use manager_core::error::ManagerError;
pub use manager_core::mail::{MailConfig, MailDestination};
pub use manager_core::pods::{PodGrant, PodTokenError, PodVerifier};
pub use manager_db::{DatabaseUrl, DbError};
pub use manager_lifecycle::backup_store::bucket::has_readable_dump;
pub use manager_recovery::backup_move::{WRITERS_STOP_WITHIN, move_backups};
pub use manager_recovery::disaster_recovery::restore::{
    RecoverOptions, RecoveredFleet, recover_fleet, recover_into_new_store, rehearse_recovery, start_drill,
};
pub use manager_recovery::migrate::migrate_fleet;
pub use manager_recovery::ownership::OBJECTION_WAIT;
pub use manager_recovery::ownership::takeover::take_over;
pub use tenant_outbound::EgressConfig;
