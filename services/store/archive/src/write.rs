//! Appending to an archive, and letting go of what has expired.
//!
//! Every flush begins by reading the manifest and ends by replacing it, so a new leader, a restart and an
//! ordinary round take the same road. Objects count from that moment; a crash before it leaves only garbage.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use base_ids::TenantId;
use store_mvcc::{Entry, Event, Revision, Space};

use crate::backlog::Captured;
use crate::manifest::{Generation, Manifest};
use crate::seal::{KEY, Sealed};
use crate::{Archive, ArchiveError, Backlog, Moment, record};

/// Bytes of records in one object, about: it is sealed and opened in one piece.
const OBJECT_BYTES: usize = 4 << 20;
/// Bytes of records that stay in the manifest, and are written again with every flush.
const TAIL_BYTES: usize = 32 << 10;
/// A snapshot is due after this much log, or twice as much as the last one was long. That bounds what a read
/// replays, and keeps the cost of snapshots in proportion to what is written.
const LOG_BYTES: u64 = 32 << 20;
/// And this often per retention period while there are changes, since history expires by whole generations.
const GENERATIONS_PER_RETENTION: i64 = 7;

impl Archive {
    /// Brings the archive up to what `space` has applied; durable when it returns. Any replica may call it.
    ///
    /// # Errors
    /// The archive then holds what it held before, or all of it.
    pub fn flush(
        &self,
        tenant: TenantId,
        backlog: &Backlog,
        space: &Space,
        now_ms: i64,
    ) -> Result<Revision, ArchiveError> {
        let (sealed, before) = self.open_or_create(tenant, &backlog.key)?;
        let captured = backlog.capture(space);
        let mut flush = Flush { sealed, manifest: before.clone(), written: Vec::new(), now_ms };
        if let Err(error) = flush.write(&captured, self.retention.age_ms / GENERATIONS_PER_RETENTION) {
            // Or every retry would take more of a store that is nearly full. `prune` finds what stays.
            let _ = flush.written.iter().try_for_each(|name| flush.sealed.delete(name));
            return Err(error);
        }
        if flush.manifest != before {
            flush.sealed.commit(&flush.manifest)?;
        }
        backlog.flushed(captured.changes.through, flush.manifest.digest);
        if flush.manifest.expired(self.retention, now_ms) > 0 {
            self.prune(tenant, now_ms)?;
        }
        Ok(captured.changes.through)
    }

    /// Deletes generations that have expired, and those that a crash left unfinished. A flush does so by
    /// itself; this is for tenants that write nothing.
    pub fn prune(&self, tenant: TenantId, now_ms: i64) -> Result<(), ArchiveError> {
        let Some((mut sealed, mut manifest)) = self.open(tenant)? else { return Ok(()) };
        let expired = manifest.expired(self.retention, now_ms);
        manifest.generations.drain(..expired);
        let kept: HashSet<u64> = manifest.generations.iter().map(|one| one.id).collect();
        let mut garbage = sealed.list()?;
        garbage.retain(|name| Generation::owner(name).is_some_and(|id| !kept.contains(&id)));
        if expired == 0 && garbage.is_empty() {
            return Ok(());
        }
        // Even if it says the same: whoever is still writing one of these generations can no longer commit it.
        sealed.commit(&manifest)?;
        garbage.iter().try_for_each(|name| sealed.delete(name))
    }

    /// Destroys the tenant's archive key, and then all that it sealed. Succeeds when there is nothing.
    pub fn destroy(&self, tenant: TenantId) -> Result<(), ArchiveError> {
        self.objects.destroy(tenant, KEY).map_err(ArchiveError::of_store)
    }
}

/// The next manifest, and the objects written for it.
struct Flush<'a> {
    sealed: Sealed<'a>,
    manifest: Manifest,
    written: Vec<String>,
    now_ms: i64,
}

impl Flush<'_> {
    fn write(&mut self, captured: &Captured, generation_ms: i64) -> Result<(), ArchiveError> {
        let changes = &captured.changes;
        let mut generation = match self.manifest.generations.pop() {
            None => self.snapshot(captured, captured.earliest(self.now_ms))?,
            Some(newest) => match self.restart(captured, newest.last)? {
                None => newest,
                Some(first) => {
                    let at_ms = first.at_ms.max(newest.last.at_ms);
                    self.close(newest)?;
                    self.snapshot(captured, Moment { at_ms, ..first })?
                }
            },
        };
        for event in captured.after(generation.last.revision) {
            self.append(&mut generation, event)?;
        }
        generation.last.revision = changes.through;
        if self.manifest.needs_snapshot
            || generation.log_bytes > LOG_BYTES.max(2 * generation.snapshot_bytes)
            || generation.last.at_ms - generation.first.at_ms > generation_ms
        {
            let last = generation.last;
            self.close(generation)?;
            generation = Generation { continues: true, ..self.snapshot(captured, last)? };
        }
        self.spill(&mut generation, TAIL_BYTES)?;
        self.manifest.generations.push(generation);
        Ok(())
    }

    /// Where to begin anew if the log that ends at `last` cannot be continued.
    fn restart(&self, captured: &Captured, last: Moment) -> Result<Option<Moment>, ArchiveError> {
        let changes = &captured.changes;
        if last.revision < changes.after {
            return Ok(Some(captured.earliest(self.now_ms)));
        }
        if last.revision > changes.through && captured.rewound_from != Some(last.revision) {
            return Err(ArchiveError::Ahead(last.revision));
        }
        let same_history = captured.flushed == Some((last.revision, self.manifest.digest))
            || last.revision <= changes.through
                && record::digest(captured.entries_at(last.revision)) == self.manifest.digest;
        // From now and no earlier, so that what the group has lost stays within reach by its time.
        Ok((!same_history).then_some(Moment { revision: changes.through, at_ms: self.now_ms }))
    }

    /// Begins a generation with the state at `first`.
    fn snapshot(&mut self, captured: &Captured, first: Moment) -> Result<Generation, ArchiveError> {
        let mut generation = Generation { id: random_id(), first, last: first, ..Generation::default() };
        let entries = captured.entries_at(first.revision);
        let mut part = Vec::new();
        for (count, entry) in (1..).zip(&entries) {
            part.extend(record::encode(
                Moment { revision: entry.modified, at_ms: 0 },
                &entry.key,
                Some(entry),
            ));
            if part.len() >= OBJECT_BYTES || count == entries.len() {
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

    fn append(&mut self, generation: &mut Generation, event: &Event) -> Result<(), ArchiveError> {
        // Times are the proposers', whose clocks differ; a point in time has to be a prefix of the log.
        let at_ms = event.at_ms.min(self.now_ms.saturating_add(CLOCK_SLACK_MS)).max(generation.last.at_ms);
        generation.last = Moment { revision: event.revision, at_ms };
        let record = record::encode(generation.last, &event.entry.key, record::sides(event).1);
        generation.log_bytes += record.len() as u64;
        self.manifest.tail.extend(record);
        self.manifest.digest = self.manifest.digest.wrapping_add(record::digest_change(event));
        self.spill(generation, OBJECT_BYTES)
    }

    fn close(&mut self, mut generation: Generation) -> Result<(), ArchiveError> {
        self.spill(&mut generation, 0)?;
        self.manifest.generations.push(generation);
        Ok(())
    }

    /// Makes a segment of the tail if that is longer than `most_bytes`.
    fn spill(&mut self, generation: &mut Generation, most_bytes: usize) -> Result<(), ArchiveError> {
        if self.manifest.tail.len() > most_bytes {
            let (id, records) = (random_id(), std::mem::take(&mut self.manifest.tail));
            self.put(generation.segment_name(id, generation.segment), &records)?;
            generation.segment = id;
        }
        Ok(())
    }

    fn put(&mut self, name: String, records: &[u8]) -> Result<(), ArchiveError> {
        self.sealed.put(&name, records)?;
        self.written.push(name);
        Ok(())
    }
}

/// How far after the start of a flush an event's time is believed: it may have been written while the flush
/// read the manifest. One clock that is a year ahead must not date all later events.
const CLOCK_SLACK_MS: i64 = 1000;

impl Captured {
    fn after(&self, revision: Revision) -> &[Arc<Event>] {
        let events = &self.changes.events;
        &events[events.partition_point(|event| event.revision <= revision)..]
    }

    /// The oldest state that can be rebuilt and has a time: the one after the first command that there are events
    /// of. For a new tenant that is its bootstrap, half of which nobody should restore.
    fn earliest(&self, now_ms: i64) -> Moment {
        let mut commands = self.changes.events.chunk_by(|a, b| a.at_ms == b.at_ms);
        match commands.next().and_then(<[_]>::last) {
            Some(event) => Moment { revision: event.revision, at_ms: event.at_ms.min(now_ms) },
            None => Moment { revision: self.changes.through, at_ms: now_ms },
        }
    }

    /// The state at `revision`, by undoing the events since.
    fn entries_at(&self, revision: Revision) -> Vec<&Arc<Entry>> {
        let mut replaced = BTreeMap::new();
        for event in self.after(revision) {
            replaced.entry(&event.entry.key).or_insert(record::sides(event).0);
        }
        let current = self.snapshots.iter().flat_map(|snapshot| snapshot.entries.values());
        current.filter(|entry| entry.modified <= revision).chain(replaced.into_values().flatten()).collect()
    }
}

/// Never 0, which stands for none.
fn random_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}
