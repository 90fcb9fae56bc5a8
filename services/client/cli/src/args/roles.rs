//! Command-line definitions for setting up and running a manager, cell, gateway, edge or cloud provider.

use std::path::PathBuf;

use base_ids::Slug;
use clap::{Args, Subcommand};
use fleet_model::{EmailAddress, HostPort};

use super::examples;

/// The operator account that a new fleet gets by default.
pub const DEFAULT_OPERATOR_EMAIL: &str = "admin@roadstead.local";

#[derive(Debug, Subcommand)]
pub enum ManagerCommand {
    /// Run a manager in the foreground, after `roadstead fleet init`
    #[command(after_help = examples(&["roadstead manager run --config /etc/roadstead/manager.yaml"]))]
    Run(RunArgs),
}

#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Enroll this machine as a gateway
    ///
    /// `roadstead fleet token create --role gateway` prints this command with all values filled in.
    #[command(after_help = examples(&[
        "roadstead gateway join --manager fleet.internal:8444 --token TOKEN --ca-hash sha256:HEX --install",
    ]))]
    Join(EnrollArgs),
    /// Run a gateway that has joined, in the foreground
    #[command(after_help = examples(&["roadstead gateway run --config /etc/roadstead/gateway.yaml"]))]
    Run(RunArgs),
}

#[derive(Debug, Subcommand)]
pub enum EdgeCommand {
    /// Enroll this machine as an edge
    ///
    /// `roadstead fleet token create --role edge` prints this command with all values filled in. The wildcard
    /// certificate must be in /etc/roadstead/links, as fullchain.pem and privkey.pem, unless the configuration file
    /// names other files.
    #[command(after_help = examples(&[
        "roadstead edge join --manager fleet.internal:8444 --token TOKEN --ca-hash sha256:HEX --advertise edge-1.example.com --install",
    ]))]
    Join(EnrollArgs),
    /// Run an edge that has joined, in the foreground
    #[command(after_help = examples(&["roadstead edge run --config /etc/roadstead/edge.yaml"]))]
    Run(RunArgs),
}

#[derive(Debug, Subcommand)]
pub enum ProviderCommand {
    /// Enroll this machine as a cloud provider
    ///
    /// `roadstead fleet token create --role provider` prints this command with all values filled in.
    #[command(after_help = examples(&[
        "roadstead provider join --manager fleet.internal:8444 --token TOKEN --ca-hash sha256:HEX --name aws",
    ]))]
    Join(EnrollArgs),
    /// Keep a cloud provider's certificate current and run its program, in the foreground
    #[command(after_help = examples(&["roadstead provider run --config /etc/roadstead/provider.yaml"]))]
    Run(RunArgs),
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Configuration file. Default: /etc/roadstead/ROLE.yaml
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Run as a child of `roadstead up`: exit with the parent, and report readiness on standard output
    #[arg(long, hide = true)]
    pub supervised: bool,
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// The manager's configuration file
    #[arg(long, value_name = "FILE", default_value = "/etc/roadstead/manager.yaml")]
    pub config: PathBuf,
    /// Email address of the first operator account
    #[arg(long, default_value = DEFAULT_OPERATOR_EMAIL)]
    pub email: EmailAddress,
    /// Also install, enable and start the manager's systemd service. Requires root
    #[arg(long)]
    pub install: bool,
}

#[derive(Debug, Args)]
pub struct EnrollArgs {
    /// Address of a manager's fleet port. May be repeated. Default: `managers` in the configuration file
    #[arg(long = "manager", value_delimiter = ',', value_name = "HOST:PORT")]
    pub managers: Vec<HostPort>,
    /// Enrollment token, which works once
    #[arg(long, required_unless_present = "token_file")]
    pub token: Option<String>,
    /// File that contains the enrollment token. Other users of the machine can see --token
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Hash of the fleet CA's public key, as sha256:HEX
    #[arg(long, value_name = "HASH")]
    pub ca_hash: String,
    /// Configuration file, which is written if it does not exist. Default: /etc/roadstead/ROLE.yaml
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Name of the member. Default: the machine's host name
    #[arg(long)]
    pub name: Option<Slug>,
    /// Directory for the member's certificate and data. Default: /var/lib/roadstead-ROLE
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// IP address or DNS name at which the fleet reaches this machine, or at which nodes reach an edge. Default: the
    /// machine's address toward the manager
    #[arg(long, value_name = "HOST")]
    pub advertise: Option<String>,
    /// Join as this machine's dedicated cell with this number, from 1 to 99. Default: the first number that has no
    /// configuration file. The number selects the ports, the files and the service, and is appended to the name
    #[arg(long, value_name = "NUMBER", num_args = 0..=1, default_missing_value = "0", value_parser = clap::value_parser!(u8).range(0..=99))]
    pub dedicated: Option<u8>,
    /// Also install, enable and start the systemd service. Requires root
    #[arg(long)]
    pub install: bool,
}
