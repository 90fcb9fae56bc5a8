//! Command-line definitions.
//!
//! This file has the commands that run components. The client commands are in [`verbs`].
//!
//! Every command has [`examples`] in its help. The tests in `reference.rs` parse them, and generate
//! `docs/reference/cli.md` from these definitions.

mod access;
pub mod accounts;
pub mod addons;
pub mod audit;
mod backup;
mod billing;
mod cell;
pub mod cloud;
pub mod cluster_upgrade;
mod fleet;
mod fleet_members;
pub mod history;
pub mod key_rotation;
mod monitoring;
mod pools;
mod recovery;
#[cfg(test)]
mod reference;
mod roles;
mod settings;
pub mod sso;
mod store;
pub mod transfer;
mod upgrade;
mod verbs;
pub mod webhooks;

pub use access::{AccessCommand, GrantCommand, KubeconfigArgs};
pub use backup::{BackupArgs, BackupCommand};
pub use billing::{BillingCommand, EstimateArgs, PlanCommand, StatementArgs};
pub use cell::{CellArgs, CellCommand};
pub use fleet::FleetCommand;
pub use fleet_members::{EnrollmentTokenCommand, FleetMemberCommand, RotateCaArgs};
pub use monitoring::MonitoringCommand;
pub use pools::PoolConfigArgs;
pub use recovery::{FleetRecoveryCommand, RecoverArgs};
pub use roles::{
    DEFAULT_OPERATOR_EMAIL, EnrollArgs, GatewayCommand, InitArgs, ManagerCommand, ProviderCommand, RunArgs,
};
pub use settings::{ClusterSettingsArgs, SettingsPatchArgs};
pub use store::{InspectArgs, StorageCommand};
pub use upgrade::{FleetMaintenanceCommand, UpgradeArgs};
pub(crate) use verbs::parse_server;
pub use verbs::{
    ClusterCommand, LabelChange, LoginArgs, MemberCommand, NodePoolCommand, OperationCommand, OrgArgs,
    OrgCommand, OutputArgs, OutputFormat, TokenCommand, WaitArgs,
};

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Args, CommandFactory, Parser, Subcommand};
use fleet_cell::ProviderConfig;
use fleet_manager::DatabaseUrl;
use fleet_model::version::BuildVersion;

#[derive(Debug, Parser)]
#[command(
    name = "roadstead",
    version = version(),
    about = "Hosted Kubernetes: many clusters on few machines",
    max_term_width = 100,
    after_help = crate::client::exit::HELP
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: CliCommand,
}

/// Options for connecting to the manager. By default, client commands use the session from `roadstead login`,
/// or else the fleet that `roadstead up` runs in `./.roadstead`.
#[derive(Debug, Args)]
pub struct ConnectionArgs {
    /// Stored session to use, from `roadstead context list`. Default: the current one
    #[arg(long, global = true, env = "ROADSTEAD_CONTEXT", value_parser = sso::parse_context, value_name = "NAME", help_heading = "Connection")]
    pub context: Option<String>,
    /// Address of the manager, as https://HOST:PORT
    #[arg(
        long,
        global = true,
        env = "ROADSTEAD_SERVER",
        value_parser = verbs::parse_server,
        value_name = "URL",
        help_heading = "Connection"
    )]
    pub server: Option<String>,
    /// File that contains an API token
    #[arg(
        long,
        global = true,
        env = "ROADSTEAD_TOKEN_FILE",
        value_name = "FILE",
        help_heading = "Connection"
    )]
    pub token_file: Option<PathBuf>,
    /// File that contains the manager's CA certificate, if the system's roots do not include it
    #[arg(long, global = true, env = "ROADSTEAD_CA_FILE", value_name = "FILE", help_heading = "Connection")]
    pub ca_file: Option<PathBuf>,
    /// Data directory of `roadstead up` or of a manager
    #[arg(long, global = true, env = "ROADSTEAD_DATA", value_name = "DIR", help_heading = "Connection")]
    pub data: Option<PathBuf>,
}

/// A group of client commands. Connection options may come before or after the subcommand.
#[derive(Debug, Args)]
pub struct ClientArgs<V: Subcommand> {
    #[command(flatten)]
    pub connection: ConnectionArgs,
    #[command(subcommand)]
    pub verb: V,
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a complete fleet on this machine, in the foreground
    #[command(after_help = examples(&[
        "roadstead up",
        "roadstead up --cells 3 --nodes 0 --data /srv/roadstead --backup-dir /mnt/backups",
    ]))]
    Up(UpArgs),
    /// Run a manager, which serves the fleet's API and console
    #[command(subcommand)]
    Manager(ManagerCommand),
    /// Add, run and manage cells, the processes that host control planes (operator only)
    Cell(CellArgs),
    /// Add and run a gateway, which routes clients to their clusters
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Add and run a cloud provider, which creates machines and load balancers
    #[command(subcommand)]
    Provider(ProviderCommand),
    /// Run the local cloud provider
    #[command(hide = true)]
    CloudLocal {
        #[arg(long)]
        config: PathBuf,
    },
    /// Join this machine to a cluster, or remove it
    #[command(subcommand)]
    Node(NodeCommand),
    /// Sign in to a fleet and store the session for later commands
    #[command(after_help = examples(&[
        "roadstead login https://fleet.example.com:8443 --email ann@example.com --ca-file ca.pem",
        "roadstead login https://fleet.example.com:8443 --token-file token.txt --ca-file ca.pem",
        "roadstead login https://fleet.example.com:8443 --browser --context production",
        "roadstead login https://fleet.example.com:8443 --sso acme",
        "roadstead login https://fleet.example.com:8443 --org acme --service-account ci --oidc-token-file id.jwt",
    ]))]
    Login(LoginArgs),
    /// Sign out and delete the stored session
    #[command(after_help = examples(&["roadstead logout"]))]
    Logout {
        /// Context to sign out of. Default: the current one
        #[arg(long, env = "ROADSTEAD_CONTEXT", value_parser = sso::parse_context, value_name = "NAME")]
        context: Option<String>,
    },
    /// List the stored sessions of several fleets, and switch between them
    #[command(subcommand)]
    Context(sso::ContextCommand),
    /// Show the current user and roles
    #[command(after_help = examples(&["roadstead whoami"]))]
    Whoami {
        #[command(flatten)]
        connection: ConnectionArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Sign up, reset your password, and manage your second factor and your sessions
    Account(ClientArgs<accounts::AccountCommand>),
    /// Create, access, restore and delete clusters
    Cluster(ClientArgs<ClusterCommand>),
    /// Create, list, resize and delete node pools
    #[command(name = "nodepool")]
    NodePool(ClientArgs<NodePoolCommand>),
    /// Run maintenance tasks on the whole fleet (operator only)
    Fleet(ClientArgs<FleetCommand>),
    /// List, wait for and cancel long-running operations, such as a cluster creation
    Operation(ClientArgs<OperationCommand>),
    /// Create, list and delete organizations
    Org(ClientArgs<OrgCommand>),
    /// Invite, list and remove members of an organization
    Member(ClientArgs<MemberCommand>),
    /// Create, list and delete API tokens
    Token(ClientArgs<TokenCommand>),
    /// Manage service accounts, the identities for CI and other programs
    ServiceAccount(ClientArgs<sso::ServiceAccountCommand>),
    /// Show quotas, prices and statements, and manage plans and suspensions
    Billing(ClientArgs<BillingCommand>),
    /// Print a completion script for your shell
    #[command(after_help = examples(&["roadstead completion bash > /etc/bash_completion.d/roadstead"]))]
    Completion {
        /// Shell for which to print the script
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Args, Clone)]
pub struct UpArgs {
    /// Number of cells to run, each as a separate process
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub cells: u8,
    /// Maximum number of dedicated cells. One is started when a dedicated or quarantined cluster needs it. An
    /// organization may request a third of them
    #[arg(long, default_value_t = 12, value_name = "NUMBER")]
    pub max_dedicated_cells: u8,
    /// Number of worker nodes for the demo cluster. Nodes require root
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=16))]
    pub nodes: u8,
    /// Do not create the `demo` organization and its cluster
    #[arg(long)]
    pub no_demo: bool,
    /// Create the demo cluster with both IPv4 and IPv6
    #[arg(long, conflicts_with = "no_demo")]
    pub dual_stack: bool,
    /// Listen address of the gateway, to which cluster clients connect
    #[arg(long, default_value = "127.0.0.1:6443", value_name = "IP:PORT")]
    pub gateway: SocketAddr,
    /// Listen address of the manager's REST API and the console
    #[arg(long, default_value = "127.0.0.1:8443", value_name = "IP:PORT")]
    pub manager: SocketAddr,
    /// Directory for all state of the fleet. Created if missing
    #[arg(long, env = "ROADSTEAD_DATA", default_value = ".roadstead", value_name = "DIR")]
    pub data: PathBuf,
    /// Database of the manager: sqlite:PATH or postgres://USER:PASSWORD@HOST:PORT/NAME. Default: a SQLite
    /// file inside --data. If the URL has a password, use the environment variable, because other users can
    /// see arguments
    #[arg(long, env = "ROADSTEAD_DATABASE", value_name = "URL", hide_env_values = true)]
    pub database: Option<DatabaseUrl>,
    /// Use this database even though --data was previously used with a different one
    #[arg(long)]
    pub adopt_database: bool,
    /// File with the key-encryption key, which is required to read cluster data on disk. Created if missing.
    /// Default: inside --data, where it does not protect copies of that directory
    #[arg(long, env = "ROADSTEAD_KEY_ENCRYPTION_KEY", value_name = "FILE")]
    pub key_encryption_key: Option<PathBuf>,
    /// Unix socket of a Kubernetes KMS v2 plug-in to use for the key-encryption key, instead of the key file
    #[arg(long, env = "ROADSTEAD_KMS_PLUGIN", value_name = "SOCKET")]
    pub kms_plugin: Option<PathBuf>,
    /// Time without writes (other than heartbeats) after which a cluster becomes idle and its controllers
    /// stop. 0 disables this
    #[arg(long, default_value = "5m", value_parser = verbs::parse_duration, value_name = "TIME")]
    pub idle_after: std::time::Duration,
    /// Time without use after which an idle cluster hibernates and is unloaded from memory. 0 disables this
    #[arg(long, default_value = "15m", value_parser = verbs::parse_duration, value_name = "TIME")]
    pub hibernate_after: std::time::Duration,
    /// Memory budget of each cluster that has none of its own, such as 512Mi or 4Gi. Default: 1Gi
    #[arg(long, value_name = "SIZE")]
    pub cluster_memory: Option<crate::config::ByteSize>,
    /// CPU time after which a request or controller that does not yield gets its cluster quarantined. Default: 5s,
    /// or 5m in a debug build
    #[arg(long, value_parser = verbs::parse_duration, value_name = "TIME")]
    pub stall_timeout: Option<std::time::Duration>,
    #[command(flatten)]
    pub backup: BackupArgs,
    /// Private CIDR (such as 192.0.2.0/24) or IP:PORT at which webhooks, aggregated APIs and issuers may be
    /// reached. May be repeated
    #[arg(long, env = "ROADSTEAD_EGRESS_ALLOW", value_delimiter = ',', value_name = "NETWORK")]
    pub egress_allow: Vec<String>,
    /// Additional cloud provider that runs separately. Its credentials are written to
    /// clouds/NAME/identity.json inside --data. May be repeated
    #[arg(long = "cloud", value_name = "NAME=IP:PORT")]
    pub clouds: Vec<ProviderConfig>,
    /// Let this organization create node pools on the `local` provider. Its developers can then become root on
    /// this machine. The demo organization is allowed unless --no-demo is given. May be repeated
    #[arg(long, value_delimiter = ',', value_name = "ORGANIZATION")]
    pub local_machines_for: Vec<base_ids::Slug>,
    /// Let the machines of the `local` provider connect to this port of this machine, for example to a registry.
    /// May be repeated
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    pub local_machines_host_port: Vec<u16>,
    /// Let anyone with an email address create an organization
    #[arg(long)]
    pub sign_up: bool,
    /// Mail server, as smtps://USER:PASSWORD@HOST or smtp://HOST:PORT. Default: write each message to the directory
    /// `mail` inside --data. If the URL has a password, use the environment variable
    #[arg(long, env = "ROADSTEAD_SMTP_URL", value_name = "URL", hide_env_values = true)]
    pub smtp_url: Option<String>,
    /// Sender of the fleet's mail
    #[arg(long, default_value = "no-reply@roadstead.local", value_name = "ADDRESS")]
    pub mail_from: String,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Run a node from a configuration file
    #[command(hide = true)]
    Run {
        #[arg(long)]
        config: PathBuf,
    },
    /// Join this machine to a cluster and run it as a node
    ///
    /// `roadstead cluster join-command` prints this command with all values filled in.
    #[command(after_help = examples(&[
        "roadstead node join --server https://fleet.example.com:6443 --token abcdef.0123456789abcdef --ca-file ca.pem",
    ]))]
    Join(JoinArgs),
    /// Drain and stop this machine's node, and remove its containers, network rules and credentials
    #[command(after_help = examples(&["roadstead node leave --timeout 10m"]))]
    Leave(LeaveArgs),
    /// Run the tunnel, pod network, Service proxy and DNS next to a stock kubelet, in the foreground
    #[command(after_help = examples(&["roadstead node companion --cni-bin-dir /usr/lib/cni"]))]
    Companion(CompanionArgs),
}

#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// Maximum time to wait for pods to be evicted
    #[arg(long, default_value = "5m", value_parser = verbs::parse_duration, value_name = "TIME")]
    pub timeout: std::time::Duration,
    /// Stop pods without evicting them, ignoring their disruption budgets
    #[arg(long, conflicts_with = "timeout")]
    pub no_drain: bool,
    /// Data directory that was used to join. Persistent volumes in it are kept
    #[arg(long, default_value = "/var/lib/roadstead", value_name = "DIR")]
    pub data: PathBuf,
}

#[derive(Debug, Args)]
pub struct CompanionArgs {
    /// The kubelet's kubeconfig
    #[arg(long, default_value = "/etc/kubernetes/kubelet.conf", value_name = "FILE")]
    pub kubeconfig: PathBuf,
    /// CNI configuration directory of the container runtime
    #[arg(long, default_value = "/etc/cni/net.d", value_name = "DIR")]
    pub cni_conf_dir: PathBuf,
    /// CNI plug-in directory of the container runtime. Debian's packages use /usr/lib/cni
    #[arg(long, default_value = "/opt/cni/bin", value_name = "DIR")]
    pub cni_bin_dir: PathBuf,
    /// Do not run the Service proxy, because kube-proxy runs on this machine
    #[arg(long)]
    pub no_services: bool,
    /// HTTP proxy for connecting to the cluster, as http://USER:PASSWORD@HOST:PORT
    #[arg(long, env = "ROADSTEAD_PROXY", hide_env_values = true, value_name = "URL")]
    pub proxy: Option<node_agent::HttpProxy>,
    /// Directory for the pods' IP address allocations
    #[arg(long, default_value = "/var/lib/roadstead", value_name = "DIR")]
    pub data: PathBuf,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of the gateway, as https://HOST:PORT
    #[arg(long, value_name = "URL")]
    pub server: String,
    /// The cluster's TLS server name (SNI), by which the gateway routes to it
    #[arg(long, value_name = "NAME")]
    pub tls_server_name: Option<String>,
    /// Join token (a Kubernetes bootstrap token)
    #[arg(long)]
    pub token: String,
    /// Hash of the cluster CA's public key, as sha256:HEX
    #[arg(long, required_unless_present = "ca_file", value_name = "HASH")]
    pub discovery_token_ca_cert_hash: Option<String>,
    /// File with the cluster's CA certificate, as an alternative to its hash
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Name of the node. Default: the machine's host name
    #[arg(long)]
    pub name: Option<String>,
    /// HTTP proxy for connecting to the cluster, as http://USER:PASSWORD@HOST:PORT
    #[arg(long, env = "ROADSTEAD_PROXY", hide_env_values = true, value_name = "URL")]
    pub proxy: Option<node_agent::HttpProxy>,
    /// Directory for the node's credentials and state
    #[arg(long, default_value = "/var/lib/roadstead", value_name = "DIR")]
    pub data: PathBuf,
    /// JSON file with kubelet settings, registry mirrors and a registry CA, as in a node pool's `config.node`
    #[arg(long, value_name = "FILE")]
    pub settings_file: Option<PathBuf>,
    /// Never update the agent to the releases that the operator publishes
    #[arg(long)]
    pub no_auto_update: bool,
    /// Public key with which agent releases must be signed. Default: the key of the first release
    #[arg(long, value_parser = cloud::parse_public_key, value_name = "HEX")]
    pub agent_release_key: Option<String>,
    /// Install missing packages, and run the node as a systemd service instead of in the foreground
    #[arg(long)]
    pub install: bool,
}

/// Returns the release, the commit and the supported data formats. `cargo xtask dist` sets the commit.
pub fn version() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let BuildVersion { version, min_format, max_format } = BuildVersion::current();
        let commit = option_env!("ROADSTEAD_COMMIT").unwrap_or("unknown");
        format!("{version} (commit {commit}, data formats {min_format} to {max_format})")
    });
    &TEXT
}

/// Formats command lines as the last section of a command's help.
fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  {}", lines.join("\n  "))
}

/// Returns the example command lines in the help of `command`.
fn examples_of(command: &clap::Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    text.lines().skip(1).map(|line| line.trim().to_owned()).collect()
}

/// Returns the definition of the command line. A group of commands shows one example for each of its first commands.
pub fn command() -> clap::Command {
    fn add_examples(command: clap::Command) -> clap::Command {
        if !command.has_subcommands() {
            return command;
        }
        let group = command.mut_subcommands(add_examples);
        let visible = group.get_subcommands().filter(|command| !command.is_hide_set());
        let lines: Vec<String> =
            visible.filter_map(|command| examples_of(command).into_iter().next()).take(3).collect();
        group.after_help(examples(&lines.iter().map(String::as_str).collect::<Vec<_>>()))
    }
    Cli::command().mut_subcommands(add_examples)
}

/// Returns the shell completion script. It is generated in memory, because clap panics if a write fails.
pub fn completion(shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "roadstead", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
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
            "roadstead nodepool create workers --size 1",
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
