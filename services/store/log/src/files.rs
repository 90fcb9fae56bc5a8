//! The file system interface of the store: a flat directory of files.
//!
//! It is a trait so that tests and the simulator can tear writes, fail syncs and fill the disk (see
//! [`crate::memory`]). [`OsFiles`] is the real implementation and holds an exclusive lock on its directory.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FlockOperation;

use crate::LogError;

/// An open file. Reads and writes take an offset, because readers and the writer share the file.
pub trait StorageFile: Send + Sync {
    /// Fills `buffer` from `offset` and returns the number of bytes read. The read is short only at the end
    /// of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Blocks until all written data is on disk.
    fn sync(&self) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
}

/// A flat directory of files.
pub trait FileSystem: Send + Sync + 'static {
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates a file with `length` bytes of preallocated disk space. Replaces an existing file of the same
    /// name.
    fn create(&self, name: &str, length: u64) -> io::Result<Arc<dyn StorageFile>>;
    fn open(&self, name: &str) -> io::Result<Arc<dyn StorageFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Blocks until all file creations, renames and removals are on disk.
    fn sync_directory(&self) -> io::Result<()>;
    /// Returns the path of a file, for use in messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// A directory on the real file system, usually locked by this process.
#[derive(Debug)]
pub struct OsFiles {
    directory: PathBuf,
    handle: fs::File,
    /// Kept open to hold the lock. The kernel releases it when the process exits for any reason.
    _lock: Option<fs::File>,
    writable: bool,
}

/// Only the owner may read the files, because they contain clusters' private keys.
const PRIVATE_MODE: u32 = 0o600;

const LOCK_FILE: &str = "LOCK";

impl OsFiles {
    /// Creates the directory if necessary and locks it exclusively.
    ///
    /// # Errors
    /// [`LogError::Locked`] if another process holds the lock.
    pub fn open(directory: &Path) -> Result<OsFiles, LogError> {
        let mut files = OsFiles::open_unlocked(directory)?;
        files._lock = Some(OsFiles::lock(directory)?);
        Ok(files)
    }

    /// Like [`OsFiles::open`], but without locking. Use it for a directory that another lock protects.
    pub fn open_unlocked(directory: &Path) -> Result<OsFiles, LogError> {
        fs::create_dir_all(directory).map_err(|error| LogError::io("create", directory, error))?;
        let handle = fs::File::open(directory).map_err(|error| LogError::io("open", directory, error))?;
        Ok(OsFiles { directory: directory.to_owned(), handle, _lock: None, writable: true })
    }

    /// Opens an existing directory read-only. Fails with [`LogError::Locked`] while another process writes to
    /// it. No process can start writing until the returned value is dropped.
    pub fn open_read_only(directory: &Path) -> Result<OsFiles, LogError> {
        let handle = fs::File::open(directory).map_err(|error| LogError::io("open", directory, error))?;
        let lock = match fs::File::open(directory.join(LOCK_FILE)) {
            Ok(lock) => Some(acquire_lock(lock, directory, FlockOperation::NonBlockingLockShared)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(LogError::io("open", directory.join(LOCK_FILE), error)),
        };
        Ok(OsFiles { directory: directory.to_owned(), handle, _lock: lock, writable: false })
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.writable { Ok(()) } else { Err(io::ErrorKind::ReadOnlyFilesystem.into()) }
    }

    fn lock(directory: &Path) -> Result<fs::File, LogError> {
        let path = directory.join(LOCK_FILE);
        let lock = OpenOptions::new()
            .mode(PRIVATE_MODE)
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(|error| LogError::io("open", &path, error))?;
        let mut lock = acquire_lock(lock, directory, FlockOperation::NonBlockingLockExclusive)?;
        // Ignore errors: the content is used only in other processes' error messages, and a cell must start
        // on a full disk.
        let _ = lock.set_len(0).and_then(|()| writeln!(lock, "process {}", std::process::id()));
        Ok(lock)
    }
}

/// Acquires the lock of `directory`, or returns an error that names its holder.
fn acquire_lock(lock: fs::File, directory: &Path, operation: FlockOperation) -> Result<fs::File, LogError> {
    match rustix::fs::flock(&lock, operation) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut holder = String::new();
            // Ignore errors: the holder is used only in the error message.
            let _ = (&lock).take(200).read_to_string(&mut holder);
            let holder = holder.trim();
            let holder = if holder.is_empty() { "another process" } else { holder };
            Err(LogError::Locked { path: directory.to_owned(), holder: holder.to_owned() })
        }
        Err(error) => Err(LogError::io("lock", directory.join(LOCK_FILE), error.into())),
    }
}

impl FileSystem for OsFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            // The store never creates names that are not UTF-8.
            if let Ok(name) = entry?.file_name().into_string()
                && name != LOCK_FILE
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn create(&self, name: &str, length: u64) -> io::Result<Arc<dyn StorageFile>> {
        self.check_writable()?;
        let path = self.path(name);
        let mut options = OpenOptions::new();
        let file =
            options.mode(PRIVATE_MODE).read(true).write(true).create(true).truncate(true).open(&path)?;
        if length > 0
            && let Err(error) = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, length)
        {
            if error != rustix::io::Errno::OPNOTSUPP {
                // Remove the partly allocated file, which would only use up more space.
                drop(file);
                let _ = fs::remove_file(&path);
                return Err(error.into());
            }
            file.set_len(length)?;
        }
        Ok(Arc::new(OsFile(file)))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn StorageFile>> {
        let file = OpenOptions::new().read(true).write(self.writable).open(self.path(name))?;
        Ok(Arc::new(OsFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::remove_file(self.path(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}

struct OsFile(fs::File);

impl StorageFile for OsFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut total_read = 0;
        while total_read < buffer.len() {
            match self.0.read_at(&mut buffer[total_read..], offset + total_read as u64) {
                Ok(0) => break,
                Ok(bytes_read) => total_read += bytes_read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(total_read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}
