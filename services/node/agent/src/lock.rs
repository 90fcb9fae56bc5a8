//! Allows one agent per data directory, because two would manage the same pods.
//!
//! This uses a POSIX record lock, because the kernel reports its holder. A PID in a file could belong to
//! another process by the time `leave` signals it.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, Signal, fcntl_getlk, kill_process};
use tokio::time::Instant;

use crate::config::AgentError;

/// Maximum time for the agent to stop. Longer than the agent's own timeouts for all its components together.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(60);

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
        // Any user who can read the file can lock it, and so keep the agent from starting.
        file.set_permissions(Permissions::from_mode(0o600)).map_err(failed)?;

        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(DataDirLock { _file: file }),
            Err(Errno::AGAIN | Errno::ACCESS) => {
                let holder = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok().flatten();
                // The kernel reports some kinds of lock with the ID -1, and a signal to that would reach every process.
                let pid = holder.and_then(|lock| lock.pid).filter(|pid| pid.as_raw_nonzero().is_positive());
                Err(AgentError::Running { dir: dir.to_owned(), pid })
            }
            Err(errno) => Err(failed(errno.into())),
        }
    }

    /// Stops the running agent with SIGTERM, if there is one, and takes its lock.
    pub async fn stop_holder(dir: &Path) -> Result<DataDirLock, AgentError> {
        let started = Instant::now();
        loop {
            match DataDirLock::acquire(dir) {
                Err(AgentError::Running { pid, .. }) if started.elapsed() < AGENT_STOP_TIMEOUT => {
                    if let Some(pid) = pid {
                        let _ = kill_process(pid, Signal::TERM); // it may have exited already
                    }
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                result => return result,
            }
        }
    }
}
