//! Command-line definitions of the client commands, which call a running fleet's manager.

use std::path::PathBuf;
use std::time::Duration;

use base_ids::{OperationId, Slug, TenantId};
use clap::{ArgAction, Args, Subcommand, ValueEnum};
use fleet_model::labels::{check_key, check_value};
use fleet_model::{ClusterRef, EmailAddress, MAX_POOL_SIZE, NodePoolRef, OperationState, Role, Taint};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    Table,
    Json,
    Yaml,
}

#[derive(Debug, Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: OutputFormat,
}

#[derive(Debug, Args)]
pub struct OrgArgs {
    /// Organization. Default: your organization if you signed in to exactly one, otherwise `demo`
    #[arg(long, env = "ROADSTEAD_ORG")]
    pub org: Option<Slug>,
}

/// Options for waiting for an operation.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Wait until the operation finishes (the default). With `--wait=false`, return as soon as it is accepted
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, value_name = "BOOL")]
    pub wait: bool,
    /// Maximum time to wait, such as 90s, 10m or 1h
    #[arg(long, default_value = "10m", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Address of the manager, as https://HOST:PORT
    #[arg(value_name = "URL", value_parser = parse_server)]
    pub server: String,
    /// Your email address. You are prompted for it if omitted
    #[arg(long)]
    pub email: Option<EmailAddress>,
    /// Read the password from standard input instead of prompting for it
    #[arg(long)]
    pub password_stdin: bool,
    /// Use the API token in this file instead of a password
    #[arg(long, value_name = "FILE", conflicts_with_all = ["email", "password_stdin", "invitation_file"])]
    pub token_file: Option<PathBuf>,
    /// Accept the invitation in this file. For a new account, the password that you enter becomes its
    /// password
    #[arg(long, value_name = "FILE", conflicts_with = "email")]
    pub invitation_file: Option<PathBuf>,
    /// Your display name, when accepting an invitation
    #[arg(long, requires = "invitation_file", default_value = "")]
    pub name: String,
    /// File that contains the manager's CA certificate. Default: the one that `roadstead up` wrote to --data
    #[arg(long, env = "ROADSTEAD_CA_FILE", value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Data directory of `roadstead up`
    #[arg(long, env = "ROADSTEAD_DATA", default_value = ".roadstead", value_name = "DIR")]
    pub data: PathBuf,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster
    Create {
        name: Slug,
        /// Number of control plane replicas: 1, 3 or 5
        #[arg(long, value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Kubernetes version, from `roadstead cluster versions`
        #[arg(long, value_name = "VERSION")]
        kubernetes_version: Option<String>,
        /// Give pods and Services both IPv4 and IPv6 addresses. Cannot be changed later
        #[arg(long)]
        dual_stack: bool,
        /// Cloud provider for load balancers and node pools. Default: the fleet's first provider
        #[arg(long, value_name = "NAME")]
        provider: Option<String>,
        /// Label for the cluster. May be repeated
        #[arg(long = "label", value_parser = parse_label, value_name = "KEY=VALUE")]
        labels: Vec<(String, String)>,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// List an organization's clusters
    List {
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Show one cluster
    Get {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Rename a cluster or change its labels. Existing kubeconfigs keep working
    Update {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// New name of the cluster
        #[arg(long)]
        name: Option<Slug>,
        #[command(flatten)]
        labels: LabelChange,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Stop a cluster's control plane until `wake`. Its API returns 503, and its pods keep running
    Hibernate {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Reason to show to the cluster's clients
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Wake a hibernated cluster. If the operator hibernated it, only the operator can wake it
    Wake {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Change a cluster's number of control plane replicas, without downtime
    Resize {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// New number of replicas: 1, 3 or 5
        #[arg(long, value_parser = parse_replicas)]
        replicas: u8,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move one replica to another cell, without downtime (operator only)
    Move {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Cell that currently has the replica
        #[arg(long, value_name = "CELL")]
        from: Slug,
        /// Target cell, which must not have a replica of the cluster. Default: the least loaded cell
        #[arg(long, value_name = "CELL")]
        to: Option<Slug>,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Delete a cluster and all its data
    Delete {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Print a personal kubeconfig. It is revoked if you are removed or demoted
    Kubeconfig {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Lifetime of the client certificate, such as 90m or 12h. Default: 28 days
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        expires_in: Option<Duration>,
        #[command(flatten)]
        of: OrgArgs,
    },
    #[command(flatten)]
    Backup(super::BackupCommand),
    #[command(flatten)]
    Storage(super::StorageCommand),
    /// Print the command that joins a machine to a cluster
    JoinCommand {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Print the `kubeadm join` commands for a machine with a stock kubelet
        #[arg(long)]
        kubeadm: bool,
        /// Lifetime of the join token, such as 90s, 10m or 24h. Default: 24h
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        expires_in: Option<Duration>,
        #[command(flatten)]
        of: OrgArgs,
    },
    /// List a cluster's join tokens
    JoinTokens {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Delete a join token
    DeleteJoinToken {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Token ID: the six characters before the dot
        id: String,
        #[command(flatten)]
        of: OrgArgs,
    },
    /// List the available Kubernetes versions
    Versions {
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// List the signed receipts of deleted clusters, or show one
    Receipts {
        /// ID of the deleted cluster
        id: Option<TenantId>,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub struct LabelChange {
    /// Label to set. May be repeated
    #[arg(long = "label", value_parser = parse_label, value_name = "KEY=VALUE")]
    pub set: Vec<(String, String)>,
    /// Key of a label to remove. May be repeated
    #[arg(long = "remove-label", value_name = "KEY")]
    pub remove: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ClusterRefArgs {
    /// Cluster name or ID
    #[arg(long)]
    pub cluster: ClusterRef,
    #[command(flatten)]
    pub of: OrgArgs,
}

#[derive(Debug, Subcommand)]
pub enum NodePoolCommand {
    /// Create a node pool
    Create {
        name: Slug,
        /// Number of machines
        #[arg(long, value_parser = parse_size, allow_negative_numbers = true)]
        size: u32,
        /// Machine type, from `roadstead nodepool machine-types`
        #[arg(long)]
        machine_type: Option<String>,
        /// Cloud provider. Default: the cluster's provider
        #[arg(long, value_name = "NAME")]
        provider: Option<String>,
        /// Label for the pool's nodes. May be repeated
        #[arg(long = "label", value_parser = parse_label, value_name = "KEY=VALUE")]
        labels: Vec<(String, String)>,
        /// Taint for the pool's nodes. May be repeated
        #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
        taints: Vec<Taint>,
        #[command(flatten)]
        at: ClusterRefArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// List a cluster's node pools
    List {
        #[command(flatten)]
        at: ClusterRefArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Show a node pool and its machines
    Get {
        /// Node pool name or ID
        pool: NodePoolRef,
        #[command(flatten)]
        at: ClusterRefArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Rename a node pool or change its labels
    Update {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// New name of the node pool
        #[arg(long)]
        name: Option<Slug>,
        #[command(flatten)]
        labels: LabelChange,
        #[command(flatten)]
        at: ClusterRefArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Change the number of machines in a node pool
    Resize {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// New number of machines
        #[arg(long, value_parser = parse_size, allow_negative_numbers = true)]
        size: u32,
        #[command(flatten)]
        at: ClusterRefArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Delete a node pool and its machines
    Delete {
        /// Node pool name or ID
        pool: NodePoolRef,
        #[command(flatten)]
        at: ClusterRefArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the machine types that the cloud providers offer
    MachineTypes {
        #[command(flatten)]
        shown: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List an organization's operations, newest first
    List {
        /// Show only operations in this state: running, succeeded, failed or cancelled
        #[arg(long, value_parser = parse_state)]
        state: Option<OperationState>,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Show one operation
    Get {
        id: OperationId,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Wait until an operation finishes
    Wait {
        id: OperationId,
        /// Maximum time to wait, such as 90s, 10m or 1h
        #[arg(long, default_value = "10m", value_parser = parse_duration, value_name = "TIME")]
        timeout: Duration,
        #[command(flatten)]
        of: OrgArgs,
    },
    /// Cancel an operation. A resource that it was creating is deleted, and a resize is reverted
    Cancel {
        id: OperationId,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum OrgCommand {
    /// Create an organization
    Create {
        name: Slug,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// List organizations
    List {
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Show one organization
    Get {
        name: Slug,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Delete an organization that has no clusters
    Delete { name: Slug },
}

#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Invite a user to an organization, and print the invitation code
    Create {
        email: EmailAddress,
        /// Role: admin, developer or viewer
        #[arg(long, value_parser = parse_role)]
        role: Role,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// List an organization's members
    List {
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Change a member's role
    Update {
        email: EmailAddress,
        /// New role: admin, developer or viewer
        #[arg(long, value_parser = parse_role)]
        role: Role,
        #[command(flatten)]
        of: OrgArgs,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Remove a member
    Delete {
        email: EmailAddress,
        #[command(flatten)]
        of: OrgArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create an API token. Its secret is printed only once
    Create {
        /// Purpose of the token
        description: String,
        /// Role: operator, admin, developer or viewer
        #[arg(long, value_parser = parse_role)]
        role: Role,
        /// Organization of the token. Omit it for an operator token
        #[arg(long)]
        org: Option<Slug>,
        /// Name or ID of a cluster to which the token is limited
        #[arg(long, requires = "org")]
        cluster: Option<ClusterRef>,
        /// Lifetime in seconds. Default: no expiry
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        expires_in_seconds: Option<u32>,
        /// Output format. The default prints only the secret
        #[arg(short, long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// List API tokens. Expired tokens are listed for 30 days
    List {
        /// Show only this organization's tokens
        #[arg(long)]
        org: Option<Slug>,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Show one API token
    Get {
        id: String,
        #[command(flatten)]
        shown: OutputArgs,
    },
    /// Delete an API token
    Delete { id: String },
}

fn parse_role(text: &str) -> Result<Role, String> {
    Role::parse(text).ok_or_else(|| "must be one of operator, admin, developer, viewer".to_owned())
}

fn parse_state(text: &str) -> Result<OperationState, String> {
    OperationState::parse(text)
        .ok_or_else(|| "must be one of running, succeeded, failed, cancelled".to_owned())
}

pub(super) fn parse_replicas(text: &str) -> Result<u8, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("a cluster must have 1, 3 or 5 replicas".to_owned()),
    }
}

fn parse_size(text: &str) -> Result<u32, String> {
    let size = text.parse().ok().filter(|size| *size <= MAX_POOL_SIZE);
    size.ok_or_else(|| format!("a node pool must have 0 to {MAX_POOL_SIZE} machines"))
}

pub(super) fn parse_server(text: &str) -> Result<String, String> {
    let rest = text.strip_prefix("https://").unwrap_or_default().trim_end_matches('/');
    if rest.is_empty()
        || rest.contains('/')
        || rest.chars().any(|one| one.is_whitespace() || one.is_control())
    {
        return Err("the address must have the form https://HOST:PORT".to_owned());
    }
    Ok(format!("https://{rest}"))
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("a label must have the form KEY=VALUE")?;
    check_key(key)?;
    check_value(value)?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses a duration such as `90s`, `10m`, `1h` or `7d`. A number without a unit is seconds.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration {text:?}: expected a value such as 90s, 10m or 1h");
    let (number, unit) = match text.strip_suffix(['s', 'm', 'h', 'd']) {
        Some(number) => (number, &text[number.len()..]),
        None => (text, "s"),
    };
    let seconds = match unit {
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => 1,
    };
    let number: u64 = number.parse().map_err(|_| invalid())?;
    number.checked_mul(seconds).map(Duration::from_secs).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, expected) in [
            ("90s", Some(90)),
            ("10m", Some(600)),
            ("1h", Some(3600)),
            ("7d", Some(604_800)),
            ("5", Some(5)),
            ("", None),
            ("m", None),
            ("-1s", None),
            ("1.5h", None),
            ("99999999999999999999s", None),
        ] {
            assert_eq!(parse_duration(text).ok().map(|time| time.as_secs()), expected, "{text:?}");
        }
    }

    #[test]
    fn accepts_only_https_server_without_path() {
        for (text, expected) in [
            ("https://127.0.0.1:8443", Some("https://127.0.0.1:8443")),
            ("https://fleet.example.com/", Some("https://fleet.example.com")),
            ("http://127.0.0.1:8443", None),
            ("https://", None),
            ("https://a/b", None),
            ("https://a b", None),
            ("127.0.0.1:8443", None),
        ] {
            assert_eq!(parse_server(text).ok().as_deref(), expected, "{text:?}");
        }
    }
}
