//! Reads the changes after a restore point, to find the volumes whose last snapshots have that point's data.
//!
//! Not here: the rule (`tenant-restore`).

use std::collections::BTreeSet;

use base_ids::ClusterId;
use store_backup::{BackupError, BackupStore, RestorePoint, RestoredState};
use tenant_restore::DeletedVolumeSearch;

use crate::jobs::Job;
use crate::{BackupService, RestoreError};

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
    let Some(log) = store.log(id)? else { return Ok(BTreeSet::new()) };

    let mut last_revision = state.at.revision;
    let generations =
        log.generations().into_iter().skip_while(|(generation, _)| *generation != state.generation);
    for (generation, window) in generations {
        // Revisions are used again after a cluster has lost data. Those changes do not follow this state.
        if search.is_done() || (generation != state.generation && window.first.revision < last_revision) {
            break;
        }

        let after = last_revision.max(window.first.revision);
        log.replay(generation, |at, key, entry| {
            if at.revision > after {
                search.apply(at.revision, at.at_ms, &key, entry);
            }
        })?;
        last_revision = window.last.revision;
    }
    Ok(search.finish())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api_machinery::Document;
    use serde_json::{Value, json};
    use store_backup::{BackupBacklog, DirectoryStore, RetentionPolicy};
    use store_mvcc::{
        KeyPrecondition, KeySpace, KeySpaceLimits, Revision, StoreKey, StoredValue, Term, WriteCommand,
        WriteOp,
    };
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
        }
    }
}
