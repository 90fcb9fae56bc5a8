//! An object store in a directory: a folder per tenant, a file per object.
//!
//! The root is never made here. When it is missing a volume is not mounted, and an empty folder in its place
//! would look like an archive that holds nothing.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base_ids::TenantId;

use crate::{Condition, ObjectStore};

/// The object that is being written. One name will do under the folder's lock, and crashes leave no pile.
const UNFINISHED: &str = ".unfinished";

#[derive(Debug)]
pub struct Directory {
    root: PathBuf,
    reserve_bytes: u64,
}

impl Directory {
    /// It counts as full when less than `reserve_bytes` of its file system would stay free: an archive that
    /// shares a disk with the log must not take the room that writes need.
    pub fn new(root: impl Into<PathBuf>, reserve_bytes: u64) -> Directory {
        Directory { root: root.into(), reserve_bytes }
    }

    /// Runs `work` on a tenant's folder; its error names the folder.
    fn within<T>(&self, tenant: TenantId, work: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let folder = self.root.join(tenant.to_string());
        work(&folder).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", folder.display())))
    }

    /// `None` for what is missing from a root that is there.
    fn found<T>(&self, outcome: io::Result<T>) -> io::Result<Option<T>> {
        match outcome {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.root.is_dir() => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    fn check_room(&self, bytes: usize) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.root)?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free_bytes < self.reserve_bytes.saturating_add(bytes as u64) {
            let text = format!("{free_bytes} bytes are free and {} are reserved", self.reserve_bytes);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}

impl ObjectStore for Directory {
    fn get(&self, tenant: TenantId, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.within(tenant, |folder| self.found(fs::read(folder.join(name))))
    }

    fn put(&self, tenant: TenantId, name: &str, bytes: &[u8], condition: Condition<'_>) -> io::Result<bool> {
        self.within(tenant, |folder| {
            let path = folder.join(name);
            // What does not grow may use the reserve, or retention could not make room.
            if !matches!(condition, Condition::Is(before) if before.len() >= bytes.len()) {
                self.check_room(bytes.len())?;
            }
            match fs::DirBuilder::new().mode(0o700).create(folder) {
                Ok(()) => File::open(&self.root)?.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
            let locked = File::open(folder)?;
            // Not waited for: its holder may be a stopped process, and other tenants need this thread.
            locked.try_lock()?;
            let holds = match condition {
                Condition::Any => true,
                Condition::Absent => !path.try_exists()?,
                Condition::Is(expected) => self.found(fs::read(&path))?.as_deref() == Some(expected),
            };
            if holds {
                let unfinished = folder.join(UNFINISHED);
                let mut file = OpenOptions::new()
                    .mode(0o600)
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .open(&unfinished)?;
                file.write_all(bytes)?;
                file.sync_data()?;
                fs::rename(&unfinished, &path)?;
                locked.sync_all()?;
            }
            Ok(holds)
        })
    }

    fn list(&self, tenant: TenantId) -> io::Result<Vec<String>> {
        self.within(tenant, |folder| {
            let mut names = Vec::new();
            for file in self.found(fs::read_dir(folder))?.into_iter().flatten() {
                names.extend(file?.file_name().into_string().ok().filter(|name| name != UNFINISHED));
            }
            Ok(names)
        })
    }

    fn delete(&self, tenant: TenantId, name: &str) -> io::Result<()> {
        self.within(tenant, |folder| self.found(fs::remove_file(folder.join(name))).map(drop))
    }

    fn destroy(&self, tenant: TenantId, secret: &str) -> io::Result<()> {
        self.within(tenant, |folder| {
            if let Some(mut file) = self.found(OpenOptions::new().write(true).open(folder.join(secret)))? {
                let length = file.metadata()?.len();
                io::copy(&mut io::Read::take(io::repeat(0), length), &mut file)?;
                file.sync_data()?;
            }
            match self.found(fs::remove_dir_all(folder))? {
                Some(()) => File::open(&self.root)?.sync_all(),
                None => Ok(()),
            }
        })
    }
}
