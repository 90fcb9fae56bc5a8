//! Command-line definitions.
//!
//! [`ClientCommand`] lists the top-level commands. Every command has [`examples`] in its help. The tests of the
//! `roadstead` package parse them, and generate `docs/reference/cli.md` from these definitions.

// These comments are help texts, in which Markdown would be shown literally.
#![allow(rustdoc::bare_urls)]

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
mod fleet_key;
mod fleet_members;
pub mod history;
pub mod key_rotation;
mod monitoring;
mod pools;
mod recovery;
mod roles;
mod settings;
pub mod sso;
mod store;
pub mod transfer;
mod upgrade;
mod verbs;
pub mod webhooks;

pub use access::{AccessCommand, GrantCommand, KubeconfigArgs};
pub use backup::{BackupArgs, BackupCommand, PreviewArgs};
pub use billing::{BillingCommand, EstimateArgs, PlanCommand, StatementArgs};
pub use cell::{CellArgs, CellCommand};
pub use fleet::FleetCommand;
pub use fleet_key::{FleetKeyCommand, KeyFileArgs};
pub use fleet_members::{EnrollmentTokenCommand, FleetMemberCommand, RotateCaArgs};
pub use monitoring::MonitoringCommand;
pub use pools::{MachineArgs, PoolConfigArgs};
pub use recovery::{ConfirmArgs, FleetRecoveryCommand, RecoverArgs};
pub use roles::{
    DEFAULT_OPERATOR_EMAIL, EnrollArgs, GatewayCommand, InitArgs, ManagerCommand, ProviderCommand, RunArgs,
};
pub use settings::{ClusterSettingsArgs, SettingsPatchArgs};
pub use store::{InspectArgs, StorageCommand};
pub use upgrade::{FleetMaintenanceCommand, UpgradeArgs};
pub use verbs::{
    ClusterCommand, LabelChange, LoginArgs, MemberCommand, NodePoolCommand, OperationCommand, OrgArgs,
    OrgCommand, OutputArgs, OutputFormat, TokenCommand, WaitArgs,
};
pub use verbs::{parse_duration, parse_server};

use std::path::PathBuf;

use clap::{Args, Subcommand};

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

// The top-level client commands. A doc comment would replace the description of the program in its help.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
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
    /// Create, list, resize and delete node pools, and maintain their machines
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
}

/// Formats command lines as the last section of a command's help.
pub fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  {}", lines.join("\n  "))
}

/// Returns the example command lines in the help of `command`.
pub fn examples_of(command: &clap::Command) -> Vec<String> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    text.lines().skip(1).map(|line| line.trim().to_owned()).collect()
}

/// Gives a group of commands, and each group below it, one example for each of its first commands.
pub fn add_examples(command: clap::Command) -> clap::Command {
    if !command.has_subcommands() {
        return command;
    }
    let group = command.mut_subcommands(add_examples);
    let visible = group.get_subcommands().filter(|command| !command.is_hide_set());
    let lines: Vec<String> =
        visible.filter_map(|command| examples_of(command).into_iter().next()).take(3).collect();
    group.after_help(examples(&lines.iter().map(String::as_str).collect::<Vec<_>>()))
}
