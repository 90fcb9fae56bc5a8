//! An in-memory file system with fault injection, for tests and the simulator.
//!
//! Unsynced writes may be lost or torn in a crash, syncs can fail, and the disk can be full. Nothing here is
//! used in production.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::files::{FileSystem, StorageFile};

/// An in-memory disk. Clones share the same disk. [`MemoryFiles::crash`] returns its content after a power
/// loss.
#[derive(Clone, Default)]
pub struct MemoryFiles {
    disk: Arc<Mutex<MemoryDisk>>,
}

#[derive(Default)]
struct MemoryDisk {
    files: BTreeMap<String, Arc<Mutex<FileContent>>>,
    faults: DiskFaults,
}

/// The faults to inject into later operations.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// Syncs fail with an I/O error.
    pub sync_fails: bool,
    /// Syncs block their thread for as long as this is set.
    pub frozen: bool,
    /// Creating a file fails because the disk is full.
    pub full: bool,
    /// Writes write at most this many bytes, then fail.
    pub short_writes: Option<usize>,
}

#[derive(Clone, Default)]
struct FileContent {
    /// The content that survives a crash.
    durable: Vec<u8>,
    /// The content that reads return.
    current: Vec<u8>,
    /// Writes since the last sync, in order.
    pending: Vec<(usize, Vec<u8>)>,
}

/// The effect of a crash on unsynced writes.
#[derive(Clone, Copy, Debug)]
pub enum CrashMode {
    /// All are lost.
    Lost,
    /// All reach the disk.
    Kept,
    /// Only the first `bytes` bytes reach the disk.
    Torn { bytes: usize },
    /// All but the first `bytes` bytes reach the disk, as when a disk reorders writes.
    Reordered { bytes: usize },
}

impl MemoryFiles {
    pub fn new() -> MemoryFiles {
        MemoryFiles::default()
    }

    pub fn set_faults(&self, faults: DiskFaults) {
        self.disk.lock().faults = faults;
    }

    /// Returns a copy of the disk as it would be after a power loss now. `self` is unchanged.
    pub fn crash(&self, crash: CrashMode) -> MemoryFiles {
        let disk = self.disk.lock();
        let mut crashed_disk = MemoryDisk::default();
        for (name, content) in &disk.files {
            let content = content.lock();
            let mut durable = content.durable.clone();
            let mut byte_number = 0;
            for (position, bytes) in &content.pending {
                for (offset, byte) in bytes.iter().enumerate() {
                    let survives = match crash {
                        CrashMode::Lost => false,
                        CrashMode::Kept => true,
                        CrashMode::Torn { bytes } => byte_number < bytes,
                        CrashMode::Reordered { bytes } => byte_number >= bytes,
                    };
                    byte_number += 1;
                    if survives {
                        let position = position + offset;
                        if durable.len() <= position {
                            durable.resize(position + 1, 0);
                        }
                        durable[position] = *byte;
                    }
                }
            }

            let content = FileContent { current: durable.clone(), durable, pending: Vec::new() };
            crashed_disk.files.insert(name.clone(), Arc::new(Mutex::new(content)));
        }
        MemoryFiles { disk: Arc::new(Mutex::new(crashed_disk)) }
    }

    /// Silently changes a file's bytes, as a failing disk does.
    pub fn corrupt(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(content) = self.disk.lock().files.get(name) {
            let mut content = content.lock();
            change(&mut content.durable);
            content.current = content.durable.clone();
        }
    }

    /// Returns the content of a file, including unsynced writes.
    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        Some(self.disk.lock().files.get(name)?.lock().current.clone())
    }
}

impl FileSystem for MemoryFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.lock().files.keys().cloned().collect())
    }

    fn create(&self, name: &str, length: u64) -> io::Result<Arc<dyn StorageFile>> {
        let mut disk = self.disk.lock();
        if disk.faults.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let zeros = vec![0; length as usize];
        let content = FileContent { durable: zeros.clone(), current: zeros, pending: Vec::new() };
        let content = Arc::new(Mutex::new(content));
        disk.files.insert(name.to_owned(), content.clone());
        Ok(Arc::new(MemoryFile { disk: self.disk.clone(), content }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn StorageFile>> {
        let content = self.disk.lock().files.get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemoryFile { disk: self.disk.clone(), content }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let content = disk.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        disk.files.insert(to.to_owned(), content);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.lock().files.remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn sync_directory(&self) -> io::Result<()> {
        if self.disk.lock().faults.sync_fails {
            Err(io::Error::other("injected sync failure"))
        } else {
            Ok(())
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("memory").join(name)
    }
}

struct MemoryFile {
    disk: Arc<Mutex<MemoryDisk>>,
    content: Arc<Mutex<FileContent>>,
}

impl StorageFile for MemoryFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.content.lock();
        let available = content.current.get(offset as usize..).unwrap_or_default();
        let length = available.len().min(buffer.len());
        buffer[..length].copy_from_slice(&available[..length]);
        Ok(length)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let write_limit = self.disk.lock().faults.short_writes;
        let written = write_limit.map_or(bytes.len(), |max| max.min(bytes.len()));
        let mut content = self.content.lock();
        let end = offset as usize + written;
        if content.current.len() < end {
            content.current.resize(end, 0);
        }
        content.current[offset as usize..end].copy_from_slice(&bytes[..written]);
        content.pending.push((offset as usize, bytes[..written].to_vec()));
        if written < bytes.len() { Err(io::Error::other("injected short write")) } else { Ok(()) }
    }

    fn sync(&self) -> io::Result<()> {
        while self.disk.lock().faults.frozen {
            std::thread::sleep(Duration::from_millis(10));
        }
        if self.disk.lock().faults.sync_fails {
            return Err(io::Error::other("injected sync failure"));
        }
        let mut content = self.content.lock();
        content.durable = content.current.clone();
        content.pending.clear();
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.content.lock().current.len() as u64)
    }
}
