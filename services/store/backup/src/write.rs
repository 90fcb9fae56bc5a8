//! Appends changes to a backup and deletes expired generations.
//!
//! Every flush continues a manifest and ends by replacing it. New objects take effect only with that commit. A crash
//! before it leaves only unreferenced objects. A regular flush continues the manifest that it has last written. If
//! that is no longer current, the commit fails, and the flush starts over by reading it, as a new leader does.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use base_ids::ClusterId;
use store_mvcc::{KeySpace, Revision, StoreEvent, StoredEntry};

use crate::backlog::FlushInput;
use crate::encryption::{EncryptedStore, KEY_OBJECT};
use crate::manifest::{BackupGeneration, BackupManifest, MAX_CLOCK_SKEW_MS};
use crate::recovery::{MIN_REVISIONS_SKIPPED, is_from_later_recovery};
use crate::{BackupBacklog, BackupError, BackupStore, RetentionPolicy, TimedRevision, record};

/// Approximate size of the records in one object. It is limited because an object is encrypted and decrypted
/// in one piece.
const TARGET_OBJECT_BYTES: usize = 4 << 20;
/// Maximum size of the records stored in the manifest. Every flush writes them again, but a segment costs a request. It
/// holds a minute of a cluster that changes two small objects a second.
const MAX_TAIL_BYTES: usize = 128 << 10;
/// A new snapshot is due when the log exceeds both this size and twice the size of the last snapshot. That
/// bounds the log that a read replays, and keeps the cost of snapshots proportional to the write volume.
const SNAPSHOT_AFTER_LOG_BYTES: u64 = 32 << 20;
/// Number of snapshots per retention period while there are changes. Several are needed because history
/// expires in whole generations.
const GENERATIONS_PER_RETENTION: i64 = 7;
/// A log is also limited to this fraction of the tenant's size limit, so that reaching the limit removes only
/// the oldest part of the history.
const LOGS_PER_SIZE_LIMIT: u64 = 4;

impl BackupStore {
    /// Writes all changes that `space` has applied to the tenant's backup, and returns the revision that the
    /// backup has reached. The data is durable when the call returns. Any replica may call it.
    ///
    /// # Errors
    /// `Conflict` if another replica wrote at the same time, `Ahead` if the backup is newer than `space`,
    /// `Diverged` if it has another history, and errors of the object store or key service. After an error, the
    /// backup contains either none or all of the new changes.
    pub fn flush(
        &self,
        tenant: ClusterId,
        backlog: &BackupBacklog,
        space: &KeySpace,
        now_ms: i64,
    ) -> Result<Revision, BackupError> {
        if let Some(manifest) = backlog.take_manifest() {
            match self.continue_manifest(tenant, self.reopen(tenant, manifest)?, backlog, space, now_ms) {
                Err(BackupError::Conflict) => {}
                outcome => return outcome,
            }
        }
        self.continue_manifest(
            tenant,
            self.open_or_create(tenant, &backlog.key_cache)?,
            backlog,
            space,
            now_ms,
        )
    }

    fn continue_manifest(
        &self,
        tenant: ClusterId,
        (store, original_manifest): (EncryptedStore<'_>, BackupManifest),
        backlog: &BackupBacklog,
        space: &KeySpace,
        now_ms: i64,
    ) -> Result<Revision, BackupError> {
        let input = backlog.capture(space);
        let mut flush = PendingFlush {
            store,
            manifest: original_manifest.clone(),
            written: Vec::new(),
            now_ms,
            is_clock_checked: self.unconfirmed_ms.is_some(),
        };
        if let Err(error) = flush.write(&input, self.retention) {
            // Otherwise every retry would use more of a nearly full store.
            flush.delete_written();
            return Err(error);
        }
        if flush.manifest != original_manifest {
            flush.commit()?;
        }
        backlog.mark_flushed(
            input.changes.through,
            flush.manifest.digest,
            flush.store.into_written_manifest(),
        );
        if self
            .pruning_time(now_ms)
            .is_some_and(|(ms, _)| flush.manifest.expired_count(self.retention, ms) > 0)
        {
            backlog.forget_manifest();
            self.prune(tenant, now_ms)?;
        }
        Ok(input.changes.through)
    }

    /// Checks that `space` continues the history in the tenant's backup, if there is one. It writes nothing.
    ///
    /// # Errors
    /// Fails like [`BackupStore::flush`].
    pub fn check_history(
        &self,
        tenant: ClusterId,
        backlog: &BackupBacklog,
        space: &KeySpace,
    ) -> Result<(), BackupError> {
        let Some((_, manifest)) = self.open(tenant)? else { return Ok(()) };
        let Some(newest) = manifest.generations.last() else { return Ok(()) };
        backlog.capture(space).check_continues(newest.last.revision, manifest.digest)
    }

    /// Deletes expired generations and those that a crash left incomplete. A flush prunes automatically; call
    /// this for tenants that write nothing.
    ///
    /// Returns the time at which the next generation expires, or `None` if none does until the next flush.
    pub fn prune(&self, tenant: ClusterId, now_ms: i64) -> Result<Option<i64>, BackupError> {
        let Some((expiry_ms, permit)) = self.pruning_time(now_ms) else { return Ok(Some(now_ms)) };
        let Some((mut store, mut manifest)) = self.open(tenant)? else { return Ok(None) };
        let expired = manifest.remove_expired(self.retention, expiry_ms, &self.kept_generations, &permit);
        let retained: HashSet<u64> = manifest.generations.iter().map(|generation| generation.id).collect();
        let mut garbage = store.list()?;
        garbage.retain(|name| {
            BackupGeneration::id_from_object_name(name).is_some_and(|id| !retained.contains(&id))
        });
        if expired > 0 || !garbage.is_empty() {
            // Commit even if the manifest is unchanged, so that a concurrent writer of one of these
            // generations can no longer commit it.
            store.commit(&manifest)?;
            garbage.iter().try_for_each(|name| store.delete(name))?;
        }
        Ok(manifest.next_expiry_ms(self.retention))
    }

    /// Destroys the tenant's backup key and then all objects encrypted with it. Succeeds if the tenant has no
    /// backup.
    pub fn destroy(&self, tenant: ClusterId) -> Result<(), BackupError> {
        self.objects.destroy(tenant, KEY_OBJECT).map_err(BackupError::from_object_store)
    }
}

/// A flush in progress: the next manifest and the objects written for it.
struct PendingFlush<'a> {
    store: EncryptedStore<'a>,
    manifest: BackupManifest,
    written: Vec<String>,
    now_ms: i64,
    /// True if `now_ms` is the fleet's time, and not only that of one machine.
    is_clock_checked: bool,
}

impl PendingFlush<'_> {
    fn write(&mut self, input: &FlushInput, retention: RetentionPolicy) -> Result<(), BackupError> {
        let changes = &input.changes;
        let mut generation = match self.manifest.generations.pop() {
            None => self.start_generation(input, input.earliest_restorable(self.now_ms))?,
            Some(newest) => match self.new_generation_start(input, newest.last)? {
                None => newest,
                Some(first) => {
                    let last = newest.last;
                    self.close_generation(newest)?;
                    let first = match input.recovered_start(last.revision, self.now_ms) {
                        Some(start) => self.end_old_group(start),
                        None => TimedRevision { at_ms: first.at_ms.max(last.at_ms), ..first },
                    };
                    self.start_generation(input, first)?
                }
            },
        };

        for event in input.events_after(generation.last.revision) {
            self.append(&mut generation, event)?;
        }
        generation.last.revision = changes.through;

        if self.is_clock_checked && generation.last.at_ms > self.now_ms.saturating_add(MAX_CLOCK_SKEW_MS) {
            generation = self.return_from_future(input, generation)?;
        } else if self.manifest.needs_snapshot
            || generation.log_bytes > max_log_bytes(generation.snapshot_bytes, retention)
            || generation.last.at_ms - generation.first.at_ms > retention.age_ms / GENERATIONS_PER_RETENTION
        {
            generation = self.continue_with_snapshot(input, generation)?;
        }

        self.spill_tail(&mut generation, MAX_TAIL_BYTES)?;
        self.manifest.generations.push(generation);
        Ok(())
    }

    fn commit(&mut self) -> Result<(), BackupError> {
        let outcome = self.store.commit(&self.manifest);
        // Objects in an emptied store would make the next backup look damaged. In all other cases they stay, because a
        // commit that seems to have failed may have taken effect.
        if matches!(outcome, Err(BackupError::Conflict))
            && !self.written.is_empty()
            && self.store.has_lost_manifest()
        {
            self.delete_written();
        }
        outcome
    }

    /// Deletes the new objects. `prune` removes any that remain.
    fn delete_written(&self) {
        let _ = self.written.iter().try_for_each(|name| self.store.delete(name));
    }

    /// Returns the start of a new generation if the log that ends at `last` cannot be continued.
    fn new_generation_start(
        &self,
        input: &FlushInput,
        last: TimedRevision,
    ) -> Result<Option<TimedRevision>, BackupError> {
        let changes = &input.changes;
        if last.revision < changes.after {
            return Ok(Some(input.earliest_restorable(self.now_ms)));
        }
        // A group that a recovery has replaced can still have a quorum, so its confirmation does not count.
        let may_rewind = input.rewound_from == Some(last.revision)
            && !is_from_later_recovery(last.revision, changes.through);
        match input.check_continues(last.revision, self.manifest.digest) {
            Ok(()) => Ok(None),
            // Start at the current time, so that the history that the group lost can still be restored by its
            // timestamps.
            Err(_) if may_rewind => Ok(Some(TimedRevision { revision: changes.through, at_ms: self.now_ms })),
            Err(conflict) => Err(conflict),
        }
    }

    /// Ends the times of all generations at `start`, the first state of a recovered group, and returns the start of
    /// that group's generation. The old group's later writes can then be restored only by their revisions.
    fn end_old_group(&mut self, start: TimedRevision) -> TimedRevision {
        let generations = &mut self.manifest.generations;
        // A clock that is far behind must not hide the generations before the survivor's last revision. This is an
        // upper bound of that revision, because a recovery may skip more.
        let survivor = Revision(start.revision.0.saturating_sub(MIN_REVISIONS_SKIPPED));
        let shared = generations.iter().rfind(|generation| generation.first.revision <= survivor);
        let at_ms = shared.map_or(start.at_ms, |generation| start.at_ms.max(generation.first.at_ms));
        for generation in generations {
            generation.last.at_ms = generation.last.at_ms.min(at_ms).max(generation.first.at_ms);
        }
        TimedRevision { at_ms, ..start }
    }

    /// Closes `generation`, which a wrong clock has dated into the future, and starts the next one at the present.
    /// Otherwise no later change could be found by its time until that future has come.
    fn return_from_future(
        &mut self,
        input: &FlushInput,
        generation: BackupGeneration,
    ) -> Result<BackupGeneration, BackupError> {
        let present = TimedRevision { at_ms: self.now_ms, ..generation.last };
        self.close_generation(generation)?;
        for older in &mut self.manifest.generations {
            older.first.at_ms = older.first.at_ms.min(present.at_ms);
        }
        self.start_generation(input, present)
    }

    /// Closes `generation`, and starts the next one at its end, without a gap.
    fn continue_with_snapshot(
        &mut self,
        input: &FlushInput,
        generation: BackupGeneration,
    ) -> Result<BackupGeneration, BackupError> {
        let last = generation.last;
        self.close_generation(generation)?;
        Ok(BackupGeneration { continues_previous: true, ..self.start_generation(input, last)? })
    }

    /// Starts a generation with a snapshot of the state at `first`.
    fn start_generation(
        &mut self,
        input: &FlushInput,
        first: TimedRevision,
    ) -> Result<BackupGeneration, BackupError> {
        let mut generation =
            BackupGeneration { id: random_id(), first, last: first, ..BackupGeneration::default() };
        let entries = input.entries_at(first.revision);
        let mut part = Vec::new();
        for (count, entry) in (1..).zip(&entries) {
            part.extend(record::encode(
                TimedRevision { revision: entry.modified, at_ms: 0 },
                &entry.key,
                Some(entry),
            ));
            if part.len() >= TARGET_OBJECT_BYTES || count == entries.len() {
                self.put(generation.part_name(generation.snapshot_parts), &part)?;
                generation.snapshot_parts += 1;
                generation.snapshot_bytes += part.len() as u64;
                part.clear();
            }
        }
        self.manifest.digest = record::digest(entries);
        self.manifest.needs_snapshot = false;
        Ok(generation)
    }

    fn append(&mut self, generation: &mut BackupGeneration, event: &StoreEvent) -> Result<(), BackupError> {
        // Timestamps come from the proposers, whose clocks differ. Make them monotonic, because a point in
        // time must select a prefix of the log.
        let own_ms = event.at_ms.min(self.now_ms.saturating_add(CLOCK_SLACK_MS));
        let at_ms = own_ms.max(generation.last.at_ms);
        generation.last = TimedRevision { revision: event.revision, at_ms };

        // A time that is far out of order is kept, because it tells readers that a clock was wrong. The store's own
        // commands have no time.
        let is_out_of_order = own_ms > 0 && own_ms < at_ms.saturating_sub(MAX_CLOCK_SKEW_MS);
        let position =
            TimedRevision { at_ms: if is_out_of_order { own_ms } else { at_ms }, ..generation.last };
        let record = record::encode(position, &event.entry.key, record::before_and_after(event).1);
        generation.log_bytes += record.len() as u64;
        self.manifest.tail.extend(record);
        self.manifest.digest = self.manifest.digest.wrapping_add(record::digest_change(event));
        self.spill_tail(generation, TARGET_OBJECT_BYTES)
    }

    fn close_generation(&mut self, mut generation: BackupGeneration) -> Result<(), BackupError> {
        self.spill_tail(&mut generation, 0)?;
        self.manifest.generations.push(generation);
        Ok(())
    }

    /// Moves the manifest's tail into a new segment if it is longer than `max_bytes`.
    fn spill_tail(&mut self, generation: &mut BackupGeneration, max_bytes: usize) -> Result<(), BackupError> {
        if self.manifest.tail.len() > max_bytes {
            let id = random_id();
            let records = std::mem::take(&mut self.manifest.tail);
            self.put(generation.segment_name(id, generation.last_segment), &records)?;
            generation.last_segment = id;
        }
        Ok(())
    }

    fn put(&mut self, name: String, records: &[u8]) -> Result<(), BackupError> {
        self.store.put(&name, records)?;
        self.written.push(name);
        Ok(())
    }
}

/// Maximum time by which an event may be later than the start of a flush. The event may have been written
/// while the flush read the manifest. The limit keeps one clock that is a year ahead from affecting the
/// timestamps of all later events.
const CLOCK_SLACK_MS: i64 = 1000;

impl FlushInput {
    /// Checks that this history includes the state with `digest` at `revision`, as far as its events reach back.
    fn check_continues(&self, revision: Revision, digest: u64) -> Result<(), BackupError> {
        if revision > self.changes.through {
            return Err(BackupError::Ahead(revision));
        }
        let is_continued = revision < self.changes.after
            || self.flushed == Some((revision, digest))
            || record::digest(self.entries_at(revision)) == digest;
        if is_continued { Ok(()) } else { Err(BackupError::Diverged(revision)) }
    }

    fn events_after(&self, revision: Revision) -> &[Arc<StoreEvent>] {
        let events = &self.changes.events;
        &events[events.partition_point(|event| event.revision <= revision)..]
    }

    /// Returns the oldest state that can be rebuilt and has a timestamp: the state after the first command
    /// for which there are events. For a new tenant that command is the bootstrap, which must not be restored
    /// partially.
    fn earliest_restorable(&self, now_ms: i64) -> TimedRevision {
        let mut commands = self.changes.events.chunk_by(|a, b| a.at_ms == b.at_ms);
        match commands.next().and_then(<[_]>::last) {
            Some(event) => TimedRevision { revision: event.revision, at_ms: event.at_ms.min(now_ms) },
            None => TimedRevision { revision: self.changes.through, at_ms: now_ms },
        }
    }

    /// Returns the state just before the first write of a group that was recovered after the revision `backed_up`.
    /// Returns `None` if there was no recovery or no write, or if the first events have left the buffers.
    fn recovered_start(&self, backed_up: Revision, now_ms: i64) -> Option<TimedRevision> {
        let revision = self.changes.after;
        let at_ms = self.changes.events.first()?.at_ms.min(now_ms).saturating_sub(1);
        let is_start = is_from_later_recovery(revision, backed_up)
            && self.entries_at(revision).iter().all(|entry| is_from_later_recovery(revision, entry.modified));
        is_start.then_some(TimedRevision { revision, at_ms })
    }

    /// Returns the state at `revision`, computed by undoing all later events.
    fn entries_at(&self, revision: Revision) -> Vec<&Arc<StoredEntry>> {
        let mut replaced = BTreeMap::new();
        for event in self.events_after(revision) {
            replaced.entry(&event.entry.key).or_insert(record::before_and_after(event).0);
        }
        let unchanged = self.entries.iter().filter(|entry| entry.modified <= revision);
        unchanged.chain(replaced.into_values().flatten()).collect()
    }
}

/// Returns the size of a log after which a new snapshot is due. It is never less than half of the snapshot,
/// so that a tenant whose state exceeds the size limit does not write all of it in every flush.
fn max_log_bytes(snapshot_bytes: u64, retention: RetentionPolicy) -> u64 {
    let unlimited = SNAPSHOT_AFTER_LOG_BYTES.max(2 * snapshot_bytes);
    unlimited.min(retention.bytes / LOGS_PER_SIZE_LIMIT).max(snapshot_bytes / 2)
}

/// Returns a random ID. It is never 0, which means "none".
fn random_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}
