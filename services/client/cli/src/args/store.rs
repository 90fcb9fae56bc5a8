//! Command-line definitions for stored data: the storage subcommands of `roadstead cluster`, and
//! `roadstead cell inspect`.

use std::path::PathBuf;

use base_ids::ClusterId;
use clap::{Args, Subcommand};

use super::{ClusterOperand, OutputArgs, Reads, examples};

#[derive(Debug, Subcommand)]
pub enum StorageCommand {
    /// Show a cluster's limits, usage and busiest clients
    ///
    /// The clients' figures cover the last five to ten minutes. A hibernated cluster is not woken.
    #[command(after_help = examples(&["roadstead cluster usage prod"]))]
    Usage {
        #[command(flatten)]
        target: ClusterOperand<Reads>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show a cluster's storage usage, quota and alarms
    #[command(after_help = examples(&["roadstead cluster storage prod"]))]
    Storage {
        #[command(flatten)]
        target: ClusterOperand<Reads>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub struct InspectArgs {
    /// The cell's data directory, or a copy of it
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// The cell's configuration file. Default: cell.yaml in DIR, or else /etc/roadstead/cell.yaml
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// List this cluster's keys instead of the cell's replicas
    #[arg(long, value_name = "ID")]
    pub cluster: Option<ClusterId>,
    /// List only keys with this prefix, such as /registry/pods/default/
    #[arg(long, requires = "cluster")]
    pub prefix: Option<String>,
    /// Print the value of this key
    #[arg(long, requires = "cluster", conflicts_with = "prefix")]
    pub key: Option<String>,
    /// Read at this revision, if it is still in the history
    #[arg(long, requires = "cluster")]
    pub revision: Option<u64>,
    /// List the keys that only this set-aside copy of the replica has. JSON output includes their values
    #[arg(long, value_name = "NUMBER", requires = "cluster", conflicts_with_all = ["key", "revision"])]
    pub set_aside: Option<u32>,
    /// File with the key-encryption key. Default: as set in the configuration file
    #[arg(long, value_name = "FILE")]
    pub key_encryption_key: Option<PathBuf>,
    /// Socket of the KMS v2 plug-in. Default: as set in the configuration file
    #[arg(long, value_name = "SOCKET")]
    pub kms_plugin: Option<PathBuf>,
    #[command(flatten)]
    pub output_args: OutputArgs,
}
