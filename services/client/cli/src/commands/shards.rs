//! `roadstead fleet shards`, `roadstead fleet org shard` and `roadstead fleet org move`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base_ids::Slug;
use client_rest::ManagerClient;
use fleet_model::shard::{MovingCluster, OrganizationShard, ShardInfo, ShardMovePhase, ShardName};

use crate::args::{OutputFormat, WaitArgs};
use crate::output::{TableColumns, print, print_line, print_list, print_stderr, sanitize};

/// Interval between checks of a move's progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const SHARD_COLUMNS: TableColumns<ShardInfo> = TableColumns {
    names: &["NAME", "CONFIGURED", "CELLS", "ORGANIZATIONS", "CLUSTERS", "ARRIVING", "BACKUPS"],
    optional: &["BACKUPS"],
    row: |shard| {
        vec![
            shard.name.to_string(),
            if shard.configured { "yes" } else { "no" }.to_owned(),
            shard.cells.to_string(),
            shard.organizations.to_string(),
            shard.clusters.to_string(),
            shard.arriving_clusters.to_string(),
            shard.backup_url.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    },
};

const MOVING_COLUMNS: TableColumns<MovingCluster> = TableColumns {
    names: &["CLUSTER", "BACKUP IN", "PHASE", "PROBLEM"],
    optional: &[],
    row: |cluster| {
        let phase = match cluster.phase {
            ShardMovePhase::Copying => "copying",
            ShardMovePhase::Moving => "moving",
            ShardMovePhase::Verifying => "verifying",
        };
        vec![
            cluster.name.to_string(),
            cluster.shard.to_string(),
            phase.to_owned(),
            cluster.problem.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    },
};

pub(super) async fn list(client: &ManagerClient, output: OutputFormat) -> Result<()> {
    print_list(output, &client.shards().await?, &SHARD_COLUMNS)
}

pub(super) async fn show(client: &ManagerClient, organization: &Slug, output: OutputFormat) -> Result<()> {
    let status = client.organization_shard(organization).await?;
    if output.is_table() {
        print_line(&summary(organization, &status))?;
        if status.clusters.is_empty() {
            return Ok(());
        }
    }
    print(output, &status, &status.clusters, &MOVING_COLUMNS)
}

pub(super) async fn move_organization(
    client: &ManagerClient,
    organization: &Slug,
    shard: ShardName,
    wait: &WaitArgs,
) -> Result<()> {
    let mut status = client.move_organization(organization, shard).await?;

    let started = Instant::now();
    let mut last_progress = String::new();
    while wait.wait && status.remaining > 0 {
        let mut progress = summary(organization, &status);
        if let Some(MovingCluster { name, problem: Some(problem), .. }) = status.clusters.first() {
            progress = sanitize(&format!("{progress}; {name}: {problem}"));
        }
        ensure!(
            started.elapsed() < wait.timeout,
            "{progress}; the move continues, and `roadstead fleet org shard {organization}` shows it"
        );
        if progress != last_progress {
            print_stderr(&progress);
            last_progress = progress;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        status = client.organization_shard(organization).await?;
    }
    Ok(print_line(&summary(organization, &status))?)
}

fn summary(organization: &Slug, status: &OrganizationShard) -> String {
    let shard = &status.shard;
    match status.remaining {
        0 => format!("organization {organization} is in shard {shard}"),
        remaining => {
            format!("organization {organization} is moving to shard {shard}; clusters left: {remaining}")
        }
    }
}
