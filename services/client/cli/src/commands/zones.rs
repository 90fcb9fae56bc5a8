//! `roadstead cell drain --zone` and `roadstead cell resume --zone`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use client_rest::ManagerClient;
use fleet_model::zone::{ZoneInfo, ZoneState};

use super::confirm::{confirm, counted, join_names};
use crate::args::{ConfirmArgs, WaitArgs};
use crate::output::{print_line, print_stderr};

/// Interval between checks of the progress. Each makes the manager read all of the zone's clusters.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn drain(
    client: &ManagerClient,
    name: &str,
    confirm_args: &ConfirmArgs,
    leaders_only: bool,
    wait: &WaitArgs,
) -> Result<()> {
    print_line(&describe_forecast(&client.zone(name).await?))?;
    if !confirm(confirm_args, &format!("drain zone {name}"))? {
        return Ok(());
    }

    let mut zone = client.set_zone_state(name, ZoneState::Draining).await?;
    let started = Instant::now();
    let mut last_line = String::new();
    loop {
        let line = format!(
            "zone {name} is draining: {} and {} left to move",
            counted(zone.drain.moving_replicas, "replica"),
            counted(zone.leaders, "leader")
        );
        if !wait.wait || (zone.leaders == 0 && (leaders_only || zone.drain.moving_replicas == 0)) {
            return Ok(print_line(&format!("{line}\n{}", describe_dependents(&zone)))?);
        }

        ensure!(
            started.elapsed() < wait.timeout,
            "{line}; the drain continues, see `roadstead fleet rebalance`"
        );
        if line != last_line {
            print_stderr(&line);
            last_line = line;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        zone = client.zone(name).await?;
    }
}

pub(super) async fn resume(client: &ManagerClient, name: &str) -> Result<()> {
    let zone = client.set_zone_state(name, ZoneState::Active).await?;
    ensure!(
        !zone.active_cells.is_empty(),
        "all cells of zone {name} are marked as lost; resume them by name"
    );
    Ok(print_line(&format!(
        "zone {name} accepts replicas and leaders again: {}",
        join_names(&zone.active_cells)
    ))?)
}

fn describe_forecast(zone: &ZoneInfo) -> String {
    let cells = [&zone.active_cells[..], &zone.draining_cells[..]].concat();
    format!(
        "Draining zone {} affects {}: {}\n  leaders that move:   {}\n  replicas that move:  {}\n  \
         replicas that stay:  {} (no other cell can take them)\n{}",
        zone.name,
        counted(cells.len(), "cell"),
        join_names(&cells),
        zone.leaders,
        zone.drain.moving_replicas,
        zone.drain.staying_replicas,
        describe_dependents(zone)
    )
}

fn describe_dependents(zone: &ZoneInfo) -> String {
    match zone.drain.dependent_clusters {
        0 => "After the drain, every cluster has most of its replicas in other zones.".to_owned(),
        count => format!(
            "After the drain, stopping the zone still makes {} unavailable.",
            counted(count, "cluster")
        ),
    }
}
