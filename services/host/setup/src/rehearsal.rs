//! `roadstead fleet recover --rehearse`: reads everything that a recovery of the whole fleet needs, and reports the
//! result. `--list-backups` stops before it reads the clusters' backups, and prints their prefixes.
//!
//! The database is restored into a temporary file, and no manager is started on it. Nothing can therefore act on its
//! members, mail server, webhooks or audit sinks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base_clock::rfc3339;
use cell_server::{BackupReader, DirectoryBackupKey};
use client_cli::args::{OutputFormat, RecoverArgs};
use client_cli::output::{TableColumns, print_line, print_list, print_stderr};
use fleet_model::fleet::FleetSecrets;
use fleet_model::recovery::RecoveringCluster;
use fleet_model::shard::ShardName;
use fleet_pki::BackupKeyWrapper;
use futures::stream::{self, StreamExt};
use host_config::ManagerFile;
use manager_server::{DatabaseUrl, ManagerConfig};

/// Each read builds a whole cluster in memory.
const MAX_CONCURRENT_READS: usize = 4;

const COLUMNS: TableColumns<Vec<String>> = TableColumns {
    names: &["ORGANIZATION", "CLUSTER", "OBJECTS", "RECOVERED TO"],
    optional: &[],
    row: Vec::clone,
};

pub(crate) async fn run(args: &RecoverArgs) -> Result<()> {
    let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    let directory = directory.context("failed to create a temporary directory")?;
    let database = directory.path().join("rehearsal.db");
    let file = ManagerFile::load(&std::path::absolute(&args.config)?)?;
    crate::recover::require_fleet_key(&file.key_file())?;
    let config = file.to_read_only_config()?;

    let now = jiff::Timestamp::now();
    let (fleet, mut clusters) =
        manager_server::rehearse_recovery(&config, args.fleet_id, &database, now).await?;
    if let Some(shard) = &args.list_backups {
        fleet.warnings.iter().for_each(|warning| print_stderr(&format!("warning: {warning}")));
        return print_prefixes(&config, shard, &clusters);
    }

    // This decrypts the fleet CA, as the recovery does.
    manager_server::init_fleet(&DatabaseUrl::Sqlite(database), &config.fleet_key).await?;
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

    let settings = config.backup.as_ref().context("the manager has no `backup` section")?;

    let wrapper: Arc<dyn BackupKeyWrapper> = match (&args.backup_key, &config.directory_backup_key) {
        (Some(file), _) => Arc::new(DirectoryBackupKey::new(file.clone(), None)),
        (None, Some(key)) => key.clone(),
        (None, None) => Arc::new(config.fleet_key.clone()),
    };
    let mut readers = BTreeMap::new();
    for cluster in &clusters {
        let Entry::Vacant(entry) = readers.entry(cluster.shard.clone()) else { continue };
        let secrets = rehearsal_secrets(&config, &cluster.shard);
        let reader = BackupReader::open(&settings.for_shard(&cluster.shard), &secrets, wrapper.clone());
        entry.insert(reader.context("failed to open the clusters' backups")?);
    }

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

/// Returns the credentials that the shard's cells get, so that the rehearsal tests them. Without any, returns the
/// manager's.
fn rehearsal_secrets(config: &ManagerConfig, shard: &ShardName) -> FleetSecrets {
    let of_cells = config.shard_credentials(shard).filter(|credentials| !credentials.is_empty());
    let credentials =
        of_cells.or(config.manager_backup_credentials.as_ref()).unwrap_or(&config.backup_credentials);
    FleetSecrets { backup_credentials: credentials.clone() }
}
