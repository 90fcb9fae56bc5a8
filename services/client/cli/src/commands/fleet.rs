//! The dispatch of `roadstead fleet`, and `roadstead fleet rewrap-keys`.

use anyhow::{Result, ensure};
use client_rest::ManagerClient;
use fleet_model::replication::CellState;

use super::{connect, needs_server};
use crate::LocalAdminAddress;
use crate::args::{ConnectionArgs, FleetCommand};
use crate::output::{print_line, print_stderr};

pub(super) async fn run(
    connection: &ConnectionArgs,
    verb: FleetCommand,
    admin_address: Option<LocalAdminAddress>,
) -> Result<()> {
    match verb {
        FleetCommand::Member(verb) => super::fleet_members::run(connection, verb).await,
        FleetCommand::Key(verb) => super::fleet_key::run(connection, verb).await,
        FleetCommand::Shards(output_args) => {
            super::shards::list(&connect(connection)?.client, output_args.output).await
        }
        FleetCommand::Search { text, output_args } => {
            super::search::search(&connect(connection)?.client, &text, output_args.output).await
        }
        FleetCommand::Clusters { cell, org, output_args } => {
            let client = connect(connection)?.client;
            super::search::clusters(&client, org.as_ref(), cell.as_ref(), output_args.output).await
        }
        FleetCommand::Org(verb) => super::fleet_tenants::org(&connect(connection)?.client, verb).await,
        FleetCommand::Cluster(verb) => super::fleet_tenants::cluster(&connect(connection)?, verb).await,
        FleetCommand::Link(verb) => super::fleet_links::run(&connect(connection)?.client, verb).await,
        FleetCommand::Grant(verb) => super::access::create_grant(&connect(connection)?, verb).await,
        FleetCommand::Plan(verb) => super::billing::plan(&connect(connection)?.client, verb).await,
        FleetCommand::Prices(verb) => super::billing::prices(&connect(connection)?.client, verb).await,
        FleetCommand::Charges(verb) => super::billing::charges(&connect(connection)?.client, verb).await,
        FleetCommand::Audit(args) => {
            super::audit::management(&connect(connection)?, client_rest::AuditLog::Fleet, args).await
        }
        FleetCommand::Branding(verb) => super::service::branding(&connect(connection)?.client, verb).await,
        FleetCommand::Sso(verb) => {
            super::service::identity_provider(&connect(connection)?.client, verb).await
        }
        FleetCommand::Init(_) => Err(needs_server()),
        FleetCommand::VerifyBackups(output_args) => {
            super::backup::verify_backups(&connect(connection)?.client, output_args.output).await
        }
        FleetCommand::Monitoring(verb) => super::monitoring::run(connection, verb, admin_address).await,
        FleetCommand::Maintenance(verb) => super::upgrade::run(connection, verb).await,
        FleetCommand::Recovery(verb) => super::recovery::run(connection, verb).await,
        FleetCommand::DataSafety(verb) => super::safeguards::run(&connect(connection)?.client, verb).await,
        FleetCommand::Operator(verb) => super::accounts::operator(connection, verb).await,
        FleetCommand::SignUp(verb) => super::accounts::sign_ups(connection, verb).await,
        FleetCommand::RecoverAccount { email } => super::accounts::recover(connection, &email).await,
        FleetCommand::Addon(verb) => super::addons::catalog(&connect(connection)?.client, verb).await,
        FleetCommand::CloudProvider(verb) => super::cloud::provider(&connect(connection)?.client, verb).await,
        FleetCommand::CloudOrphans(verb) => super::cloud::orphans(&connect(connection)?.client, verb).await,
        FleetCommand::AgentRelease(verb) => super::cloud::agent_release(connection, verb).await,
        FleetCommand::ClientRelease(verb) => super::client_release::run(verb),
        FleetCommand::RewrapKeys => rewrap(&connect(connection)?.client).await,
    }
}

async fn rewrap(client: &ManagerClient) -> Result<()> {
    let mut problems = Vec::new();
    for cell in client.cells().await?.iter().filter(|cell| cell.state != CellState::Lost || cell.clusters > 0)
    {
        match client.rewrap_keys(&cell.name).await {
            Ok(result) => {
                print_line(&format!(
                    "{}: {} rewrapped, {} up to date",
                    cell.name, result.rewrapped, result.current
                ))?;
                problems.extend(result.problems.iter().map(|problem| format!("{}: {problem}", cell.name)));
            }
            Err(error) => problems.push(base_error::chain(&error).to_string()),
        }
    }
    problems.iter().for_each(|problem| print_stderr(problem));
    ensure!(problems.is_empty(), "failed to rewrap some data keys; keep the old key-encryption key");
    Ok(print_line("no cell needs an older key-encryption key any more")?)
}
