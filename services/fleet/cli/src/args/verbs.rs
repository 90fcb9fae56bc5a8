//! Command-line definitions of the client commands, which call a running fleet's manager.

use std::path::PathBuf;
use std::time::Duration;

use base_ids::{ClusterId, OperationId, Slug};
use clap::{ArgAction, Args, Subcommand, ValueEnum};
use fleet_model::labels::{check_key, check_value};
use fleet_model::{
    ClusterRef, EmailAddress, Isolation, MAX_POOL_SIZE, NodePoolRef, OperationState, Role, Taint,
    TokenAlgorithm,
};

use super::examples;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    Table,
    Json,
    Yaml,
}

#[derive(Debug, Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value = "table", value_name = "FORMAT")]
    pub output: OutputFormat,
}

#[derive(Debug, Args)]
pub struct OrgArgs {
    /// Name of the organization. Default: your organization if you belong to exactly one, otherwise `demo`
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
    /// Name under which the session is stored. Default: the manager's host and port
    #[arg(long, env = "ROADSTEAD_CONTEXT", value_parser = super::sso::parse_context, value_name = "NAME")]
    pub context: Option<String>,
    #[command(flatten)]
    pub federated: super::sso::FederatedLoginArgs,
    /// Your email address. You are prompted for it if omitted
    #[arg(long)]
    pub email: Option<EmailAddress>,
    /// Read the password from standard input instead of prompting for it
    #[arg(long)]
    pub password_stdin: bool,
    /// Code from your authenticator app, or a recovery code. You are prompted for it if your account needs one
    #[arg(long, value_name = "CODE")]
    pub totp_code: Option<String>,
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
    /// File that contains the manager's CA certificate. Default: the one that `roadstead up` wrote to --data if
    /// it runs this manager, and otherwise the system's roots
    #[arg(long, env = "ROADSTEAD_CA_FILE", value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Data directory of `roadstead up`
    #[arg(long, env = "ROADSTEAD_DATA", default_value = ".roadstead", value_name = "DIR")]
    pub data: PathBuf,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster
    #[command(after_help = examples(&[
        "roadstead cluster create staging",
        "roadstead cluster create ci-1234 --set time_to_live_seconds=3600",
        "roadstead cluster create prod --org acme --replicas 3 --label team=shop",
    ]))]
    Create {
        /// Name of the new cluster: up to 40 lowercase letters, digits and hyphens
        name: Slug,
        /// Number of control plane replicas: 1, 3 or 5. Default: 3 if the fleet has three hosts, unless the operator
        /// has set another default
        #[arg(long, value_parser = parse_replicas)]
        replicas: Option<u8>,
        /// Kubernetes version, from `roadstead cluster versions`
        #[arg(long, value_name = "VERSION")]
        kubernetes_version: Option<String>,
        /// Give pods and Services both IPv4 and IPv6 addresses. Cannot be changed later
        #[arg(long)]
        dual_stack: bool,
        /// Turn off the built-in pod network and NetworkPolicy enforcement, to run your own CNI plug-in
        #[arg(long)]
        custom_pod_network: bool,
        /// Turn off the built-in Service proxy, to run your own
        #[arg(long)]
        custom_service_proxy: bool,
        /// Turn off the built-in DNS server, to run your own
        #[arg(long)]
        custom_dns: bool,
        /// Algorithm that signs service account tokens: `ES256` or `RS256`. Cannot be changed later
        #[arg(long, default_value = "ES256", value_name = "NAME")]
        token_algorithm: TokenAlgorithm,
        /// Private IPv4 range of pods. Each node gets a /24, so the default has room for 256 nodes, and a /14 for
        /// 1,024. Cannot be changed later
        #[arg(long, default_value_t = fleet_model::network::default_pod_cidr(), value_name = "CIDR")]
        pod_cidr: String,
        /// Private IPv4 range of Services. Cannot be changed later
        #[arg(long, default_value_t = fleet_model::network::default_service_cidr(), value_name = "CIDR")]
        service_cidr: String,
        /// DNS domain of Services and pods. Cannot be changed later
        #[arg(long, default_value_t = fleet_model::network::default_dns_domain(), value_name = "DOMAIN")]
        dns_domain: String,
        /// Cloud provider for load balancers and node pools. Default: the fleet's first provider
        #[arg(long, value_name = "NAME")]
        provider: Option<String>,
        /// Label for the cluster. May be repeated
        #[arg(long = "label", value_parser = parse_label, value_name = "KEY=VALUE")]
        labels: Vec<(String, String)>,
        /// Install this add-on, such as `traefik` for HTTP routing. May be repeated
        #[arg(long = "addon", value_name = "NAME")]
        addons: Vec<Slug>,
        /// Refuse to delete the cluster until an admin turns this off
        #[arg(long)]
        deletion_protection: bool,
        /// `dedicated` gives each replica a process of its own, and `shared` does not
        #[arg(long, default_value = "shared", value_name = "MODE")]
        isolation: Isolation,
        #[command(flatten)]
        settings: super::SettingsPatchArgs,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List an organization's clusters
    #[command(after_help = examples(&["roadstead cluster list --org acme", "roadstead cluster list --deleted"]))]
    List {
        /// List the deleted clusters that have not been purged yet
        #[arg(long)]
        deleted: bool,
        /// Conditions on labels, separated by commas: KEY=VALUE, KEY!=VALUE, KEY or !KEY
        #[arg(long, short = 'l')]
        selector: Option<String>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show one cluster with its endpoint, zones, nodes and conditions
    #[command(after_help = examples(&["roadstead cluster get prod -o yaml"]))]
    Get {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change a cluster's name, labels, deletion protection, isolation or network components. Existing kubeconfigs keep working
    #[command(after_help = examples(&[
        "roadstead cluster update prod --name shop",
        "roadstead cluster update prod --label team=shop --remove-label trial",
        "roadstead cluster update prod --deletion-protection",
        "roadstead cluster update prod --deletion-protection=false",
        "roadstead cluster update prod --isolation dedicated",
        "roadstead cluster update prod --custom-service-proxy --custom-dns=false",
    ]))]
    Update {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Refuse to delete the cluster. Only an admin can turn this off
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        deletion_protection: Option<bool>,
        /// Move the replicas to `dedicated` or `shared` cells, without downtime
        #[arg(long, value_name = "MODE")]
        isolation: Option<Isolation>,
        /// Turn off the built-in pod network and NetworkPolicy enforcement, to run your own CNI plug-in
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        custom_pod_network: Option<bool>,
        /// Turn off the built-in Service proxy, to run your own
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        custom_service_proxy: Option<bool>,
        /// Turn off the built-in DNS server, to run your own
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        custom_dns: Option<bool>,
        /// New name of the cluster
        #[arg(long)]
        name: Option<Slug>,
        #[command(flatten)]
        labels: LabelChange,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show or change the settings of a cluster while it serves. Changes require the admin role
    #[command(after_help = examples(&[
        "roadstead cluster settings prod",
        "roadstead cluster settings prod --set idle_after_seconds=0",
        "roadstead cluster settings prod --settings-file settings.yaml",
    ]))]
    Settings(super::ClusterSettingsArgs),
    #[command(flatten)]
    Audit(super::audit::ClusterAuditCommand),
    #[command(flatten)]
    Upgrade(super::cluster_upgrade::ClusterUpgradeCommand),
    /// Install, upgrade and remove add-ons, such as an ingress controller
    #[command(subcommand)]
    Addon(super::addons::AddonCommand),
    /// Copy the objects of any Kubernetes cluster into a cluster, and report what could not be carried over
    #[command(after_help = examples(&[
        "roadstead cluster import prod --from old.kubeconfig --dry-run",
        "roadstead cluster import prod --from old.kubeconfig",
    ]))]
    Import(super::transfer::ImportArgs),
    /// Write a cluster's objects, including its Secrets, as YAML
    #[command(after_help = examples(&["roadstead cluster export prod --to prod.yaml"]))]
    Export(super::transfer::ExportArgs),
    /// Rotate a cluster's CA or service account key, and show its token issuer
    #[command(subcommand)]
    Rotation(super::key_rotation::ClusterRotationCommand),
    /// Show the agent version of each node, and the progress of its update
    #[command(after_help = examples(&["roadstead cluster agent-update shop"]))]
    AgentUpdate(super::cloud::AgentUpdateArgs),
    /// Stop a cluster's control plane until `wake`. Its API returns 503, and its pods keep running
    #[command(after_help = examples(&[r#"roadstead cluster hibernate staging --reason "over budget""#]))]
    Hibernate {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Reason to show to the cluster's clients
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Wake a hibernated cluster. If the operator hibernated it, only the operator can wake it
    #[command(after_help = examples(&["roadstead cluster wake staging"]))]
    Wake {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change a cluster's number of control plane replicas, without downtime
    #[command(after_help = examples(&["roadstead cluster resize prod --replicas 3"]))]
    Resize {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// New number of replicas: 1, 3 or 5
        #[arg(long, value_parser = parse_replicas)]
        replicas: u8,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show where a cluster's replicas are, and why other cells can or cannot take one (operator only)
    #[command(after_help = examples(&["roadstead cluster placement prod --org acme"]))]
    Placement {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// End a cluster's quarantine. It returns to shared cells unless its isolation is dedicated (operator only)
    #[command(after_help = examples(&["roadstead cluster release prod --org acme"]))]
    Release {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Move one replica to another cell, without downtime (operator only)
    #[command(after_help = examples(&["roadstead cluster move prod --from cell-1 --to cell-4"]))]
    Move {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Cell that currently has the replica
        #[arg(long, value_name = "CELL")]
        from: Slug,
        /// Target cell, which must satisfy the placement rule. Default: the best ranked cell
        #[arg(long, value_name = "CELL")]
        to: Option<Slug>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Delete a cluster with its machines and load balancers. Its data is kept for a retention period
    #[command(after_help = examples(&[
        "roadstead cluster delete staging",
        "roadstead cluster delete staging --purge --yes",
    ]))]
    Delete {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Destroy the data, keys and backups now (admins only). Also works for a cluster that is already deleted
        #[arg(long)]
        purge: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Bring back a deleted cluster, with the same ID, CA and data
    #[command(after_help = examples(&[
        "roadstead cluster recover staging",
        "roadstead cluster recover 01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10 --name staging-old",
    ]))]
    Recover {
        /// Name or ID of a cluster in `cluster list --deleted`
        cluster: ClusterRef,
        /// New name, if another cluster has taken the old one
        #[arg(long)]
        name: Option<Slug>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Print a personal kubeconfig, or add it to ~/.kube/config. It gets short-lived tokens from this program
    #[command(after_help = examples(&[
        "roadstead cluster kubeconfig prod --merge",
        "roadstead cluster kubeconfig prod --certificate --expires-in 12h > prod.kubeconfig",
    ]))]
    Kubeconfig(super::KubeconfigArgs),
    /// Manage the access of developers and viewers to a cluster and its namespaces
    #[command(subcommand)]
    Access(super::AccessCommand),
    /// Print a token for the cluster's Kubernetes API that is valid for 15 minutes, as kubectl's exec plug-in
    ///
    /// If no manager answers within a second, it prints the last token again while that is valid.
    #[command(after_help = examples(&["roadstead cluster token prod"]))]
    Token {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
    },
    #[command(flatten)]
    Backup(super::BackupCommand),
    #[command(flatten)]
    History(super::history::HistoryCommand),
    #[command(flatten)]
    Storage(super::StorageCommand),
    /// Print the command that joins a machine to a cluster
    #[command(after_help = examples(&[
        "roadstead cluster join-command prod",
        "roadstead cluster join-command prod --kubeadm --expires-in 1h",
    ]))]
    JoinCommand {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Print the `kubeadm join` commands for a machine with a stock kubelet
        #[arg(long)]
        kubeadm: bool,
        /// Print the command for a machine that has roadstead and containerd already. It installs nothing, and
        /// runs the node in the foreground
        #[arg(long, conflicts_with = "kubeadm")]
        foreground: bool,
        /// Lifetime of the join token, such as 90s, 10m or 24h. Default: 24h
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        expires_in: Option<Duration>,
        #[command(flatten)]
        org_args: OrgArgs,
    },
    /// List a cluster's join tokens
    #[command(after_help = examples(&["roadstead cluster join-tokens prod"]))]
    JoinTokens {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete a join token
    #[command(after_help = examples(&["roadstead cluster delete-join-token prod abcdef"]))]
    DeleteJoinToken {
        /// Cluster name or ID
        cluster: ClusterRef,
        /// Token ID: the six characters before the dot
        id: String,
        #[command(flatten)]
        org_args: OrgArgs,
    },
    /// Restore a cluster's default roles and bindings
    #[command(after_help = examples(&["roadstead cluster repair-access prod"]))]
    RepairAccess {
        /// Cluster name or ID
        cluster: ClusterRef,
        #[command(flatten)]
        org_args: OrgArgs,
    },
    /// List the available Kubernetes versions
    #[command(after_help = examples(&["roadstead cluster versions"]))]
    Versions {
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List the signed receipts of purged clusters, or show one
    #[command(after_help = examples(&[
        "roadstead cluster receipts",
        "roadstead cluster receipts 01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10 -o json",
    ]))]
    Receipts {
        /// ID of the purged cluster
        id: Option<ClusterId>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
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
    pub org_args: OrgArgs,
}

#[derive(Debug, Subcommand)]
pub enum NodePoolCommand {
    /// Create a node pool
    #[command(after_help = examples(&[
        "roadstead nodepool create workers --cluster prod --size 3",
        "roadstead nodepool create batch --cluster prod --min 0 --max 20 --spot --set machine.disk_gib=50",
        "roadstead nodepool create gpu --cluster prod --size 1 --taint gpu=true:NoSchedule",
    ]))]
    Create {
        /// Name of the new node pool: up to 40 lowercase letters, digits and hyphens
        name: Slug,
        /// Number of machines. Required unless `--min` or `--max` turns on autoscaling
        #[arg(long, value_parser = parse_size, allow_negative_numbers = true, required_unless_present_any = ["min", "max"])]
        size: Option<u32>,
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
        config: Box<super::PoolConfigArgs>,
        #[command(flatten)]
        cluster_args: ClusterRefArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List a cluster's node pools
    #[command(after_help = examples(&["roadstead nodepool list --cluster prod"]))]
    List {
        /// Conditions on labels, separated by commas: KEY=VALUE, KEY!=VALUE, KEY or !KEY
        #[arg(long, short = 'l')]
        selector: Option<String>,
        #[command(flatten)]
        cluster_args: ClusterRefArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show a node pool with its settings, conditions and machines
    #[command(after_help = examples(&["roadstead nodepool get workers --cluster prod"]))]
    Get {
        /// Node pool name or ID
        pool: NodePoolRef,
        #[command(flatten)]
        cluster_args: ClusterRefArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change a node pool's name, labels, taints, machine type or settings
    #[command(after_help = examples(&[
        "roadstead nodepool update workers --cluster prod --label tier=web",
        "roadstead nodepool update workers --cluster prod --machine-type large --max-surge 2",
        "roadstead nodepool update workers --cluster prod --set autoscaling=null",
    ]))]
    Update {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// New name of the node pool
        #[arg(long)]
        name: Option<Slug>,
        /// New machine type. The machines are replaced one after another
        #[arg(long)]
        machine_type: Option<String>,
        /// Taint for the pool's nodes, in place of all current ones. May be repeated
        #[arg(long = "taint", value_name = "KEY=VALUE:EFFECT")]
        taints: Vec<Taint>,
        /// Remove all taints of the pool
        #[arg(long, conflicts_with = "taints")]
        no_taints: bool,
        #[command(flatten)]
        config: Box<super::PoolConfigArgs>,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        labels: LabelChange,
        #[command(flatten)]
        cluster_args: ClusterRefArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change the number of machines in a node pool
    #[command(after_help = examples(&["roadstead nodepool resize workers --cluster prod --size 5"]))]
    Resize {
        /// Node pool name or ID
        pool: NodePoolRef,
        /// New number of machines
        #[arg(long, value_parser = parse_size, allow_negative_numbers = true)]
        size: u32,
        #[command(flatten)]
        cluster_args: ClusterRefArgs,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete a node pool and its machines
    #[command(after_help = examples(&["roadstead nodepool delete workers --cluster prod"]))]
    Delete {
        /// Node pool name or ID
        pool: NodePoolRef,
        #[command(flatten)]
        cluster_args: ClusterRefArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Drain and delete one machine, and make its pool smaller
    #[command(after_help = examples(&["roadstead nodepool remove-machine workers workers-x7k2p --cluster prod"]))]
    RemoveMachine(super::MachineArgs),
    /// Replace one machine with a new one
    #[command(after_help = examples(&["roadstead nodepool replace-machine workers workers-x7k2p --cluster prod"]))]
    ReplaceMachine(super::MachineArgs),
    /// Drain and reboot one machine
    #[command(after_help = examples(&["roadstead nodepool reboot-machine workers workers-x7k2p --cluster prod"]))]
    RebootMachine(super::MachineArgs),
    /// List the machine types that the cloud providers offer
    #[command(after_help = examples(&["roadstead nodepool machine-types"]))]
    MachineTypes {
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List an organization's operations, newest first
    #[command(after_help = examples(&["roadstead operation list --state running"]))]
    List {
        /// Show only operations in this state: running, succeeded, failed or cancelled
        #[arg(long, value_parser = parse_state)]
        state: Option<OperationState>,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show one operation
    #[command(after_help = examples(&["roadstead operation get 01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10"]))]
    Get {
        /// Operation ID, from `roadstead operation list`
        id: OperationId,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Wait until an operation finishes
    #[command(after_help = examples(&[
        "roadstead operation wait 01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10 --timeout 30m",
    ]))]
    Wait {
        /// Operation ID, from `roadstead operation list`
        id: OperationId,
        /// Maximum time to wait, such as 90s, 10m or 1h
        #[arg(long, default_value = "10m", value_parser = parse_duration, value_name = "TIME")]
        timeout: Duration,
        #[command(flatten)]
        org_args: OrgArgs,
    },
    /// Cancel an operation. A resource that it was creating is deleted, and a resize is reverted
    #[command(after_help = examples(&["roadstead operation cancel 01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10"]))]
    Cancel {
        /// Operation ID, from `roadstead operation list`
        id: OperationId,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum OrgCommand {
    /// Show or change an organization's single sign-on
    #[command(after_help = examples(&[
        "roadstead org sso --set issuer=https://login.example.com --set client_id=roadstead --secret-file secret.txt",
        "roadstead org sso --set group_roles.platform=admin --set default_role=viewer",
        "roadstead org sso --set issuer=null",
    ]))]
    Sso(super::sso::IdentityProviderArgs),
    /// Show or change what an organization requires of its people and of operators
    #[command(after_help = examples(&[
        "roadstead org security --require-sign-in second-factor",
        "roadstead org security --require-grant-approval true",
    ]))]
    Security(super::sso::SecurityPolicyArgs),
    /// Manage the grants with which operators enter an organization's clusters
    #[command(subcommand)]
    Grant(super::GrantCommand),
    /// Use the organization's own account or subnets at a cloud provider
    #[command(subcommand)]
    CloudAccount(super::cloud::CloudAccountCommand),
    /// Manage the volumes and snapshots that purged clusters have left in the operator's account
    #[command(subcommand)]
    RetainedVolume(super::cloud::RetainedVolumeCommand),
    /// Manage the URLs that receive an organization's events
    #[command(subcommand)]
    Webhook(super::webhooks::WebhookCommand),
    /// Create an organization (operator only)
    #[command(after_help = examples(&["roadstead org create acme"]))]
    Create {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List organizations
    #[command(after_help = examples(&["roadstead org list"]))]
    List {
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show one organization
    #[command(after_help = examples(&["roadstead org get acme"]))]
    Get {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show who changed something in an organization or got a credential, newest first
    #[command(after_help = examples(&["roadstead org audit --since 7d", "roadstead org audit --cluster prod -o json"]))]
    Audit(super::audit::OrgAuditArgs),
    /// Show an organization's shard, and the progress of its move there (operator only)
    #[command(after_help = examples(&["roadstead org shard acme"]))]
    Shard {
        /// Name of the organization
        name: Slug,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Move an organization to another shard while its clusters serve (operator only)
    ///
    /// The clusters keep their restore points, and get new backup keys. The managers finish the move on their own.
    #[command(after_help = examples(&["roadstead org move acme --shard enterprise"]))]
    Move {
        /// Name of the organization
        name: Slug,
        /// Name of the shard, from `roadstead fleet shards`
        #[arg(long, value_name = "NAME")]
        shard: fleet_model::shard::ShardName,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Stop counting the quarantines of an organization's deleted clusters against it (operator only)
    #[command(after_help = examples(&["roadstead org release acme"]))]
    Release {
        /// Name of the organization
        name: Slug,
    },
    /// Delete an organization that has no clusters, and erase its personal data (operator only)
    #[command(after_help = examples(&["roadstead org delete acme"]))]
    Delete {
        /// Name of the organization
        name: Slug,
    },
}

#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Invite a user to an organization by email, or print the invitation code if the fleet sends no email
    #[command(after_help = examples(&[
        "roadstead member create ann@example.com --org acme --role developer",
    ]))]
    Create {
        /// The user's email address
        email: EmailAddress,
        /// Role: admin, developer, viewer or billing
        #[arg(long, value_parser = parse_role)]
        role: Role,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// List an organization's members
    #[command(after_help = examples(&["roadstead member list --org acme"]))]
    List {
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Change a member's role
    #[command(after_help = examples(&["roadstead member update ann@example.com --org acme --role admin"]))]
    Update {
        /// The user's email address
        email: EmailAddress,
        /// New role: admin, developer, viewer or billing
        #[arg(long, value_parser = parse_role)]
        role: Role,
        #[command(flatten)]
        org_args: OrgArgs,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Remove a member from an organization, and revoke their kubeconfigs
    #[command(after_help = examples(&["roadstead member delete ann@example.com --org acme"]))]
    Delete {
        /// The user's email address
        email: EmailAddress,
        #[command(flatten)]
        org_args: OrgArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create an API token. Its secret is printed only once
    #[command(after_help = examples(&[
        r#"roadstead token create "CI pipeline" --org acme --role developer --cluster staging > token.txt"#,
    ]))]
    Create {
        /// Purpose of the token
        description: String,
        /// Role: operator, metrics, admin, developer, viewer or billing
        #[arg(long, value_parser = parse_role)]
        role: Role,
        /// Organization of the token. Omit it for the operator and metrics roles
        #[arg(long)]
        org: Option<Slug>,
        /// Name or ID of a cluster to which the token is limited
        #[arg(long, requires = "org")]
        cluster: Option<ClusterRef>,
        /// Lifetime in seconds. Default: no expiry
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        expires_in_seconds: Option<u32>,
        /// Output format. The default prints only the secret
        #[arg(short, long, value_enum, default_value = "table", value_name = "FORMAT")]
        output: OutputFormat,
    },
    /// List API tokens. Expired tokens are listed for 30 days
    #[command(after_help = examples(&["roadstead token list --org acme"]))]
    List {
        /// Show only this organization's tokens
        #[arg(long)]
        org: Option<Slug>,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show one API token
    #[command(after_help = examples(&["roadstead token get TOKEN_ID"]))]
    Get {
        /// Token ID, from `roadstead token list`
        id: String,
        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Delete an API token
    #[command(after_help = examples(&["roadstead token delete TOKEN_ID"]))]
    Delete {
        /// Token ID, from `roadstead token list`
        id: String,
    },
}

fn parse_role(text: &str) -> Result<Role, String> {
    Role::parse(text)
        .ok_or_else(|| "must be one of operator, admin, developer, viewer, billing, metrics".to_owned())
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

pub(super) fn parse_size(text: &str) -> Result<u32, String> {
    let size = text.parse().ok().filter(|size| *size <= MAX_POOL_SIZE);
    size.ok_or_else(|| format!("a node pool must have 0 to {MAX_POOL_SIZE} machines"))
}

pub fn parse_server(text: &str) -> Result<String, String> {
    let authority = text.strip_prefix("https://").unwrap_or_default().trim_end_matches('/');
    if authority.is_empty()
        || authority.contains('/')
        || authority.chars().any(|character| character.is_whitespace() || character.is_control())
    {
        return Err("the address must have the form https://HOST:PORT".to_owned());
    }
    Ok(format!("https://{authority}"))
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("a label must have the form KEY=VALUE")?;
    check_key(key)?;
    check_value(value)?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses a duration such as `90s`, `10m`, `1h` or `7d`. A number without a unit is seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration {text:?}: expected a value such as 90s, 10m or 1h");
    let (number, unit) = match text.strip_suffix(['s', 'm', 'h', 'd']) {
        Some(number) => (number, &text[number.len()..]),
        None => (text, "s"),
    };
    let unit_seconds = match unit {
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => 1,
    };
    let number: u64 = number.parse().map_err(|_| invalid())?;
    number.checked_mul(unit_seconds).map(Duration::from_secs).ok_or_else(invalid)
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
