//! Disk space reserved for recovering from a full disk.
//!
//! The log shrinks only after a checkpoint, and a checkpoint needs space before it frees any. So a
//! placeholder file of one segment's size is kept, and is removed while such a checkpoint is written. Writes
//! that add data are rejected until at least half of it is allocated again; otherwise there would be no
//! reserve the next time the disk fills up.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use crate::files::FileSystem;

const RESERVE_FILE: &str = "reserve";

pub(crate) struct DiskReserve {
    /// Weak, so that the directory lock is released when the writer ends, even if handles to the log remain.
    files: Weak<dyn FileSystem>,
    target_bytes: u64,
    bytes: AtomicU64,
    /// Held while allocating disk space, so that space freed for a checkpoint is not used for a segment.
    allocating: Mutex<()>,
}

impl DiskReserve {
    /// Loads the size of the existing reserve file.
    pub(crate) fn load(files: &Arc<dyn FileSystem>, target_bytes: u64) -> DiskReserve {
        let existing_bytes = files.open(RESERVE_FILE).and_then(|file| file.length()).ok();
        let bytes = existing_bytes.filter(|bytes| *bytes >= target_bytes / 2).unwrap_or(0).into();
        DiskReserve { files: Arc::downgrade(files), target_bytes, bytes, allocating: Mutex::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Frees the reserve, runs `work`, and then reserves as much space as possible again.
    pub(crate) fn lend<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let allocating = self.allocating.lock();
        let files = self.files.upgrade().ok_or_else(|| io::Error::other("the log is closed"))?;
        if self.bytes.swap(0, Ordering::Relaxed) > 0 {
            files.remove(RESERVE_FILE)?;
            // Journaling file systems reuse the blocks only after this sync.
            files.sync_directory()?;
        }
        let result = work();
        self.refill(&allocating);
        result
    }

    /// Acquires the lock for allocating disk space. Returns `None` while the reserve is in use.
    pub(crate) fn try_allocate(&self) -> Option<MutexGuard<'_, ()>> {
        self.allocating.try_lock()
    }

    /// Grows the reserve as far as the disk allows, in steps of one eighth, starting at half the target size.
    pub(crate) fn refill(&self, _allocating: &MutexGuard<'_, ()>) {
        let Some(files) = self.files.upgrade().filter(|_| self.bytes() < self.target_bytes) else { return };
        let try_reserve = |bytes: &u64| files.create(RESERVE_FILE, *bytes).is_ok();
        let mut sizes = (4..=8).rev().map(|eighths| self.target_bytes * eighths / 8);
        // Try the smallest size first. On a full disk this function is called repeatedly, and one attempt is
        // then enough.
        let bytes = if try_reserve(&(self.target_bytes / 2)) { sizes.find(try_reserve) } else { None };
        self.bytes.store(bytes.unwrap_or(0), Ordering::Relaxed);
    }
}
