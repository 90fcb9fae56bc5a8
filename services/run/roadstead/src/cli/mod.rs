//! The top level of the command line. The arguments of each command are in `client-cli`, `host-up` and `host-node`.
//!
//! The tests in `reference.rs` parse the examples in the help, and generate `docs/reference/cli.md`. Those in
//! `conventions.rs` check the rules that hold for all commands.

#[cfg(test)]
mod confirmations;
#[cfg(test)]
mod conventions;
#[cfg(test)]
mod reference;

use std::path::PathBuf;

use clap::{CommandFactory, Parser, Subcommand};
use client_cli::args::{
    ClientArgs, ClientCommand, EdgeCommand, GatewayCommand, ManagerCommand, ProviderCommand, examples, help,
};
use host_node::NodeCommand;
use host_setup::pod::PodCommand;
use host_up::{ImageCommand, UpArgs};

#[derive(Debug, Parser)]
pub struct Cli {
    #[command(subcommand)]
    pub command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a complete fleet on this machine, in the foreground
    #[command(after_help = examples(&[
        "roadstead up",
        "roadstead up --cells 3 --nodes 0 --data /srv/roadstead --backup-dir /mnt/backups",
    ]))]
    Up(UpArgs),
    /// Load container images into local machines
    Image(ClientArgs<ImageCommand>),
    /// Run a manager, which serves the fleet's API and console
    #[command(subcommand)]
    Manager(ManagerCommand),
    /// Run a gateway, which routes clients to their clusters
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Run an edge, which serves the links of clusters
    #[command(subcommand)]
    Edge(EdgeCommand),
    /// Run a cloud provider, which creates machines
    #[command(subcommand)]
    Provider(ProviderCommand),
    /// Run the local cloud provider
    #[command(hide = true)]
    CloudLocal {
        #[arg(long)]
        config: PathBuf,
    },
    /// Prepare a pod of the Helm chart
    #[command(subcommand, hide = true)]
    Pod(PodCommand),
    /// Join this machine to a cluster, or remove it
    #[command(subcommand)]
    Node(NodeCommand),
    #[command(flatten)]
    Client(ClientCommand),
}

/// Returns the definition of the command line. `--version` prints `version`.
pub fn command(version: &'static str) -> clap::Command {
    help::finish(Cli::command(), version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command("0").debug_assert();
    }

    #[test]
    fn parses_documented_commands_and_rejects_invalid_ones() {
        for line in [
            "roadstead up",
            "roadstead up --data x --cells 3 --nodes 2 --no-demo",
            "roadstead up --cloud aws=127.0.0.1:7443 --cloud eu=[::1]:7443",
            "roadstead cluster create acme --org demo",
            "roadstead cluster create acme --provider aws",
            "roadstead nodepool create workers --cluster demo --size 2 --provider aws",
            "roadstead cluster kubeconfig acme",
            "roadstead cluster list",
            "roadstead cluster delete acme",
            "roadstead org list -o json",
            "roadstead token create ci --role admin --org demo",
            "roadstead login https://127.0.0.1:8443 --email ann@example.com",
            "roadstead login https://127.0.0.1:8443 --token-file x --ca-file y",
            "roadstead whoami -o json",
            "roadstead cluster create acme --replicas 3 --label team=a --wait=false",
            "roadstead cluster create acme --wait --timeout 90s",
            "roadstead cluster update acme --name other --label team=a --remove-label old",
            "roadstead nodepool create workers --cluster demo --size 2 --taint gpu=1:NoSchedule",
            "roadstead nodepool resize workers --cluster demo --size 0",
            "roadstead nodepool create workers --cluster demo --max 3 --spot --zone a --set machine.disk_gib=30",
            "roadstead nodepool delete workers --cluster demo --wait=false",
            "roadstead operation list --state running",
            "roadstead member create ann@example.com --role developer --org demo",
        ] {
            Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{line}: {error}"));
        }

        for line in [
            "roadstead up --cells 0",
            "roadstead up --cloud aws",
            "roadstead up --cloud aws=cloud.example:7443",
            "roadstead cluster create ../x",
            "roadstead up --nodes -1",
            "roadstead cluster create acme --replicas 2",
            "roadstead cluster get ..",
            "roadstead nodepool create workers --cluster demo --size -1",
            "roadstead nodepool create workers --cluster demo --size=-1",
            "roadstead nodepool create workers --cluster demo --size 1001",
            "roadstead cluster get shop --cluster other",
            "roadstead cluster settings update --ttl 1h",
            "roadstead nodepool create w --cluster demo --size 1 --label =x",
            "roadstead nodepool create w --cluster demo --size 1 --taint gpu",
            "roadstead login http://127.0.0.1:8443",
            "roadstead login https://127.0.0.1:8443 --email nobody",
            "roadstead login https://127.0.0.1:8443 --email ann@example.com --token-file x",
            "roadstead member create ann --role developer",
            "roadstead member create ann@example.com --role emperor",
            "roadstead operation get 7",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }
}
