//! Command-line definitions for importing and exporting a cluster's objects.

use std::path::PathBuf;

use clap::Args;

use super::{Changes, ClusterOperand, OutputArgs, Reads};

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
    /// Also copy the objects in kube-system, which usually belong to the source's provider
    #[arg(long)]
    pub include_kube_system: bool,
    /// Only report what would be copied. The objects are not validated
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    pub target: ClusterOperand<Reads>,
    /// File to write, which only you can read. Default: standard output
    #[arg(long, value_name = "FILE")]
    pub to: Option<PathBuf>,
    /// Also write the objects in kube-system
    #[arg(long)]
    pub include_kube_system: bool,
}
