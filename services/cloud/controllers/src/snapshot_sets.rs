//! Reads the sets of snapshots from the ledger's entries.
//!
//! Not here: taking and deleting them (`volumes::automatic`), and choosing one for a restore (`tenant-restore`).

use std::collections::BTreeMap;

use base_clock::Timestamp;
use cloud_interface::VolumeCopy;

use crate::ledger::{LedgerEntry, SetConsistency, SnapshotOrigin, SnapshotReason, SnapshotSet};

/// Is between a copy's token and the time, in the token of each attempt. Release 0.2.0 uses the copy's token alone.
pub(crate) const ATTEMPT_INFIX: &str = "-r";

/// The members of one set that are not being deleted. A snapshot without a set is the only member of its own.
#[derive(Debug)]
pub struct RecordedSet<'a> {
    /// Never empty.
    pub members: Vec<&'a LedgerEntry>,
    /// The origin of the first member.
    origin: &'a SnapshotOrigin,
}

/// Groups the snapshots among `entries`. Those without an origin are left out.
pub fn recorded_sets(entries: &[LedgerEntry]) -> Vec<RecordedSet<'_>> {
    let mut sets: BTreeMap<&str, RecordedSet<'_>> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| !entry.is_deleting()) {
        let Some(origin) = entry.snapshot_origin() else { continue };
        let id = origin.set.as_ref().map_or(entry.token.as_str(), |set| set.id.as_str());
        sets.entry(id).or_insert_with(|| RecordedSet { members: Vec::new(), origin }).members.push(entry);
    }
    sets.into_values().collect()
}

/// Returns true if `entry` is the snapshot that `copy` names, or one that was taken for it.
pub fn is_snapshot_for(entry: &LedgerEntry, copy: &VolumeCopy) -> bool {
    let is_match = match &copy.snapshot_token {
        Some(token) => {
            let suffix = entry.token.as_str().strip_prefix(token.as_str());
            suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(ATTEMPT_INFIX))
        }
        None => entry.id().is_some() && entry.id() == copy.snapshot_id.as_deref(),
    };
    is_match && entry.snapshot_origin().is_some() && !entry.is_deleting()
}

impl<'a> RecordedSet<'a> {
    /// Returns `None` for a snapshot without a set.
    pub fn record(&self) -> Option<&'a SnapshotSet> {
        self.origin.set.as_ref()
    }

    /// Returns `None` for a snapshot without a set. A set is pending until every member has the result.
    pub fn consistency(&self) -> Option<SetConsistency> {
        let mut records = self.members.iter().filter_map(|member| member.snapshot_set());
        match records.any(|record| record.consistency == SetConsistency::Pending) {
            true => Some(SetConsistency::Pending),
            false => self.record().map(|record| record.consistency),
        }
    }

    /// Returns false if a member was never recorded, or has been deleted.
    pub fn is_whole(&self) -> bool {
        self.record().is_none_or(|record| record.size == self.members.len())
    }

    /// Returns true if the set is whole, and every member is ready.
    pub fn is_usable(&self) -> bool {
        self.is_whole() && self.is_ready()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.origins().all(|origin| origin.is_ready)
    }

    pub(crate) fn reason(&self) -> SnapshotReason {
        self.origin.reason
    }

    pub(crate) fn created_at(&self) -> Timestamp {
        self.members[0].created_at
    }

    pub(crate) fn origins(&self) -> impl Iterator<Item = &SnapshotOrigin> {
        self.members.iter().filter_map(|member| member.snapshot_origin())
    }

    pub(crate) fn has_volume(&self, id: &str) -> bool {
        self.origins().any(|origin| origin.volume_id == id)
    }
}
