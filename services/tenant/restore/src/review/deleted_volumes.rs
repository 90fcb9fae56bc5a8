//! Finds the cloud volumes whose deletion began just after a restore point. Their last snapshots have that point's data.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use api_machinery::json::text;
use store_mvcc::{EntryMap, Revision, StoreKey, StoredEntry};
use uuid::Uuid;

use super::ledger::{
    BEFORE_DELETION, FOR_FORK, LEDGER, LedgerIndex, created_id, parse_entry, snapshot_origin,
};
use super::volumes::{VOLUME_ID, VOLUMES, is_cloud, is_deleted_with_claim};
use super::{documents, str_at};
use crate::{DeletionTracker, entries_of, is_live};

/// A deletion is just after a point if it begins within this time. One command can delete several claims, and other
/// objects before them.
const WINDOW_MS: i64 = 60_000;

/// Follows the changes after a restore point.
///
/// A volume counts if the deletion of its claim began with the next change or within a minute, no snapshot of it was
/// taken before that, and it was not bound again before its last snapshot.
pub struct DeletedVolumeSearch {
    tracker: DeletionTracker,
    /// The UIDs of the PersistentVolume and of the claim, by the IDs of the volumes that are not decided yet.
    candidates: BTreeMap<String, [Uuid; 2]>,
    /// The IDs of the first candidates, by both of their UIDs. A change of one object thus checks only its own volumes.
    ids_by_uid: HashMap<Uuid, Vec<String>>,
    found: BTreeSet<String>,
    /// The ledger's entries at the point.
    earlier_entries: HashSet<StoreKey>,
    requested_ms: Option<i64>,
    /// `None` before the first change.
    window_end_ms: Option<i64>,
    is_window_over: bool,
}

impl DeletedVolumeSearch {
    /// `requested_ms` is the point's time, if the user has given one. A revision has the time at which its state ended.
    pub fn new(past: &EntryMap, requested_ms: Option<i64>) -> DeletedVolumeSearch {
        let cloud_volumes = LedgerIndex::read(past, "volume");
        let mut candidates = BTreeMap::new();
        for (_, volume) in documents(entries_of(past, VOLUMES)) {
            let id = str_at(&volume, VOLUME_ID);
            if is_cloud(&volume)
                && is_deleted_with_claim(&volume)
                && cloud_volumes.sizes.contains_key(id)
                && let Ok(uid) = Uuid::parse_str(volume.uid())
                && let Ok(claim_uid) = Uuid::parse_str(str_at(&volume, "spec.claimRef.uid"))
            {
                candidates.insert(id.to_owned(), [uid, claim_uid]);
            }
        }

        let mut tracker = DeletionTracker::default();
        if !candidates.is_empty() {
            for (key, entry) in past {
                tracker.apply(None, key, Some(&**entry));
            }
        }
        candidates.retain(|_, uids| !is_doomed(&tracker, uids));

        let mut ids_by_uid: HashMap<Uuid, Vec<String>> = HashMap::new();
        for (id, uids) in &candidates {
            for uid in uids {
                ids_by_uid.entry(*uid).or_default().push(id.clone());
            }
        }

        DeletedVolumeSearch {
            tracker,
            candidates,
            ids_by_uid,
            found: BTreeSet::new(),
            earlier_entries: entries_of(past, LEDGER).map(|entry| entry.key.clone()).collect(),
            requested_ms,
            window_end_ms: None,
            is_window_over: false,
        }
    }

    /// Returns true if no later change can alter the result.
    pub fn is_done(&self) -> bool {
        self.candidates.is_empty()
    }

    /// Applies the next change. `entry` is `None` for a deletion.
    pub fn apply(&mut self, revision: Revision, at_ms: i64, key: &StoreKey, entry: Option<&StoredEntry>) {
        if self.is_done() {
            return;
        }
        if !self.is_window_over && self.window_end_ms.is_some_and(|end_ms| at_ms > end_ms) {
            self.is_window_over = true;
            self.drop_live_candidates();
        }

        let uid = self.tracker.apply(Some(revision), key, entry);
        if self.window_end_ms.is_none() {
            let begins_deletion = self.candidates.values().any(|uids| is_doomed(&self.tracker, uids));
            let start_ms = self.requested_ms.filter(|_| !begins_deletion).unwrap_or(at_ms);
            self.window_end_ms = Some(start_ms.saturating_add(WINDOW_MS));
        }

        let ids = uid.and_then(|uid| self.ids_by_uid.get(&uid)).cloned().unwrap_or_default();
        match (&*key.collection, entry) {
            (LEDGER, Some(entry)) => self.apply_ledger_entry(entry),
            // It went without a last snapshot.
            (VOLUMES, None) => {
                for id in &ids {
                    self.candidates.remove(id);
                }
            }
            // An admin, a restore or an undelete may have canceled a deletion.
            (VOLUMES | "persistentvolumeclaims", Some(_)) if self.is_window_over => {
                for id in &ids {
                    if self.candidates.get(id).is_some_and(|uids| !is_doomed(&self.tracker, uids)) {
                        self.candidates.remove(id);
                    }
                }
            }
            ("namespaces", Some(namespace)) if self.is_window_over && is_live(namespace) => {
                self.drop_live_candidates();
            }
            _ => {}
        }
    }

    /// Returns the IDs of the volumes that count. Those whose deletion is not finished may have no last snapshot yet.
    pub fn finish(mut self) -> BTreeSet<String> {
        self.drop_live_candidates();
        self.found.extend(self.candidates.into_keys());
        self.found
    }

    fn apply_ledger_entry(&mut self, stored: &StoredEntry) {
        let Some(entry) = parse_entry(stored).filter(|_| !self.earlier_entries.contains(&stored.key)) else {
            return;
        };
        let origin = snapshot_origin(&entry);
        let id = text(&origin["volumeId"]);
        let Some(uids) = self.candidates.get(id).filter(|_| origin["reason"] != FOR_FORK) else { return };

        if !is_doomed(&self.tracker, uids) {
            self.candidates.remove(id);
        } else if origin["reason"] == BEFORE_DELETION && created_id(&entry).is_some() {
            self.candidates.remove(id);
            self.found.insert(id.to_owned());
        }
    }

    fn drop_live_candidates(&mut self) {
        self.candidates.retain(|_, uids| is_doomed(&self.tracker, uids));
    }
}

/// Returns true if both a volume and its claim are bound to be deleted. A volume with the policy `Retain` is not.
fn is_doomed(tracker: &DeletionTracker, uids: &[Uuid; 2]) -> bool {
    uids.iter().all(|uid| tracker.start(*uid).is_some())
}
