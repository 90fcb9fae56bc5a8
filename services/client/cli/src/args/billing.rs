//! Command-line definitions for quotas and billing.

use base_ids::Slug;
use clap::{Args, Subcommand};
use fleet_model::billing::EstimatedNodePool;

use super::{ClusterArgs, OrgArgs, OutputArgs, Reads, SettingsPatchArgs, examples};

#[derive(Debug, Subcommand)]
pub enum BillingCommand {
    /// Show a month's total and forecast, and each cluster's hours and prices
    #[command(after_help = examples(&[
        "roadstead billing statement",
        "roadstead billing statement --month 2026-11 --hourly --csv",
    ]))]
    Statement(StatementArgs),
    /// Show the organization's limits and their usage
    #[command(after_help = examples(&["roadstead billing quotas"]))]
    Quotas {
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Estimate the monthly cost of a cluster before you create it
    #[command(after_help = examples(&["roadstead billing estimate --machines 3 --machines large=2 --load-balancers 1"]))]
    Estimate(EstimateArgs),
    /// Show a cluster's measured availability for one month
    #[command(after_help = examples(&["roadstead billing availability --cluster demo --month 2026-11"]))]
    Availability {
        #[command(flatten)]
        target: ClusterArgs<Reads>,
        /// Month in UTC. Default: the current one
        #[arg(long, value_name = "YYYY-MM")]
        month: Option<String>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show the organization's plan, and whether it is suspended
    #[command(after_help = examples(&["roadstead billing subscription"]))]
    Subscription {
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show the organization's prices, and their next change
    #[command(after_help = examples(&["roadstead billing prices"]))]
    Prices {
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum PricesCommand {
    /// Show the latest prices, which may not have started yet
    #[command(after_help = examples(&["roadstead fleet prices get --plan team"]))]
    Get {
        /// Plan whose prices to show. Default: the prices of all plans that have none of their own
        #[arg(long, value_name = "NAME")]
        plan: Option<Slug>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change prices, at once or from a date on. Past usage keeps its prices
    #[command(after_help = examples(&[
        "roadstead fleet prices update --set control_plane_active_hour=0.1",
        "roadstead fleet prices update --plan team --set start_date=2030-01-01 --set replicated_active_hour=0.25",
    ]))]
    Update {
        /// Plan whose prices to change. They begin as a copy of the default prices, which change without this option
        #[arg(long, value_name = "NAME")]
        plan: Option<Slug>,
        #[command(flatten)]
        changes: SettingsPatchArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum ChargesCommand {
    /// Print all organizations' charges of one month, as CSV in the FOCUS format
    #[command(after_help = examples(&["roadstead fleet charges export --month 2026-11"]))]
    Export {
        /// Month in UTC
        #[arg(long, value_name = "YYYY-MM")]
        month: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum PlanCommand {
    /// List the plans with their limits
    #[command(after_help = examples(&["roadstead fleet plan list"]))]
    List(OutputArgs),
    /// Create a plan, or change its limits or its shard
    ///
    /// The limits are clusters, replicas, memory_mib, storage_mib, backup_mib, machines, vcpus, load_balancers,
    /// volume_gib, requests_per_minute, changes_per_hour, deleted_clusters, dedicated_cells, members, api_tokens,
    /// service_accounts and max_links. The built-in plan `sign-up` has a value for each limit that you do not set.
    /// Public links need allow_public_links=true.
    ///
    /// Each cluster has an equal share of memory_mib, storage_mib, backup_mib and volume_gib. Raising clusters also
    /// raises those that you do not set, so that the shares stay. A change that lowers anything says whom it hits, and asks.
    #[command(after_help = examples(&["roadstead fleet plan set team --set clusters=10 --set machines=50"]))]
    Set {
        /// Name of the plan
        name: Slug,
        #[command(flatten)]
        changes: SettingsPatchArgs,
        /// Shard to which an organization moves when it gets the plan. Those that have the plan already stay
        #[arg(long, value_name = "NAME")]
        shard: Option<fleet_model::shard::ShardName>,
        /// Let an organization that gets the plan stay in its shard
        #[arg(long, conflicts_with = "shard")]
        no_shard: bool,
        /// End the plan's own prices, so that the default prices apply from now on
        #[arg(long)]
        default_prices: bool,
        #[command(flatten)]
        yes_arg: super::YesArg,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete a plan that no organization has
    #[command(after_help = examples(&["roadstead fleet plan delete team"]))]
    Delete {
        /// Name of the plan
        name: Slug,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
}

#[derive(Debug, Args)]
pub struct EstimateArgs {
    /// Number of control plane replicas: 1, 3 or 5. Default: that of a new cluster
    #[arg(long, value_name = "NUMBER")]
    pub replicas: Option<u8>,
    /// Add a dedicated cell for each replica
    #[arg(long)]
    pub dedicated: bool,
    /// Machines of one node pool. Without a type, the provider's default applies. May be repeated
    #[arg(long, value_parser = parse_machines, value_name = "[TYPE=]NUMBER")]
    pub machines: Vec<EstimatedNodePool>,
    /// Number of load balancers
    #[arg(long, default_value_t = 0, value_name = "NUMBER")]
    pub load_balancers: u32,
    /// Expected total size of the cloud volumes, in GiB
    #[arg(long, default_value_t = 0, value_name = "GIB")]
    pub volume_gib: u32,
    /// Expected total size of the volume snapshots, in GiB
    #[arg(long, default_value_t = 0, value_name = "GIB")]
    pub snapshot_gib: u32,
    /// Use the prices of spot machines
    #[arg(long)]
    pub spot: bool,
    /// Expected size of the cluster's backup, in GiB
    #[arg(long, default_value_t = 0, value_name = "GIB")]
    pub backup_gib: u32,
    #[command(flatten)]
    pub org_args: OrgArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

#[derive(Debug, Args)]
pub struct StatementArgs {
    /// Month in UTC. Default: the current one
    #[arg(long, value_name = "YYYY-MM")]
    pub month: Option<String>,
    /// Show only this day of the month
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=31), value_name = "NUMBER")]
    pub day: Option<u8>,
    /// Show one line for each hour
    #[arg(long)]
    pub hourly: bool,
    /// Print CSV
    #[arg(long, conflicts_with = "output")]
    pub csv: bool,
    #[command(flatten)]
    pub org_args: OrgArgs,
    #[command(flatten)]
    pub output_args: OutputArgs,
}

fn parse_machines(text: &str) -> Result<EstimatedNodePool, String> {
    let (machine_type, size) = text.split_once('=').unwrap_or(("", text));
    let size = size.parse().map_err(|_| "must have the form NUMBER or TYPE=NUMBER".to_owned())?;
    Ok(EstimatedNodePool { size, machine_type: machine_type.to_owned(), config: None })
}
