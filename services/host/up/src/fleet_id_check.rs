//! Checks at startup that the database belongs to the fleet in a data directory.
//!
//! A manager acts on the rows that it finds, so the wrong database would present an empty fleet while the
//! cells are full of clusters. The directory and the database therefore both store the fleet's ID, and
//! [`check_ownership`] compares them before anything starts.
//!
//! Not here: the other contents of either.

use std::path::Path;

use anyhow::{Context, Result, bail};
use base_files::{read_text, write_private};
use base_ids::{CellId, FleetId};
use client_cli::layout::DataDirLayout;
use manager_db::{DatabaseUrl, DbError, ManagerDb};
use serde::{Deserialize, Serialize};

use crate::members::stored_cell_id;

/// The contents of `fleet.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FleetRecord {
    fleet: FleetId,
    /// The database's location at the last start, for error messages.
    database: String,
    /// True once the database is known to store the ID too. False if a start was interrupted between the two
    /// writes.
    claimed: bool,
}

/// The parts of a data directory that identify its fleet.
#[derive(Debug, Default)]
struct DataDirState {
    record: Option<FleetRecord>,
    cells: Vec<CellId>,
    /// Number of clusters that its cells hold.
    clusters: usize,
}

/// The fleet and the cells that a database records.
#[derive(Debug, Default, PartialEq, Eq)]
struct DatabaseOwner {
    /// `None` if the database is unclaimed.
    fleet: Option<FleetId>,
    cells: Vec<CellId>,
}

#[derive(Debug, PartialEq, Eq)]
enum OwnershipDecision {
    /// The database already has this fleet ID.
    Same(FleetId),
    /// Record this fleet ID in the database.
    Claim(FleetId),
    /// Start a new fleet.
    NewFleet,
    Refuse(String),
}

/// Verifies that `database_url` is this directory's database, and records that on both sides. Call it
/// before a manager starts on the database. With `adopt`, a database that does not match is accepted too.
///
/// # Errors
/// Fails if the database belongs to another fleet or does not know this directory's clusters, or if either
/// side cannot be read or written. The message is meant for the operator.
pub(super) async fn verify_and_claim_database(
    layout: &DataDirLayout,
    database_url: &DatabaseUrl,
    adopt: bool,
) -> Result<()> {
    let data_dir = DataDirState::read(layout)?;
    let database = match database_url {
        // Do not open a missing database. A rejected start would leave files behind that obstruct restoring a
        // copy.
        DatabaseUrl::Sqlite(path) if is_missing_or_empty(path) => DatabaseOwner::default(),
        _ => database_owner(database_url).await.context("failed to read the database")?,
    };

    let decision = match check_ownership(&data_dir, &database, layout.root(), &database_url.to_string()) {
        // With `--adopt-database`, accept the database as it is. If it has no ID, create a new one, because
        // the old ID stays with the old database.
        OwnershipDecision::Refuse(_) if adopt => {
            database.fleet.map_or(OwnershipDecision::NewFleet, OwnershipDecision::Same)
        }
        decision => decision,
    };

    let (fleet, claim) = match decision {
        OwnershipDecision::Refuse(reason) => bail!("{reason}"),
        OwnershipDecision::Same(fleet) => (fleet, false),
        OwnershipDecision::Claim(fleet) => (fleet, true),
        OwnershipDecision::NewFleet => (FleetId::generate(), true),
    };

    let mut record = FleetRecord { fleet, database: database_url.to_string(), claimed: !claim };
    if claim {
        // Write the directory's record first. In the other order, an interrupted start would later see a
        // database of an unknown fleet.
        record.write(layout)?;
        let owner = claim_database(database_url, fleet).await.context("failed to claim the database")?;
        if owner != fleet {
            bail!(
                "another fleet ({owner}) has just claimed the database {database_url}; give this fleet its \
             own database"
            );
        }
        record.claimed = true;
    }

    if data_dir.record.as_ref() == Some(&record) { Ok(()) } else { record.write(layout) }
}

/// Reads the database's owner. It applies pending migrations but changes nothing else.
async fn database_owner(url: &DatabaseUrl) -> Result<DatabaseOwner, DbError> {
    let db = ManagerDb::open(url).await?;
    let cells = db.cells().await;
    let fleet = db.fleet_id().await;
    db.close().await;
    Ok(DatabaseOwner { cells: cells?.into_iter().map(|cell| cell.id).collect(), fleet: fleet? })
}

/// Records `fleet` as the database's owner unless it already has one. Returns the resulting owner.
async fn claim_database(url: &DatabaseUrl, fleet: FleetId) -> Result<FleetId, DbError> {
    let db = ManagerDb::open(url).await?;
    let owner = db.claim_fleet(fleet).await;
    db.close().await;
    owner
}

/// Decides whether the data directory at `root` and the database at `database_url` belong to the same fleet.
fn check_ownership(
    data_dir: &DataDirState,
    database: &DatabaseOwner,
    root: &Path,
    database_url: &str,
) -> OwnershipDecision {
    let root = root.display();
    let shares_cells = database.cells.iter().any(|cell| data_dir.cells.contains(cell));
    let adopt_hint = "`roadstead fleet recover` restores a lost database. --adopt-database starts with this one \
     anyway and adopts the cells' clusters, but not the accounts and tokens";

    match (&data_dir.record, database.fleet) {
        (Some(record), Some(fleet)) if record.fleet == fleet => OwnershipDecision::Same(fleet),
        (Some(record), Some(other)) => OwnershipDecision::Refuse(format!(
            "{root} belongs to the fleet {}, whose database is {}, and {database_url} is the database of \
             another fleet ({other}); pass the right one with --database. {adopt_hint}",
            record.fleet, record.database
        )),
        (Some(record), None) if !record.claimed => OwnershipDecision::Claim(record.fleet),
        (Some(record), None) => OwnershipDecision::Refuse(format!(
            "{database_url} has no record of the fleet in {root}, whose database is {}: pass that one \
             with --database, or restore it from a backup. {adopt_hint}",
            record.database
        )),
        (None, Some(fleet)) if shares_cells => OwnershipDecision::Same(fleet),
        (None, None) if data_dir.clusters > 0 => OwnershipDecision::Refuse(format!(
            "the cells in {root} hold {}, and {database_url} knows none of these cells: pass the \
             database that the clusters were created with (--database), or restore it from a backup. \
             {adopt_hint}",
            if data_dir.clusters == 1 {
                "a cluster".to_owned()
            } else {
                format!("{} clusters", data_dir.clusters)
            }
        )),
        (None, None) => OwnershipDecision::NewFleet,
        (None, Some(_)) => OwnershipDecision::Refuse(format!(
            "{database_url} is the database of another fleet, which has its own cells; {root} is not its \
             data directory. Give this fleet its own database, or pass that fleet's directory with \
             --data. {adopt_hint}"
        )),
    }
}

impl DataDirState {
    fn read(layout: &DataDirLayout) -> Result<DataDirState> {
        let file = layout.fleet_record();
        let record = match read_text(&file)? {
            Some(text) => Some(serde_json::from_str(&text).with_context(|| {
                format!(
                    "{} is damaged; remove it, and it will be recreated from the database",
                    file.display()
                )
            })?),
            None => None,
        };

        let mut data_dir = DataDirState { record, ..DataDirState::default() };
        let dirs = (1..=u8::MAX).flat_map(|number| [layout.cell(number), layout.dedicated_cell(number)]);
        for dir in dirs.filter(|dir| dir.is_dir()) {
            data_dir.cells.extend(stored_cell_id(&dir));
            let assigned = std::fs::read_dir(dir.join("assignments")).into_iter().flatten().flatten();
            data_dir.clusters += assigned
                .filter(|file| file.path().extension().is_some_and(|extension| extension == "json"))
                .count();
        }
        Ok(data_dir)
    }
}

impl FleetRecord {
    fn write(&self, layout: &DataDirLayout) -> Result<()> {
        write_private(&layout.fleet_record(), &serde_json::to_vec_pretty(self)?)
    }
}

fn is_missing_or_empty(path: &Path) -> bool {
    std::fs::metadata(path).map_or(true, |metadata| metadata.len() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_claim_wins() {
        let dir = tempfile::tempdir().unwrap();
        let url = DatabaseUrl::Sqlite(dir.path().join("manager.db"));
        assert_eq!(database_owner(&url).await.unwrap(), DatabaseOwner::default());
        let first = FleetId::generate();
        let second = FleetId::generate();
        assert_eq!(claim_database(&url, first).await.unwrap(), first);
        assert_eq!(claim_database(&url, second).await.unwrap(), first);
        assert_eq!(database_owner(&url).await.unwrap().fleet, Some(first));
    }

    #[test]
    fn accepts_only_matching_database() {
        let our_fleet = FleetId::generate();
        let other_fleet = FleetId::generate();
        let cell = CellId::generate();
        let other = CellId::generate();

        let record = |fleet, claimed| Some(FleetRecord { fleet, database: "OLD".to_owned(), claimed });
        let data_dir =
            |record, cells: &[CellId], clusters| DataDirState { record, cells: cells.to_vec(), clusters };
        let database = |fleet, cells: &[CellId]| DatabaseOwner { fleet, cells: cells.to_vec() };

        for (case, data_dir, database, expected) in [
            ("everything is new", data_dir(None, &[], 0), database(None, &[]), Ok("a new fleet")),
            (
                "normal restart",
                data_dir(record(our_fleet, true), &[cell], 1),
                database(Some(our_fleet), &[cell]),
                Ok("same"),
            ),
            (
                "moved",
                data_dir(record(our_fleet, true), &[cell], 1),
                database(Some(our_fleet), &[]),
                Ok("same"),
            ),
            ("record lost", data_dir(None, &[cell], 3), database(Some(our_fleet), &[cell]), Ok("same")),
            (
                "interrupted start",
                data_dir(record(our_fleet, false), &[], 0),
                database(None, &[]),
                Ok("claimed"),
            ),
            (
                "another fleet's",
                data_dir(record(our_fleet, true), &[cell], 1),
                database(Some(other_fleet), &[other]),
                Err("whose database is OLD, and NEW is the database of another fleet"),
            ),
            (
                "an empty one",
                data_dir(record(our_fleet, true), &[cell], 1),
                database(None, &[]),
                Err("NEW has no record of the fleet in /data, whose database is OLD"),
            ),
            (
                "an empty one under clusters, with the record lost",
                data_dir(None, &[cell], 2),
                database(None, &[]),
                Err("the cells in /data hold 2 clusters, and NEW knows none of these cells"),
            ),
            (
                "a new directory with another fleet's database",
                data_dir(None, &[], 0),
                database(Some(other_fleet), &[other]),
                Err(
                    "NEW is the database of another fleet, which has its own cells; /data is not its data directory",
                ),
            ),
        ] {
            let actual = match check_ownership(&data_dir, &database, Path::new("/data"), "NEW") {
                OwnershipDecision::Same(fleet) => {
                    assert_eq!(fleet, our_fleet, "{case}");
                    Ok("same")
                }
                OwnershipDecision::Claim(fleet) => {
                    assert_eq!(fleet, our_fleet, "{case}");
                    Ok("claimed")
                }
                OwnershipDecision::NewFleet => Ok("a new fleet"),
                OwnershipDecision::Refuse(reason) => Err(reason),
            };

            match (actual, expected) {
                (Err(actual), Err(expected)) => {
                    assert!(
                        actual.contains(expected) && actual.contains("--adopt-database"),
                        "{case}: {actual}"
                    );
                }
                (actual, expected) => assert_eq!(actual, expected.map_err(str::to_owned), "{case}"),
            }
        }
    }
}
