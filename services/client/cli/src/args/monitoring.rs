//! `roadstead fleet status`, `roadstead fleet incidents` and `roadstead fleet support-bundle`.

use std::path::PathBuf;

use clap::Subcommand;

use super::{OutputArgs, examples};

#[derive(Debug, Subcommand)]
pub enum MonitoringCommand {
    /// Show the health of the fleet, and list what needs attention
    #[command(after_help = examples(&["roadstead fleet status", "roadstead fleet status --check"]))]
    Status {
        /// Exit with status 1 if anything needs attention
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List the incidents of the last 90 days, with their causes and clusters
    #[command(after_help = examples(&["roadstead fleet incidents", "roadstead fleet incidents --org acme --cluster shop"]))]
    Incidents {
        /// List only the incidents that affected this organization
        #[arg(long)]
        org: Option<base_ids::Slug>,
        /// List only the incidents that affected this cluster of the organization
        #[arg(long, requires = "org")]
        cluster: Option<fleet_model::ClusterRef>,
        /// List only the incidents in which this cell failed
        #[arg(long)]
        cell: Option<base_ids::Slug>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Collect the fleet's status, metrics and logs into one archive, without secrets
    #[command(after_help = examples(&["roadstead fleet support-bundle --file bundle.tar.gz"]))]
    SupportBundle {
        /// The archive to write
        #[arg(long, default_value = "roadstead-support.tar.gz")]
        file: PathBuf,
        /// Shell command that prints one member's log, for example with ssh. It runs for each member, with
        /// ROADSTEAD_MEMBER, ROADSTEAD_ROLE, ROADSTEAD_UNIT, ROADSTEAD_HOST and ROADSTEAD_ZONE set. Default: the logs on this
        /// machine
        #[arg(long, value_name = "COMMAND")]
        logs_command: Option<String>,
    },
}
