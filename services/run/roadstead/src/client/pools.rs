//! `roadstead nodepool …`.

use anyhow::Result;
use fleet_model::{CreateNodePool, UpdateNodePool};

use super::clusters::{labels_patch, nothing_to_change, report_deletion};
use super::output::{TableColumns, age, print_line, print_list, print_one, print_stderr};
use super::{connect, wait};
use crate::cli::{ConnectionArgs, NodePoolCommand, OutputFormat};

const POOL_COLUMNS: TableColumns<fleet_model::NodePool> = TableColumns {
    names: &["NAME", "STATE", "READY", "TYPE", "PROVIDER", "MESSAGE", "AGE"],
    row: |pool| {
        let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        vec![
            pool.name.to_string(),
            pool.state.as_str().to_owned(),
            format!("{}/{}", pool.ready, pool.size),
            or_dash(&pool.machine_type),
            or_dash(&pool.provider),
            pool.message.clone().unwrap_or_default(),
            age(pool.created_at),
        ]
    },
};

const MACHINE_COLUMNS: TableColumns<fleet_model::Machine> = TableColumns {
    names: &["MACHINE", "STATE", "ADDRESS", "ID", "MESSAGE"],
    row: |machine| {
        vec![
            machine.name.clone(),
            machine.state.as_str().to_owned(),
            machine.address.clone().unwrap_or_else(|| "-".to_owned()),
            if machine.id.is_empty() { "-".to_owned() } else { machine.id.clone() },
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
            cluster_args,
            wait,
            output_args,
        } => {
            let org = fleet.org(&cluster_args.org_args).await?;
            let labels = labels.into_iter().collect();
            let request = CreateNodePool { name, size, machine_type, labels, taints, provider };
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
            if output_args.output == OutputFormat::Table && !fetched_pool.machines.is_empty() {
                print_line("")?;
                print_list(OutputFormat::Table, &fetched_pool.machines, &MACHINE_COLUMNS)?;
            }
            Ok(())
        }
        NodePoolCommand::Update { pool, name, labels, cluster_args, output_args } => {
            let change = UpdateNodePool { name, size: None, labels: labels_patch(labels) };
            if change == UpdateNodePool::default() {
                return Err(nothing_to_change());
            }
            let org = fleet.org(&cluster_args.org_args).await?;
            print_one(
                output_args.output,
                &client.update_node_pool(&org, &cluster_args.cluster, &pool, &change).await?,
                &POOL_COLUMNS,
            )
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
        NodePoolCommand::MachineTypes { output_args } => {
            let types = client.machine_types().await?;
            if types.is_empty() && output_args.output == OutputFormat::Table {
                print_stderr("no cloud provider of this fleet has reported any machine types");
            }
            print_list(output_args.output, &types, &MACHINE_TYPE_COLUMNS)
        }
    }
}
