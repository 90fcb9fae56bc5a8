//! A cell's disk with its page cache, promising no more than a Linux file system does.
//!
//! What was written and not synced outlives the process but not the power: then each sector is there or not, and
//! a directory is as it was after any of its changes since its last sync. Pages whose sync failed stay readable and
//! are never written back. Unlike `store_log::memory`, a fault can be set to strike between any two calls.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use store_log::{File, Files};

use crate::{journal, random};

const SECTOR: usize = 512;

/// Clones are the same disk.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<Device>>);

/// What happens to a call that changes the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mishap {
    /// The process ends before it.
    Kill,
    /// The machine does.
    PowerLoss,
    /// It fails with EIO; a write is short.
    Error,
}

#[derive(Default)]
struct Device {
    directories: BTreeMap<&'static str, Directory>,
    /// Strikes after so many more calls.
    planned: Option<(usize, Mishap)>,
    /// How the process ended. What is left of it changes nothing, and is heard by nobody.
    ended: Option<Mishap>,
    full: bool,
    lying: bool,
}

type Names = BTreeMap<String, Arc<Mutex<Inode>>>;

#[derive(Default)]
struct Directory {
    cached: Names,
    /// As it was before each change since the last sync.
    earlier: Vec<Names>,
}

#[derive(Default)]
struct Inode {
    cached: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
    /// Where the newest write began, and the newest that was synced.
    last_write: usize,
    last_synced_write: usize,
}

impl Disk {
    /// From now on syncs of files that are on the disk already succeed without writing anything.
    pub fn lie(&self) {
        self.0.lock().lying = true;
    }

    pub fn directory(&self, name: &'static str) -> Arc<dyn Files> {
        Arc::new(OpenDirectory { disk: self.clone(), name })
    }

    pub fn plan(&self, after_calls: usize, mishap: Mishap) {
        self.0.lock().planned = Some((after_calls, mishap));
    }

    pub fn set_full(&self, full: bool) {
        self.0.lock().full = full;
    }

    pub fn heal(&self) {
        let mut device = self.0.lock();
        (device.planned, device.full) = (None, false);
    }

    pub fn ended(&self) -> Option<Mishap> {
        self.0.lock().ended
    }

    pub fn set_ended(&self, how: Option<Mishap>) {
        self.0.lock().ended = how;
    }

    pub fn lose_power(&self) {
        let written_in_four = random::pick(&[0, 0, 2, 3]);
        for directory in self.0.lock().directories.values_mut() {
            let changes = random::below(directory.earlier.len() + 1);
            if let Some(names) = directory.earlier.drain(..).nth(changes) {
                directory.cached = names;
            }
            for inode in directory.cached.values() {
                let mut inode = inode.lock();
                inode.write_back(|| random::below(4) < written_in_four);
                inode.cached = inode.durable.clone();
            }
        }
    }

    pub fn wipe(&self) {
        self.0.lock().directories.clear();
    }

    /// Flips a bit in some file. Not in a segment's last batch, where nobody can tell that from a torn write.
    pub fn flip_bit(&self) {
        let device = self.0.lock();
        let files: Vec<_> = device.directories.values().flat_map(|directory| &directory.cached).collect();
        let Some((name, inode)) = files.get(random::below(files.len().max(1))) else { return };
        let mut inode = inode.lock();
        let end = if name.ends_with(".segment") { inode.last_synced_write } else { inode.durable.len() };
        if end > 0 {
            let (offset, bit) = (random::below(end), 1 << random::below(8));
            tracing::info!(name, offset, "flipping a bit");
            inode.durable[offset] ^= bit;
            inode.cached[offset] ^= bit;
        }
    }
}

impl Device {
    /// Comes before every call that changes something.
    fn call(&mut self) -> io::Result<()> {
        match self.planned.take() {
            Some((0, Mishap::Error)) => {
                tracing::info!("injecting a disk error");
                return Err(io::Error::other("simulated I/O error"));
            }
            Some((0, mishap)) => self.ended = self.ended.or(Some(mishap)),
            Some((calls, mishap)) => self.planned = Some((calls - 1, mishap)),
            None => {}
        }
        if self.ended.is_some() { Err(io::Error::other("the process has ended")) } else { Ok(()) }
    }
}

impl Inode {
    /// Marks all sectors clean, having written those that `reaches_the_disk` says.
    fn write_back(&mut self, mut reaches_the_disk: impl FnMut() -> bool) {
        if reaches_the_disk() {
            grow(&mut self.durable, self.cached.len());
        }
        for sector in std::mem::take(&mut self.dirty) {
            if reaches_the_disk() {
                let bytes = sector * SECTOR..self.cached.len().min((sector + 1) * SECTOR);
                grow(&mut self.durable, bytes.end);
                self.durable[bytes.clone()].copy_from_slice(&self.cached[bytes]);
            }
        }
    }
}

fn grow(bytes: &mut Vec<u8>, length: usize) {
    // `resize` goes byte by byte in a debug build.
    bytes.append(&mut vec![0; length.saturating_sub(bytes.len())]);
}

struct OpenDirectory {
    disk: Disk,
    name: &'static str,
}

impl OpenDirectory {
    fn names(&self) -> Names {
        self.disk.0.lock().directories.entry(self.name).or_default().cached.clone()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Names) -> Option<T>) -> io::Result<()> {
        let mut device = self.disk.0.lock();
        device.call()?;
        let directory = device.directories.entry(self.name).or_default();
        directory.earlier.push(directory.cached.clone());
        change(&mut directory.cached).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Files for OpenDirectory {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names().into_keys().collect())
    }

    fn create(&self, name: &str, length: u64) -> io::Result<Arc<dyn File>> {
        tracing::trace!(name, "create");
        if length > 0 && self.disk.0.lock().full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let inode = Inode { cached: vec![0; length as usize], ..Inode::default() };
        self.change(|names| Some(names.insert(name.to_owned(), Arc::new(Mutex::new(inode)))))?;
        self.open(name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let inode = self.names().remove(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(OpenFile { disk: self.disk.clone(), inode }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        tracing::trace!(from, to, "rename");
        self.change(|names| names.remove(from).map(|inode| names.insert(to.to_owned(), inode)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        tracing::trace!(name, "remove");
        self.change(|names| names.remove(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        tracing::trace!(directory = self.name, "sync");
        let mut device = self.disk.0.lock();
        device.call()?;
        device.directories.entry(self.name).or_default().earlier.clear();
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from(self.name).join(name)
    }
}

struct OpenFile {
    disk: Disk,
    inode: Arc<Mutex<Inode>>,
}

impl File for OpenFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let inode = self.inode.lock();
        io::Read::read(&mut inode.cached.get(offset as usize..).unwrap_or_default(), into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        tracing::trace!(offset, length = bytes.len(), "write");
        journal::record((offset, bytes.len()));
        let (mut device, mut inode, start) = (self.disk.0.lock(), self.inode.lock(), offset as usize);
        if device.full && start + bytes.len() > inode.cached.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let outcome = device.call();
        let mut end = start + bytes.len();
        if outcome.is_err() {
            end = (start + random::below(bytes.len() + 1)) / SECTOR * SECTOR;
        }
        if device.ended.is_none() && start < end {
            grow(&mut inode.cached, end);
            inode.cached[start..end].copy_from_slice(&bytes[..end - start]);
            inode.dirty.extend(start / SECTOR..end.div_ceil(SECTOR));
            inode.last_write = start;
        }
        outcome
    }

    fn sync(&self) -> io::Result<()> {
        let (mut device, mut inode) = (self.disk.0.lock(), self.inode.lock());
        let outcome = device.call();
        let lies = device.lying && !inode.durable.is_empty();
        if device.ended.is_none() && !lies {
            inode.write_back(|| outcome.is_ok() || random::one_in(2));
            if outcome.is_ok() {
                inode.last_synced_write = inode.last_write;
            }
        }
        outcome
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.inode.lock().cached.len() as u64)
    }
}
