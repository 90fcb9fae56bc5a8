//! `roadstead cell …`: the operator's commands for cells.

use std::path::PathBuf;

use base_ids::{Slug, TenantId};
use clap::{Args, Subcommand};
use fleet_cell::ProviderConfig;

use super::{ConnectionArgs, OutputArgs, WaitArgs};

/// Without a subcommand, runs a cell. `roadstead up` starts cells this way.
#[derive(Debug, Args)]
#[command(arg_required_else_help = true)]
pub struct CellArgs {
    #[arg(long, hide = true)]
    pub config: Option<PathBuf>,
    /// Cloud provider in addition to those in the configuration. May be repeated
    #[arg(long = "cloud", value_name = "NAME=IP:PORT", hide = true)]
    pub clouds: Vec<ProviderConfig>,
    #[command(flatten)]
    pub connection: ConnectionArgs,
    #[command(subcommand)]
    pub verb: Option<CellCommand>,
}

#[derive(Debug, Subcommand)]
pub enum CellCommand {
    /// List the fleet's cells
    List {
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Move leaders and replicas off a cell, and stop placing new ones on it
    ///
    /// A replica that no other cell can take stays as a follower, and moves when a cell becomes available.
    Drain {
        cell: Slug,
        /// Wait only until the cell leads no multi-replica cluster
        #[arg(long)]
        leaders: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Return a drained or replaced cell to service
    Resume { cell: Slug },
    /// Mark a dead cell as lost, and rebuild its replicas on other cells from their peers
    Replace {
        cell: Slug,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the replicas, keys or a value in a stopped cell's store, without changing it
    Inspect(super::InspectArgs),
    /// Recover clusters that have permanently lost their quorum, from the replica on a stopped cell
    Recover {
        /// The cell's config.json
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// ID of a cluster to recover. May be repeated
        #[arg(long = "cluster", value_name = "ID", required = true)]
        clusters: Vec<TenantId>,
        /// Confirm that writes missing from this replica are lost, and that all other replicas are deleted if
        /// they return
        #[arg(long, required = true)]
        force_new_group: bool,
    },
}
