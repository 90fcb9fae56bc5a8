//! Reading a key space across its collections, and making one from entries: what a backup needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ring::{Ring, Stretch};
use crate::space::{Collection, State, entry_cost};
use crate::{Entry, Event, Key, Limits, Revision, Snapshot, Space};

/// Entries of several collections at one revision.
pub type Entries = BTreeMap<Key, Arc<Entry>>;

/// Every event of some collections with `after < revision <= through`, in order.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Later than was asked for when the history no longer reaches back that far.
    pub after: Revision,
    pub through: Revision,
    pub events: Vec<Arc<Event>>,
}

impl Space {
    /// What happened after `after` in the collections that are `wanted`, as far as the history reaches.
    /// It costs pointers only: `None` where some of that would have to be unpacked.
    pub fn changes(&self, after: Revision, wanted: fn(&str) -> bool) -> Option<Changes> {
        let taken = self.read(|state| changes(state, after, wanted));
        (!taken.stretches.iter().any(Stretch::has_blocks)).then(|| taken.unpack())
    }

    /// [`Space::changes`] however long they take, and the same collections as those changes left them.
    pub fn export(&self, after: Revision, wanted: fn(&str) -> bool) -> (Changes, Vec<Snapshot>) {
        let (changes, snapshots) = self.read(|state| {
            let collections = state.collections.iter().filter(|(name, _)| wanted(name));
            let snapshots = collections
                .map(|(_, found)| Snapshot { revision: state.revision, entries: found.entries.clone() });
            (changes(state, after, wanted), snapshots.collect())
        });
        (changes.unpack(), snapshots)
    }

    /// All entries as they are now.
    pub fn entries(&self) -> Entries {
        let (_, snapshots) = self.export(Revision(u64::MAX), |_| true);
        let entries = snapshots.iter().flat_map(|snapshot| snapshot.entries.values());
        entries.map(|entry| (entry.key.clone(), entry.clone())).collect()
    }

    /// A key space at `revision` that holds `entries` and has no history.
    pub fn from_entries(limits: Limits, revision: Revision, entries: Entries) -> Space {
        let mut state = State { revision, history_starts: revision, ..State::default() };
        for (key, entry) in entries {
            state.usage.bytes += entry.cost();
            state.usage.keys += 1;
            state.expire_later(&entry);
            let empty = || Collection { ring: Ring::starting_after(revision), ..Collection::default() };
            state.collections.entry(key.collection).or_insert_with(empty).entries.insert(key.name, entry);
        }
        Space::from_state(limits, state)
    }
}

impl Entry {
    /// Bytes that it counts for against the quota.
    pub fn cost(&self) -> u64 {
        entry_cost(&self.key, &self.value)
    }
}

/// [`Changes`] as they are taken under the lock.
struct Taken {
    after: Revision,
    through: Revision,
    stretches: Vec<Stretch>,
}

fn changes(state: &State, after: Revision, wanted: fn(&str) -> bool) -> Taken {
    let rings = || state.collections.iter().filter(|(name, _)| wanted(name)).map(|(_, found)| &found.ring);
    let after = rings().map(|ring| ring.complete_after).fold(after.max(state.history_starts), Revision::max);
    let stretches = rings().filter_map(|ring| ring.after(after, usize::MAX));
    Taken {
        after,
        through: state.revision,
        stretches: stretches.filter(|one| one.last().is_some()).collect(),
    }
}

impl Taken {
    fn unpack(self) -> Changes {
        let mut events: Vec<Arc<Event>> = self.stretches.iter().flat_map(Stretch::events).collect();
        events.sort_by_key(|event| event.revision);
        Changes { after: self.after, through: self.through, events }
    }
}
