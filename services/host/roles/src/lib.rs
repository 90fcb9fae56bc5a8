//! Runs the processes of a fleet: managers, cells, gateways, edges and cloud providers.
//!
//! Start with [`confine()`] and [`run`]. [`manager`], [`member`] and [`cloud_local`] are the services, and [`process`]
//! is what they have in common.
//!
//! Not here: the configuration files (`host-config`), the first set-up of a machine (`host-setup`), and nodes
//! (`host-node`).

// The print macros panic on a closed pipe. Use `client_cli::output` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod cloud_local;
mod confine;
pub mod manager;
pub mod member;
pub mod process;

use std::path::PathBuf;

use anyhow::Result;
use fleet_model::fleet::FleetRole;
use futures::future::LocalBoxFuture;

pub use base_confine::Confinement;
pub use confine::confine;

/// The options of `roadstead ROLE run`.
#[derive(Debug)]
pub struct RunOptions {
    /// The configuration file. `None` selects the role's default.
    pub config: Option<PathBuf>,
    /// True for a child of `roadstead up`, which exits with its parent and reports readiness to it.
    pub supervised: bool,
    /// The version of the binary, for the log.
    pub version: &'static str,
    /// The result of [`confine()`].
    pub confinement: Confinement,
}

impl RunOptions {
    fn config_path(&self, role: FleetRole) -> PathBuf {
        self.config.clone().unwrap_or_else(|| host_config::default_path(role))
    }
}

/// Runs `role` until a stop signal arrives.
///
/// # Errors
/// Fails if the role cannot start, if the fleet no longer accepts it, or if a cell's disk fails.
pub fn run(role: FleetRole, options: RunOptions) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        match role {
            FleetRole::Manager => manager::run(&options).await,
            FleetRole::Cell => member::run_cell(&options).await,
            FleetRole::Gateway => member::run_gateway(&options).await,
            FleetRole::Edge => member::run_edge(&options).await,
            FleetRole::Provider => member::run_provider(&options).await,
        }
    })
}
