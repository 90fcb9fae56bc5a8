//! One agent per data directory: a second would end the first one's containerd.
//!
//! A POSIX record lock, because the kernel says who holds one; a process id in a file could be somebody else's
//! by the time `leave` sends it a signal.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, fcntl_getlk};

use crate::config::AgentError;

/// Held until dropped, or until the process ends in whatever way.
pub struct Lock {
    _file: File,
}

impl Lock {
    /// Fails with [`AgentError::Running`] where another process has it.
    pub fn take(folder: &Path) -> Result<Lock, AgentError> {
        let path = folder.join("lock");
        let failed = |cause| AgentError::File { what: "the node's lock", path: path.clone(), cause };
        std::fs::create_dir_all(folder).map_err(failed)?;
        let file = File::options().append(true).create(true).open(&path).map_err(failed)?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Lock { _file: file }),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                let holder = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok().flatten();
                Err(AgentError::Running { folder: folder.to_owned(), pid: holder.and_then(|lock| lock.pid) })
            }
            Err(errno) => Err(failed(errno.into())),
        }
    }
}
