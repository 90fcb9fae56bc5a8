//! The storage subcommands of `roadstead cluster`, and the dispatch of `roadstead fleet`.

use anyhow::{Result, ensure};
use fleet_client::ManagerClient;
use fleet_model::replication::CellState;
use fleet_model::store::{QuotaUsage, StorageStatus, UpdateStorage};

use super::{FleetSession, LocalAdminAddress, connect, needs_server};
use crate::args::{ConnectionArgs, FleetCommand, StorageCommand};
use crate::output::{TableColumns, print_line, print_one, print_stderr};

const STORAGE_COLUMNS: TableColumns<StorageStatus> = TableColumns {
    names: &["REVISION", "BYTES", "KEYS", "MEMORY", "ALARM"],
    row: |status| {
        let quotas = [("bytes", Some(status.bytes)), ("keys", Some(status.keys)), ("memory", status.memory)];
        let describe = |usage: QuotaUsage| format!("{}/{}", usage.used, usage.quota);
        let [bytes, keys, memory] = quotas.map(|(_, usage)| usage.map_or_else(|| "-".to_owned(), describe));
        let alarms: Vec<&str> = quotas
            .iter()
            .filter(|(_, usage)| usage.is_some_and(|usage| usage.alarm))
            .map(|(name, _)| *name)
            .collect();
        let alarm = if alarms.is_empty() { "none".to_owned() } else { alarms.join(",") };
        vec![status.revision.to_string(), bytes, keys, memory, alarm]
    },
};

pub(super) async fn run_storage_command(fleet: &FleetSession, verb: StorageCommand) -> Result<()> {
    let client = &fleet.client;
    match verb {
        StorageCommand::Usage { cluster, org_args, output_args } => {
            let usage = client.cluster_usage(&fleet.org(&org_args).await?, &cluster).await?;
            super::usage::print_usage(output_args.output, &usage)
        }
        StorageCommand::Storage { cluster, org_args, output_args } => print_one(
            output_args.output,
            &client.store(&fleet.org(&org_args).await?, &cluster).await?,
            &STORAGE_COLUMNS,
        ),
        StorageCommand::SetQuota { cluster, mib, keys, memory_mib, org_args, output_args } => {
            let change = UpdateStorage {
                quota_bytes: mib.map(|mib| mib << 20),
                quota_keys: keys,
                quota_memory_mib: memory_mib,
            };
            print_one(
                output_args.output,
                &client.update_store(&fleet.org(&org_args).await?, &cluster, &change).await?,
                &STORAGE_COLUMNS,
            )
        }
        StorageCommand::RotateKey { cluster, org_args } => {
            client.rotate_data_keys(&fleet.org(&org_args).await?, &cluster).await?;
            Ok(print_line(&format!("every replica of cluster {cluster} has a new data key"))?)
        }
    }
}

pub async fn fleet(
    connection: &ConnectionArgs,
    verb: FleetCommand,
    admin_address: LocalAdminAddress,
) -> Result<()> {
    match verb {
        FleetCommand::Member(verb) => super::fleet_members::run(connection, verb).await,
        FleetCommand::Key(verb) => super::fleet_key::run(connection, verb).await,
        FleetCommand::Shards(output_args) => {
            super::shards::list(&connect(connection)?.client, output_args.output).await
        }
        FleetCommand::Init(_) => Err(needs_server()),
        FleetCommand::VerifyBackups(output_args) => {
            super::backup::verify_backups(&connect(connection)?.client, output_args.output).await
        }
        FleetCommand::Monitoring(verb) => super::monitoring::run(connection, verb, admin_address).await,
        FleetCommand::Maintenance(verb) => super::upgrade::run(connection, verb).await,
        FleetCommand::Recovery(verb) => super::recovery::run(connection, verb).await,
        FleetCommand::Operator(verb) => super::accounts::operator(connection, verb).await,
        FleetCommand::SignUp(verb) => super::accounts::sign_ups(connection, verb).await,
        FleetCommand::RecoverAccount { email } => super::accounts::recover(connection, &email).await,
        FleetCommand::Addon(verb) => super::addons::catalog(&connect(connection)?.client, verb).await,
        FleetCommand::CloudProvider(verb) => super::cloud::provider(&connect(connection)?.client, verb).await,
        FleetCommand::CloudOrphans(verb) => super::cloud::orphans(&connect(connection)?.client, verb).await,
        FleetCommand::AgentRelease(verb) => super::cloud::agent_release(connection, verb).await,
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
            Err(error) => problems.push(format!("{:#}", anyhow::Error::new(error))),
        }
    }
    problems.iter().for_each(|problem| print_stderr(problem));
    ensure!(problems.is_empty(), "failed to rewrap some data keys; keep the old key-encryption key");
    Ok(print_line("no cell needs an older key-encryption key any more")?)
}
