//! The command-line options of `roadstead up`.

use std::net::SocketAddr;
use std::path::PathBuf;

use cell_server::ProviderConfig;
use clap::Args;
use client_cli::args::{BackupArgs, parse_duration};
use fleet_model::link::LinkOrigin;
use host_config::ByteSize;
use manager_server::DatabaseUrl;

#[derive(Debug, Args, Clone)]
pub struct UpArgs {
    /// Number of cells to run, each as a separate process
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub cells: u8,
    /// Number of simulated zones over which new cells are spread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5))]
    pub zones: u8,
    /// Maximum number of dedicated cells. One is started when a dedicated or quarantined cluster needs it. An
    /// organization may request a third of them
    #[arg(long, default_value_t = 12, value_name = "NUMBER")]
    pub max_dedicated_cells: u8,
    /// Number of worker nodes for the demo cluster. They are simulated where containers cannot run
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
    /// Listen address of the edge, which serves links below `links.localhost`. Default: the address of the
    /// last start, or else a free port of 127.0.0.1
    #[arg(long, value_name = "IP:PORT")]
    pub links: Option<SocketAddr>,
    /// Origin of links, such as `https://apps.example.net`, for edges that you join yourself. No edge then starts
    #[arg(long, conflicts_with = "links", value_name = "URL")]
    pub link_origin: Option<LinkOrigin>,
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
    #[arg(long, default_value = "5m", value_parser = parse_duration, value_name = "TIME")]
    pub idle_after: std::time::Duration,
    /// Time without use after which an idle cluster hibernates and is unloaded from memory. 0 disables this
    #[arg(long, default_value = "15m", value_parser = parse_duration, value_name = "TIME")]
    pub hibernate_after: std::time::Duration,
    /// Memory budget of each cluster that has none of its own, such as 512Mi or 4Gi. Default: 1Gi
    #[arg(long, value_name = "SIZE")]
    pub cluster_memory: Option<ByteSize>,
    /// CPU time after which a request or controller that does not yield gets its cluster quarantined. Default: 5s,
    /// or 5m in a build that is not fully optimized
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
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
    /// Let each sign-up wait for `roadstead fleet sign-up approve`
    #[arg(long, requires = "sign_up")]
    pub sign_up_approval: bool,
    /// Mail server, as smtps://USER:PASSWORD@HOST or smtp://HOST:PORT. Default: write each message to the directory
    /// `mail` inside --data. If the URL has a password, use the environment variable
    #[arg(long, env = "ROADSTEAD_SMTP_URL", value_name = "URL", hide_env_values = true)]
    pub smtp_url: Option<String>,
    /// Sender of the fleet's mail
    #[arg(long, default_value = "no-reply@roadstead.local", value_name = "ADDRESS")]
    pub mail_from: String,
}
