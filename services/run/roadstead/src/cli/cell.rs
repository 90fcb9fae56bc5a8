//! `roadstead cell …`: what the provider's operators do to cells.

use std::path::PathBuf;

use base_ids::{Slug, TenantId};
use clap::{Args, Subcommand};
use fleet_cell::ProviderConfig;

use super::{Connection, Shown, Wait};

/// Without a verb it runs one, as `up` has it do.
#[derive(Debug, Args)]
#[command(arg_required_else_help = true)]
pub struct Cell {
    #[arg(long, hide = true)]
    pub config: Option<PathBuf>,
    /// A cloud provider beside those of the configuration; may be repeated
    #[arg(long = "cloud", value_name = "NAME=IP:PORT", hide = true)]
    pub clouds: Vec<ProviderConfig>,
    #[command(flatten)]
    pub connection: Connection,
    #[command(subcommand)]
    pub verb: Option<CellVerb>,
}

#[derive(Debug, Subcommand)]
pub enum CellVerb {
    /// List the fleet's cells
    List {
        #[command(flatten)]
        shown: Shown,
    },
    /// Move leaders and replicas off a cell, and give it no new ones
    ///
    /// A replica that no other cell can take stays, as a follower, and moves once one can.
    Drain {
        cell: Slug,
        /// Wait only until it leads no cluster that has other replicas
        #[arg(long)]
        leaders: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take a cell back that was drained or replaced
    Resume { cell: Slug },
    /// Give a dead cell up: its replicas are made anew on other cells, from their peers
    Replace {
        cell: Slug,
        #[command(flatten)]
        wait: Wait,
    },
    /// Read a stopped cell's store and change nothing: its replicas, a cluster's keys, one value
    Inspect(super::Inspect),
    /// Let clusters that have lost most replicas for good go on from the one on a stopped cell
    Recover {
        /// The cell's config.json
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// May be repeated
        #[arg(long = "cluster", value_name = "ID", required = true)]
        clusters: Vec<TenantId>,
        /// Writes that this replica lacks are lost, and all other replicas are deleted if they return
        #[arg(long, required = true)]
        force_new_group: bool,
    },
}
