//! Changes that a replica has applied but that are not yet in the backup.
//!
//! A key space's event rings hold a few megabytes, which a busy tenant writes in one second, while the object
//! store is written only every few seconds. The backlog therefore collects pointers to the events frequently
//! and holds them until the next flush.

use parking_lot::Mutex;
use store_mvcc::{ChangeSet, ExportedEntries, KeySpace, Revision, StoreEvent};

use crate::encryption::{KeyCache, WrittenObject};

/// Maximum size of the buffered events: several seconds of output of the fastest writer. Above it the events
/// are dropped, and the backup continues with a new snapshot after a gap. A slow object store must neither
/// block writes nor exhaust memory.
const MAX_BYTES: u64 = 128 << 20;

/// Buffers the events of one open key space between flushes, and keeps the manifest that the last flush has written.
/// Uses a few hundred bytes while it has neither.
pub struct BackupBacklog {
    is_backed_up: fn(&str) -> bool,
    state: Mutex<BacklogState>,
    pub(crate) key_cache: KeyCache,
}

#[derive(Default)]
struct BacklogState {
    changes: ChangeSet,
    bytes: u64,
    /// Revision and digest of the backup after the last flush.
    flushed: Option<(Revision, u64)>,
    manifest: Option<WrittenObject>,
    rewound_from: Option<Revision>,
}

/// The input of one flush.
pub(crate) struct FlushInput {
    pub(crate) changes: ChangeSet,
    /// The state at `changes.through`.
    pub(crate) entries: ExportedEntries,
    pub(crate) flushed: Option<(Revision, u64)>,
    pub(crate) rewound_from: Option<Revision>,
}

impl BackupBacklog {
    /// Creates an empty backlog for the collections that `is_backed_up` accepts. Changes to other collections
    /// do not require a flush.
    pub fn new(is_backed_up: fn(&str) -> bool) -> BackupBacklog {
        BackupBacklog { is_backed_up, state: Mutex::default(), key_cache: KeyCache::default() }
    }

    /// Collects the new events of `space`. Returns the number of bytes that wait for a flush, or `None` if
    /// the backup is known to be up to date.
    pub fn collect(&self, space: &KeySpace) -> Option<u64> {
        let mut state = self.state.lock();
        if space.revision() != state.changes.through {
            let new_changes = match space.changes(state.changes.through, self.is_backed_up) {
                Some(new_changes) => new_changes,
                // On a new leader, the history may be compressed. Leave decompression to a flush, and report
                // the maximum size so that the caller flushes immediately.
                None if state.flushed.is_none() => return Some(MAX_BYTES),
                // The latest writes were compressed immediately because their timestamps were far in the
                // past.
                None => space.export(state.changes.through, self.is_backed_up).0,
            };
            state.extend(new_changes);
        }
        if state.bytes > MAX_BYTES {
            let through = state.changes.through;
            state.drop_through(through);
        }
        let is_contiguous = state.flushed.is_some_and(|(revision, _)| revision == state.changes.after);
        (!is_contiguous || !state.changes.events.is_empty()).then_some(state.bytes)
    }

    /// Drops all buffered events. Called when this replica stops writing backups or the object store is
    /// unavailable. The next flush uses the events that are in the rings at that time.
    pub fn release(&self) {
        *self.state.lock() = BacklogState::default();
    }

    /// Makes the next flush read the manifest and the key again, and frees their memory. Without this, a flush notices
    /// a change of the manifest, but not one of the key.
    pub fn forget_manifest(&self) {
        self.state.lock().manifest = None;
    }

    /// Returns the revision that the backup had after the last flush.
    pub fn flushed_revision(&self) -> Option<Revision> {
        self.state.lock().flushed.map(|(revision, _)| revision)
    }

    /// Confirms that the Raft group has lost data, so that the backup continues from the current state. Call
    /// it after [`crate::BackupError::Ahead`] if, after a linearizable read, the key space is still behind
    /// `revision`, and after [`crate::BackupError::Diverged`]. The backup then has some revisions twice.
    pub fn confirm_rewind(&self, revision: Revision) {
        self.state.lock().rewound_from = Some(revision);
    }

    pub(crate) fn capture(&self, space: &KeySpace) -> FlushInput {
        let mut state = self.state.lock();
        let (new_changes, entries) = space.export(state.changes.through, self.is_backed_up);
        state.extend(new_changes);
        let rewound_from = state.rewound_from.take();
        FlushInput { changes: state.changes.clone(), entries, flushed: state.flushed, rewound_from }
    }

    /// Returns the manifest of the last flush, if there are new events. Otherwise the next flush might commit nothing,
    /// and so would not notice that the manifest has changed.
    pub(crate) fn take_manifest(&self) -> Option<WrittenObject> {
        let mut state = self.state.lock();
        state.manifest.take().filter(|_| !state.changes.events.is_empty())
    }

    pub(crate) fn mark_flushed(&self, revision: Revision, digest: u64, manifest: Option<WrittenObject>) {
        let mut state = self.state.lock();
        state.flushed = Some((revision, digest));
        state.manifest = manifest;
        state.drop_through(revision);
    }
}

impl BacklogState {
    fn extend(&mut self, new_changes: ChangeSet) {
        if new_changes.after != self.changes.through {
            self.drop_through(new_changes.after);
        }
        self.bytes += new_changes.events.iter().map(|event| event_bytes(event)).sum::<u64>();
        self.changes.events.extend(new_changes.events);
        self.changes.through = new_changes.through;
    }

    fn drop_through(&mut self, revision: Revision) {
        let changes = &mut self.changes;
        changes.events.retain(|event| event.revision > revision);
        changes.events.shrink_to_fit();
        changes.after = changes.after.max(revision);
        changes.through = changes.through.max(revision);
        self.bytes = changes.events.iter().map(|event| event_bytes(event)).sum();
    }
}

fn event_bytes(event: &StoreEvent) -> u64 {
    event.entry.cost()
}
