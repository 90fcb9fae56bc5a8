//! `roadstead fleet upgrade`, `finalize` and `rebalance`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::examples;
use super::parse_duration;
use super::verbs::OutputArgs;

#[derive(Debug, Subcommand)]
pub enum FleetMaintenanceCommand {
    /// Upgrade all members, one at a time: the managers, one cell as a trial, then zone by zone
    ///
    /// Each step starts only if the fleet is healthy, and ends when the member is healthy with the new version. If
    /// the first cell then fails more probes or requests than the others, the upgrade stops and prints the command that
    /// rolls back. Run the command again to continue after a stop. A rollback is possible until
    /// `roadstead fleet finalize`.
    #[command(after_help = examples(&[
        "roadstead fleet upgrade --to 0.2.0 --dry-run",
        "roadstead fleet upgrade --to 0.2.0 --command ./install.sh",
        "roadstead fleet upgrade --to 0.2.0 --command ./install.sh --rollback",
    ]))]
    Upgrade(UpgradeArgs),
    /// Switch to the newest data format after an upgrade. A rollback is not possible afterwards
    #[command(after_help = examples(&["roadstead fleet finalize"]))]
    Finalize(super::YesArg),
    /// Show, pause or resume the moves that even out the cells, and list clusters that cannot be placed
    #[command(after_help = examples(&["roadstead fleet rebalance", "roadstead fleet rebalance --pause"]))]
    Rebalance {
        /// Start no more moves for balance. Drains and replacements continue
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Undo --pause
        #[arg(long)]
        resume: bool,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Version that every member must report afterwards
    #[arg(long, value_name = "VERSION")]
    pub to: String,
    /// Shell command that installs the version on one member and restarts it. It runs on this machine, with
    /// ROADSTEAD_MEMBER, ROADSTEAD_ROLE, ROADSTEAD_UNIT, ROADSTEAD_HOST, ROADSTEAD_ZONE and ROADSTEAD_VERSION set
    #[arg(long, required_unless_present = "dry_run", value_name = "COMMAND")]
    pub command: Option<String>,
    /// Return to an earlier version: use the reverse order, and start with members that are down
    #[arg(long)]
    pub rollback: bool,
    /// Only list the members that would be restarted, in order
    #[arg(long)]
    pub dry_run: bool,
    /// Maximum time to wait for health before and after each member
    #[arg(long, default_value = "10m", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
    /// Time for which the first upgraded cell is compared with the others. 0s skips the comparison and ignores
    /// failing probes
    #[arg(long, default_value = "5m", value_parser = parse_duration, value_name = "TIME")]
    pub observe: Duration,
    /// Number of replicated clusters that may be without a quorum while a cell restarts
    #[arg(long, default_value_t = 0, value_name = "CLUSTERS")]
    pub max_unavailable: u32,
}
