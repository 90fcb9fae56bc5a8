//! The manager, which runs in the process of `up`.

use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, Result};
use base_admin::AdminServer;
use base_clock::SystemClock;
use base_files::{read_text, write_private};
use base_net::tasks::TaskGroup;
use client_cli::args::DEFAULT_OPERATOR_EMAIL;
use client_cli::layout::DataDirLayout;
use client_rest::ManagerClient;
use fleet_model::gates::Gate;
use fleet_model::link::LinkOrigin;
use fleet_model::{CreateToken, EmailAddress, Role};
use host_config::{BackupSection, ClientsSection, DatabaseSection, ManagerFile, PortSection};
use host_roles::manager::maintain_client_files;
use host_setup::init::{check_new_database, is_initialized, load_or_create_key, load_or_create_password};
use manager_server::{DatabaseUrl, Manager};

use super::{ANY_LOCAL_PORT, ZONE};
use crate::{UpArgs, fleet_id_check};

#[derive(Clone)]
pub(super) struct LocalManager {
    pub manager: Manager,
    pub admin_address: SocketAddr,
    /// A client with the operator's token.
    pub client: ManagerClient,
}

/// The addresses at which users reach clusters and their links.
pub(super) struct FleetAddresses {
    pub gateways: Vec<SocketAddr>,
    pub link_origin: Option<LinkOrigin>,
}

/// Checks that the database belongs to this directory, and initializes it if it is new.
pub(super) async fn prepare_database(options: &UpArgs, layout: &DataDirLayout) -> Result<DatabaseUrl> {
    let database = options.database.clone().unwrap_or_else(|| DatabaseUrl::Sqlite(layout.database()));
    fleet_id_check::verify_and_claim_database(layout, &database, options.adopt_database).await?;
    let is_initialized = is_initialized(&database).await?;
    let key = load_or_create_key(&layout.fleet_key(), is_initialized)?;
    if !is_initialized {
        check_new_database(&database)?;
        manager_server::init_fleet(&database, &key).await?;
    }
    Ok(database)
}

/// Starts the manager, writes its configuration file, and creates the operator's credentials if they are missing.
pub(super) async fn start(
    options: &UpArgs,
    layout: &DataDirLayout,
    database: DatabaseUrl,
    addresses: FleetAddresses,
    backup: Option<BackupSection>,
    clients: Option<ClientsSection>,
    tasks: &TaskGroup,
) -> Result<LocalManager> {
    // The file holds no persistent state, so one that cannot be read is replaced.
    let previous = ManagerFile::load(&layout.manager_config()).unwrap_or_default();
    let admin = AdminServer::bind(reuse_if_free(previous.admin.listen), tasks).await?;

    let mut file = ManagerFile {
        name: Some("manager".parse()?),
        zone: Some(ZONE.to_owned()),
        data_dir: Some(layout.root().to_owned()),
        database: match database {
            DatabaseUrl::Sqlite(path) => DatabaseSection {
                url: Some(format!("sqlite:{}", std::path::absolute(path)?.display())),
                url_file: None,
            },
            DatabaseUrl::Postgres(url) => {
                write_private(&layout.database_url(), format!("{url}\n").as_bytes())?;
                DatabaseSection { url: None, url_file: Some(layout.database_url()) }
            }
        },
        fleet: PortSection::listening_on(reuse_if_free(previous.fleet.listen)),
        admin: PortSection::listening_on(admin.address()),
        backup,
        clients,
        documentation_url: previous.documentation_url,
        ..ManagerFile::default()
    };

    file.api.listen = Some(options.manager);
    file.mail = Some(mail_section(options, layout)?);
    file.sign_up = options.sign_up;
    file.sign_up_rules = previous.sign_up_rules;
    file.sign_up_rules.require_approval = options.sign_up_approval;
    file.egress.allow.clone_from(&options.egress_allow);
    file.clusters.gateway_addresses = addresses.gateways;
    file.clusters.link_origin = addresses.link_origin;
    file.clusters.address_range = super::address_range(options);
    file.clusters.default_replicas = previous.clusters.default_replicas;
    file.clusters.deletion_retention = previous.clusters.deletion_retention;
    file.clusters.dedicated_cells_per_organization = previous.clusters.dedicated_cells_per_organization;

    let mut config = file.to_manager_config()?;
    config.starts_members = true;
    // The default is not written to the file, so that it follows the option at the next start.
    let limit = &mut config.clusters.dedicated_cells_per_organization;
    *limit = limit.or(Some(super::dedicated::cells_per_organization(options.max_dedicated_cells)));

    let manager = Manager::start(config, SystemClock::shared(), tasks).await?;
    manager.set_own_organization(super::demo_name()?);
    manager.register_metrics(&admin);
    admin.set_ready(true);

    file.fleet.listen = Some(manager.rpc_address);
    if !manager.allows(Gate::Links) {
        // After a rollback, the previous release could not read the file, and would forget its settings.
        file.clusters.link_origin = None;
    }
    write_private(&layout.manager_config(), host_config::to_yaml(&file)?.as_bytes())?;
    let url = maintain_client_files(&file, &manager, tasks)?;
    let client =
        ManagerClient::new(&url, &manager.ca_bundle_pem(), &operator_token(layout, &manager).await?)?;
    Ok(LocalManager { manager, admin_address: admin.address(), client })
}

/// Returns the mail settings: the server from the options, or else the directory `mail`.
fn mail_section(options: &UpArgs, layout: &DataDirLayout) -> Result<host_config::MailSection> {
    let mut section = host_config::MailSection {
        from: options.mail_from.clone(),
        url: None,
        url_file: None,
        directory: None,
    };
    match &options.smtp_url {
        Some(url) => {
            write_private(&layout.smtp_url(), format!("{url}\n").as_bytes())?;
            section.url_file = Some(layout.smtp_url());
        }
        None => section.directory = Some(layout.mail()),
    }
    Ok(section)
}

/// Returns the previous address if it is free. Reusing it avoids rewriting the files that contain it, which
/// would fail on a full disk.
fn reuse_if_free(previous: Option<SocketAddr>) -> SocketAddr {
    let is_usable = |address: &SocketAddr| address.ip().is_loopback() && TcpListener::bind(address).is_ok();
    previous.filter(is_usable).unwrap_or(ANY_LOCAL_PORT)
}

/// Returns the operator's token, which is created at the first start.
async fn operator_token(layout: &DataDirLayout, manager: &Manager) -> Result<String> {
    if let Some(token) = read_text(&layout.admin_token())?
        && manager.accepts(token.trim()).await?
    {
        return Ok(token);
    }
    let request = CreateToken {
        description: "created by `roadstead up`".to_owned(),
        role: Role::Operator,
        organization: None,
        cluster: None,
        expires_in_seconds: None,
    };
    let secret = manager.create_token(&request).await?.secret;
    write_private(&layout.admin_token(), format!("{secret}\n").as_bytes())?;
    Ok(secret)
}

/// Creates the operator's account if it is missing. Its password is stored in `admin.password`.
pub(super) async fn ensure_operator(layout: &DataDirLayout, manager: &Manager) -> Result<()> {
    let email: EmailAddress = DEFAULT_OPERATOR_EMAIL.parse()?;
    if manager.has_user(&email).await? {
        return Ok(());
    }
    // An existing file is reused, because an account in another database may depend on it.
    let file = layout.admin_password();
    manager.create_operator(&email, "Operator", &load_or_create_password(&file)?).await.with_context(|| {
        format!(
            "failed to use {} as the password of {email}; remove the file to generate a new password",
            file.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_previous_address_if_free() {
        assert_eq!(reuse_if_free(None), ANY_LOCAL_PORT);
        let listener = TcpListener::bind(ANY_LOCAL_PORT).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(reuse_if_free(Some(address)), ANY_LOCAL_PORT, "the previous address is in use");
        drop(listener);
        assert_eq!(reuse_if_free(Some(address)), address);
    }
}
