//! Stores the holds that must outlast the process, loads them at its start, and applies them to the store.
//!
//! Release 0.2.0 reads the same records after a rollback, so their bytes must not change. Each has its place for a reason:
//!
//! | hold | record | reason |
//! |---|---|---|
//! | behind its backup, replaced | the stop record in the log | It is restored and deleted together with the replica. |
//! | set aside | the file `unreviewed` beside the copies | It must outlast the replica. |
//! | quarantined | the file `faults`, and the assignment | A dying process can write the file, even on a full disk. |
//! | backup paused | a key in the cluster's key space | Every later leader needs it. Its first flush reports it. |
//!
//! The detectors find the other holds again after a restart.
//!
//! Not here: the list and its rules (`crate::holds`), and writing the last two records (`process::faults`, `cell-backup`).

use std::io;
use std::path::Path;

use base_ids::ClusterId;
use bytes::Bytes;
use cell_backup::HistoryConflict;
use store_raft::HostError;

use crate::holds::{Hold, Holds};
use crate::state::CellState;

/// The file with the number of the first copy that is not dismissed. Neither is any later copy.
const MARKER: &str = "unreviewed";

/// Call it before any replica opens or receives a message.
pub(crate) async fn load(cell: &CellState) {
    for id in cell.replicas.ids_where(|_| true) {
        update_quarantine(cell, id);
        load_copies(&cell.holds, id, &cell.set_aside_directory(id)).await;
    }
    for id in cell.host.tenants() {
        if let Some(conflict) = stored_conflict(cell, id) {
            cell.holds.record(id, Hold::History(conflict));
            apply_or_log(cell, id).await;
        }
    }
}

/// Excludes the replica from its group or releases it, as its holds demand. The caller holds the cluster lock.
///
/// # Errors
/// Fails if the stop record cannot be written, as on a full disk. The holds have their effect all the same.
pub(crate) async fn apply(cell: &CellState, id: ClusterId) -> Result<(), HostError> {
    let enforced = cell.enforced_safeguards();
    match cell.holds.of(id).iter().find(|hold| hold.excludes(enforced)) {
        Some(hold) => cell.host.exclude_replica(id, &hold.to_string()),
        None => cell.host.release_replica(id),
    }

    let conflict = cell.excluding_conflict(id);
    if conflict == stored_conflict(cell, id) {
        return Ok(());
    }
    cell.host.set_stop_record(id, conflict.map(to_stop_record).unwrap_or_default()).await
}

/// Like [`apply`]. `repair` tries again.
pub(crate) async fn apply_or_log(cell: &CellState, id: ClusterId) {
    if let Err(error) = apply(cell, id).await {
        tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to record whether the replica is stopped");
    }
}

fn to_stop_record(conflict: HistoryConflict) -> Bytes {
    serde_json::json!(conflict).to_string().into()
}

fn stored_conflict(cell: &CellState, id: ClusterId) -> Option<HistoryConflict> {
    serde_json::from_slice(&cell.host.stop_record(id)?).ok()
}

/// Call it after the cluster's faults or its assignment have changed.
pub(crate) fn update_quarantine(cell: &CellState, id: ClusterId) {
    // A peer's notice does not wait for the cluster lock, so the records are read under the list's lock.
    cell.holds.update(id, |holds| {
        let is_quarantined =
            !cell.dedicated && (cell.faults.contains(id) || cell.replicas.is_quarantined(id));
        holds.retain(|hold| *hold != Hold::Quarantined);
        holds.extend(is_quarantined.then_some(Hold::Quarantined));
    });
}

async fn load_copies(holds: &Holds, id: ClusterId, directory: &Path) {
    let Ok(marker) = tokio::fs::read_to_string(directory.join(MARKER)).await else { return };

    // A crash of release 0.2.0 can leave the marker empty.
    let first: u32 = marker.parse().unwrap_or(1);
    let is_held = |copy: &u32| *copy == first || directory.join(copy.to_string()).exists();
    for copy in (first..=u32::MAX).take_while(is_held) {
        holds.record(id, Hold::SetAside { copy, log_end: None });
    }
}

/// Records `new` holds, of which one is a copy in `directory`, once that is durable. The replica is thus not rebuilt while
/// a crash could lose the alert. The caller holds the cluster lock.
pub(crate) async fn record_copy(
    holds: &Holds,
    id: ClusterId,
    directory: &Path,
    new: Vec<Hold>,
) -> io::Result<()> {
    let number = |hold: &Hold| match hold {
        Hold::SetAside { copy, .. } => Some(*copy),
        _ => None,
    };
    let first = holds.of(id).iter().chain(&new).filter_map(number).min().unwrap_or(1);

    let path = directory.join(MARKER);
    #[expect(clippy::disallowed_methods, reason = "it writes a few bytes for the cell")]
    let writing =
        tokio::task::spawn_blocking(move || base_files::replace_private(&path, first.to_string().as_bytes()));
    writing.await??;

    holds.update(id, |holds| holds.extend(new));
    Ok(())
}

/// Lets the copies in `directory` be erased when the cluster leaves this cell. The caller holds the cluster lock.
pub(crate) async fn dismiss_copies(holds: &Holds, id: ClusterId, directory: &Path) -> io::Result<()> {
    match tokio::fs::remove_file(directory.join(MARKER)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => holds.clear(id, |hold| matches!(hold, Hold::SetAside { .. })),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn set_aside(copy: u32) -> Hold {
        Hold::SetAside { copy, log_end: None }
    }

    async fn after_restart(directory: &Path) -> Vec<Hold> {
        let holds = Holds::default();
        let id = ClusterId::generate();
        load_copies(&holds, id, directory).await;
        holds.of(id)
    }

    #[test]
    fn stop_records_have_the_bytes_of_release_0_2() {
        for (conflict, record) in [
            (HistoryConflict::Replaced, r#""replaced""#),
            (HistoryConflict::SingleReplicaBehind(7), r#"{"single_replica_behind":7}"#),
        ] {
            assert_eq!(to_stop_record(conflict), record);
            assert_eq!(serde_json::from_str::<HistoryConflict>(record).unwrap(), conflict);
        }
    }

    #[tokio::test]
    async fn markers_of_release_0_2_keep_their_meaning() {
        let directory = tempfile::tempdir().unwrap();
        for copy in ["1", "2"] {
            fs::create_dir(directory.path().join(copy)).unwrap();
        }
        assert_eq!(after_restart(directory.path()).await, []);

        for (marker, expected) in [("2", vec![set_aside(2)]), ("", vec![set_aside(1), set_aside(2)])] {
            fs::write(directory.path().join("unreviewed"), marker).unwrap();
            assert_eq!(after_restart(directory.path()).await, expected, "{marker:?}");
        }
    }

    #[tokio::test]
    async fn a_replica_is_outvoted_only_once_its_marker_is_stored() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("unreviewed");
        let holds = Holds::default();
        let id = ClusterId::generate();
        let outvoted = || vec![set_aside(1), Hold::Outvoted];

        // No file can replace a directory.
        fs::create_dir(&marker).unwrap();
        record_copy(&holds, id, directory.path(), outvoted()).await.unwrap_err();
        assert_eq!(holds.of(id), []);

        fs::remove_dir(&marker).unwrap();
        record_copy(&holds, id, directory.path(), outvoted()).await.unwrap();
        assert_eq!(holds.of(id), outvoted());
        assert_eq!(fs::read(&marker).unwrap(), b"1");
    }

    #[tokio::test]
    async fn a_second_copy_hides_no_earlier_one_and_a_dismissal_lifts_only_copies() {
        let directory = tempfile::tempdir().unwrap();
        let holds = Holds::default();
        let id = ClusterId::generate();
        for copy in [1_u32, 2] {
            fs::create_dir(directory.path().join(copy.to_string())).unwrap();
            record_copy(&holds, id, directory.path(), vec![set_aside(copy)]).await.unwrap();
        }
        assert_eq!(after_restart(directory.path()).await, [set_aside(1), set_aside(2)]);

        holds.record(id, Hold::Outvoted);
        dismiss_copies(&holds, id, directory.path()).await.unwrap();
        assert_eq!(holds.of(id), [Hold::Outvoted]);
        assert_eq!(after_restart(directory.path()).await, []);
    }
}
