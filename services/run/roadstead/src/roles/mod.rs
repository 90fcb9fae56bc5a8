//! Sets up and runs the processes of a fleet: managers, cells, gateways and cloud providers.
//!
//! [`init`] and [`join`] run once on a machine, and may [`install`] a systemd service. [`manager`] and
//! [`member`] are the services themselves, and [`process`] is what they have in common.
//!
//! Not here: the configuration files (`config`), and nodes (`service`).

pub mod init;
mod install;
pub mod join;
pub mod manager;
pub mod member;
pub mod node_service;
mod process;
pub mod recover;

use anyhow::Result;
use fleet_model::fleet::FleetRole;

pub(crate) use self::install::give_store_to_directory_owner;
use crate::cli::{GatewayCommand, ProviderCommand};

pub async fn gateway(command: GatewayCommand) -> Result<()> {
    match command {
        GatewayCommand::Join(args) => join::run(FleetRole::Gateway, args).await,
        GatewayCommand::Run(args) => member::run_gateway(&args).await,
    }
}

pub async fn provider(command: ProviderCommand) -> Result<()> {
    match command {
        ProviderCommand::Join(args) => join::run(FleetRole::Provider, args).await,
        ProviderCommand::Run(args) => member::run_provider(&args).await,
    }
}
