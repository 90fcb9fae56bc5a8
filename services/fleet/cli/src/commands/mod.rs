//! The client commands, which call the manager and print its responses.
//!
//! Each group of commands has its own module. [`login`] stores the session, [`connect`] selects the fleet,
//! and [`wait`] shows progress.
//!
//! Not here: the HTTP requests (`fleet-client`).

mod access;
pub(crate) mod accounts;
mod addons;
mod audit;
mod backup;
mod billing;
mod cells;
mod cloud;
mod cluster_status;
mod cluster_upgrade;
mod clusters;
mod confirm;
mod contexts;
mod deletion;
mod federated_login;
mod fleet_key;
mod fleet_members;
mod history;
mod key_rotation;
mod kubeconfig;
mod login;
mod machines;
mod monitoring;
mod people;
mod pools;
mod quorum_recovery;
mod recovery;
mod restore_preview;
mod retained_volumes;
mod settings;
mod shards;
mod sso;
mod store;
mod token_cache;
mod transfer;
mod upgrade;
mod usage;
mod wait;
mod webhooks;
mod zones;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use base_ids::Slug;
use fleet_client::ManagerClient;
use fleet_model::Identity;
use fleet_model::fleet::FleetRole;
use futures::future::LocalBoxFuture;

use crate::args::{CellArgs, ClientCommand, ConnectionArgs, OrgArgs};
use crate::exit::CliError;
use crate::layout::DataDirLayout;

/// The organization that `up` creates. It is the default if neither the options nor the credential name one.
const DEFAULT_ORG: &str = "demo";

/// The origin of a CA certificate that comes from `login.json`, as error messages name it.
pub(crate) const STORED_SESSION: &str = "the stored session";

/// Returns the address of a role's admin port on this machine, from which a support bundle reads metrics.
pub type LocalAdminAddress = fn(FleetRole) -> SocketAddr;

/// Runs a client command and prints its result.
///
/// # Errors
/// [`crate::exit::code`] maps the error to an exit code. `fleet init`, `fleet recover` and the commands that edit the
/// fleet key's file always fail, because they need the manager's code.
pub fn run(command: ClientCommand, admin_address: LocalAdminAddress) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move {
        match command {
            ClientCommand::Login(args) => login::login(args).await,
            ClientCommand::Logout { context } => login::logout(context.as_deref()).await,
            ClientCommand::Context(command) => contexts::run(command),
            ClientCommand::Whoami { connection, output_args } => {
                login::whoami(&connection, &output_args).await
            }
            ClientCommand::Account(args) => accounts::account(&args.connection, args.verb).await,
            ClientCommand::Cluster(args) => clusters::cluster(&args.connection, args.verb).await,
            ClientCommand::NodePool(args) => pools::node_pool(&args.connection, args.verb).await,
            ClientCommand::Fleet(args) => store::fleet(&args.connection, args.verb, admin_address).await,
            ClientCommand::Operation(args) => clusters::operation(&args.connection, args.verb).await,
            ClientCommand::Org(args) => people::org(&args.connection, args.verb).await,
            ClientCommand::Member(args) => people::member(&args.connection, args.verb).await,
            ClientCommand::Token(args) => people::token(&args.connection, args.verb).await,
            ClientCommand::ServiceAccount(args) => sso::service_account(&args.connection, args.verb).await,
            ClientCommand::Billing(args) => billing::billing(&args.connection, args.verb).await,
        }
    })
}

/// Runs a subcommand of `roadstead cell`.
///
/// # Errors
/// Like [`run`]. `join`, `run`, `inspect` and `recover` always fail, because they need the cell's code.
pub fn run_cell(args: CellArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(cells::cell(args))
}

/// Returns a client for the fleet that `connection` selects, for a command of the `host` plane.
///
/// # Errors
/// Fails if the address, the CA certificate or the credential cannot be read.
pub fn manager_client(connection: &ConnectionArgs) -> Result<ManagerClient> {
    Ok(connect(connection)?.client)
}

/// Returns the error for a command that the caller should have passed to the `host` plane.
fn needs_server() -> anyhow::Error {
    anyhow!("this command needs the server's `roadstead` binary")
}

/// A client for one fleet, with the default organization.
struct FleetSession {
    client: ManagerClient,
    /// The session's organization, if the user belongs to exactly one.
    organization: Option<Slug>,
    /// True if the credential is from `--token-file`, so that only the manager knows its organization.
    has_token_file: bool,
}

impl FleetSession {
    /// Returns the organization that a command applies to.
    async fn org(&self, org_args: &OrgArgs) -> Result<Slug> {
        let org = match &org_args.org {
            Some(org) => Some(org.clone()),
            None if self.has_token_file => sole_organization(&self.client.identity().await?),
            None => self.organization.clone(),
        };
        match org {
            Some(org) => Ok(org),
            None => DEFAULT_ORG.parse().context("invalid default organization"),
        }
    }
}

/// Returns the caller's organization, if the caller belongs to exactly one.
fn sole_organization(identity: &Identity) -> Option<Slug> {
    match identity.memberships.as_slice() {
        [membership] => Some(membership.organization.clone()),
        _ => None,
    }
}

/// Connects to a fleet. In order of precedence, settings come from options and environment variables, the
/// context given with `--context`, the directory given with `--data`, the current context, and `./.roadstead`.
fn connect(connection: &ConnectionArgs) -> Result<FleetSession> {
    let has_token_file = connection.token_file.is_some();
    let context = connection.context.as_deref();
    let stored = if context.is_some() || connection.data.is_none() { contexts::load(context)? } else { None };
    // Use the stored session only for its own server, so that its secret is never sent to another.
    let stored =
        stored.filter(|login| connection.server.as_ref().is_none_or(|server| *server == login.server));

    if let Some(login) = stored {
        let token = match &connection.token_file {
            Some(file) => read_connection_file(file, "API token", true)?,
            None => login.token,
        };
        let (ca, ca_source) = match &connection.ca_file {
            Some(file) => (read_ca(file)?, file.display().to_string()),
            None => (login.ca_pem, STORED_SESSION.to_owned()),
        };
        let client = ManagerClient::new(&login.server, &ca, &token)?.with_ca_source(&ca_source);
        return Ok(FleetSession { client, organization: login.organization, has_token_file });
    }

    if let Some(context) = context {
        bail!("the context {context} is for another server than --server or ROADSTEAD_SERVER names");
    }

    let data = connection.data.as_deref().unwrap_or(Path::new(".roadstead"));
    let layout = DataDirLayout::new(data);
    let token_file = connection.token_file.clone().unwrap_or_else(|| layout.admin_token());
    let server = match &connection.server {
        Some(server) => server.clone(),
        None => read_connection_file(&layout.manager_url(), "manager's address", false)?.trim().to_owned(),
    };
    if !server.starts_with("https://") {
        bail!("the server must have the form https://HOST:PORT, not {server:?}");
    }

    let (ca, ca_source) = select_ca(connection.ca_file.as_deref(), &layout, &server)?;
    let token = read_connection_file(&token_file, "API token", has_token_file)?;
    let client = ManagerClient::new(&server, &ca, &token)?.with_ca_source(&ca_source);
    Ok(FleetSession { client, organization: None, has_token_file })
}

/// Returns the CA certificate for `server` and the name of its file. Both are empty for the system's roots, which
/// apply unless `ca_file` is given or `server` may be the manager that `up` runs in `layout`.
fn select_ca(ca_file: Option<&Path>, layout: &DataDirLayout, server: &str) -> Result<(String, String)> {
    let local_ca = layout.fleet_ca();
    let local_url = std::fs::read_to_string(layout.manager_url()).unwrap_or_default();
    let host = server.trim_start_matches("https://").trim_end_matches('/');
    let host = host.rsplit_once(':').map_or(host, |(host, _port)| host).trim_matches(['[', ']']);
    let may_be_local = local_url.trim() == server || host == "localhost" || host.parse::<IpAddr>().is_ok();
    match ca_file.or((may_be_local && local_ca.exists()).then_some(local_ca.as_path())) {
        Some(path) => Ok((
            read_ca(path).context("cannot use the manager's CA certificate (--ca-file)")?,
            path.display().to_string(),
        )),
        None => Ok((String::new(), String::new())),
    }
}

fn read_ca(path: &Path) -> Result<String> {
    let pem = read_connection_file(path, "CA certificate", true)?;
    fleet_client::check_ca(&pem).with_context(|| path.display().to_string())?;
    Ok(pem)
}

/// Reads a file. A missing file is an I/O error if the user gave its path (`is_explicit`), and otherwise
/// means that the user is not signed in.
fn read_connection_file(path: &Path, description: &str, is_explicit: bool) -> Result<String> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(text),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_explicit => {
            Err(CliError::NotSignedIn(format!(
                "not signed in, and no {description} in {}; sign in with `roadstead login URL`, or pass \
                 the data directory of a running `roadstead up` with --data",
                path.display()
            ))
            .into())
        }
        Err(error) => {
            Err(error).with_context(|| format!("failed to read the {description} in {}", path.display()))
        }
    }
}
