//! Divides limited space between the sources of audit events, and counts the events that get none.
//!
//! A source is a path of four levels: class, owner, user and outcome. An event is admitted while the free space exceeds
//! the mean of the space that its four levels use. One source can thus fill half of the space. A flood that varies one
//! level fills more, but leaves room for all sources that differ from it at an earlier level.
//!
//! These are the dynamic thresholds of shared packet buffers (Choudhury and Hahne, 1998).

use std::collections::BTreeMap;
use std::fmt;

use store_mvcc::{DecodeError, WireReader, WireWriter};

const LEVELS: usize = 4;
const LEVEL_SEPARATOR: char = '\x1f';
/// Real names differ within this length.
const MAX_LEVEL_CHARS: usize = 160;

/// A record of losses names this many senders. Those with the fewest losses are counted together.
const MAX_NAMED_SENDERS: usize = 8;

/// Returns the text form of a source. It contains no tab, no line break, and nothing that JSON would escape.
///
/// `class` must be one of a few fixed names.
pub fn audit_source(class: &str, owner: &str, user: &str, is_refused: bool) -> String {
    let is_plain = |character: char| !character.is_control() && !matches!(character, '"' | '\\');
    let mut source = String::with_capacity(class.len() + owner.len() + user.len() + LEVELS);
    for level in [class, owner, user] {
        let characters = level.chars().take(MAX_LEVEL_CHARS);
        source.extend(characters.map(|character| if is_plain(character) { character } else { '?' }));
        source.push(LEVEL_SEPARATOR);
    }
    source.push(if is_refused { 'r' } else { 'a' });
    source
}

/// The space that each source uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditShares {
    /// Keeps a sender from choosing a name that has the counter of another sender.
    seed: u64,
    total_bytes: u64,
    /// Each class has one counter, and 256 for each further level. Many names therefore take no more memory than few.
    counters: BTreeMap<u64, u64>,
}

impl Default for AuditShares {
    fn default() -> AuditShares {
        AuditShares { seed: rand::random(), total_bytes: 0, counters: BTreeMap::new() }
    }
}

impl AuditShares {
    /// Charges `bytes` to `source` and returns true, if its share of `max_bytes` has room for them.
    pub fn try_add(&mut self, source: &str, bytes: u64, max_bytes: u64) -> bool {
        let keys = self.keys(source);
        let level_bytes = keys.iter().filter_map(|key| self.counters.get(key));
        let mean_bytes = level_bytes.map(|bytes| bytes / LEVELS as u64).sum::<u64>();
        if self.total_bytes.saturating_add(mean_bytes).saturating_add(2 * bytes) > max_bytes {
            return false;
        }

        self.total_bytes += bytes;
        for key in keys {
            *self.counters.entry(key).or_default() += bytes;
        }
        true
    }

    /// Releases the bytes that [`AuditShares::try_add`] has charged.
    pub fn remove(&mut self, source: &str, bytes: u64) {
        self.total_bytes = self.total_bytes.saturating_sub(bytes);
        for key in self.keys(source) {
            match self.counters.get_mut(&key) {
                Some(counter) if *counter > bytes => *counter -= bytes,
                _ => drop(self.counters.remove(&key)),
            }
        }
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Returns the key of each level's counter: 16 bits for the class, 2 for the level, and 8 for the path up to it.
    fn keys(&self, source: &str) -> [u64; LEVELS] {
        let mut levels = source.split(LEVEL_SEPARATOR);
        let class = extend_hash(1, levels.next().unwrap_or_default());

        let mut keys = [(class >> 48) << 10; LEVELS];
        let mut path = class ^ self.seed;
        for (level, key) in (1..).zip(&mut keys[1..]) {
            path = extend_hash(path, levels.next().unwrap_or_default());
            *key |= (level << 8) | (path >> 56);
        }
        keys
    }

    pub(super) fn write(&self, writer: &mut WireWriter) {
        writer.varint(self.seed);
        writer.varint(self.total_bytes);
        writer.varint(self.counters.len() as u64);
        for (key, bytes) in &self.counters {
            writer.varint(*key);
            writer.varint(*bytes);
        }
    }

    pub(super) fn read(reader: &mut WireReader<'_>) -> Result<AuditShares, DecodeError> {
        let mut shares =
            AuditShares { seed: reader.varint()?, total_bytes: reader.varint()?, counters: BTreeMap::new() };
        for _ in 0..reader.count(2)? {
            shares.counters.insert(reader.varint()?, reader.varint()?);
        }
        Ok(shares)
    }
}

/// A multiplicative hash whose high bits are well mixed. Counters are stored, so it must not change.
fn extend_hash(hash: u64, text: &str) -> u64 {
    let step =
        |hash: u64, byte: u8| (hash.rotate_left(23) ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    text.bytes().chain([0xff]).fold(hash, step)
}

/// The numbers of lost events. Its text form is a list such as `3 of ann@example.com, 5 of other users`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditLosses {
    by_sender: BTreeMap<String, u64>,
    of_others: u64,
}

impl AuditLosses {
    /// Counts one event of `source`, which comes from [`audit_source`].
    pub fn add(&mut self, source: &str) {
        let mut levels = source.split(LEVEL_SEPARATOR).skip(1);
        let Some((owner, user)) = levels.next().zip(levels.next()) else {
            self.of_others += 1;
            return;
        };
        let sender = if owner == user { user.to_owned() } else { format!("{user} (from {owner})") };

        if self.by_sender.len() >= MAX_NAMED_SENDERS && !self.by_sender.contains_key(&sender) {
            let smallest =
                self.by_sender.iter().min_by_key(|(_, count)| **count).map(|(name, _)| name.clone());
            self.of_others += smallest.and_then(|name| self.by_sender.remove(&name)).unwrap_or(0);
        }
        *self.by_sender.entry(sender).or_default() += 1;
    }

    pub fn is_empty(&self) -> bool {
        self.by_sender.is_empty() && self.of_others == 0
    }

    pub(super) fn write(&self, writer: &mut WireWriter) {
        writer.varint(self.of_others);
        writer.varint(self.by_sender.len() as u64);
        for (sender, count) in &self.by_sender {
            writer.bytes(sender.as_bytes());
            writer.varint(*count);
        }
    }

    pub(super) fn read(reader: &mut WireReader<'_>) -> Result<AuditLosses, DecodeError> {
        let mut losses = AuditLosses { by_sender: BTreeMap::new(), of_others: reader.varint()? };
        for _ in 0..reader.count(2)? {
            losses.by_sender.insert(reader.text()?.to_owned(), reader.varint()?);
        }
        Ok(losses)
    }
}

impl fmt::Display for AuditLosses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = self.by_sender.iter().map(|(sender, count)| format!("{count} of {sender}"));
        let others = (self.of_others > 0).then(|| format!("{} of other users", self.of_others));
        f.write_str(&named.chain(others).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_leaves_room_for_the_sources_that_differ_at_an_earlier_level() {
        const MAX_BYTES: u64 = 1_000_000;
        // A `*` is different in each event.
        let source = |path: &str, number: u32| {
            let path = path.replace('*', &number.to_string());
            let levels: Vec<&str> = path.split('/').collect();
            audit_source(levels[0], levels[1], levels[2], levels.len() > 3)
        };

        for (flood, other, min_bytes) in [
            ("accounts/shop/web/refused", "accounts/shop/web", 50_000),
            ("accounts/shop/web", "accounts/shop/db", 100_000),
            ("accounts/shop/*", "accounts/bank/db", 75_000),
            ("people/eve/*", "people/ann/ann", 75_000),
            ("accounts/*/*", "people/ann/ann", 90_000),
        ] {
            let mut shares = AuditShares { seed: 1, ..AuditShares::default() };
            let mut losses = AuditLosses::default();
            let mut admitted = Vec::new();
            for source in (0..2000).map(|number| source(flood, number)) {
                if shares.try_add(&source, 1000, MAX_BYTES) {
                    admitted.push(source);
                } else {
                    losses.add(&source);
                }
            }
            assert!((500..=800).contains(&admitted.len()), "{flood}: {}", admitted.len());
            assert!(losses.by_sender.len() <= MAX_NAMED_SENDERS && shares.counters.len() <= 1 + 3 * 256);
            assert_eq!(
                losses.by_sender.values().sum::<u64>() + losses.of_others,
                2000 - admitted.len() as u64
            );

            assert!(shares.try_add(&source(other, 0), min_bytes, MAX_BYTES), "{flood} displaces {other}");
            shares.remove(&source(other, 0), min_bytes);
            admitted.iter().for_each(|source| shares.remove(source, 1000));
            assert_eq!(shares, AuditShares { seed: 1, ..AuditShares::default() });
        }
    }
}
