//! Collections that nobody looks at are kept compressed, and unpacked by whoever looks next.
//!
//! In memory and not on the disk: reads of a key space neither wait nor fail, and that stays so. Rings are
//! packed apart (`block`), so a parked watch unpacks nothing.

use std::io::{Read, Write};
use std::ops::{Deref, DerefMut, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use imbl::OrdMap;

use crate::codec::read_entry;
use crate::{Entry, Reader, Revision, Space, Writer};

/// Less saves nothing to speak of; more would keep whoever unpacks it, and the tenant's writes, waiting too long.
const PACKED_BYTES: RangeInclusive<u64> = 64 << 10..=32 << 20;

type Map = OrdMap<Arc<str>, Arc<Entry>>;

/// A collection's entries: as a map, packed, or both.
#[derive(Debug, Default)]
pub(crate) struct Packable {
    map: OnceLock<Map>,
    /// Until the next change.
    packed: Option<Arc<Packed>>,
    /// Since the last [`Space::pack_unused`].
    used: AtomicBool,
}

#[derive(Debug)]
struct Packed {
    collection: Arc<str>,
    bytes: Deflated,
}

/// Why unpacking cannot fail.
pub(crate) const OURS: &str = "the data was compressed by this process and never left its memory";

#[derive(Debug)]
pub(crate) struct Deflated(Box<[u8]>);

impl Deflated {
    pub(crate) fn of(plain: &[u8]) -> Option<Deflated> {
        let mut packed = DeflateEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(plain).ok()?;
        Some(Deflated(packed.finish().ok()?.into()))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn plain(&self) -> Vec<u8> {
        let mut plain = Vec::new();
        DeflateDecoder::new(&*self.0).read_to_end(&mut plain).expect(OURS);
        plain
    }
}

impl Space {
    /// Packs the collections that nobody has read or written since the last call, and says how many. Computes for
    /// long, without holding the lock.
    pub fn pack_unused(&self) -> usize {
        let unused: Vec<(Arc<str>, Packable)> = self.read(|state| {
            let all = state.collections.iter().map(|(name, found)| (name, &found.entries));
            let unused = all.filter(|(_, entries)| !entries.used.swap(false, Ordering::Relaxed));
            unused.map(|(name, entries)| (name.clone(), entries.share())).collect()
        });
        let mut count = 0;
        for (name, Packable { map, packed, .. }) in unused {
            let Some(map) = map.get() else { continue };
            let Some(packed) = packed.or_else(|| Packed::of(&name, map).map(Arc::new)) else { continue };
            let mut state = self.state.write();
            // A write in between has copied the root, since `map` shares it.
            if let Some(found) = state.collections.get_mut(&name)
                && found.entries.map.get().is_some_and(|now| now.ptr_eq(map))
            {
                found.entries = Packable { packed: Some(packed), ..Packable::default() };
                count += 1;
            }
        }
        count
    }
}

impl Packable {
    /// The same entries; reading those unpacks nothing here.
    pub(crate) fn share(&self) -> Packable {
        Packable { map: self.map.clone(), packed: self.packed.clone(), used: AtomicBool::new(false) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.packed.is_none() && self.map.get().is_none_or(Map::is_empty)
    }
}

impl From<Map> for Packable {
    fn from(map: Map) -> Packable {
        Packable { map: map.into(), ..Packable::default() }
    }
}

impl Deref for Packable {
    type Target = Map;

    fn deref(&self) -> &Map {
        // Looked at first, so that readers on several cores do not take the cache line from one another.
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        self.map.get_or_init(|| self.packed.as_deref().map(Packed::unpack).unwrap_or_default())
    }
}

impl DerefMut for Packable {
    fn deref_mut(&mut self) -> &mut Map {
        let _unpacked: &Map = self;
        self.packed = None;
        self.map.get_mut().expect("decompressed above")
    }
}

impl Packed {
    /// `None` where it is not worth it.
    fn of(collection: &Arc<str>, map: &Map) -> Option<Packed> {
        // The others are held elsewhere as well.
        let freed = map.values().filter(|entry| !entry.shared && entry.expires_at_ms.is_none());
        if !PACKED_BYTES.contains(&freed.map(|entry| entry.cost()).sum()) {
            return None;
        }
        let mut plain = Writer::default();
        map.values().for_each(|entry| entry.encode(&mut plain));
        Some(Packed { collection: collection.clone(), bytes: Deflated::of(&plain.finish())? })
    }

    fn unpack(&self) -> Map {
        let plain = self.bytes.plain();
        let (mut from, mut map) = (Reader::new(&plain), Map::new());
        while from.left() > 0 {
            let entry = read_entry(&mut from, &self.collection, Revision(u64::MAX)).expect(OURS);
            map.insert(entry.key.name.clone(), Arc::new(entry));
        }
        map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Expect, Key, Limits, Op, Term, Value};

    fn put(space: &Space, number: u64, expect: Expect) {
        let value = Value { body: format!("{number:1000}").into(), stamp: "s".into() };
        let key = Key::new("things", number.to_string());
        let op = Op::Put { key, value, expect, expires_at_ms: None, shared: false };
        space.apply(Term(1), &Command { ops: vec![op], ..Command::default() }).unwrap();
    }

    #[test]
    fn packing_frees_the_entries_and_changes_nothing_else() {
        let limits = Limits { ring_events: 1, ..Limits::default() };
        let (space, twin) = (Arc::new(Space::new(limits)), Space::new(limits));
        let both = |number, expect| [&*space, &twin].into_iter().for_each(|space| put(space, number, expect));
        (1..=100).for_each(|number| both(number, Expect::Absent));
        let mut watch = space.watch("things", space.revision()).unwrap();
        let entry = Arc::downgrade(&space.get(&Key::new("things", "7")).unwrap());
        assert_eq!([space.pack_unused(), space.pack_unused()], [0, 1], "not while it is in use");
        assert!(entry.upgrade().is_none());

        assert!(watch.poll().unwrap().events.is_empty());
        assert_eq!(space.image().encode(), twin.image().encode());
        assert_eq!(space.collections(), twin.collections());
        assert_eq!([space.pack_unused(), space.pack_unused()], [0, 0], "none of these calls decompressed it");

        both(7, Expect::At(Revision(7)));
        assert_eq!(watch.poll().unwrap().events.len(), 1);
        assert_eq!([space.pack_unused(), space.pack_unused()], [0, 1]);
        assert_eq!(space.get(&Key::new("things", "7")).unwrap().modified, Revision(101));
        assert_eq!((space.image().encode(), space.usage()), (twin.image().encode(), twin.usage()));
    }
}
