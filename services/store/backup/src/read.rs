//! Rebuilds a past state from a backup. All input is authenticated before any of it is returned.

use std::collections::HashMap;
use std::ops::ControlFlow;

use base_ids::ClusterId;
use store_mvcc::{EntryMap, Revision, StoreKey, StoredEntry, WireReader};

use crate::encryption::EncryptedStore;
use crate::manifest::{BackupGeneration, BackupManifest, MAX_CLOCK_SKEW_MS};
use crate::record::{self, BackupRecord};
use crate::{BackupError, BackupStore, RestorePoint, RestoreWindow, TimedRevision};

/// The backed-up collections of a key space at a restore point.
#[derive(Debug)]
pub struct RestoredState {
    /// Together with `at.revision`, identifies this state as a [`RestorePoint::Exact`].
    pub generation: u64,
    /// The revision of the state, and the time of the last change in it.
    pub at: TimedRevision,
    /// The time of the next change, if the generation has one.
    pub replaced_at_ms: Option<i64>,
    pub entries: EntryMap,
}

/// A view of a tenant's backup at one time, for reading its changes in order.
pub struct BackupLog<'a> {
    store: EncryptedStore<'a>,
    manifest: BackupManifest,
}

impl BackupLog<'_> {
    /// Returns the ID and the range of each generation, oldest first.
    pub fn generations(&self) -> Vec<(u64, RestoreWindow)> {
        let describe = |generation: &BackupGeneration| {
            (generation.id, RestoreWindow { first: generation.first, last: generation.last })
        };
        self.manifest.generations.iter().map(describe).collect()
    }

    /// Calls `visit` with each entry of a generation's snapshot, and then with each change, where `None` is a
    /// deletion. Only changes have a time, and a revision after the generation's first one. An unknown generation has
    /// no records. Changes that an old group made after a recovered group's first write are left out.
    ///
    /// # Errors
    /// `Damaged`, `Format` or `Unreachable` if an object cannot be read.
    pub fn replay(
        &self,
        generation: u64,
        mut visit: impl FnMut(TimedRevision, StoreKey, Option<&StoredEntry>),
    ) -> Result<(), BackupError> {
        let found = self.manifest.generations.iter().find(|candidate| candidate.id == generation);
        let Some(generation) = found else { return Ok(()) };
        replay(&self.store, &self.manifest, generation, |record| {
            if record.at.at_ms > generation.last.at_ms {
                return ControlFlow::Break(());
            }
            visit(record.at, record.key, record.entry.as_deref());
            ControlFlow::Continue(())
        })
    }
}

impl BackupStore {
    /// Opens a tenant's log of changes. Returns `None` if the tenant has no backup.
    ///
    /// # Errors
    /// Fails if the manifest, its key or the object store is unavailable.
    pub fn log(&self, tenant: ClusterId) -> Result<Option<BackupLog<'_>>, BackupError> {
        Ok(self.open(tenant)?.map(|(store, manifest)| BackupLog { store, manifest }))
    }

    /// Returns the restorable ranges of history, oldest first. There is more than one window if the history
    /// has gaps.
    pub fn windows(&self, tenant: ClusterId) -> Result<Vec<RestoreWindow>, BackupError> {
        Ok(self.open(tenant)?.map(|(_, manifest)| manifest.windows()).unwrap_or_default())
    }

    /// Returns the size of a tenant's backup and audit log before compression, as the retention policy counts it.
    ///
    /// # Errors
    /// Fails if the manifest, its key or the object store is unavailable.
    pub fn size_bytes(&self, tenant: ClusterId) -> Result<u64, BackupError> {
        let Some((store, manifest)) = self.open(tenant)? else { return Ok(0) };
        let generations = manifest.generations.iter();
        let bytes: u64 = generations.map(|generation| generation.snapshot_bytes + generation.log_bytes).sum();
        Ok(bytes + crate::audit::size_bytes(&store)?)
    }

    /// Rebuilds the state at `point` from a snapshot and the log after it. A time after the last backed-up
    /// change returns the latest state.
    ///
    /// # Errors
    /// `UnknownPoint` if no window contains `point`; `Damaged` or `Format` if a required object is
    /// unreadable; `UnknownKey`, `KeyService` or `Unreachable` if the key or the object store is unavailable.
    pub fn read(&self, tenant: ClusterId, point: RestorePoint) -> Result<RestoredState, BackupError> {
        let unknown_point_error = |windows| BackupError::UnknownPoint { requested: point, held: windows };
        let (mut store, manifest) = self.open(tenant)?.ok_or_else(|| unknown_point_error(Vec::new()))?;
        let generation = manifest.locate(point).ok_or_else(|| unknown_point_error(manifest.windows()))?;

        let (revision, until_ms) = match point {
            RestorePoint::Latest => (generation.last.revision, i64::MAX),
            RestorePoint::Revision(revision) | RestorePoint::Exact { revision, .. } => (revision, i64::MAX),
            RestorePoint::Time(at_ms) => (generation.last.revision, at_ms),
        };

        let position = TimedRevision { revision, at_ms: generation.first.at_ms };
        let mut restored = RestoredState {
            generation: generation.id,
            at: position,
            replaced_at_ms: None,
            entries: EntryMap::new(),
        };
        // Set if the change just before or just after the requested time has a wrong time.
        let mut is_time_uncertain = false;
        let replayed = replay(&store, &manifest, generation, |BackupRecord { at: position, key, entry }| {
            if position.revision > revision || position.at_ms > until_ms {
                is_time_uncertain |= manifest.is_from_future(generation, position.at_ms);
                restored.at.revision = revision.min(previous_revision(position.revision));
                restored.replaced_at_ms = Some(position.at_ms);
                return ControlFlow::Break(());
            }
            is_time_uncertain = position.revision > generation.first.revision
                && position.at_ms < restored.at.at_ms.saturating_sub(MAX_CLOCK_SKEW_MS);
            restored.at.at_ms = restored.at.at_ms.max(position.at_ms);
            match entry {
                Some(entry) => restored.entries.insert(key, entry),
                None => restored.entries.remove(&key),
            };
            ControlFlow::Continue(())
        });

        if matches!(replayed, Err(BackupError::Damaged { .. } | BackupError::Format { .. }))
            && manifest.generations.last() == Some(generation)
        {
            // Records appended to this generation would be unreadable too, so request a new snapshot. If this
            // commit fails, the next reader tries again.
            let _ = store.commit(&BackupManifest { needs_snapshot: true, ..manifest });
        }
        replayed?;

        if is_time_uncertain && matches!(point, RestorePoint::Time(_)) {
            return Err(BackupError::UncertainTime { requested: point, near: restored.at.revision });
        }
        Ok(restored)
    }

    /// Returns the last state in which `key` had an entry that satisfies `predicate`, or `None` if the backup
    /// has no such state.
    pub fn last_point_with_entry(
        &self,
        tenant: ClusterId,
        key: &StoreKey,
        predicate: impl Fn(&StoredEntry) -> bool,
    ) -> Result<Option<RestorePoint>, BackupError> {
        let Some((store, manifest)) = self.open(tenant)? else { return Ok(None) };
        for generation in manifest.generations.iter().rev() {
            let mut last_revision = None;
            replay(&store, &manifest, generation, |record| {
                if record.key == *key {
                    last_revision = match record.entry {
                        Some(entry) if predicate(&entry) => Some(generation.last.revision),
                        _ => last_revision
                            .map(|last_revision| previous_revision(record.at.revision).min(last_revision)),
                    };
                }
                ControlFlow::Continue(())
            })?;
            if let Some(revision) = last_revision {
                return Ok(Some(RestorePoint::Exact { generation: generation.id, revision }));
            }
        }
        Ok(None)
    }
}

/// Calls `visit` with the records of the snapshot and then those of the log, until it returns `Break`.
fn replay(
    store: &EncryptedStore<'_>,
    manifest: &BackupManifest,
    generation: &BackupGeneration,
    mut visit: impl FnMut(BackupRecord) -> ControlFlow<()>,
) -> Result<(), BackupError> {
    let parts = (0..generation.snapshot_parts).map(|number| generation.part_name(number));
    let objects = parts.chain(segment_names(store, generation)?).map(|name| (store.get(&name), name));
    let is_newest = manifest.generations.last() == Some(generation);
    let tail = is_newest.then(|| (Ok(manifest.tail.clone()), "manifest".to_owned()));
    for (records, name) in objects.chain(tail) {
        let records = records?;
        let mut reader = WireReader::new(&records);
        while reader.remaining() > 0 {
            base_fair_cpu::pace();
            let record =
                record::decode(&mut reader).map_err(|_| BackupError::damaged(&name, "cannot be decoded"))?;
            if visit(record).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Returns the names of a generation's segments, oldest first. Uncommitted segments are not part of the
/// chain.
fn segment_names(
    store: &EncryptedStore<'_>,
    generation: &BackupGeneration,
) -> Result<Vec<String>, BackupError> {
    let object_names = store.list()?;
    let mut previous_by_prefix: HashMap<&str, &str> =
        object_names.iter().filter_map(|name| name.rsplit_once('.')).collect();
    let mut names = Vec::new();
    let mut id = generation.last_segment;
    while id != 0 {
        let prefix = generation.segment_prefix(id);
        let previous =
            previous_by_prefix.remove(prefix.as_str()).and_then(|text| u64::from_str_radix(text, 16).ok());
        let previous = previous.ok_or_else(|| BackupError::damaged(&prefix, "is missing"))?;
        names.push(generation.segment_name(id, previous));
        id = previous;
    }
    names.reverse();
    Ok(names)
}

fn previous_revision(revision: Revision) -> Revision {
    Revision(revision.0.saturating_sub(1))
}
