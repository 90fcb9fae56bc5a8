//! Support for backups: reads a key space across collections, and creates a key space from entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::compressed::CompressibleEntries;
use crate::ring::{EventRange, EventRing};
use crate::space::{CollectionState, KeySpaceState, entry_cost};
use crate::{KeySpace, KeySpaceLimits, Revision, StoreEvent, StoreKey, StoredEntry, Term};

/// Entries of several collections at one revision.
pub type EntryMap = BTreeMap<StoreKey, Arc<StoredEntry>>;

/// All events of selected collections with `after < revision <= through`, in revision order.
#[derive(Clone, Debug, Default)]
pub struct ChangeSet {
    /// Later than the requested revision if the history no longer reaches back that far.
    pub after: Revision,
    pub through: Revision,
    pub events: Vec<Arc<StoreEvent>>,
}

/// The entries of several collections at one revision. Most flushes of a backup never read them, so a compressed
/// collection is decompressed only by [`ExportedEntries::iter`], and stays compressed in the key space.
#[derive(Debug)]
pub struct ExportedEntries(Vec<CompressibleEntries>);

impl ExportedEntries {
    /// Returns the entries of one collection after another, each in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<StoredEntry>> {
        self.0.iter().flat_map(|collection| collection.values())
    }
}

impl KeySpace {
    /// Returns the events after revision `after` in the collections that `include` accepts, as far back as
    /// the history reaches. It copies only pointers, and returns `None` if some events would have to be
    /// decompressed.
    pub fn changes(&self, after: Revision, include: fn(&str) -> bool) -> Option<ChangeSet> {
        let captured = self.read(|state| capture_changes(state, after, include));
        (!captured.ranges.iter().any(EventRange::has_blocks)).then(|| captured.decompress())
    }

    /// Like [`KeySpace::changes`], but decompresses events if necessary, and also returns the entries of the
    /// same collections after those changes.
    pub fn export(&self, after: Revision, include: fn(&str) -> bool) -> (ChangeSet, ExportedEntries) {
        let (changes, collections) = self.read(|state| {
            let collections = state.collections.iter().filter(|(name, _)| include(name));
            let collections = collections.map(|(_, collection)| collection.entries.share());
            (capture_changes(state, after, include), collections.collect())
        });
        (changes.decompress(), ExportedEntries(collections))
    }

    /// Returns the revision of the last change to the collections that `include` accepts, or of a later recovery.
    pub fn last_change_where(&self, include: fn(&str) -> bool) -> Revision {
        self.read(|state| {
            let collections = state.collections.iter().filter(|(name, _)| include(name));
            let changes = collections
                .map(|(_, collection)| collection.ring.newest().unwrap_or(collection.ring.complete_after));
            changes.fold(state.history_starts, Revision::max)
        })
    }

    /// Returns all current entries.
    pub fn entries(&self) -> EntryMap {
        let (_, entries) = self.export(Revision(u64::MAX), |_| true);
        entries.iter().map(|entry| (entry.key.clone(), entry.clone())).collect()
    }

    /// Creates a key space at `revision` that contains `entries` and has no history.
    pub fn from_entries(limits: KeySpaceLimits, revision: Revision, entries: EntryMap) -> KeySpace {
        let mut state = KeySpaceState { revision, history_starts: revision, ..KeySpaceState::default() };
        for (key, entry) in entries {
            state.track(&entry);
            let empty = || CollectionState {
                ring: EventRing::starting_after(revision),
                ..CollectionState::default()
            };
            state.collections.entry(key.collection).or_insert_with(empty).entries.insert(key.name, entry);
        }
        KeySpace::from_state(limits, state)
    }

    /// Returns false from [`KeySpace::from_entries`] until the first command. A checkpoint preserves the result.
    pub fn has_applied_command(&self) -> bool {
        self.read(|state| state.term != Term::default())
    }
}

impl StoredEntry {
    /// Returns the number of bytes that this entry counts against the quota.
    pub fn cost(&self) -> u64 {
        entry_cost(&self.key, &self.value)
    }
}

/// A [`ChangeSet`] as captured under the lock, possibly still compressed.
struct CapturedChanges {
    after: Revision,
    through: Revision,
    ranges: Vec<EventRange>,
}

fn capture_changes(state: &KeySpaceState, after: Revision, include: fn(&str) -> bool) -> CapturedChanges {
    let rings =
        || state.collections.iter().filter(|(name, _)| include(name)).map(|(_, collection)| &collection.ring);
    let after = rings().map(|ring| ring.complete_after).fold(after.max(state.history_starts), Revision::max);
    let ranges = rings().filter_map(|ring| ring.events_after(after, usize::MAX));
    CapturedChanges {
        after,
        through: state.revision,
        ranges: ranges.filter(|range| range.last().is_some()).collect(),
    }
}

impl CapturedChanges {
    fn decompress(self) -> ChangeSet {
        let mut events: Vec<Arc<StoreEvent>> = self.ranges.iter().flat_map(EventRange::events).collect();
        events.sort_by_key(|event| event.revision);
        ChangeSet { after: self.after, through: self.through, events }
    }
}
