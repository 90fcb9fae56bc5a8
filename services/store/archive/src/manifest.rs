//! What an archive holds, and the decisions that need no more than that: where a point is, what has expired.

use std::fmt;

use store_mvcc::{DecodeError, Reader, Revision, Writer};

/// A revision and when it was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    pub revision: Revision,
    /// Milliseconds since 1970; never decreases along an archive.
    pub at_ms: i64,
}

/// A state of a key space to ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Latest,
    /// Of a revision that was used twice, after a group lost data, the later use.
    Revision(Revision),
    /// With everything that was written up to this millisecond since 1970.
    Time(i64),
    /// One that was read before ([`crate::Past`]); it names the same state for as long as it is kept.
    Exact {
        generation: u64,
        revision: Revision,
    },
}

/// A stretch of history in which every revision and every time can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub first: Moment,
    pub last: Moment,
}

/// How much history a tenant keeps. Its newest generation stays in any case.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    pub age_ms: i64,
    /// Before compression. It overrides the age, so that one tenant cannot fill everybody's bucket.
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// Oldest first.
    pub(crate) generations: Vec<Generation>,
    /// Of the state at the end of the newest generation.
    pub(crate) digest: u64,
    /// The newest records of its log, too few yet for a segment: a quiet tenant's flush is then one put.
    pub(crate) tail: Vec<u8>,
    /// A reader found the newest generation damaged: what comes next needs a snapshot of its own.
    pub(crate) needs_snapshot: bool,
}

/// A snapshot at `first`, and the log from there to `last`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    /// Random, so that two writers never use one name.
    pub(crate) id: u64,
    pub(crate) first: Moment,
    pub(crate) last: Moment,
    /// Whether it begins with the state that the one before it ends in.
    pub(crate) continues: bool,
    pub(crate) snapshot_parts: u64,
    pub(crate) snapshot_bytes: u64,
    /// Id of the newest segment, whose name has the id of the one before it; 0 for none.
    pub(crate) segment: u64,
    pub(crate) log_bytes: u64,
}

impl Manifest {
    pub(crate) fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for generation in &self.generations {
            match windows.last_mut() {
                Some(window) if generation.continues => window.last = generation.last,
                _ => windows.push(Window { first: generation.first, last: generation.last }),
            }
        }
        windows
    }

    /// The generation to read `point` from.
    pub(crate) fn locate(&self, point: Point) -> Option<&Generation> {
        let newest = self.generations.last()?;
        self.generations.iter().rev().find(|one| {
            let has = |revision| (one.first.revision..=one.last.revision).contains(&revision);
            match point {
                Point::Latest => true,
                Point::Revision(revision) => has(revision),
                Point::Time(at_ms) => {
                    one.first.at_ms <= at_ms && (at_ms <= one.last.at_ms || one.id == newest.id)
                }
                Point::Exact { generation, revision } => one.id == generation && has(revision),
            }
        })
    }

    /// How many of the oldest generations `retention` no longer covers.
    pub(crate) fn expired(&self, retention: Retention, now_ms: i64) -> usize {
        let size = |one: &Generation| one.snapshot_bytes + one.log_bytes;
        let mut bytes: u64 = self.generations.iter().map(size).sum();
        let expired = self.generations.windows(2).take_while(|pair| {
            let too_much = bytes > retention.bytes;
            bytes -= size(&pair[0]);
            // By when it was superseded, not when it was written: an idle tenant's state is old and current.
            too_much || pair[1].first.at_ms < now_ms.saturating_sub(retention.age_ms)
        });
        expired.count()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut to = Writer::with_capacity(64 * (self.generations.len() + 1) + self.tail.len());
        to.number(self.generations.len() as u64);
        for one in &self.generations {
            one.first.write(&mut to);
            one.last.write(&mut to);
            to.byte(u8::from(one.continues));
            for number in [one.id, one.snapshot_parts, one.snapshot_bytes, one.segment, one.log_bytes] {
                to.number(number);
            }
        }
        to.number(self.digest);
        to.bytes(&self.tail);
        to.byte(u8::from(self.needs_snapshot));
        to.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Manifest, DecodeError> {
        let mut from = Reader::new(bytes);
        let mut generations = Vec::new();
        for _ in 0..from.count(10)? {
            generations.push(Generation {
                first: Moment::read(&mut from)?,
                last: Moment::read(&mut from)?,
                continues: from.byte()? != 0,
                id: from.number()?,
                snapshot_parts: from.number()?,
                snapshot_bytes: from.number()?,
                segment: from.number()?,
                log_bytes: from.number()?,
            });
        }
        let (digest, tail, needs_snapshot) = (from.number()?, from.slice()?.to_vec(), from.byte()? != 0);
        from.end()?;
        Ok(Manifest { generations, digest, tail, needs_snapshot })
    }
}

impl Generation {
    pub(crate) fn part_name(&self, number: u64) -> String {
        format!("{:016x}.snapshot.{number}", self.id)
    }

    pub(crate) fn segment_name(&self, id: u64, previous: u64) -> String {
        format!("{}.{previous:016x}", self.segment_prefix(id))
    }

    /// A segment's name without the id of the one before it.
    pub(crate) fn segment_prefix(&self, id: u64) -> String {
        format!("{:016x}.log.{id:016x}", self.id)
    }

    /// The id of the generation that an object belongs to.
    pub(crate) fn owner(name: &str) -> Option<u64> {
        u64::from_str_radix(name.split_once('.')?.0, 16).ok()
    }
}

impl Moment {
    pub(crate) fn write(self, to: &mut Writer) {
        to.number(self.revision.0);
        to.signed(self.at_ms);
    }

    pub(crate) fn read(from: &mut Reader<'_>) -> Result<Moment, DecodeError> {
        Ok(Moment { revision: Revision(from.number()?), at_ms: from.signed()? })
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Point::Latest => f.write_str("the latest state"),
            Point::Revision(revision) | Point::Exact { revision, .. } => write!(f, "revision {revision}"),
            Point::Time(at_ms) => time(*at_ms).fmt(f),
        }
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Window { first, last } = self;
        let (from, to) = (time(first.at_ms), time(last.at_ms));
        write!(f, "revisions {} to {} ({from} to {to})", first.revision, last.revision)
    }
}

fn time(at_ms: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(at_ms).unwrap_or(jiff::Timestamp::MAX)
}
