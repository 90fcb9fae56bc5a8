//! The digest of a key space, with which replicas notice that they differ.
//!
//! It is the sum of a hash of each live entry, so a write updates it without reading other entries. It covers no
//! history, which each replica trims by itself. It finds accidents, not forgeries.
//!
//! Replicas of different versions compare digests, so changing the hash needs a new data format.

use std::collections::BTreeMap;

use crate::{KeySpace, StoredEntry};

impl KeySpace {
    /// Returns a hash of the revision and of all live entries. It takes constant time.
    pub fn digest(&self) -> u64 {
        self.read(|state| mix(state.entry_hash_sum, state.revision.0))
    }

    /// Returns false if no sequence of writes leads from this state to `later`. It reads all entries of both.
    ///
    /// The result is exact for the collections whose events in `later` reach back to this revision. In the others, an
    /// entry that `later` lacks counts as deleted.
    pub fn can_precede(&self, later: &KeySpace) -> bool {
        let (revision, mut collections) = self.read(|state| {
            let shared =
                state.collections.iter().map(|(name, collection)| (name.clone(), collection.entries.share()));
            (state.revision, shared.collect::<BTreeMap<_, _>>())
        });
        for name in later.collections() {
            collections.entry(name).or_default();
        }

        revision <= later.revision()
            && collections.into_iter().all(|(name, own)| {
                let theirs = later.snapshot_at(&name, revision).unwrap_or_else(|_| later.snapshot(&name));
                if theirs.revision == revision && theirs.entries.len() != own.len() {
                    return false;
                }
                theirs.entries.values().filter(|entry| entry.created <= revision).all(|entry| {
                    own.get(&entry.key.name).is_some_and(|earlier| {
                        earlier.created == entry.created
                            && (entry.modified > revision || entry_hash(earlier) == entry_hash(entry))
                    })
                })
            })
    }

    /// Hashes every entry again, so that the digest also reflects changes that no write has recorded. Writes may
    /// continue meanwhile, but [`KeySpace::install`] and another call of this function must not run.
    pub fn recompute_digest(&self) {
        let (recorded, collections) = self.read(|state| {
            let collections = state.collections.values().map(|collection| collection.entries.share());
            (state.entry_hash_sum, collections.collect::<Vec<_>>())
        });

        let mut actual = 0;
        for entries in collections {
            actual = entries.values().map(|entry| entry_hash(entry)).fold(actual, u64::wrapping_add);
        }

        let mut state = self.state.write();
        state.entry_hash_sum = state.entry_hash_sum.wrapping_add(actual.wrapping_sub(recorded));
    }
}

/// CRC-32 has hardware support, but is linear. Mixing keeps the differences of two entries from canceling each other.
pub(crate) fn entry_hash(entry: &StoredEntry) -> u64 {
    let mut hash = mix(mix(0, entry.created.0), entry.modified.0);
    hash = mix(hash, entry.expires_at_ms.unwrap_or(i64::MIN).cast_unsigned());
    for bytes in
        [entry.key.collection.as_bytes(), entry.key.name.as_bytes(), &entry.value.stamp, &entry.value.body]
    {
        hash = mix(hash, (bytes.len() as u64) << 32 | u64::from(crc32fast::hash(bytes)));
    }
    hash
}

/// Adds `value` to `hash` with the finalizer of SplitMix64.
fn mix(hash: u64, value: u64) -> u64 {
    let mut bits = hash ^ value;
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeyPrecondition, KeySpaceLimits, StoreKey, StoredValue, Term, WriteCommand, WriteOp};

    /// Applies writes such as `a=1`. A name without a value is a deletion.
    fn space(writes: &str) -> KeySpace {
        let space = KeySpace::new(KeySpaceLimits::DEFAULT);
        for write in writes.split(' ') {
            let key = StoreKey::new("things", &write[..1]);
            let expect = KeyPrecondition::Any;
            let op = match write.split_once('=') {
                Some((_, body)) => {
                    let value = StoredValue { body: body.to_owned().into(), stamp: "s".into() };
                    WriteOp::Put { key, value, expect, expires_at_ms: None, shared: false }
                }
                None => WriteOp::Delete { key, expect },
            };
            space.apply(Term(1), &WriteCommand { ops: vec![op], ..WriteCommand::default() }).unwrap();
        }
        space
    }

    #[test]
    fn the_digest_depends_on_the_state_alone() {
        for (first, second, is_equal) in [
            ("a=1 a=3", "a=2 a=3", true),
            ("a=1 b=1 b", "a=1 c=2 c", true),
            ("a=1", "a=2", false),
            ("a=1", "b=1", false),
            ("a=1 b=2", "a=2 b=1", false),
            ("a=1 b=2", "b=2 a=1", false),
            ("a=1", "a=1 b=1 b", false),
        ] {
            let first = space(first);
            assert_eq!(first.digest() == space(second).digest(), is_equal, "{second}");

            let restored = KeySpace::restore(KeySpaceLimits::DEFAULT, &first.image().encode()).unwrap();
            let rebuilt = KeySpace::from_entries(KeySpaceLimits::DEFAULT, first.revision(), first.entries());
            assert_eq!([restored.digest(), rebuilt.digest()], [first.digest(); 2]);
        }
    }

    #[test]
    fn a_state_precedes_only_its_own_future() {
        for (earlier, later, with_events, without_events) in [
            ("a=1 b=1", "a=1 b=1", true, true),
            ("a=1 b=1", "a=1 b=1 a=2 b b=2 c=1", true, true),
            ("a=1 b=1", "a=1", false, false),
            ("a=1 b=1", "a=1 b=2 c=1", false, false),
            ("a=1 b=1", "a=1 c=1 c=2", false, false),
            ("a=1 a", "a=1 a=2 a=3", false, false),
            ("a=1 b=1", "a=1 a=2 a=3", false, true),
        ] {
            let full = space(later);
            let trimmed = KeySpace::from_entries(KeySpaceLimits::DEFAULT, full.revision(), full.entries());
            let actual = [full, trimmed].map(|later| space(earlier).can_precede(&later));
            assert_eq!(actual, [with_events, without_events], "{later}");
        }
    }

    #[test]
    fn the_digest_is_the_same_in_every_version() {
        assert_eq!(space("a=1").digest(), 0x16a0_597a_6f51_8080);
    }

    #[test]
    fn recomputing_finds_an_entry_that_vanished() {
        let space = space("a=1 b=2");
        let before = space.digest();
        space.recompute_digest();
        assert_eq!(space.digest(), before);

        space.state.write().collections.get_mut("things").unwrap().entries.remove("a");
        space.recompute_digest();
        assert_ne!(space.digest(), before);
    }
}
