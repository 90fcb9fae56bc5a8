//! Cache slots in which higher layers store values derived from an entry or event. Each is computed once and
//! shared.

use std::any::Any;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Caches one derived value, of a type that its single user chooses.
///
/// The store holds only bytes, but the API server needs the parsed header next to them, and all watchers
/// should share one encoded frame. The slot ties the lifetime of such a value to the entry without naming its
/// type.
#[derive(Default)]
pub struct MemoSlot(OnceLock<Box<dyn Any + Send + Sync>>);

impl MemoSlot {
    /// Returns the derived value, computing it with `make` on the first call.
    ///
    /// # Panics
    /// If two callers use different types. A slot has one owner, so that is a bug.
    pub fn get_or_init<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> &T {
        self.0
            .get_or_init(|| Box::new(make()))
            .downcast_ref()
            .expect("a memo slot has one owner and so one type")
    }

    /// Returns the derived value if it has been computed and is a `T`.
    pub fn get<T: Any + Send + Sync>(&self) -> Option<&T> {
        self.0.get()?.downcast_ref()
    }
}

impl fmt::Debug for MemoSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.get().is_some() { "Memo(set)" } else { "Memo(empty)" })
    }
}

/// A 64-bit value cached inline in an entry, for scans over many entries that cannot afford to follow a
/// pointer for each.
///
/// A higher layer defines its meaning. It is 0 until it is set. Setting a different value later is a bug,
/// because an entry is immutable.
#[derive(Debug, Default)]
pub struct EntryMark(AtomicU64);

impl EntryMark {
    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}

/// Like [`EntryMark`], for a hash that is never 0. It fits into the padding of an entry.
#[derive(Debug, Default)]
pub struct EntryHash(AtomicU32);

impl EntryHash {
    #[inline]
    pub fn get(&self) -> Option<u32> {
        Some(self.0.load(Ordering::Relaxed)).filter(|hash| *hash != 0)
    }
    pub fn get_or_init(&self, compute: impl FnOnce() -> u32) -> u32 {
        self.get().unwrap_or_else(|| {
            let hash = compute();
            self.0.store(hash, Ordering::Relaxed);
            hash
        })
    }
}
