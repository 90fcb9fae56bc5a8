//! Tells the manager how far the source or the fork has come with the copies of volumes.

use api_machinery::{Document, Object};
use cloud_controllers::{
    LedgerEntry, LedgerResource, RecordedSet, SNAPSHOT_FAILED_CONDITION, SetConsistency,
    VOLUME_FAILED_CONDITION, is_being_restored, is_snapshot_for, recorded_sets,
};
use fleet_model::VolumeCopy;
use fleet_model::volume_snapshots::{CopyProgress, VolumeCopyQuery};
use store_mvcc::{KeySpace, StoreKey};
use tenant_management::truncate_message;
use tonic::Status;

use crate::cloud::ledger;
use crate::rpc::service::CellService;

/// Handles a [`VolumeCopyQuery`].
pub(crate) async fn progress(
    service: &CellService,
    id: &str,
    query: VolumeCopyQuery,
) -> Result<Vec<CopyProgress>, Status> {
    let hosted = service.served(id).await?;
    if hosted.manual_hibernation_reason().is_some() {
        let problem = Some("the cluster is hibernated; wake it".to_owned());
        return Ok(vec![CopyProgress::Pending { problem }; query.copies.len()]);
    }

    // A replica that lags would miss the fork's claims, and report that they need no volumes.
    hosted.group().read_index().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let space = hosted.group().space();
    let stored = space.snapshot(ledger::COLLECTION);
    let entries: Vec<LedgerEntry> = stored
        .range(ledger::ENTRY_PREFIX, None)
        .filter_map(|entry| serde_json::from_slice(&entry.value.body).ok())
        .collect();

    let sets = recorded_sets(&entries);
    let progress_of = |copy: &VolumeCopy| {
        let claim = read_claim(space, &copy.claim);
        match copy.source == hosted.id() {
            true => snapshot_progress(copy, &entries, &sets, &claim),
            false if is_being_restored(&claim) => pending(&claim, VOLUME_FAILED_CONDITION),
            false => CopyProgress::Finished,
        }
    };
    Ok(query.copies.iter().map(progress_of).collect())
}

/// Returns an empty document if there is no such claim.
fn read_claim(space: &KeySpace, name: &str) -> Document {
    let entry = space.get(&StoreKey::new("persistentvolumeclaims", name));
    let object = entry.and_then(|entry| {
        Object::from_stored(entry.value.body.clone(), &entry.value.stamp, entry.modified.0).ok()
    });
    object.and_then(|object| object.to_document().ok()).unwrap_or_default()
}

fn snapshot_progress(
    copy: &VolumeCopy,
    entries: &[LedgerEntry],
    sets: &[RecordedSet<'_>],
    claim: &Document,
) -> CopyProgress {
    for set in sets {
        let Some(snapshot) = set.members.iter().find(|member| is_snapshot_for(member, copy)) else {
            continue;
        };

        // The fork's preview has already validated an earlier snapshot that it chose.
        let needs_one_moment = copy.snapshot_token.is_some() && !copy.allow_inconsistent;
        if let Some(record) = set.record()
            && needs_one_moment
            && set.consistency() == Some(SetConsistency::Separate)
        {
            return CopyProgress::NotFromOneMoment { reason: truncate_message(&record.cause) };
        }

        let is_ready = match copy.snapshot_token {
            Some(_) => set.is_usable(),
            None => snapshot.snapshot_origin().is_some_and(|origin| origin.is_ready),
        };
        return match snapshot.id().filter(|_| is_ready) {
            Some(id) => CopyProgress::SnapshotReady { id: id.to_owned(), is_in_set: set.record().is_some() },
            None => pending(claim, SNAPSHOT_FAILED_CONDITION),
        };
    }

    let has_volume = entries.iter().any(|entry| {
        matches!(entry.resource, LedgerResource::Volume { .. })
            && entry.id() == Some(&copy.volume_id)
            && !entry.is_deleting()
    });
    match has_volume && copy.snapshot_token.is_some() {
        true => pending(claim, SNAPSHOT_FAILED_CONDITION),
        false => CopyProgress::VolumeGone,
    }
}

fn pending(claim: &Document, condition_type: &str) -> CopyProgress {
    let condition =
        claim.get_array("status.conditions").iter().find(|condition| condition["type"] == condition_type);
    CopyProgress::Pending {
        problem: condition.and_then(|condition| condition["message"].as_str()).map(truncate_message),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn member(token: &str, consistency: &str, is_ready: bool) -> LedgerEntry {
        let origin = json!({
            "reason": "fork", "volumeId": "v", "claim": "a/data", "zone": "a", "isBlock": false, "isReady": is_ready,
            "set": {"id": "s", "size": 2, "consistency": consistency, "cause": "no pause"},
        });
        let time = "2027-01-01T00:00:00Z";
        let entry = json!({
            "token": token, "provider": "fake", "createdAt": time, "phase": {"created": {"id": token, "at": time}},
            "resource": {"snapshot": {"snapshot": "a/data", "sizeBytes": 1, "retain": false, "origin": origin}},
        });
        serde_json::from_value(entry).unwrap()
    }

    #[test]
    fn a_fork_gets_a_snapshot_only_with_its_whole_set_from_one_moment() {
        let waiting = || CopyProgress::Pending { problem: None };
        let ready = || CopyProgress::SnapshotReady { id: "f-0-r1".to_owned(), is_in_set: true };
        let refused = CopyProgress::NotFromOneMoment { reason: "no pause".to_owned() };
        for (consistency, is_other_ready, allow_inconsistent, expected) in [
            ("oneMoment", Some(true), false, ready()),
            ("oneMoment", Some(false), false, waiting()),
            ("oneMoment", None, false, waiting()),
            ("separate", Some(true), false, refused),
            ("separate", Some(true), true, ready()),
            ("separate", Some(false), true, waiting()),
        ] {
            let mut entries = vec![member("f-0-r1", consistency, true)];
            entries.extend(is_other_ready.map(|is_ready| member("f-1-r1", consistency, is_ready)));
            let copy = json!({
                "source": base_ids::ClusterId::generate(), "claim": "a/data", "volume_id": "v", "provider": "fake",
                "zone": "a", "size_bytes": 1, "is_block": false, "snapshot_token": "f-0",
                "allow_inconsistent": allow_inconsistent,
            });
            let copy: VolumeCopy = serde_json::from_value(copy).unwrap();

            let actual = snapshot_progress(&copy, &entries, &recorded_sets(&entries), &Document::default());
            assert_eq!(actual, expected, "{consistency} {is_other_ready:?} {allow_inconsistent}");
        }
    }
}
