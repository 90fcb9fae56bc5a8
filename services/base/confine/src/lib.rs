//! Confines a process with Landlock and seccomp, so that an attacker who runs code in it gains little else.
//!
//! After [`confine`], the process can open only the given paths and the system files that a network service needs. It
//! cannot start a program or another process, or signal or inspect one. Nothing undoes this.
//!
//! A kernel without Landlock is shown, but is no problem of the fleet. A problem that no restart can clear would hide
//! the real ones, and would block upgrades.
//!
//! Not here: limits on the network. Cells connect to addresses that tenants choose.

mod files;
mod replaceable;
mod system_calls;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

pub use replaceable::directories_of_replaceable_file;

/// Time for which a thread that has been joined may still be listed in `/proc`.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The files and directories that a process may use, in addition to the system's.
///
/// The kernel remembers the file or directory, and not its name. A path that is created, replaced or mounted later is
/// therefore accessible only if a directory above it is listed.
#[derive(Debug, Clone, Default)]
pub struct AllowedPaths {
    pub read: Vec<PathBuf>,
    /// These can also be read.
    pub write: Vec<PathBuf>,
}

/// The result of [`confine`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Confinement {
    /// The features that the kernel lacks: `Landlock`, `seccomp`, both or neither.
    pub missing_features: Vec<&'static str>,
}

/// A failure to confine the process, which must then not serve.
#[derive(Debug, thiserror::Error)]
pub enum ConfineError {
    #[error("the process already has {0} threads, and the others would stay unconfined")]
    OtherThreads(usize),
    #[error("failed to drop capabilities")]
    Capabilities(#[source] io::Error),
    #[error("cannot open {}", path.display())]
    Path { path: PathBuf, source: io::Error },
    #[error(
        "the kernel refused {feature}; a system call filter must allow seccomp, landlock_create_ruleset, \
         landlock_add_rule and landlock_restrict_self"
    )]
    Refused { feature: &'static str, source: Box<dyn std::error::Error + Send + Sync> },
}

impl ConfineError {
    fn refused(feature: &'static str, error: impl std::error::Error + Send + Sync + 'static) -> ConfineError {
        ConfineError::Refused { feature, source: Box::new(error) }
    }
}

/// Confines this process, which must have only one thread. Later threads inherit the limits. Paths that do not exist
/// are left out.
///
/// # Errors
/// Fails unless each feature was either applied or is missing from the kernel.
pub fn confine(paths: &AllowedPaths) -> Result<Confinement, ConfineError> {
    ensure_single_thread(THREAD_EXIT_TIMEOUT)?;
    confine_this_thread(paths)
}

fn confine_this_thread(paths: &AllowedPaths) -> Result<Confinement, ConfineError> {
    drop_capabilities().map_err(ConfineError::Capabilities)?;

    // The filter comes last, because it forbids Landlock's system calls. A thread that has the filter therefore has
    // the rules for files too, which `/proc` does not show.
    let has_landlock = files::restrict(paths)?;
    let has_seccomp = system_calls::restrict()?;

    let features = [(files::FEATURE, has_landlock), (system_calls::FEATURE, has_seccomp)];
    let missing = features.into_iter().filter(|(_, is_applied)| !is_applied);
    Ok(Confinement { missing_features: missing.map(|(feature, _)| feature).collect() })
}

/// Root's other capabilities would let it read the kernel's memory and the environment of any process through `/proc`.
fn drop_capabilities() -> io::Result<()> {
    // The data directory may be below another user's home, and its disk may have blocks that are reserved for root.
    let kept = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::DAC_OVERRIDE | CapabilitySet::SYS_RESOURCE;
    let mut sets = capabilities(None)?;
    // The unit of a dedicated cell gives it no capabilities, and forbids `capset` as a privileged system call.
    if kept.contains(sets.permitted | sets.inheritable) {
        return Ok(());
    }

    sets.effective &= kept;
    sets.permitted &= kept;
    sets.inheritable &= kept;
    Ok(set_capabilities(None, sets)?)
}

fn ensure_single_thread(timeout: Duration) -> Result<(), ConfineError> {
    const THREADS: &str = "/proc/self/task";

    let deadline = Instant::now() + timeout;
    loop {
        let threads = std::fs::read_dir(THREADS)
            .map_err(|source| ConfineError::Path { path: THREADS.into(), source })?;
        match threads.count() {
            1 => return Ok(()),
            count if Instant::now() >= deadline => return Err(ConfineError::OtherThreads(count)),
            _ => std::thread::sleep(Duration::from_millis(1)),
        }
    }
}
