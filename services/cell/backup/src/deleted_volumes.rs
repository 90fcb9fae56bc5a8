//! Reads the changes after a restore point, to find the volumes whose last snapshots have that point's data.
//!
//! Not here: the rule (`tenant-restore`).

use std::collections::BTreeSet;

use base_ids::ClusterId;
use store_backup::{BackupError, BackupStore, RestorePoint, RestoredState, TimedRevision};
use store_mvcc::{Revision, StoreKey, StoredEntry};
use tenant_restore::{DeletedVolumeSearch, OtherPoint, SnapshotError};

use crate::jobs::Job;
use crate::{BackupService, RestoreError};

/// The position of a state in its cluster's backup.
#[derive(Clone, Copy)]
pub(crate) struct LogPosition {
    generation: u64,
    revision: Revision,
}

impl LogPosition {
    pub(crate) fn of(state: &RestoredState) -> LogPosition {
        LogPosition { generation: state.generation, revision: state.at.revision }
    }
}

/// Returns `state`, which was read at `point`, and the IDs of the volumes whose deletion began just after it.
pub(crate) async fn find(
    backups: &BackupService,
    job: &Job,
    id: ClusterId,
    state: RestoredState,
    point: RestorePoint,
) -> Result<(RestoredState, BTreeSet<String>), RestoreError> {
    let requested_ms = match point {
        RestorePoint::Latest => return Ok((state, BTreeSet::new())),
        RestorePoint::Time(at_ms) => Some(at_ms),
        RestorePoint::Revision(_) | RestorePoint::Exact { .. } => None,
    };
    let find = move |store: &BackupStore| search(store, id, &state, requested_ms).map(|found| (state, found));
    backups.run_job(job, find).await
}

fn search(
    store: &BackupStore,
    id: ClusterId,
    state: &RestoredState,
    requested_ms: Option<i64>,
) -> Result<BTreeSet<String>, BackupError> {
    let mut search = DeletedVolumeSearch::new(&state.entries, requested_ms);
    if !search.is_done() {
        replay_after(store, id, LogPosition::of(state), |at, key, entry| {
            search.apply(at.revision, at.at_ms, key, entry);
            search.is_done()
        })?;
    }
    Ok(search.finish())
}

/// Gives `error` the revision of the deletion, if it refuses the state at `position` and advises the point before that.
pub(crate) async fn name_deletion(
    backups: &BackupService,
    job: &Job,
    position: LogPosition,
    mut error: RestoreError,
) -> RestoreError {
    if let RestoreError::Snapshots(
        SnapshotError::Missing { claims, other } | SnapshotError::NotFromOneMoment { claims, other },
    ) = &mut error
        && *other == OtherPoint::BeforeDeletion(None)
    {
        let id = job.cluster;
        let claims = claims.clone();
        let find = move |store: &BackupStore| first_deletion(store, id, position, &claims);
        // The refusal is still right without the number.
        *other = OtherPoint::BeforeDeletion(backups.run_job(job, find).await.unwrap_or_default());
    }
    error
}

/// Returns the first change after `position` that deletes one of `claims`, or marks it for deletion.
fn first_deletion(
    store: &BackupStore,
    id: ClusterId,
    position: LogPosition,
    claims: &[String],
) -> Result<Option<Revision>, BackupError> {
    let claims: BTreeSet<&str> = claims.iter().map(String::as_str).collect();
    let mut found = None;
    replay_after(store, id, position, |at, key, entry| {
        if &*key.collection == "persistentvolumeclaims"
            && claims.contains(&*key.name)
            && !entry.is_some_and(tenant_restore::is_live)
        {
            found.get_or_insert(at.revision);
        }
        found.is_some()
    })?;
    Ok(found)
}

/// Calls `visit` with each change after `position`, until it returns true.
fn replay_after(
    store: &BackupStore,
    id: ClusterId,
    position: LogPosition,
    mut visit: impl FnMut(TimedRevision, &StoreKey, Option<&StoredEntry>) -> bool,
) -> Result<(), BackupError> {
    let Some(log) = store.log(id)? else { return Ok(()) };

    let mut is_done = false;
    let mut last_revision = position.revision;
    let generations =
        log.generations().into_iter().skip_while(|(generation, _)| *generation != position.generation);
    for (generation, window) in generations {
        // Revisions are used again after a cluster has lost data. Those changes do not follow this state.
        if is_done || (generation != position.generation && window.first.revision < last_revision) {
            break;
        }

        let after = last_revision.max(window.first.revision);
        log.replay(generation, |at, key, entry| {
            if !is_done && at.revision > after {
                is_done = visit(at, &key, entry);
            }
        })?;
        last_revision = window.last.revision;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api_machinery::Document;
    use serde_json::{Value, json};
    use store_backup::{BackupBacklog, DirectoryStore, RetentionPolicy};
    use store_mvcc::{KeyPrecondition, KeySpace, KeySpaceLimits, StoredValue, Term, WriteCommand, WriteOp};
    use store_raft::FixedKey;
    use uuid::Uuid;

    use super::*;
    use crate::restore::{delete_op, put_op};

    fn put(collection: &str, name: &str, uid: u128, spec: Value) -> WriteOp {
        let metadata = json!({"name": name, "uid": Uuid::from_u128(uid).to_string()});
        let (body, stamp) =
            Document::from_value(json!({"metadata": metadata, "spec": spec})).unwrap().to_stored();
        let key = StoreKey::new(collection, name);
        let value = StoredValue { body, stamp: stamp.encode() };
        WriteOp::Put { key, value, expect: KeyPrecondition::Any, expires_at_ms: None, shared: false }
    }

    #[test]
    fn the_deletion_after_a_point_is_found_across_generations() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::new(
            Arc::new(DirectoryStore::new(directory.path(), 0)),
            Arc::new(FixedKey::from_hex("test", &"01".repeat(32)).unwrap()),
            RetentionPolicy { age_ms: 630_000, bytes: u64::MAX },
        );
        let id = ClusterId::generate();
        let backlog = BackupBacklog::new(|_| true);
        let space = KeySpace::new(KeySpaceLimits::default());

        let volume = json!({
            "csi": {"driver": "disk.roadstead.dev", "volumeHandle": "vol-1"}, "persistentVolumeReclaimPolicy": "Delete",
            "claimRef": {"uid": Uuid::from_u128(1).to_string()},
        });
        let entry = json!({"resource": {"volume": {}}, "phase": {"created": {"id": "vol-1"}}});
        let mut ops = vec![
            put("persistentvolumeclaims", "shop/data", 1, json!({})),
            put("persistentvolumes", "v", 2, volume),
            put_op(&StoreKey::new("_cloud", "entry/v"), entry.to_string().into_bytes()),
        ];
        ops.extend((4..12).map(|uid| put("configmaps", "shop/noise", uid, json!({}))));
        ops.push(delete_op(&StoreKey::new("persistentvolumeclaims", "shop/data")));

        // There is one change every 30 seconds, and the twelfth is the deletion.
        for (step, op) in (1_i64..).zip(ops) {
            let at_ms = step * 30_000;
            space.apply(Term(1), &WriteCommand { ops: vec![op], at_ms, ..WriteCommand::default() }).unwrap();
            store.flush(id, &backlog, &space, at_ms).unwrap();
        }
        assert!(store.log(id).unwrap().unwrap().generations().len() > 1);

        for revision in 3..=12 {
            let state = store.read(id, RestorePoint::Revision(Revision(revision))).unwrap();
            let found = search(&store, id, &state, None).unwrap();
            assert_eq!(found.contains("vol-1"), (9..=11).contains(&revision), "{revision}");

            let deletion = first_deletion(&store, id, LogPosition::of(&state), &["shop/data".to_owned()]);
            assert_eq!(deletion.unwrap(), (revision < 12).then_some(Revision(12)), "{revision}");
        }
    }
}
