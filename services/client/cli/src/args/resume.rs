//! Command-line definitions for resuming what a copy has held back.

use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::cluster_selection::NAMED_CLUSTER;
use super::{ClusterOperand, ConfirmArgs, Destroys, OutputArgs};

#[derive(Debug, Args)]
pub struct ResumeArgs {
    #[command(flatten)]
    pub target: ClusterOperand<Destroys>,
    /// Kubeconfig of the cluster, in place of CLUSTER. It needs no fleet, like `roadstead cluster load`
    #[arg(long, value_name = "KUBECONFIG", conflicts_with = NAMED_CLUSTER)]
    pub to: Option<PathBuf>,
    /// Context in that kubeconfig. Default: its current context
    #[arg(long, value_name = "NAME", requires = "to", conflicts_with = NAMED_CLUSTER)]
    pub to_context: Option<String>,
    /// Resume only the objects in this namespace, and the volumes of its claims
    #[arg(long, short = 'n', value_parser = NonEmptyStringValueParser::new())]
    pub namespace: Option<String>,
    /// Resume the suspended Jobs, CronJobs and pods. This is the default without --share-volumes and
    /// --replace-lost-volumes
    #[arg(long)]
    pub run_jobs: bool,
    /// Bind the claims on storage that another cluster uses, such as NFS, so that both can change its data. --yes does
    /// not imply this
    #[arg(long)]
    pub share_volumes: bool,
    /// Give new, empty volumes to the claims whose data is gone or was not copied. No storage is deleted. --yes does not
    /// imply this
    #[arg(long)]
    pub replace_lost_volumes: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}
