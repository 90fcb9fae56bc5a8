//! Allows one agent per data directory, because a second would kill the first one's containerd.
//!
//! This uses a POSIX record lock, because the kernel reports its holder. A PID in a file could belong to
//! another process by the time `leave` signals it.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};

use crate::config::AgentError;

/// The lock on a data directory. It is held until it is dropped or the process exits.
pub struct DataDirLock {
    _file: File,
}

impl DataDirLock {
    /// Takes the lock. Fails with [`AgentError::Running`] if another process holds it.
    pub fn acquire(dir: &Path) -> Result<DataDirLock, AgentError> {
        let path = dir.join("lock");
        let failed = |cause| AgentError::File { subject: "the node's lock", path: path.clone(), cause };
        std::fs::create_dir_all(dir).map_err(failed)?;
        let file = File::options().append(true).create(true).open(&path).map_err(failed)?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(DataDirLock { _file: file }),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                let holder = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok().flatten();
                Err(AgentError::Running { dir: dir.to_owned(), pid: holder.and_then(|lock| lock.pid) })
            }
            Err(errno) => Err(failed(errno.into())),
        }
    }
}
