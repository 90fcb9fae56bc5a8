//! What one replica has applied and the archive does not have yet.
//!
//! A key space's rings hold a few megabytes, which a busy tenant writes in a second, while the object store is
//! written every few seconds. So the backlog takes the events out often, as pointers, and keeps them until then.

use parking_lot::Mutex;
use store_mvcc::{Changes, Event, Revision, Snapshot, Space};

use crate::seal::KeyCache;

/// Bytes of events held at most: several seconds of the fastest writer. Beyond it they are let go, and the
/// archive goes on with a snapshot after a gap. A slow object store must neither stop writes nor fill the memory.
const MAX_BYTES: u64 = 128 << 20;

/// One per open key space. A few hundred bytes while there is nothing to archive.
pub struct Backlog {
    archived: fn(&str) -> bool,
    state: Mutex<State>,
    pub(crate) key: KeyCache,
}

#[derive(Debug, Default)]
struct State {
    changes: Changes,
    bytes: u64,
    /// Revision and digest that the last flush left the archive at.
    flushed: Option<(Revision, u64)>,
    rewound_from: Option<Revision>,
}

/// What a flush works from.
pub(crate) struct Captured {
    pub(crate) changes: Changes,
    /// The state at `changes.through`.
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) flushed: Option<(Revision, u64)>,
    pub(crate) rewound_from: Option<Revision>,
}

impl Backlog {
    /// For the collections that are `archived`; changes to the others make no flush necessary.
    pub fn new(archived: fn(&str) -> bool) -> Backlog {
        Backlog { archived, state: Mutex::default(), key: KeyCache::default() }
    }

    /// Takes the new events of `space`. The answer is how many bytes wait for a flush; `None` when the archive is
    /// known to be up to date.
    pub fn collect(&self, space: &Space) -> Option<u64> {
        let mut state = self.state.lock();
        if space.revision() != state.changes.through {
            let new = match space.changes(state.changes.through, self.archived) {
                Some(new) => new,
                // A new leader's history may be packed. That is work for a flush, which should come at once.
                None if state.flushed.is_none() => return Some(MAX_BYTES),
                // The last moment's writes, packed at once because their time was long past.
                None => space.export(state.changes.through, self.archived).0,
            };
            state.extend(new);
        }
        if state.bytes > MAX_BYTES {
            let through = state.changes.through;
            state.drop_through(through);
        }
        let adjoins = state.flushed.is_some_and(|(revision, _)| revision == state.changes.after);
        (!adjoins || !state.changes.events.is_empty()).then_some(state.bytes)
    }

    /// Lets go of all events, when this replica stops archiving or the object store is away. The next flush has
    /// what the rings hold then.
    pub fn release(&self) {
        *self.state.lock() = State::default();
    }

    /// After [`crate::ArchiveError::Ahead`] and then a linearizable read: if the key space is still short of
    /// `revision`, its group has lost data, and the archive is to go on from what it has now.
    pub fn confirm_rewind(&self, revision: Revision) {
        self.state.lock().rewound_from = Some(revision);
    }

    pub(crate) fn capture(&self, space: &Space) -> Captured {
        let mut state = self.state.lock();
        let (new, snapshots) = space.export(state.changes.through, self.archived);
        state.extend(new);
        let rewound_from = state.rewound_from.take();
        Captured { changes: state.changes.clone(), snapshots, flushed: state.flushed, rewound_from }
    }

    pub(crate) fn flushed(&self, revision: Revision, digest: u64) {
        let mut state = self.state.lock();
        state.flushed = Some((revision, digest));
        state.drop_through(revision);
    }
}

impl State {
    fn extend(&mut self, new: Changes) {
        if new.after != self.changes.through {
            self.drop_through(new.after);
        }
        self.bytes += new.events.iter().map(|event| cost(event)).sum::<u64>();
        self.changes.events.extend(new.events);
        self.changes.through = new.through;
    }

    fn drop_through(&mut self, revision: Revision) {
        let changes = &mut self.changes;
        changes.events.retain(|event| event.revision > revision);
        changes.events.shrink_to_fit();
        changes.after = changes.after.max(revision);
        changes.through = changes.through.max(revision);
        self.bytes = changes.events.iter().map(|event| cost(event)).sum();
    }
}

fn cost(event: &Event) -> u64 {
    event.entry.cost()
}
