//! `roadstead cell …`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use fleet_model::CellInfo;
use fleet_model::fleet::FleetRole;
use fleet_model::replication::CellState;

use super::confirm::{confirm, counted};
use super::{connect, needs_server};
use crate::args::{CellArgs, CellCommand, ConfirmArgs, ConnectionArgs, WaitArgs};
use crate::exit::CliError;
use crate::output::{TableColumns, format_bytes, print_line, print_list, print_stderr, sanitize};

/// Interval between checks of the replicas that remain on a cell.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const STUCK_ADVICE: &str = "`fleet cluster placement` shows why no cell can take a replica; if a cluster has no quorum and its cells \
 do not come back, run `cell replace` for each of them, and `fleet status` names the next command";

const CELL_COLUMNS: TableColumns<CellInfo> = TableColumns {
    names: &[
        "NAME",
        "ZONE",
        "HOST",
        "STATE",
        "REACHABLE",
        "FREE-MEMORY",
        "FREE-DISK",
        "REPLICAS",
        "LEADERS",
        "DEDICATED",
        "SHARD",
        "ID",
    ],
    optional: &["ID", "HOST", "SHARD", "DEDICATED", "FREE-MEMORY", "LEADERS"],
    row: |cell| {
        let size = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), format_bytes);
        vec![
            cell.name.to_string(),
            cell.zone.clone(),
            cell.host.clone(),
            cell.state.as_str().to_owned(),
            if cell.reachable { "yes" } else { "no" }.to_owned(),
            size(cell.resources.map(|resources| resources.memory_free_bytes)),
            if cell.disk_stalled {
                "stalled".to_owned()
            } else if cell.full {
                "full".to_owned()
            } else {
                size(cell.resources.map(|resources| resources.disk_free_bytes))
            },
            cell.clusters.to_string(),
            cell.leaders.to_string(),
            if cell.dedicated { "yes" } else { "no" }.to_owned(),
            cell.shard.to_string(),
            cell.id.to_string(),
        ]
    },
};

pub async fn cell(args: CellArgs) -> Result<()> {
    let connection = &args.connection;
    match args.verb {
        CellCommand::List { output_args } => {
            print_list(output_args.output, &connect(connection)?.client.cells().await?, &CELL_COLUMNS)
        }
        CellCommand::Drain { cell: Some(cell), leaders, wait, .. } => {
            evacuate(connection, &cell, CellState::Draining, leaders, &wait).await
        }
        CellCommand::Drain { cell: None, zone, confirm, leaders, wait } => {
            let client = connect(connection)?.client;
            super::zones::drain(&client, &zone.unwrap_or_default(), &confirm, leaders, &wait).await
        }
        CellCommand::Replace { cell, confirm, wait } => {
            if !review_replacement(connection, &cell, &confirm).await? {
                return Ok(());
            }
            evacuate(connection, &cell, CellState::Lost, false, &wait).await
        }
        CellCommand::Resume { cell: None, zone } => {
            super::zones::resume(&connect(connection)?.client, &zone.unwrap_or_default()).await
        }
        CellCommand::Resume { cell: Some(cell), .. } => {
            connect(connection)?.client.set_cell_state(&cell, CellState::Active).await?;
            Ok(print_line(&format!("Cell {cell} accepts replicas and leaders again."))?)
        }
        CellCommand::Remove { cell, yes_arg } => {
            yes_arg.confirm(&format!("remove cell {cell} for good"))?;
            super::fleet_members::remove(&connect(connection)?.client, FleetRole::Cell, &cell).await
        }
        CellCommand::Join(_)
        | CellCommand::Run(_)
        | CellCommand::Inspect(_)
        | CellCommand::Recover { .. } => Err(needs_server()),
    }
}

/// Says what marking the cell as lost does, and asks. Returns false for a dry run.
async fn review_replacement(connection: &ConnectionArgs, name: &Slug, args: &ConfirmArgs) -> Result<bool> {
    let cell = connect(connection)?.client.cells().await?.into_iter().find(|cell| cell.name == *name);
    let missing =
        || CliError::NotFound(format!("there is no such cell; `roadstead cell list` does not have {name}"));
    let cell = cell.ok_or_else(missing)?;

    print_stderr(&format!(
        "This marks cell {name} as lost, with {} and {}.",
        counted(cell.clusters, "replica"),
        counted(cell.leaders, "leader")
    ));
    if cell.reachable && !cell.disk_stalled && cell.state != CellState::Lost {
        print_stderr(&format!(
            "The cell still works. `roadstead cell drain {name}` moves its replicas safely."
        ));
    }
    confirm(args, &format!("mark cell {name} as lost"))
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

    let started = Instant::now();
    let mut last_line = String::new();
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
            "cell {name} is {}: {} and {} left",
            cell.state.as_str(),
            counted(cell.clusters, "replica"),
            counted(cell.leaders, "leader")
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
