//! `roadstead cell …`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::{ClusterId, Slug};
use fleet_model::CellInfo;
use fleet_model::replication::CellState;

use super::connect;
use super::exit::CliError;
use super::output::{TableColumns, print_line, print_list, print_stderr, sanitize};
use crate::cli::{CellArgs, CellCommand, ConnectionArgs, WaitArgs};
use crate::service;

/// Interval between checks of the replicas that remain on a cell.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const STUCK_ADVICE: &str = "if such a cluster's cells or key do not come back, either run `cluster fork` to copy it from its backup \
 and then `cluster delete`, or run `cell recover` on a remaining replica";

const CELL_COLUMNS: TableColumns<CellInfo> = TableColumns {
    names: &["NAME", "STATE", "REACHABLE", "DISK", "REPLICAS", "LEADERS", "ID"],
    row: |cell| {
        vec![
            cell.name.to_string(),
            cell.state.as_str().to_owned(),
            if cell.reachable { "yes" } else { "no" }.to_owned(),
            match (cell.reachable, cell.full) {
                (false, _) => "-",
                (true, true) => "full",
                (true, false) => "ok",
            }
            .to_owned(),
            cell.clusters.to_string(),
            cell.leaders.to_string(),
            cell.id.to_string(),
        ]
    },
};

pub async fn cell(args: CellArgs) -> Result<()> {
    let connection = &args.connection;
    let Some(verb) = args.verb else {
        let config =
            args.config.ok_or_else(|| CliError::Usage("a subcommand is required; see --help".to_owned()))?;
        return service::cell(&config, args.clouds).await;
    };
    match verb {
        CellCommand::List { output_args } => {
            print_list(output_args.output, &connect(connection)?.client.cells().await?, &CELL_COLUMNS)
        }
        CellCommand::Drain { cell, leaders, wait } => {
            evacuate(connection, &cell, CellState::Draining, leaders, &wait).await
        }
        CellCommand::Replace { cell, wait } => {
            evacuate(connection, &cell, CellState::Lost, false, &wait).await
        }
        CellCommand::Resume { cell } => {
            connect(connection)?.client.set_cell_state(&cell, CellState::Active).await?;
            Ok(print_line(&format!("cell {cell} accepts replicas and leaders again"))?)
        }
        CellCommand::Inspect(args) => super::store::inspect(args),
        CellCommand::Recover { config, clusters, force_new_group: _ } => recover(&config, &clusters).await,
    }
}

async fn evacuate(
    connection: &ConnectionArgs,
    name: &Slug,
    state: CellState,
    leaders_only: bool,
    wait: &WaitArgs,
) -> Result<()> {
    let client = connect(connection)?.client;
    let mut cell = client.set_cell_state(name, state).await?;
    let (started, mut last_line) = (Instant::now(), String::new());
    let mut stuck = Vec::new();
    loop {
        if !leaders_only && !cell.stuck.is_empty() && cell.stuck != stuck {
            stuck.clone_from(&cell.stuck);
            for cluster in &stuck {
                print_stderr(&format!("cannot move {}", sanitize(cluster)));
            }
            print_stderr(STUCK_ADVICE);
        }
        let line = format!(
            "cell {name} is {}: {} replicas and {} leaders left",
            cell.state.as_str(),
            cell.clusters,
            cell.leaders
        );
        if !wait.wait || (cell.leaders == 0 && (leaders_only || cell.clusters == 0)) {
            return Ok(print_line(&line)?);
        }
        ensure!(
            started.elapsed() < wait.timeout,
            "{line}; a replica can move only when another cell has room and most of its cluster's \
             replicas are reachable"
        );
        if line != last_line {
            print_stderr(&line);
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        cell = client
            .cells()
            .await?
            .into_iter()
            .find(|candidate| candidate.id == cell.id)
            .context("the cell no longer exists")?;
    }
}

async fn recover(config: &Path, clusters: &[ClusterId]) -> Result<()> {
    let outcomes = fleet_cell::force_new_groups(&service::read_config(config)?, clusters).await;
    let mut failed = 0;
    for (cluster, outcome) in
        clusters.iter().zip(outcomes.context("the cell must be stopped and its files must be intact")?)
    {
        match outcome {
            Ok(recovered) => print_line(&format!(
                "cluster {cluster} will continue with {} objects in epoch {} when this cell starts",
                recovered.keys, recovered.epoch
            ))?,
            Err(error) => {
                failed += 1;
                print_stderr(&format!("{:#}", anyhow::Error::new(error)));
            }
        }
    }
    ensure!(failed == 0, "{failed} of {} clusters were not recovered", clusters.len());
    Ok(())
}
