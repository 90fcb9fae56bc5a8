//! The manifest, which describes a tenant's backup, and the decisions that depend only on it: locating a
//! restore point and finding expired generations.

use std::fmt;

use base_brake::DeletionPermit;
use store_mvcc::{DecodeError, Revision, WireReader, WireWriter};

/// A revision and the time at which it was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimedRevision {
    pub revision: Revision,
    /// Milliseconds since the Unix epoch. Never decreases within a generation.
    pub at_ms: i64,
}

/// Selects a past state of a key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    Latest,
    /// The state at a revision. If the revision was used twice because the Raft group lost data, selects the
    /// later use.
    Revision(Revision),
    /// The state with all writes up to this time, in milliseconds since the Unix epoch.
    Time(i64),
    /// A state that was read before (see [`crate::RestoredState`]). It identifies the same state for as long
    /// as that state is retained.
    Exact {
        generation: u64,
        revision: Revision,
    },
}

/// A range of history without gaps, in which every revision and every point in time can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreWindow {
    pub first: TimedRevision,
    pub last: TimedRevision,
}

/// Times that are out of order by more than this show a wrong clock. It allows for two cells that differ from the
/// fleet's time by 30 seconds each, and for a request that takes a minute.
pub(crate) const MAX_CLOCK_SKEW_MS: i64 = 120_000;

/// Limits on the history retained for each tenant. The newest generation is always retained.
#[derive(Clone, Copy, Debug)]
pub struct RetentionPolicy {
    /// Time for which a generation is retained after a newer one has superseded it.
    pub age_ms: i64,
    /// Maximum size before compression. Takes precedence over the age, so that one tenant cannot fill the
    /// shared bucket. The newest generation exceeds it only if the tenant's state alone nearly does.
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackupManifest {
    /// Oldest first.
    pub(crate) generations: Vec<BackupGeneration>,
    /// Digest of the state at the end of the newest generation.
    pub(crate) digest: u64,
    /// The newest log records of that generation, too few for a segment yet. Storing them here makes the
    /// flush of a quiet tenant a single put.
    pub(crate) tail: Vec<u8>,
    /// Set when a reader found the newest generation damaged. The next flush must then write a new snapshot.
    pub(crate) needs_snapshot: bool,
}

/// A snapshot at `first`, and the log from there to `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackupGeneration {
    /// Random, so that two writers never use the same object name.
    pub(crate) id: u64,
    pub(crate) first: TimedRevision,
    pub(crate) last: TimedRevision,
    /// True if this generation starts with the state in which the previous one ends.
    pub(crate) continues_previous: bool,
    pub(crate) snapshot_parts: u64,
    pub(crate) snapshot_bytes: u64,
    /// ID of the newest segment, or 0 if there is none. A segment's name contains the ID of its predecessor.
    pub(crate) last_segment: u64,
    pub(crate) log_bytes: u64,
}

impl BackupManifest {
    pub(crate) fn windows(&self) -> Vec<RestoreWindow> {
        let mut windows: Vec<RestoreWindow> = Vec::new();
        for generation in &self.generations {
            match windows.last_mut() {
                Some(window) if generation.continues_previous => window.last = generation.last,
                _ => windows.push(RestoreWindow { first: generation.first, last: generation.last }),
            }
        }
        windows
    }

    /// Returns the generation that contains `point`.
    pub(crate) fn locate(&self, point: RestorePoint) -> Option<&BackupGeneration> {
        let newest = self.generations.last()?;
        self.generations.iter().rev().find(|candidate| {
            let contains_revision =
                |revision| (candidate.first.revision..=candidate.last.revision).contains(&revision);
            match point {
                RestorePoint::Latest => true,
                RestorePoint::Revision(revision) => contains_revision(revision),
                RestorePoint::Time(at_ms) => {
                    candidate.first.at_ms <= at_ms
                        && (at_ms <= candidate.last.at_ms || candidate.id == newest.id)
                }
                RestorePoint::Exact { generation, revision } => {
                    candidate.id == generation && contains_revision(revision)
                }
            }
        })
    }

    /// Returns true if a change in `generation` with the time `at_ms` was dated by a clock that was ahead, because the
    /// next generation starts earlier.
    pub(crate) fn is_from_future(&self, generation: &BackupGeneration, at_ms: i64) -> bool {
        let successor = self.generations.iter().skip_while(|other| other.id != generation.id).nth(1);
        at_ms <= generation.last.at_ms
            && successor.is_some_and(|next| at_ms > next.first.at_ms.saturating_add(MAX_CLOCK_SKEW_MS))
    }

    /// Returns the number of oldest generations that `retention` no longer covers.
    pub(crate) fn expired_count(&self, retention: RetentionPolicy, now_ms: i64) -> usize {
        let size = |generation: &BackupGeneration| generation.snapshot_bytes + generation.log_bytes;
        let mut bytes: u64 = self.generations.iter().map(size).sum();
        let expired = self.generations.windows(2).take_while(|pair| {
            let over_limit = bytes > retention.bytes;
            bytes -= size(&pair[0]);
            // Age counts from when a generation was superseded, not when it was written: an idle tenant's
            // state is old but still current.
            over_limit || pair[1].first.at_ms < now_ms.saturating_sub(retention.age_ms)
        });
        expired.count()
    }

    /// Removes the generations that `retention` no longer covers, except for those whose IDs are in `kept`. Returns
    /// their number.
    pub(crate) fn remove_expired(
        &mut self,
        retention: RetentionPolicy,
        now_ms: i64,
        kept: &[u64],
        _: &DeletionPermit<'_>,
    ) -> usize {
        let expired = self.expired_count(retention, now_ms);
        let count_before = self.generations.len();

        let mut index = 0;
        let mut has_older = false;
        let mut follows_gap = false;
        self.generations.retain_mut(|generation| {
            let stays = index >= expired || kept.contains(&generation.id);
            generation.continues_previous &= !follows_gap;
            index += 1;
            has_older |= stays;
            follows_gap = has_older && !stays;
            stays
        });
        count_before - self.generations.len()
    }

    /// Returns the time after which the oldest generation expires, unless it is the only one.
    pub(crate) fn next_expiry_ms(&self, retention: RetentionPolicy) -> Option<i64> {
        self.generations.get(1).map(|successor| successor.first.at_ms.saturating_add(retention.age_ms))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = WireWriter::with_capacity(64 * (self.generations.len() + 1) + self.tail.len());
        writer.varint(self.generations.len() as u64);
        for generation in &self.generations {
            generation.first.write(&mut writer);
            generation.last.write(&mut writer);
            writer.byte(u8::from(generation.continues_previous));
            for number in [
                generation.id,
                generation.snapshot_parts,
                generation.snapshot_bytes,
                generation.last_segment,
                generation.log_bytes,
            ] {
                writer.varint(number);
            }
        }
        writer.varint(self.digest);
        writer.bytes(&self.tail);
        writer.byte(u8::from(self.needs_snapshot));
        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<BackupManifest, DecodeError> {
        let mut reader = WireReader::new(bytes);
        let mut generations = Vec::new();
        for _ in 0..reader.count(10)? {
            generations.push(BackupGeneration {
                first: TimedRevision::read(&mut reader)?,
                last: TimedRevision::read(&mut reader)?,
                continues_previous: reader.byte()? != 0,
                id: reader.varint()?,
                snapshot_parts: reader.varint()?,
                snapshot_bytes: reader.varint()?,
                last_segment: reader.varint()?,
                log_bytes: reader.varint()?,
            });
        }
        let digest = reader.varint()?;
        let tail = reader.slice()?.to_vec();
        let needs_snapshot = reader.byte()? != 0;
        reader.expect_end()?;
        Ok(BackupManifest { generations, digest, tail, needs_snapshot })
    }
}

impl BackupGeneration {
    pub(crate) fn part_name(&self, number: u64) -> String {
        format!("{:016x}.snapshot.{number}", self.id)
    }

    pub(crate) fn segment_name(&self, id: u64, previous: u64) -> String {
        format!("{}.{previous:016x}", self.segment_prefix(id))
    }

    /// Returns a segment's name without the ID of its predecessor.
    pub(crate) fn segment_prefix(&self, id: u64) -> String {
        format!("{:016x}.log.{id:016x}", self.id)
    }

    /// Returns the ID of the generation that the object `name` belongs to.
    pub(crate) fn id_from_object_name(name: &str) -> Option<u64> {
        u64::from_str_radix(name.split_once('.')?.0, 16).ok()
    }
}

impl TimedRevision {
    pub(crate) fn write(self, writer: &mut WireWriter) {
        writer.varint(self.revision.0);
        writer.signed(self.at_ms);
    }

    pub(crate) fn read(reader: &mut WireReader<'_>) -> Result<TimedRevision, DecodeError> {
        Ok(TimedRevision { revision: Revision(reader.varint()?), at_ms: reader.signed()? })
    }
}

impl fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RestorePoint::Latest => f.write_str("the latest state"),
            RestorePoint::Revision(revision) | RestorePoint::Exact { revision, .. } => {
                write!(f, "revision {revision}")
            }
            RestorePoint::Time(at_ms) => timestamp_from_ms(*at_ms).fmt(f),
        }
    }
}

impl fmt::Display for RestoreWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RestoreWindow { first, last } = self;
        let from = timestamp_from_ms(first.at_ms);
        let to = timestamp_from_ms(last.at_ms);
        write!(f, "revisions {} to {} ({from} to {to})", first.revision, last.revision)
    }
}

fn timestamp_from_ms(at_ms: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(at_ms).unwrap_or(jiff::Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use base_brake::TestBrake;

    use super::*;

    #[test]
    fn generations_that_restores_need_outlast_the_retention() {
        let nothing = RetentionPolicy { age_ms: 0, bytes: 0 };
        for (kept, expected_ids, expected_windows) in [
            (vec![], vec![5], 1),
            (vec![4], vec![4, 5], 1),
            (vec![2, 3], vec![2, 3, 5], 2),
            (vec![3, 1], vec![1, 3, 5], 3),
        ] {
            let generation = |id| BackupGeneration { id, continues_previous: true, ..Default::default() };
            let generations = (1..=5).map(generation).collect();
            let mut manifest = BackupManifest { generations, ..Default::default() };

            let removed = manifest.remove_expired(nothing, 1, &kept, &TestBrake::permit());
            assert_eq!(removed, 5 - expected_ids.len());
            let ids: Vec<u64> = manifest.generations.iter().map(|generation| generation.id).collect();
            assert_eq!((ids, manifest.windows().len()), (expected_ids, expected_windows), "{kept:?}");
        }
    }
}
