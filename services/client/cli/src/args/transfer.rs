//! Command-line definitions for importing, exporting and loading a cluster's objects.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::parse_duration;
use super::{Changes, ClusterOperand, ConfirmArgs, ConsentArgs, OutputArgs, Reads, SharingArgs};

#[derive(Debug, Args)]
pub struct ImportArgs {
    #[command(flatten)]
    pub target: ClusterOperand<Changes>,
    /// Kubeconfig of the source, which never leaves this machine, or a file from `roadstead cluster export`
    #[arg(long, value_name = "KUBECONFIG")]
    pub from: PathBuf,
    /// Context in that kubeconfig. Default: its current context
    #[arg(long, value_name = "NAME")]
    pub from_context: Option<String>,
    /// Also copy the objects in kube-system, except those that are known to belong to the source's provider
    #[arg(long)]
    pub include_kube_system: bool,
    #[command(flatten)]
    pub transfer: TransferArgs,
}

#[derive(Debug, Args)]
pub struct LoadArgs {
    /// File from `roadstead cluster export`
    #[arg(long, value_name = "FILE")]
    pub from: PathBuf,
    /// Kubeconfig of the cluster that gets the objects
    #[arg(long, value_name = "KUBECONFIG")]
    pub to: PathBuf,
    /// Context in that kubeconfig. Default: its current context
    #[arg(long, value_name = "NAME")]
    pub to_context: Option<String>,
    #[command(flatten)]
    pub transfer: TransferArgs,
}

/// The options of the commands that write objects to a cluster.
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// Make a StorageClass of the source give volumes like one of the target, such as gp3=cloud. Repeatable. Default:
    /// the target's default class, for each class whose provisioner does not run there
    #[arg(long, value_name = "SOURCE=TARGET", value_parser = parse_class_mapping)]
    pub storage_class: Vec<(String, String)>,
    /// Time to wait for the pods that serve webhooks and aggregated APIs, if the target has nodes
    #[arg(long, default_value = "2m", value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Duration,
    #[command(flatten)]
    pub consent: ConsentArgs,
    #[command(flatten)]
    pub sharing: SharingArgs,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    pub target: ClusterOperand<Reads>,
    #[command(flatten)]
    pub file: ExportFileArgs,
}

/// The options of the commands that write an export.
#[derive(Debug, Args)]
pub struct ExportFileArgs {
    /// File to write, which only you can read. Default: standard output
    #[arg(long, value_name = "FILE")]
    pub to: Option<PathBuf>,
    /// Also write the objects in kube-system
    #[arg(long)]
    pub include_kube_system: bool,
}

fn parse_class_mapping(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((source, target)) if !source.is_empty() && !target.is_empty() => {
            Ok((source.to_owned(), target.to_owned()))
        }
        _ => Err("must be SOURCE=TARGET, such as gp3=cloud".to_owned()),
    }
}
