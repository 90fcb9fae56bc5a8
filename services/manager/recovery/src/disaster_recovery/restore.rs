//! Implements `roadstead fleet recover`: fills an empty database from the bucket, in one transaction. A rehearsal does the
//! same with a database of its own, and a drill also with a bucket of its own.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::FleetId;
use fleet_model::Role;
use fleet_model::recovery::RecoveringCluster;
use futures::future::{BoxFuture, join_all};
use manager_core::config::ManagerConfig;
use manager_core::secret;
use manager_db::owner::{self, Takeover};
use manager_db::recovery::{self, FormerCell};
use manager_db::{DatabaseUrl, ManagerDb, NewToken, backup_store, dump};
use manager_lifecycle::backup_store::BucketError;
use manager_lifecycle::backup_store::bucket::{DumpName, ManagerBucket};
use tokio::net::TcpStream;

use crate::ownership::{claims, takeover};
use crate::{RecoveryError, journal};

/// Time in which a running cell accepts a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A drill's clusters have the CAs of the real ones, so its kubeconfigs work wherever they lead.
const SHARED_ADDRESSES: RecoveryError = RecoveryError::UnsafeDrill(
    "its own clusters.domain or clusters.gatewayAddresses, or its kubeconfigs would lead to the real clusters",
);

/// The choices of [`recover_fleet`].
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoverOptions {
    /// Removes all cells from the fleet for good. Every cluster is restored from its backup once new cells join.
    pub cells_lost: bool,
    /// Declares that the original is gone, after giving its managers this long to object. `cells_lost` needs it.
    pub take_over: Option<Duration>,
    /// Skips the check that the lost cells are stopped. A hostile cell can advertise any address that accepts connections.
    /// Only [`recover_into_new_store`] accepts it.
    pub ignore_running_cells: bool,
    /// The fleet to recover. Needed only if the bucket has dumps of several.
    pub fleet: Option<FleetId>,
}

/// The result of [`recover_fleet`].
#[derive(Debug)]
pub struct RecoveredFleet {
    pub fleet: FleetId,
    /// The time of the dump that was restored.
    pub dump_created_at: Timestamp,
    /// The number of later changes that the journal had.
    pub journal_entries: usize,
    /// The time of the last of these changes, or else of the dump.
    pub last_change_at: Timestamp,
    pub clusters: u64,
    /// One message for each thing that could not be restored.
    pub warnings: Vec<String>,
    /// A new API token with the operator role.
    pub operator_token: String,
}

/// Restores the newest readable dump in the bucket into the database of `config`, and replays the journal. It needs no
/// running manager, and replaces no backup in the bucket.
///
/// # Errors
/// Fails if the database already holds a fleet, or if the bucket has no dump that the fleet key decrypts. The database
/// then has the schema, but none of the dump's rows.
pub fn recover_fleet(
    config: &ManagerConfig,
    options: RecoverOptions,
    now: Timestamp,
) -> BoxFuture<'_, Result<RecoveredFleet, RecoveryError>> {
    recover(config, None, options, now)
}

/// Recovers a separate fleet from the backups of `production`, which it only reads. The clusters' backups are copied
/// into the store of `config`, and restored when cells join. The database then needs a new fleet CA (`init_fleet`).
///
/// # Errors
/// Fails like [`recover_fleet`], and if `config` shares its store or its clusters' addresses with `production`.
pub fn start_drill<'a>(
    config: &'a ManagerConfig,
    production: &'a ManagerConfig,
    fleet: Option<FleetId>,
    now: Timestamp,
) -> BoxFuture<'a, Result<RecoveredFleet, RecoveryError>> {
    Box::pin(async move {
        check_own_store(config, production).await?;
        if config.gateway_addresses.iter().any(|address| production.gateway_addresses.contains(address)) {
            return Err(SHARED_ADDRESSES);
        }
        let link_origin = &config.clusters.link_origin;
        if link_origin.is_some() && *link_origin == production.clusters.link_origin {
            return Err(RecoveryError::UnsafeDrill(
                "its own clusters.linkOrigin or none, or its links would lead to the real applications",
            ));
        }

        let options = RecoverOptions { cells_lost: true, ignore_running_cells: true, take_over: None, fleet };
        recover_and_copy(config, production, options, now).await
    })
}

/// Takes over from `original`, whose cells may still run, and continues copies of its clusters' backups in the store of
/// `config`. The original's store gets only the record of the takeover.
///
/// # Errors
/// Fails like [`recover_fleet`], and if `config` shares its store with `original`.
pub fn recover_into_new_store<'a>(
    config: &'a ManagerConfig,
    original: &'a ManagerConfig,
    options: RecoverOptions,
    now: Timestamp,
) -> BoxFuture<'a, Result<RecoveredFleet, RecoveryError>> {
    Box::pin(async move {
        options.take_over.ok_or(RecoveryError::TakeoverNeeded)?;
        check_own_store(config, original).await?;
        recover_and_copy(config, original, options, now).await
    })
}

async fn check_own_store(config: &ManagerConfig, original: &ManagerConfig) -> Result<(), RecoveryError> {
    let stores = config.backup.as_ref().zip(original.backup.as_ref());
    let is_inside_original = stores.is_some_and(|(own, other)| {
        own.options == other.options && Path::new(&own.url).starts_with(&other.url)
    });
    if is_inside_original || !open_bucket(config)?.is_empty().await? {
        return Err(RecoveryError::SharedStore);
    }
    Ok(())
}

fn open_bucket(config: &ManagerConfig) -> Result<ManagerBucket, RecoveryError> {
    ManagerBucket::open(config)?.ok_or(RecoveryError::NoBucket)
}

async fn recover_and_copy(
    config: &ManagerConfig,
    original: &ManagerConfig,
    options: RecoverOptions,
    now: Timestamp,
) -> Result<RecoveredFleet, RecoveryError> {
    let mut recovered = recover(config, Some(original), options, now).await?;

    let db = ManagerDb::open(&config.database).await?;
    let listed = db.recovering_clusters(i64::MAX).await;
    db.close().await;

    let source = open_bucket(original)?;
    let destination = open_bucket(config)?;
    for cluster in listed?.1 {
        match source.export_backup(cluster.id, &cluster.shard, &destination).await {
            // A hostile cell must not prevent the recovery of the other clusters.
            Err(BucketError::UnusableBackup { prefix, problem }) => {
                recovered
                    .warnings
                    .push(format!("the backup in {prefix}/ was not copied, because it {problem}"));
            }
            exported => exported?,
        }
    }
    Ok(recovered)
}

/// With `original`, it reads that fleet's bucket. Unless it takes over, the database is then marked as a drill.
fn recover<'a>(
    config: &'a ManagerConfig,
    original: Option<&'a ManagerConfig>,
    options: RecoverOptions,
    now: Timestamp,
) -> BoxFuture<'a, Result<RecoveredFleet, RecoveryError>> {
    Box::pin(async move {
        let is_drill = original.is_some() && options.take_over.is_none();
        let drill_store = config.backup.as_ref().filter(|_| is_drill).map(|backup| backup.url.as_str());
        let is_new_owner = is_drill || options.take_over.is_some();
        if options.cells_lost && !is_new_owner {
            return Err(RecoveryError::TakeoverNeeded);
        }
        if options.ignore_running_cells && original.is_none() {
            return Err(RecoveryError::SharedStore);
        }

        let bucket = open_bucket(original.unwrap_or(config))?;
        let (name, bytes) = choose_dump(&bucket, options.fleet).await?;
        if let Some(wait) = options.take_over {
            check_original_silent(&bucket, name.fleet, wait, options).await?;
        }

        let segments = bucket.segments_after(name.fleet, name.segment).await?;
        let newest = segments.iter().copied().fold(name.segment, i64::max);
        let mut warnings = Vec::from_iter(journal::describe_gaps(name.segment, &segments));
        let entries = bucket.read_segments(name.fleet, segments).await?;
        let journal_entries = entries.len();
        let change_times =
            entries.iter().filter_map(|entry| Timestamp::from_millisecond(entry.changed_ms).ok());
        let last_change_at = change_times.fold(name.created_at, Timestamp::max);

        let newer_dumps = bucket.dumps(Some(name.fleet)).await?;
        for dump in newer_dumps.iter().take_while(|dump| **dump != name) {
            warnings.push(format!("the newer dump {} was skipped", dump.path()));
        }
        if let Some(takeover) = claims::successor(&bucket, name.fleet).await? {
            warnings.push(format!(
                "{} has taken over from this database, and may have newer backups",
                takeover.to
            ));
        }

        let db = ManagerDb::open(&config.database).await?;
        let recover = async {
            let mut tx = db.begin().await?;
            if !dump::is_empty(&mut tx).await? {
                return Err(RecoveryError::NotEmpty(config.database.clone()));
            }

            let unknown = dump::load(&mut tx, &bytes).await?.into_iter();
            warnings.extend(
                unknown.map(|name| format!("{name} was left out, because it is from a newer release")),
            );
            let conflicts = db.replay(&mut tx, entries, newest, now).await?.into_iter();
            warnings
                .extend(conflicts.map(|subject| format!("a change to {subject} conflicts with other rows")));
            if options.cells_lost {
                let cells = recovery::lose_all_cells(&mut tx, now).await?;
                if !options.ignore_running_cells {
                    check_stopped(cells).await?;
                }
            }
            let clusters = recovery::cluster_count(&mut tx).await?.unsigned_abs();

            let takeover = Takeover { from: name.fleet, segment: newest, to: FleetId::generate() };
            if is_new_owner {
                owner::take_over(&mut tx, takeover).await?;
            }
            if let Some(store) = drill_store {
                let endpoint = owner::start_drill(&mut tx, store).await?.endpoint;
                if endpoint.is_some() && endpoint == config.clusters.endpoint {
                    return Err(SHARED_ADDRESSES);
                }
            }
            backup_store::put_settings(&mut tx, config.backup.as_ref()).await?;
            tx.commit().await?;
            if options.cells_lost {
                crate::migrate::raise_old_format(&db).await?;
            }

            if options.take_over.is_some()
                && let Err(error) =
                    takeover::announce(&db, original.unwrap_or(config), &bucket, &takeover).await
            {
                warnings.push(format!(
                    "a later recovery will need --fleet-id {}, because the takeover is not recorded in the bucket: {}",
                    takeover.to,
                    base_error::chain(&error)
                ));
            }

            let token = secret::generate(secret::TOKEN_PREFIX);
            db.put_token(&NewToken {
                id: &token.id,
                description: "created by `roadstead fleet recover`",
                role: Role::Operator,
                organization: None,
                cluster: None,
                created_by: None,
                created_by_token: None,
                secret_hash: &token.hash,
                created_at: now,
                expires_at: None,
            })
            .await?;

            let fleet = name.fleet;
            let dump_created_at = name.created_at;
            let operator_token = token.plaintext;
            Ok(RecoveredFleet {
                fleet,
                dump_created_at,
                journal_entries,
                last_change_at,
                clusters,
                warnings,
                operator_token,
            })
        };

        let outcome = recover.await;
        db.close().await;
        outcome
    })
}

/// Does what [`recover_fleet`] does after the loss of all cells, but in a new SQLite database at `scratch`. Also returns
/// the clusters that would then be restored from their backups. It reads the bucket, and contacts nothing else.
///
/// # Errors
/// Fails in the cases in which the recovery would.
pub fn rehearse_recovery<'a>(
    config: &'a ManagerConfig,
    fleet: Option<FleetId>,
    scratch: &'a Path,
    now: Timestamp,
) -> BoxFuture<'a, Result<(RecoveredFleet, Vec<RecoveringCluster>), RecoveryError>> {
    Box::pin(async move {
        let config = ManagerConfig { database: DatabaseUrl::Sqlite(scratch.to_owned()), ..config.clone() };
        // With `cells_lost`, it would connect to the cells to check that they are stopped.
        let recovered =
            recover_fleet(&config, RecoverOptions { fleet, ..RecoverOptions::default() }, now).await?;

        let db = ManagerDb::open(&config.database).await?;
        let list_clusters = async {
            let mut tx = db.begin().await?;
            recovery::lose_all_cells(&mut tx, now).await?;
            tx.commit().await?;
            db.recovering_clusters(i64::MAX).await
        };
        let listed = list_clusters.await;
        db.close().await;
        Ok((recovered, listed?.1))
    })
}

/// Returns the newest readable dump of the only fleet that has one.
async fn choose_dump(
    bucket: &ManagerBucket,
    fleet: Option<FleetId>,
) -> Result<(DumpName, Vec<u8>), RecoveryError> {
    let dumps = bucket.dumps(fleet).await?;
    let mut by_fleet: BTreeMap<FleetId, Vec<DumpName>> = BTreeMap::new();
    dumps.iter().for_each(|dump| by_fleet.entry(dump.fleet).or_default().push(*dump));

    let mut readable = Vec::new();
    for dumps in by_fleet.values() {
        readable.extend(bucket.first_readable(dumps).await?);
    }

    // An owner that was taken over is history, unless it has gone on.
    let owners: Vec<FleetId> = readable.iter().map(|(name, _)| name.fleet).collect();
    for owner in &owners {
        if let Some(takeover) = claims::successor(bucket, *owner).await?
            && owners.contains(&takeover.to)
            && !claims::has_continued(bucket, &takeover).await?
        {
            readable.retain(|(name, _)| name.fleet != *owner);
        }
    }

    if readable.len() > 1 {
        let describe = |(name, bytes): &(DumpName, Vec<u8>)| {
            format!(
                "{} (last dump at {}, {} bytes)",
                name.fleet,
                base_clock::rfc3339(name.created_at),
                bytes.len()
            )
        };
        return Err(RecoveryError::SeveralFleets(
            readable.iter().map(describe).collect::<Vec<_>>().join(", "),
        ));
    }

    readable.pop().ok_or(if dumps.is_empty() {
        RecoveryError::NoDump
    } else {
        RecoveryError::WrongKey(dumps.len())
    })
}

/// Fails if the bucket shows, within `wait`, a running manager or a cell that is declared lost.
async fn check_original_silent(
    bucket: &ManagerBucket,
    owner: FleetId,
    wait: Duration,
    options: RecoverOptions,
) -> Result<(), RecoveryError> {
    if !options.cells_lost || options.ignore_running_cells {
        return takeover::check_managers_stopped(bucket, owner, wait).await;
    }

    let before = bucket.manifest_versions().await?;
    takeover::check_managers_stopped(bucket, owner, wait).await?;
    if bucket.manifest_versions().await? != before {
        let evidence = "a cell writes to the clusters' backups (if it was compromised, add --ignore-running-cells and --copy-from)";
        return Err(RecoveryError::OriginalRunning(evidence.to_owned()));
    }
    Ok(())
}

/// Fails if a cell that is declared lost is running. It has newer data than the backups.
async fn check_stopped(cells: Vec<FormerCell>) -> Result<(), RecoveryError> {
    let probe = |cell: FormerCell| async move {
        match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(&cell.rpc_address)).await {
            Ok(Ok(_)) => Err(RecoveryError::CellRunning { name: cell.name, address: cell.rpc_address }),
            _ => Ok(()),
        }
    };
    join_all(cells.into_iter().map(probe)).await.into_iter().collect()
}
