//! An object store in a local directory, with one subdirectory per tenant and one file per object.
//!
//! The root directory is never created here. A missing root means that a volume is not mounted, and an empty
//! directory in its place would look like an empty backup store.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use base_ids::ClusterId;
use tokio::sync::Semaphore;

use crate::object_store::MAX_OBJECT_BYTES;
use crate::{ObjectStore, PutCondition};

/// Name of the temporary file for the object being written. One name is enough because the directory is
/// locked, and crashes then leave at most one such file.
const TEMP_FILE: &str = ".unfinished";
/// The audit log has its own lock and temporary file, so that its writes never make a backup fail.
const AUDIT_LOCK_FILE: &str = ".audit-lock";
const AUDIT_TEMP_FILE: &str = ".audit-unfinished";

/// The same as for a request to a bucket. A network file system can hang for as long as its server is down.
const TIMEOUT: Duration = Duration::from_secs(30);
/// An operation that has timed out keeps its thread. A cell runs fewer than this on a file system that responds.
const MAX_THREADS: usize = 256;

/// An [`ObjectStore`] backed by a directory on a local or mounted file system.
#[derive(Debug, Clone)]
pub struct DirectoryStore {
    root: PathBuf,
    reserve_bytes: u64,
    timeout: Duration,
    threads: Arc<Semaphore>,
}

impl DirectoryStore {
    /// Creates a store in the existing directory `root`. The store counts as full when a write would leave
    /// less than `reserve_bytes` free on its file system: backups that share a disk with the write-ahead log
    /// must not use the space that the log needs.
    pub fn new(root: impl Into<PathBuf>, reserve_bytes: u64) -> DirectoryStore {
        DirectoryStore {
            root: root.into(),
            reserve_bytes,
            timeout: TIMEOUT,
            threads: Arc::new(Semaphore::new(MAX_THREADS)),
        }
    }

    /// Runs `work` on a tenant's directory and adds the path to any error. A system call cannot be interrupted, so it
    /// gets a thread of its own. As in a bucket, a write that has timed out may still take effect.
    fn with_tenant_dir<T: Send + 'static>(
        &self,
        tenant: ClusterId,
        work: impl FnOnce(&DirectoryStore, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let directory = self.root.join(tenant.to_string());
        let path = directory.display().to_string();
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, format!("{path} does not respond"));
        let permit = self.threads.clone().try_acquire_owned().map_err(|_| timed_out())?;

        let store = self.clone();
        let (sender, receiver) = mpsc::channel();
        #[expect(clippy::disallowed_methods, reason = "file I/O, for which the tenant's job waits")]
        let spawned = std::thread::Builder::new().name("backup-io".to_owned()).spawn(move || {
            let _permit = permit;
            let _ = sender.send(work(&store, &directory));
        });
        spawned.map_err(io::Error::other)?;

        let outcome = receiver.recv_timeout(self.timeout).map_err(|_| timed_out())?;
        outcome.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
    }

    /// Maps `NotFound` to `None`, but only if the root directory exists.
    fn ignore_not_found<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.root.is_dir() => Ok(None),
            result => result.map(Some),
        }
    }

    fn check_free_space(&self, bytes: usize) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.root)?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free_bytes < self.reserve_bytes.saturating_add(bytes as u64) {
            let text = format!("{free_bytes} bytes are free and {} are reserved", self.reserve_bytes);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        Ok(())
    }
}

fn read_object(path: &Path) -> io::Result<Vec<u8>> {
    if fs::metadata(path)?.len() > MAX_OBJECT_BYTES { Ok(Vec::new()) } else { fs::read(path) }
}

impl ObjectStore for DirectoryStore {
    fn get(&self, tenant: ClusterId, name: &str) -> io::Result<Option<Vec<u8>>> {
        let name = name.to_owned();
        self.with_tenant_dir(tenant, move |store, directory| {
            store.ignore_not_found(read_object(&directory.join(name)))
        })
    }

    fn put(
        &self,
        tenant: ClusterId,
        name: &str,
        bytes: &[u8],
        condition: PutCondition<'_>,
    ) -> io::Result<bool> {
        let name = name.to_owned();
        let bytes = bytes.to_vec();
        let must_be_absent = matches!(condition, PutCondition::Absent);
        let expected = match condition {
            PutCondition::Matches(content) => Some(content.to_vec()),
            PutCondition::Any | PutCondition::Absent => None,
        };

        self.with_tenant_dir(tenant, move |store, directory| {
            let path = directory.join(&name);
            // A write that does not grow the object may use the reserve. Otherwise retention could not free
            // any space.
            if expected.as_ref().is_none_or(|before| before.len() < bytes.len()) {
                store.check_free_space(bytes.len())?;
            }

            // A writer that has missed a purge must not bring back the directory.
            if expected.is_some() && store.ignore_not_found(fs::metadata(directory))?.is_none() {
                return Ok(false);
            }
            match fs::DirBuilder::new().mode(0o700).create(directory) {
                Ok(()) => File::open(&store.root)?.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }

            let directory_file = File::open(directory)?;
            let is_audit = name.starts_with(crate::audit::OBJECT_PREFIX);
            let audit_lock = is_audit.then(|| {
                OpenOptions::new().mode(0o600).append(true).create(true).open(directory.join(AUDIT_LOCK_FILE))
            });
            let audit_lock = audit_lock.transpose()?;
            // Do not wait for the lock: its holder may be a stopped process, and other tenants need this
            // thread.
            audit_lock.as_ref().unwrap_or(&directory_file).try_lock()?;

            let condition_holds = match expected {
                Some(expected) => store.ignore_not_found(read_object(&path))? == Some(expected),
                None => !(must_be_absent && path.try_exists()?),
            };

            if condition_holds {
                let temp_path = directory.join(if is_audit { AUDIT_TEMP_FILE } else { TEMP_FILE });
                let mut file = OpenOptions::new()
                    .mode(0o600)
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .open(&temp_path)?;
                file.write_all(&bytes)?;
                file.sync_data()?;
                fs::rename(&temp_path, &path)?;
                directory_file.sync_all()?;
            }
            Ok(condition_holds)
        })
    }

    fn list(&self, tenant: ClusterId) -> io::Result<Vec<String>> {
        self.with_tenant_dir(tenant, move |store, directory| {
            let mut names = Vec::new();
            for file in store.ignore_not_found(fs::read_dir(directory))?.into_iter().flatten() {
                names.extend(file?.file_name().into_string().ok().filter(|name| !name.starts_with('.')));
            }
            Ok(names)
        })
    }

    fn delete(&self, tenant: ClusterId, name: &str) -> io::Result<()> {
        let name = name.to_owned();
        self.with_tenant_dir(tenant, move |store, directory| {
            store.ignore_not_found(fs::remove_file(directory.join(name))).map(drop)
        })
    }

    fn destroy(&self, tenant: ClusterId, secret_name: &str) -> io::Result<()> {
        let secret_name = secret_name.to_owned();
        self.with_tenant_dir(tenant, move |store, directory| {
            if let Some(mut file) =
                store.ignore_not_found(OpenOptions::new().write(true).open(directory.join(secret_name)))?
            {
                let length = file.metadata()?.len();
                io::copy(&mut io::Read::take(io::repeat(0), length), &mut file)?;
                file.sync_data()?;
            }
            match store.ignore_not_found(fs::remove_dir_all(directory))? {
                Some(()) => File::open(&store.root)?.sync_all(),
                None => Ok(()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn a_hung_read_times_out_and_keeps_one_thread() {
        let root = tempfile::tempdir().unwrap();
        let tenant = ClusterId::generate();
        let directory = root.path().join(tenant.to_string());
        fs::create_dir(&directory).unwrap();
        // Opening a named pipe blocks until it has a writer.
        mkfifoat(CWD, directory.join("hung"), Mode::RWXU).unwrap();

        let store =
            DirectoryStore { timeout: Duration::from_millis(20), ..DirectoryStore::new(root.path(), 0) };
        assert_eq!(store.get(tenant, "hung").unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(store.threads.available_permits(), MAX_THREADS - 1);
        fs::write(directory.join("hung"), "").unwrap();
    }
}
