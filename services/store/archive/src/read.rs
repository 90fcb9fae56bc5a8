//! Rebuilding a past state. Everything that goes into it is authenticated before any of it is handed out.

use std::collections::HashMap;
use std::ops::ControlFlow;

use base_ids::TenantId;
use store_mvcc::{Entries, Entry, Key, Reader, Revision};

use crate::manifest::{Generation, Manifest};
use crate::record::{self, Record};
use crate::seal::Sealed;
use crate::{Archive, ArchiveError, Moment, Point, Window};

/// The archived collections of a key space as they were.
#[derive(Debug)]
pub struct Past {
    /// With `at.revision`, its [`Point::Exact`].
    pub generation: u64,
    /// The time is that of the last change in it.
    pub at: Moment,
    pub entries: Entries,
}

impl Archive {
    /// What can be read, oldest first; more than one window where history is missing in between.
    pub fn windows(&self, tenant: TenantId) -> Result<Vec<Window>, ArchiveError> {
        Ok(self.open(tenant)?.map(|(_, manifest)| manifest.windows()).unwrap_or_default())
    }

    /// The state at `point`. A time after the last archived change gives the latest state.
    pub fn read(&self, tenant: TenantId, point: Point) -> Result<Past, ArchiveError> {
        let unknown = |held| ArchiveError::UnknownPoint { asked: point, held };
        let (mut sealed, manifest) = self.open(tenant)?.ok_or_else(|| unknown(Vec::new()))?;
        let generation = manifest.locate(point).ok_or_else(|| unknown(manifest.windows()))?;
        let (revision, until_ms) = match point {
            Point::Latest => (generation.last.revision, i64::MAX),
            Point::Revision(revision) | Point::Exact { revision, .. } => (revision, i64::MAX),
            Point::Time(at_ms) => (generation.last.revision, at_ms),
        };
        let at = Moment { revision, at_ms: generation.first.at_ms };
        let mut past = Past { generation: generation.id, at, entries: Entries::new() };
        let replayed = replay(&sealed, &manifest, generation, |Record { at, key, entry }| {
            if at.revision > revision || at.at_ms > until_ms {
                past.at.revision = revision.min(before(at.revision));
                return ControlFlow::Break(());
            }
            past.at.at_ms = past.at.at_ms.max(at.at_ms);
            match entry {
                Some(entry) => past.entries.insert(key, entry),
                None => past.entries.remove(&key),
            };
            ControlFlow::Continue(())
        });
        if matches!(replayed, Err(ArchiveError::Damaged { .. } | ArchiveError::Format { .. }))
            && manifest.generations.last() == Some(generation)
        {
            // Nothing appended to it could be read. If this is not written, the next reader tries.
            let _ = sealed.commit(&Manifest { needs_snapshot: true, ..manifest });
        }
        replayed.map(|()| past)
    }

    /// The last state in which `key` had an entry that `counts`; `None` if the archive has no such state.
    pub fn last_with(
        &self,
        tenant: TenantId,
        key: &Key,
        counts: impl Fn(&Entry) -> bool,
    ) -> Result<Option<Point>, ArchiveError> {
        let Some((sealed, manifest)) = self.open(tenant)? else { return Ok(None) };
        for generation in manifest.generations.iter().rev() {
            let mut last = None;
            replay(&sealed, &manifest, generation, |record| {
                if record.key == *key {
                    last = match record.entry {
                        Some(entry) if counts(&entry) => Some(generation.last.revision),
                        _ => last.map(|last| before(record.at.revision).min(last)),
                    };
                }
                ControlFlow::Continue(())
            })?;
            if let Some(revision) = last {
                return Ok(Some(Point::Exact { generation: generation.id, revision }));
            }
        }
        Ok(None)
    }
}

/// Gives `take` the records of the snapshot and then those of the log, until it has had enough.
fn replay(
    sealed: &Sealed<'_>,
    manifest: &Manifest,
    generation: &Generation,
    mut take: impl FnMut(Record) -> ControlFlow<()>,
) -> Result<(), ArchiveError> {
    let parts = (0..generation.snapshot_parts).map(|number| generation.part_name(number));
    let objects = parts.chain(segments(sealed, generation)?).map(|name| (sealed.get(&name), name));
    let is_newest = manifest.generations.last() == Some(generation);
    let tail = is_newest.then(|| (Ok(manifest.tail.clone()), "manifest".to_owned()));
    for (records, name) in objects.chain(tail) {
        let records = records?;
        let mut from = Reader::new(&records);
        while from.left() > 0 {
            let record =
                record::decode(&mut from).map_err(|_| ArchiveError::damaged(&name, "cannot be decoded"))?;
            if take(record).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The names of a generation's segments, oldest first. Those that were never committed are not on the chain.
fn segments(sealed: &Sealed<'_>, generation: &Generation) -> Result<Vec<String>, ArchiveError> {
    let listed = sealed.list()?;
    let mut links: HashMap<&str, &str> = listed.iter().filter_map(|name| name.rsplit_once('.')).collect();
    let mut names = Vec::new();
    let mut id = generation.segment;
    while id != 0 {
        let prefix = generation.segment_prefix(id);
        let previous = links.remove(prefix.as_str()).and_then(|text| u64::from_str_radix(text, 16).ok());
        let previous = previous.ok_or_else(|| ArchiveError::damaged(&prefix, "is missing"))?;
        names.push(generation.segment_name(id, previous));
        id = previous;
    }
    names.reverse();
    Ok(names)
}

fn before(revision: Revision) -> Revision {
    Revision(revision.0.saturating_sub(1))
}
