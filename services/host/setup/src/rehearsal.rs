//! `roadstead fleet recover --rehearse`: reads everything that a recovery of the whole fleet needs, and reports the
//! result. `--list-backups` stops before it reads the clusters' backups, and prints their prefixes.
//!
//! Not here: reading the database's backup and opening the clusters' backups (`fleet_backup`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::{Result, ensure};
use base_clock::rfc3339;
use client_cli::args::{OutputFormat, RecoverArgs};
use client_cli::output::{TableColumns, print_line, print_list, print_stderr};
use fleet_model::recovery::RecoveringCluster;
use fleet_model::shard::ShardName;
use futures::stream::{self, StreamExt};
use manager_server::ManagerConfig;

use crate::fleet_backup::FleetBackup;

/// Each read builds a whole cluster in memory.
const MAX_CONCURRENT_READS: usize = 4;

const COLUMNS: TableColumns<Vec<String>> = TableColumns {
    names: &["ORGANIZATION", "CLUSTER", "OBJECTS", "RECOVERED TO"],
    optional: &[],
    row: Vec::clone,
};

pub(crate) async fn run(args: &RecoverArgs) -> Result<()> {
    let backup = FleetBackup::read(&args.config, args.fleet_id).await?;
    let fleet = &backup.fleet;
    if let Some(shard) = &args.list_backups {
        fleet.warnings.iter().for_each(|warning| print_stderr(&format!("warning: {warning}")));
        return print_prefixes(&backup.config, shard, &backup.clusters);
    }

    backup.check_fleet_ca().await?;
    print_line(&format!(
        "the database of fleet {} would be recovered to {}, from the dump of {} and {} later changes",
        fleet.fleet,
        rfc3339(fleet.last_change_at),
        rfc3339(fleet.dump_created_at),
        fleet.journal_entries
    ))?;
    for warning in &fleet.warnings {
        print_line(&format!("warning: {warning}"))?;
    }

    let mut readers = BTreeMap::new();
    for cluster in &backup.clusters {
        let Entry::Vacant(entry) = readers.entry(cluster.shard.clone()) else { continue };
        entry.insert(backup.open_reader(&cluster.shard, args.backup_key.as_deref())?);
    }

    let mut clusters = backup.clusters;
    clusters.sort_by(|a, b| (&a.organization, &a.name).cmp(&(&b.organization, &b.name)));
    let reads = stream::iter(&clusters).map(|cluster| readers[&cluster.shard].read_latest(cluster.id));
    let outcomes: Vec<_> = reads.buffered(MAX_CONCURRENT_READS).collect().await;

    let mut rows = Vec::new();
    for (cluster, outcome) in clusters.iter().zip(&outcomes) {
        let (objects, result) = match outcome {
            Ok(point) => (point.keys.to_string(), rfc3339(point.last_change_at)),
            Err(error) => ("-".to_owned(), format!("not recoverable: {}", base_error::chain(error))),
        };
        rows.push(vec![cluster.organization.to_string(), cluster.name.to_string(), objects, result]);
    }
    print_list(OutputFormat::Wide, &rows, &COLUMNS)?;

    let failed = outcomes.iter().filter(|outcome| outcome.is_err()).count();
    let total = clusters.len();
    print_line(&format!("{} of {total} clusters would be recovered; nothing was changed", total - failed))?;
    ensure!(failed == 0, "{failed} of {total} clusters cannot be recovered from their backups");
    Ok(())
}

/// Prints the prefix of each backup in `shard`, relative to the fleet's.
fn print_prefixes(config: &ManagerConfig, shard: &ShardName, clusters: &[RecoveringCluster]) -> Result<()> {
    ensure!(config.shard_credentials(shard).is_some(), "the configuration has no shard named {shard}");
    let parent = shard.backup_prefix().map(|prefix| prefix + "/").unwrap_or_default();
    for cluster in clusters.iter().filter(|cluster| cluster.shard == *shard) {
        print_line(&format!("{parent}{}", cluster.id))?;
    }
    Ok(())
}
