//! Implements `roadstead fleet recover`: fills an empty database from the bucket, in one transaction. A rehearsal does the
//! same with a database of its own.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::FleetId;
use fleet_manager_core::config::ManagerConfig;
use fleet_manager_core::secret;
use fleet_manager_db::recovery::{self, FormerCell};
use fleet_manager_db::{DatabaseUrl, ManagerDb, NewToken, dump};
use fleet_manager_lifecycle::recovery::RecoveryError;
use fleet_manager_lifecycle::recovery::bucket::{DumpName, ManagerBucket};
use fleet_model::Role;
use fleet_model::recovery::RecoveringCluster;
use futures::future::{BoxFuture, join_all};
use tokio::net::TcpStream;

/// Time in which a running cell accepts a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The choices of [`recover_fleet`].
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoverOptions {
    /// Removes all cells from the fleet for good. Every cluster is restored from its backup once new cells join.
    pub cells_lost: bool,
    /// Skips the check that the lost cells are stopped. A hostile cell can advertise any address that accepts connections.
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
/// running manager, and writes nothing to the bucket.
///
/// # Errors
/// Fails if the database already holds a fleet, or if the bucket has no dump that the fleet key decrypts. The database
/// then has the schema, but none of the dump's rows.
pub fn recover_fleet(
    config: &ManagerConfig,
    options: RecoverOptions,
    now: Timestamp,
) -> BoxFuture<'_, Result<RecoveredFleet, RecoveryError>> {
    Box::pin(async move {
        let bucket = ManagerBucket::open(config)?.ok_or(RecoveryError::NoBucket)?;
        let (name, bytes) = choose_dump(&bucket, options.fleet).await?;
        let segments = bucket.segments_after(name.fleet, name.segment).await?;
        let newest = segments.iter().copied().fold(name.segment, i64::max);
        let entries = bucket.read_segments(name.fleet, segments).await?;
        let journal_entries = entries.len();
        let change_times =
            entries.iter().filter_map(|entry| Timestamp::from_millisecond(entry.changed_ms).ok());
        let last_change_at = change_times.fold(name.created_at, Timestamp::max);

        let newer_dumps = bucket.dumps(Some(name.fleet)).await?;
        let mut warnings = Vec::new();
        for dump in newer_dumps.iter().take_while(|dump| **dump != name) {
            warnings.push(format!("the newer dump {} was skipped", dump.path()));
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
            tx.commit().await?;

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
