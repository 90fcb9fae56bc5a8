//! `roadstead cell …`.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::{Slug, TenantId};
use fleet_model::CellInfo;
use fleet_model::membership::CellState;

use super::connect;
use super::exit::Mistake;
use super::output::{Columns, many, note, plain, say};
use crate::cli::{Cell, CellVerb, Connection, Wait};
use crate::service;

/// Between two looks at what is left on a cell.
const POLL: Duration = Duration::from_millis(250);

const WAYS_OUT: &str = "if such a cluster's cells or key do not come back, either run `cluster fork` to copy it from its backup \
 and then `cluster delete`, or run `cell recover` on a remaining replica";

const CELLS: Columns<CellInfo> = Columns {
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

pub async fn cell(asked: Cell) -> Result<()> {
    let connection = &asked.connection;
    let Some(verb) = asked.verb else {
        let config =
            asked.config.ok_or_else(|| Mistake::Usage("a subcommand is required; see --help".to_owned()))?;
        return service::cell(&config, asked.clouds).await;
    };
    match verb {
        CellVerb::List { shown } => many(shown.output, &connect(connection)?.client.cells().await?, &CELLS),
        CellVerb::Drain { cell, leaders, wait } => {
            evacuate(connection, &cell, CellState::Draining, leaders, &wait).await
        }
        CellVerb::Replace { cell, wait } => evacuate(connection, &cell, CellState::Lost, false, &wait).await,
        CellVerb::Resume { cell } => {
            connect(connection)?.client.set_cell_state(&cell, CellState::Active).await?;
            Ok(say(&format!("cell {cell} accepts replicas and leaders again"))?)
        }
        CellVerb::Inspect(asked) => super::store::inspect(asked),
        CellVerb::Recover { config, clusters, force_new_group: _ } => recover(&config, &clusters).await,
    }
}

async fn evacuate(
    connection: &Connection,
    name: &Slug,
    state: CellState,
    leaders_only: bool,
    wait: &Wait,
) -> Result<()> {
    let client = connect(connection)?.client;
    let mut cell = client.set_cell_state(name, state).await?;
    let (began, mut said) = (Instant::now(), String::new());
    let mut stuck = Vec::new();
    loop {
        if !leaders_only && !cell.stuck.is_empty() && cell.stuck != stuck {
            stuck.clone_from(&cell.stuck);
            for cluster in &stuck {
                note(&format!("cannot move {}", plain(cluster)));
            }
            note(WAYS_OUT);
        }
        let line = format!(
            "cell {name} is {}: {} replicas and {} leaders left",
            cell.state.as_str(),
            cell.clusters,
            cell.leaders
        );
        if !wait.wait || (cell.leaders == 0 && (leaders_only || cell.clusters == 0)) {
            return Ok(say(&line)?);
        }
        ensure!(
            began.elapsed() < wait.timeout,
            "{line}; a replica can move only when another cell has room and most of its cluster's \
             replicas are reachable"
        );
        if line != said {
            note(&line);
            said = line;
        }
        tokio::time::sleep(POLL).await;
        cell = client
            .cells()
            .await?
            .into_iter()
            .find(|one| one.id == cell.id)
            .context("the cell no longer exists")?;
    }
}

async fn recover(config: &Path, clusters: &[TenantId]) -> Result<()> {
    let outcomes = fleet_cell::force_new_groups(&service::read_config(config)?, clusters).await;
    let mut failed = 0;
    for (cluster, outcome) in
        clusters.iter().zip(outcomes.context("the cell must be stopped and its files must be intact")?)
    {
        match outcome {
            Ok(found) => say(&format!(
                "cluster {cluster} will continue with {} objects in epoch {} when this cell starts",
                found.keys, found.epoch
            ))?,
            Err(error) => {
                failed += 1;
                note(&format!("{:#}", anyhow::Error::new(error)));
            }
        }
    }
    ensure!(failed == 0, "{failed} of {} clusters were not recovered", clusters.len());
    Ok(())
}
