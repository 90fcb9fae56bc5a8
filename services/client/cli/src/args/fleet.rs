//! `roadstead fleet …`: the operator's commands for the whole fleet.

use clap::Subcommand;

use super::examples;

#[derive(Debug, Subcommand)]
pub enum FleetCommand {
    /// Create a fleet: its key, database schema, CA and first operator
    ///
    /// Run it on a manager's machine. Repeating it changes nothing that exists.
    #[command(after_help = examples(&["roadstead fleet init --config /etc/roadstead/manager.yaml --install"]))]
    Init(super::InitArgs),
    #[command(flatten)]
    Monitoring(super::MonitoringCommand),
    #[command(flatten)]
    Member(super::FleetMemberCommand),
    #[command(flatten)]
    Maintenance(super::FleetMaintenanceCommand),
    #[command(flatten)]
    Recovery(super::FleetRecoveryCommand),
    #[command(flatten)]
    DataSafety(super::safeguards::DataSafetyCommand),
    /// Find organizations, users, clusters and cells by name, ID or email address
    #[command(after_help = examples(&["roadstead fleet search ann@example.com", "roadstead fleet search acme/prod"]))]
    Search {
        /// An ID, or a part of a name or an email address. ORGANIZATION/NAME finds the clusters of one organization
        text: String,
        #[command(flatten)]
        output_args: super::OutputArgs,
    },
    /// List the clusters of all organizations with their states
    #[command(after_help = examples(&["roadstead fleet clusters", "roadstead fleet clusters --cell cell-2"]))]
    Clusters {
        /// Only those with a replica on this cell
        #[arg(long, value_name = "NAME", conflicts_with = "org")]
        cell: Option<base_ids::Slug>,
        /// Only those of this organization
        #[arg(long, value_name = "NAME")]
        org: Option<base_ids::Slug>,
        #[command(flatten)]
        output_args: super::OutputArgs,
    },
    /// Show, create, suspend, move and delete organizations
    #[command(subcommand)]
    Org(super::FleetOrgCommand),
    /// Place, limit and rebuild a tenant's cluster
    #[command(subcommand)]
    Cluster(super::FleetClusterCommand),
    /// Find a tenant's link, and turn it off or on
    #[command(subcommand)]
    Link(super::links::FleetLinkCommand),
    /// Get access to a tenant's clusters for a limited time
    #[command(subcommand)]
    Grant(super::FleetGrantCommand),
    /// Create, change, list and delete plans
    #[command(subcommand)]
    Plan(super::PlanCommand),
    /// Show and change the prices of plans
    #[command(subcommand)]
    Prices(super::PricesCommand),
    /// Export the charges of all organizations for your billing system
    #[command(subcommand)]
    Charges(super::ChargesCommand),
    /// Put your name, logo, color and links on the console and on mail
    #[command(subcommand)]
    Branding(super::service::BrandingCommand),
    /// Sign in customers and staff with your own OpenID Connect issuer
    #[command(subcommand)]
    Sso(super::service::FleetSsoCommand),
    /// Show who changed the fleet or any organization
    #[command(after_help = examples(&["roadstead fleet audit --since 7d"]))]
    Audit(super::audit::ManagementAuditArgs),
    /// Replace the fleet key while the fleet keeps running
    #[command(subcommand)]
    Key(super::FleetKeyCommand),
    /// List the shards: the sets of cells that have a backup prefix and credentials of their own
    #[command(after_help = examples(&["roadstead fleet shards"]))]
    Shards(super::OutputArgs),
    /// Invite, list and remove the people who operate the fleet
    #[command(subcommand)]
    Operator(super::accounts::OperatorCommand),
    /// Approve or reject the requests for new organizations
    #[command(subcommand)]
    SignUp(super::accounts::SignUpCommand),
    /// Let a user who has lost the password or the second factor set a new password
    ///
    /// The link goes to the account's address, or is printed if the fleet has no mail server. Using it ends the
    /// account's second factor, sessions, API tokens and kubeconfigs.
    #[command(after_help = examples(&["roadstead fleet recover-account ann@example.com"]))]
    RecoverAccount {
        /// The account's email address
        email: fleet_model::EmailAddress,
    },
    /// Decide which organizations may use which cloud provider
    #[command(subcommand)]
    CloudProvider(super::cloud::CloudProviderCommand),
    /// Find and delete cloud resources that belong to no cluster
    #[command(subcommand)]
    CloudOrphans(super::cloud::CloudOrphansCommand),
    /// Sign and roll out the release to which node agents update themselves
    #[command(subcommand)]
    AgentRelease(super::cloud::AgentReleaseCommand),
    /// Sign the CLI and the Terraform provider that tenants download from the managers
    #[command(subcommand)]
    ClientRelease(super::client_release::ClientReleaseCommand),
    /// Manage the catalog of add-ons
    #[command(subcommand)]
    Addon(super::addons::AddonCatalogCommand),
    /// Rewrap all data keys with the newest key-encryption key, so that older keys can be retired
    ///
    /// First rotate the key in the KMS, or add a new key at the top of the key file.
    #[command(after_help = examples(&["roadstead fleet rewrap-keys"]))]
    RewrapKeys,
    /// Restore the next sample of backups in memory, and those that failed before
    ///
    /// No cluster is woken or changed. A manager does the same every hour.
    #[command(after_help = examples(&["roadstead fleet verify-backups"]))]
    VerifyBackups(super::OutputArgs),
}
