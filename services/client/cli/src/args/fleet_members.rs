//! The `roadstead fleet …` commands for members, enrollment tokens and the fleet CA.

use std::path::PathBuf;
use std::time::Duration;

use base_ids::Slug;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use fleet_model::fleet::FleetRole;

use super::examples;
use super::parse_duration;
use super::verbs::{OutputArgs, WaitArgs};

#[derive(Debug, Subcommand)]
pub enum FleetMemberCommand {
    /// Manage the tokens with which cells, gateways, edges and cloud providers join the fleet
    #[command(subcommand)]
    Token(EnrollmentTokenCommand),
    /// List the fleet's managers, cells, gateways, edges and cloud providers
    #[command(after_help = examples(&["roadstead fleet members"]))]
    Members {
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Remove a member from the fleet for good, and refuse its certificate
    ///
    /// Drain a cell first, and stop a manager first. For another member that is online, the command asks.
    #[command(after_help = examples(&["roadstead fleet remove gateway gateway-2"]))]
    Remove {
        /// Role of the member
        #[arg(value_parser = role_parser(&["manager", "cell", "gateway", "edge", "provider"]))]
        role: FleetRole,
        /// Name of the member, from `roadstead fleet members`
        name: Slug,
        #[command(flatten)]
        confirm_args: super::ConfirmArgs,
    },
    /// Choose the disk that a member serves from, after an old or cloned one was refused
    ///
    /// The other disks stay refused, and keep their files. An old disk of a cell lacks the later writes.
    #[command(after_help = examples(&["roadstead fleet choose-disk cell cell-2 5f0c9a71d3e2"]))]
    ChooseDisk {
        /// Role of the member
        #[arg(value_parser = role_parser(&["cell", "gateway", "edge", "provider"]))]
        role: FleetRole,
        /// Name of the member, from `roadstead fleet members`
        name: Slug,
        /// ID of the disk, from `roadstead fleet status` or from the log of the refused process
        disk: String,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
    /// Replace the fleet CA while the fleet keeps running
    ///
    /// Members first trust the new CA, then get certificates from it, and then drop the old one. Each step waits
    /// for all members. If the REST API uses a certificate from the fleet CA, its clients need the new CA file.
    #[command(after_help = examples(&[
        "roadstead fleet rotate-ca --save-ca fleet-ca.pem",
        "roadstead fleet rotate-ca --status",
    ]))]
    RotateCa(RotateCaArgs),
}

#[derive(Debug, Subcommand)]
pub enum EnrollmentTokenCommand {
    /// Create a token for one machine, and print its join command
    #[command(after_help = examples(&[
        "roadstead fleet token create --role cell --zone a",
        "roadstead fleet token create --role cell --zone a --dedicated",
        "roadstead fleet token create --role gateway --expires-in 24h",
    ]))]
    Create {
        /// Role of the machine
        #[arg(long, value_parser = role_parser(&["cell", "gateway", "edge", "provider"]))]
        role: FleetRole,
        /// Failure domain of the machine, such as its availability zone. Required for a cell
        #[arg(long, required_if_eq("role", "cell"))]
        zone: Option<String>,
        /// Host of the member, for placement and `fleet upgrade`. Default: the host that it states when it joins
        #[arg(long)]
        host: Option<String>,
        /// Make the cell a dedicated cell, which hosts one cluster at a time
        #[arg(long)]
        dedicated: bool,
        /// Shard of the new cell, from `roadstead fleet shards`. It cannot be changed later. Default: the shard `default`
        #[arg(long, value_name = "NAME")]
        shard: Option<fleet_model::shard::ShardName>,
        /// Time after which the token expires, up to 168h
        #[arg(long, default_value = "1h", value_parser = parse_duration, value_name = "TIME")]
        expires_in: Duration,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List the enrollment tokens, without their secrets
    #[command(after_help = examples(&["roadstead fleet token list"]))]
    List {
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete an enrollment token. A machine that has joined with it stays in the fleet
    #[command(after_help = examples(&["roadstead fleet token delete 01938f5e7c1a7c3b9d1f2b7e5a9c4d10"]))]
    Delete {
        /// Token ID, from `roadstead fleet token list`
        id: String,
        #[command(flatten)]
        yes_arg: super::YesArg,
    },
}

#[derive(Debug, Args)]
pub struct RotateCaArgs {
    /// Show the progress of a rotation instead of starting one
    #[arg(long)]
    pub status: bool,
    /// Write the trusted CA certificates to this file. During a rotation, these are the old and the new one
    #[arg(long, value_name = "FILE")]
    pub save_ca: Option<PathBuf>,
    #[command(flatten)]
    pub wait: WaitArgs,
}

fn role_parser(roles: &'static [&'static str]) -> impl TypedValueParser<Value = FleetRole> {
    PossibleValuesParser::new(roles.iter().copied())
        .try_map(|role| FleetRole::parse(&role).ok_or("unknown role"))
}
