//! Command-line definitions for changing the Kubernetes version of a cluster.

use clap::{Args, Subcommand};

use super::{Changes, ClusterOperand, ConfirmArgs, OutputArgs, WaitArgs, examples};

#[derive(Debug, Subcommand)]
pub enum ClusterUpgradeCommand {
    /// Upgrade a cluster to the next Kubernetes version
    ///
    /// The options also check, rehearse or finalize an upgrade.
    #[command(after_help = examples(&[
        "roadstead cluster upgrade prod --check",
        "roadstead cluster upgrade prod --rehearse",
        "roadstead cluster upgrade prod --to 1.36",
        "roadstead cluster upgrade prod --finalize",
    ]))]
    Upgrade {
        #[command(flatten)]
        change: VersionChangeArgs,
        /// Leave the cluster as it is, and upgrade a new fork of it
        #[arg(long, conflicts_with_all = ["check", "force", "dry_run"])]
        rehearse: bool,
        /// Make the last upgrade permanent, so that it can no longer be rolled back
        #[arg(long, conflicts_with_all = ["to", "check", "force", "rehearse", "dry_run"])]
        finalize: bool,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
    },
    /// Return to the version before the last upgrade
    ///
    /// The cluster keeps its objects.
    #[command(after_help = examples(&["roadstead cluster rollback prod --check", "roadstead cluster rollback prod"]))]
    Rollback(VersionChangeArgs),
}

#[derive(Debug, Args)]
pub struct VersionChangeArgs {
    #[command(flatten)]
    pub target: ClusterOperand<Changes>,
    /// Target version, such as 1.36. Default: the next version, or the previous one for a rollback
    #[arg(long, value_name = "VERSION")]
    pub to: Option<String>,
    /// Only print the pre-flight report, and fail if a finding blocks the change
    #[arg(long)]
    pub check: bool,
    /// Ignore blocking findings of the pre-flight check
    #[arg(long, conflicts_with = "check")]
    pub force: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}
