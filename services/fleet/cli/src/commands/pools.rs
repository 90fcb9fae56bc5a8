//! `roadstead nodepool …`.

use anyhow::Result;
use fleet_model::{CreateNodePool, MachineAction, UpdateNodePool};
use serde_json::{Value, json};

use super::clusters::{labels_patch, report_deletion};
use super::settings::{SETTING_COLUMNS, to_patch, to_rows};
use super::{connect, machines, wait};
use crate::args::{ConnectionArgs, NodePoolCommand, OutputFormat, PoolConfigArgs};
use crate::exit::CliError;
use crate::output::{TableColumns, age, print_line, print_list, print_one, print_stderr};

const POOL_COLUMNS: TableColumns<fleet_model::NodePool> = TableColumns {
    names: &["NAME", "STATE", "READY", "TYPE", "PROVIDER", "MESSAGE", "AGE"],
    row: |pool| {
        let ready = match pool.config.size_limits(pool.size) {
            (min, max) if pool.config.autoscaling.is_some() => {
                format!("{}/{} ({min}-{max})", pool.ready, pool.machines.len())
            }
            _ => format!("{}/{}", pool.ready, pool.size),
        };
        vec![
            pool.name.to_string(),
            pool.state.as_str().to_owned(),
            ready,
            or_dash(&pool.machine_type),
            or_dash(&pool.provider),
            pool.message.clone().unwrap_or_default(),
            age(pool.created_at),
        ]
    },
};

const MACHINE_COLUMNS: TableColumns<fleet_model::Machine> = TableColumns {
    names: &["MACHINE", "STATE", "TYPE", "ZONE", "ADDRESS", "ID", "MESSAGE"],
    row: |machine| {
        vec![
            machine.name.clone(),
            format!("{}{}", machine.state.as_str(), if machine.outdated { ",outdated" } else { "" }),
            format!("{}{}", or_dash(&machine.machine_type), if machine.spot { ",spot" } else { "" }),
            or_dash(&machine.zone),
            machine.address.clone().unwrap_or_else(|| "-".to_owned()),
            or_dash(&machine.id),
            machine.message.clone().unwrap_or_default(),
        ]
    },
};

const MACHINE_TYPE_COLUMNS: TableColumns<fleet_model::MachineType> = TableColumns {
    names: &["PROVIDER", "TYPE", "CPU", "MEMORY", "DEFAULT"],
    row: |kind| {
        vec![
            kind.provider.clone(),
            kind.name.clone(),
            format!("{}m", kind.cpu_millis),
            format!("{} MiB", kind.memory_bytes / (1024 * 1024)),
            if kind.default { "yes" } else { "" }.to_owned(),
        ]
    },
};

const CONDITION_COLUMNS: TableColumns<fleet_model::NodePoolCondition> = TableColumns {
    names: &["CONDITION", "REASON", "MESSAGE"],
    row: |condition| vec![condition.kind.clone(), condition.reason.clone(), condition.message.clone()],
};

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// Returns the merge patch for a pool's `config`, or `None` if no option changes it.
fn config_patch(args: PoolConfigArgs) -> Result<Option<Value>> {
    Ok(Some(to_patch(args.into_settings())?).filter(|patch| !patch.is_null() && *patch != json!({})))
}

/// Prints a further table after an empty line, unless it has no rows.
fn print_section<T: serde::Serialize>(rows: &[T], columns: &TableColumns<T>) -> Result<()> {
    if rows.is_empty() {
        return Ok(());
    }
    print_line("")?;
    print_list(OutputFormat::Table, rows, columns)
}

pub async fn node_pool(connection: &ConnectionArgs, command: NodePoolCommand) -> Result<()> {
    let fleet = connect(connection)?;
    let client = &fleet.client;

    match command {
        NodePoolCommand::Create {
            name,
            size,
            machine_type,
            provider,
            labels,
            taints,
            config,
            cluster_args,
            wait,
            output_args,
        } => {
            let org = fleet.org(&cluster_args.org_args).await?;
            let labels = labels.into_iter().collect();
            let size = size.unwrap_or(0);
            let config = config_patch(*config)?;
            let request = CreateNodePool { name, size, machine_type, labels, taints, provider, config };

            let mut created = client.create_node_pool(&org, &cluster_args.cluster, &request).await?;
            if let Some(id) = created.operation.filter(|_| wait.wait) {
                wait::with_progress(client, &org, id, wait.timeout).await?;
                created = client.node_pool(&org, &cluster_args.cluster, created.id).await?;
            }
            print_one(output_args.output, &created, &POOL_COLUMNS)
        }
        NodePoolCommand::List { selector, cluster_args, output_args } => {
            let cluster =
                fleet_client::cluster_path(&fleet.org(&cluster_args.org_args).await?, &cluster_args.cluster);
            let path = format!("{cluster}/nodepools{}", super::clusters::selector_query(selector));
            print_list(
                output_args.output,
                &client.all_pages::<fleet_model::NodePool>(&path).await?,
                &POOL_COLUMNS,
            )
        }
        NodePoolCommand::Get { pool, cluster_args, output_args } => {
            let fetched_pool = client
                .node_pool(&fleet.org(&cluster_args.org_args).await?, &cluster_args.cluster, &pool)
                .await?;
            print_one(output_args.output, &fetched_pool, &POOL_COLUMNS)?;
            if output_args.output == OutputFormat::Table {
                let mut settings = to_rows("", &serde_json::to_value(&fetched_pool.config)?);
                settings.retain(|(_, value)| value != "-" && value != "[]");
                print_section(&settings, &SETTING_COLUMNS)?;
                print_section(&fetched_pool.conditions, &CONDITION_COLUMNS)?;
                print_section(&fetched_pool.machines, &MACHINE_COLUMNS)?;
            }
            Ok(())
        }
        NodePoolCommand::Update {
            pool,
            name,
            machine_type,
            taints,
            no_taints,
            config,
            wait,
            labels,
            cluster_args,
            output_args,
        } => {
            let taints = (no_taints || !taints.is_empty()).then_some(taints);
            let labels = labels_patch(labels);
            let config = config_patch(*config)?;
            let change = UpdateNodePool { name, size: None, labels, machine_type, taints, config };
            if change == UpdateNodePool::default() {
                let hint =
                    "nothing to change; pass --name, --label, --machine-type or another option from --help";
                return Err(CliError::Usage(hint.to_owned()).into());
            }

            let org = fleet.org(&cluster_args.org_args).await?;
            let before = client.node_pool(&org, &cluster_args.cluster, &pool).await?;
            let mut changed =
                client.update_node_pool(&org, &cluster_args.cluster, before.id, &change).await?;
            // An operation that was running before is not the result of this change.
            if let Some(id) = changed.operation.filter(|id| wait.wait && before.operation != Some(*id)) {
                wait::with_progress(client, &org, id, wait.timeout).await?;
                changed = client.node_pool(&org, &cluster_args.cluster, changed.id).await?;
            }
            print_one(output_args.output, &changed, &POOL_COLUMNS)
        }
        NodePoolCommand::Resize { pool, size, cluster_args, wait, output_args } => {
            let org = fleet.org(&cluster_args.org_args).await?;
            let change = UpdateNodePool { size: Some(size), ..UpdateNodePool::default() };
            let mut changed = client.update_node_pool(&org, &cluster_args.cluster, &pool, &change).await?;
            if let Some(id) = changed.operation.filter(|_| wait.wait) {
                wait::with_progress(client, &org, id, wait.timeout).await?;
                changed = client.node_pool(&org, &cluster_args.cluster, changed.id).await?;
            }
            print_one(output_args.output, &changed, &POOL_COLUMNS)
        }
        NodePoolCommand::Delete { pool, cluster_args, wait } => {
            let org = fleet.org(&cluster_args.org_args).await?;
            let operation = client.delete_node_pool(&org, &cluster_args.cluster, &pool).await?;
            report_deletion(&fleet, &org, operation, &wait, "node pool").await
        }
        NodePoolCommand::RemoveMachine(args) => machines::run(&fleet, MachineAction::Remove, args).await,
        NodePoolCommand::ReplaceMachine(args) => machines::run(&fleet, MachineAction::Replace, args).await,
        NodePoolCommand::RebootMachine(args) => machines::run(&fleet, MachineAction::Reboot, args).await,
        NodePoolCommand::MachineTypes { output_args } => {
            let types = client.machine_types().await?;
            if types.is_empty() && output_args.output == OutputFormat::Table {
                print_stderr("no cloud provider of this fleet has reported any machine types");
            }
            print_list(output_args.output, &types, &MACHINE_TYPE_COLUMNS)
        }
    }
}
