//! `roadstead fleet org|cluster|grant …`: the operator's commands for one organization or one cluster.

use std::time::Duration;

use base_ids::Slug;
use clap::Subcommand;
use fleet_model::ClusterRef;

use super::{ClusterOperand, ConfirmArgs, Destroys, OrgArgs, OutputArgs, WaitArgs, examples, parse_duration};

#[derive(Debug, Subcommand)]
pub enum FleetOrgCommand {
    /// List all organizations with their plans, and mark the suspended ones
    #[command(after_help = examples(&["roadstead fleet org list"]))]
    List(OutputArgs),
    /// Show an organization's plan, the states of its clusters, and its members
    #[command(after_help = examples(&["roadstead fleet org get acme"]))]
    Get {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Create an organization
    #[command(after_help = examples(&["roadstead fleet org create acme"]))]
    Create {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show an organization's shard, and the progress of its move there
    #[command(after_help = examples(&["roadstead fleet org shard acme"]))]
    Shard {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Move an organization to another shard while its clusters serve
    ///
    /// The clusters keep their restore points, and get new backup keys. The managers finish the move on their own.
    #[command(after_help = examples(&["roadstead fleet org move acme --shard enterprise"]))]
    Move {
        /// Name of the organization
        name: Slug,
        /// Name of the shard, from `roadstead fleet shards`
        #[arg(long, value_name = "NAME")]
        shard: fleet_model::shard::ShardName,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Stop counting the quarantines of an organization's deleted clusters against it
    #[command(after_help = examples(&["roadstead fleet org release acme"]))]
    Release {
        /// Name of the organization
        name: Slug,
    },
    /// Delete an organization that has no clusters, and erase its personal data
    #[command(after_help = examples(&["roadstead fleet org delete acme"]))]
    Delete {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
    },
    /// Give an organization another plan
    #[command(after_help = examples(&["roadstead fleet org update acme --plan team"]))]
    Update {
        /// Name of the organization
        name: Slug,
        /// Name of the plan, from `roadstead fleet plan list`, or `unlimited`
        #[arg(long, value_name = "NAME")]
        plan: Slug,
        #[command(flatten)]
        yes_arg: super::YesArg,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Hibernate an organization's clusters, and let it only read and delete
    ///
    /// The command first shows how many clusters stop, and asks. The members with the admin or billing role get an email.
    #[command(after_help = examples(&["roadstead fleet org suspend acme --reason unpaid"]))]
    Suspend {
        /// Name of the organization
        name: Slug,
        /// Reason that its members and clients see
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        confirm_args: ConfirmArgs,
    },
    /// End the suspension of an organization
    #[command(after_help = examples(&["roadstead fleet org resume acme"]))]
    Resume {
        /// Name of the organization
        name: Slug,
    },
    /// Tell an organization's admins that its retained volumes may be deleted in 30 days
    #[command(after_help = examples(&["roadstead fleet org notify-retained-volumes acme"]))]
    NotifyRetainedVolumes {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum FleetClusterCommand {
    /// Show where a cluster's replicas are, and why other cells can or cannot take one
    #[command(after_help = examples(&["roadstead fleet cluster placement prod --org acme"]))]
    Placement {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Move one replica to another cell, without downtime
    #[command(after_help = examples(&["roadstead fleet cluster move prod --org acme --from cell-1 --to cell-4"]))]
    Move {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        /// Cell that currently has the replica
        #[arg(long, value_name = "CELL")]
        from: Slug,
        /// Target cell, which must satisfy the placement rule. Default: the best ranked cell
        #[arg(long, value_name = "CELL")]
        to: Option<Slug>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// End a cluster's quarantine. It returns to shared cells unless its isolation is dedicated
    #[command(after_help = examples(&["roadstead fleet cluster release prod --org acme"]))]
    Release {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Set a cluster's storage quota or memory budget
    ///
    /// A cluster that exceeds its quota cannot create objects. Reads and deletes still work.
    #[command(after_help = examples(&["roadstead fleet cluster set-quota prod --mib 256 --keys 50000"]))]
    SetQuota {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        /// Maximum size in MiB, up to 1024
        #[arg(long, required_unless_present_any = ["keys", "memory_mib"], value_parser = clap::value_parser!(u32).range(1..=1024))]
        mib: Option<u32>,
        /// Maximum number of keys. Each object uses one key
        #[arg(long)]
        keys: Option<u32>,
        /// Memory budget of each replica in MiB, at least 16. 0 returns to the cells' default
        #[arg(long)]
        memory_mib: Option<u32>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Encrypt a cluster's data with new keys, without downtime
    ///
    /// Each replica gets a new data key, and its old key is destroyed.
    #[command(after_help = examples(&["roadstead fleet cluster rotate-key prod"]))]
    RotateKey {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
    },
    /// Continue from the replicas' state, although the backup has another
    ///
    /// The cluster skips the revisions that only its backup has, and its clients list again. Those revisions stay
    /// restorable until they expire.
    #[command(after_help = examples(&["roadstead fleet cluster accept-state prod --org acme"]))]
    AcceptState {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
    /// Dismiss the copies of replicas that differed from the others, after you have exported them
    ///
    /// Each copy is erased once the cluster has left its cell. The replicas do not change. Name a deleted cluster by its
    /// ID.
    #[command(after_help = examples(&["roadstead fleet cluster dismiss-copy prod --org acme"]))]
    DismissCopy {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
    /// Continue from one replica, when the replicas differ and no state has a majority
    ///
    /// Each of the cluster's cells must respond, unless `roadstead cell replace` has marked it as lost. The other cells
    /// keep a copy of their replicas until you dismiss it.
    #[command(after_help = examples(&["roadstead fleet cluster choose-replica prod --org acme --cell cell-1"]))]
    ChooseReplica {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        /// Cell whose replica continues the cluster, from `roadstead fleet status`
        #[arg(long, value_name = "CELL")]
        cell: Slug,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
    /// Restore a damaged or lost cluster from its backup, with the same ID, name and CA
    ///
    /// Each replica must be damaged, or on a cell that `roadstead cell replace` has marked as lost. A damaged cluster is
    /// rebuilt in place, and its cell keeps the damaged files.
    #[command(after_help = examples(&["roadstead fleet cluster rebuild prod --org acme"]))]
    Rebuild {
        #[command(flatten)]
        target: ClusterOperand<Destroys>,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
}

#[derive(Debug, Subcommand)]
pub enum FleetGrantCommand {
    /// Allow yourself or a support engineer to enter a tenant's cluster or organization for a limited time
    ///
    /// `roadstead org grant` lists and revokes grants.
    #[command(after_help = examples(&["roadstead fleet grant create --cluster prod --org acme --reason ticket-1234"]))]
    Create {
        /// Cluster name or ID. Default: all clusters, and the organization's members, tokens and single sign-on
        #[arg(long, short)]
        cluster: Option<ClusterRef>,
        /// Give read-only access to this person with the support role, instead of yourself
        #[arg(long, value_name = "EMAIL")]
        grantee: Option<fleet_model::EmailAddress>,
        /// Why you need access. The organization's members see this
        #[arg(long)]
        reason: String,
        /// Lifetime of the grant, at most 12h. Default: 1h
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        expires_in: Option<Duration>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}
