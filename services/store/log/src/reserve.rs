//! Room that is set aside for getting out of a full disk.
//!
//! The log only shrinks behind a checkpoint, and a checkpoint needs room before it gives any. So a file of one
//! segment's size holds nothing, and is removed while such a checkpoint is written. Writes that grow are refused
//! until at least half of it is back, or the second full disk would find none.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use crate::files::Files;

const NAME: &str = "reserve";

pub(crate) struct Reserve {
    /// Weak: the directory is let go when the writer ends, whoever still has a handle on the log.
    files: Weak<dyn Files>,
    whole_bytes: u64,
    bytes: AtomicU64,
    /// Held by whoever takes room on the disk, so that no segment is made of what was freed for a checkpoint.
    allocating: Mutex<()>,
}

impl Reserve {
    /// The reserve as it is on the disk.
    pub(crate) fn find(files: &Arc<dyn Files>, whole_bytes: u64) -> Reserve {
        let found = files.open(NAME).and_then(|file| file.length()).ok();
        let bytes = found.filter(|bytes| *bytes >= whole_bytes / 2).unwrap_or(0).into();
        Reserve { files: Arc::downgrade(files), whole_bytes, bytes, allocating: Mutex::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Runs `work` with the reserve's room free, and sets aside what is left afterwards.
    pub(crate) fn lend<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let allocating = self.allocating.lock();
        let files = self.files.upgrade().ok_or_else(|| io::Error::other("the log is closed"))?;
        if self.bytes.swap(0, Ordering::Relaxed) > 0 {
            files.remove(NAME)?;
            // Journalling file systems give the blocks out again only then.
            files.sync_directory()?;
        }
        let outcome = work();
        self.refill(&allocating);
        outcome
    }

    /// The right to take room on the disk; `None` while the reserve is lent.
    pub(crate) fn try_allocate(&self) -> Option<MutexGuard<'_, ()>> {
        self.allocating.try_lock()
    }

    /// Makes it as large as the disk allows, in eighths from a half up.
    pub(crate) fn refill(&self, _allocating: &MutexGuard<'_, ()>) {
        let Some(files) = self.files.upgrade().filter(|_| self.bytes() < self.whole_bytes) else { return };
        let fits = |bytes: &u64| files.create(NAME, *bytes).is_ok();
        let mut sizes = (4..=8).rev().map(|eighths| self.whole_bytes * eighths / 8);
        // The least first: on a full disk, where this is asked again and again, that settles it.
        let bytes = if fits(&(self.whole_bytes / 2)) { sizes.find(fits) } else { None };
        self.bytes.store(bytes.unwrap_or(0), Ordering::Relaxed);
    }
}
