//! A disk that has an end, counts what is written, and can fail or stall at a chosen step.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use store_log::memory::{Crash, MemoryFiles};
use store_log::{File, Files};
use tokio::sync::mpsc::UnboundedSender;

/// Both folders of a host, sharing their room.
#[derive(Clone, Default)]
pub struct Disk {
    pub log: MemoryFiles,
    pub checkpoints: MemoryFiles,
    pub meter: Arc<Mutex<Meter>>,
}

#[derive(Default)]
pub struct Meter {
    pub capacity_bytes: Option<u64>,
    pub checkpoint_bytes_written: u64,
    /// Changes in the checkpoints' folder that still succeed.
    pub steps_left: Option<u64>,
    /// Each of those changes sends a hold here, and waits until that is dropped.
    pub gate: Option<UnboundedSender<mpsc::Sender<()>>>,
}

impl Disk {
    /// The log's and the checkpoints'.
    pub fn folders(&self) -> [Arc<dyn Files>; 2] {
        [(&self.log, false), (&self.checkpoints, true)].map(|(files, metered)| {
            Arc::new(Folder { disk: self.clone(), files: files.clone(), metered }) as _
        })
    }

    /// As it is found after power was lost now.
    pub fn crash(&self) -> Disk {
        let meter = self.meter.lock();
        let after = Meter { capacity_bytes: meter.capacity_bytes, ..Meter::default() };
        let (log, checkpoints) = (self.log.crash(Crash::Lost), self.checkpoints.crash(Crash::Lost));
        Disk { log, checkpoints, meter: Arc::new(Mutex::new(after)) }
    }

    /// Somebody else takes every free byte.
    pub fn fill(&self) {
        let mut meter = self.meter.lock();
        meter.capacity_bytes = Some(bytes_in(&self.log) + bytes_in(&self.checkpoints));
    }
}

pub fn bytes_in(files: &MemoryFiles) -> u64 {
    files.list().expect("a list").iter().map(|name| length(files, name)).sum()
}

fn length(files: &MemoryFiles, name: &str) -> u64 {
    files.open(name).and_then(|file| file.length()).unwrap_or(0)
}

#[derive(Clone)]
struct Folder {
    disk: Disk,
    files: MemoryFiles,
    metered: bool,
}

impl Folder {
    fn step<T>(&self, grows: u64, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let gate = self.disk.meter.lock().gate.clone();
        let (hold, held) = mpsc::channel();
        if self.metered && gate.is_some_and(|gate| gate.send(hold).is_ok()) {
            held.recv().expect_err("a hold is only dropped");
        }
        let mut meter = self.disk.meter.lock();
        let needed = bytes_in(&self.disk.log) + bytes_in(&self.disk.checkpoints) + grows;
        if meter.capacity_bytes.is_some_and(|capacity| needed > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.metered {
            if let Some(left) = &mut meter.steps_left {
                *left = left.checked_sub(1).ok_or_else(|| io::Error::other("the power is gone"))?;
            }
            meter.checkpoint_bytes_written += grows;
        }
        change()
    }
}

impl Files for Folder {
    fn list(&self) -> io::Result<Vec<String>> {
        self.files.list()
    }
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn File>> {
        self.step(bytes.saturating_sub(length(&self.files, name)), || self.files.create(name, bytes))?;
        self.open(name)
    }
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(Open(self.clone(), self.files.open(name)?)))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.step(0, || self.files.rename(from, to))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.step(0, || self.files.remove(name))
    }
    fn sync_directory(&self) -> io::Result<()> {
        self.step(0, || self.files.sync_directory())
    }
    fn path(&self, name: &str) -> PathBuf {
        self.files.path(name)
    }
}

struct Open(Folder, Arc<dyn File>);

impl File for Open {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.1.read_at(offset, into)
    }
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let grows = (offset + bytes.len() as u64).saturating_sub(self.length()?);
        self.0.step(grows, || self.1.write_at(offset, bytes))
    }
    fn sync(&self) -> io::Result<()> {
        self.0.step(0, || self.1.sync())
    }
    fn length(&self) -> io::Result<u64> {
        self.1.length()
    }
}
