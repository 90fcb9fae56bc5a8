//! Detects a disk that has stopped completing writes, for processes that seldom write to it.
//!
//! Not here: the disk of a cell, whose log times its own writes (`store/log`).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Interval between writes. A stall is noticed at most this much later than it could be.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A write that has run this long is stalled. A cell uses the same limit.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);

/// Writes to a disk at intervals on a thread of its own, which ends after the probe is dropped.
#[derive(Debug)]
pub struct DiskProbe {
    write_started: Arc<WriteStart>,
}

/// The start of the write that is running.
#[derive(Debug, Default)]
struct WriteStart(Mutex<Option<Instant>>);

impl WriteStart {
    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DiskProbe {
    /// Starts to probe the disk that holds `dir`. A write that fails, as on a full disk, is not a stall.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(dir: &Path) -> std::io::Result<DiskProbe> {
        let path = dir.join("disk-probe");
        let mut file = None;
        DiskProbe::with_write(Box::new(move || {
            file = file.take().or_else(|| create_unlinked(&path).ok());
            if let Some(file) = &file {
                let _ = file.write_all_at(&[0], 0).and_then(|()| file.sync_data());
            }
        }))
    }

    #[expect(clippy::disallowed_methods, reason = "one thread for each disk")]
    fn with_write(mut write: Box<dyn FnMut() + Send>) -> std::io::Result<DiskProbe> {
        let write_started = Arc::<WriteStart>::default();
        let shared = Arc::downgrade(&write_started);
        std::thread::Builder::new().name("disk-probe".to_owned()).spawn(move || {
            loop {
                std::thread::sleep(PROBE_INTERVAL);
                let Some(started) = shared.upgrade() else { return };
                *started.lock() = Some(Instant::now());
                write();
                *started.lock() = None;
            }
        })?;
        Ok(DiskProbe { write_started })
    }

    /// Returns the time for which the current write has run at `now` if the disk is stalled, and otherwise zero. It
    /// does not touch the disk.
    pub fn stalled_for(&self, now: Instant) -> Duration {
        let running = self.write_started.lock().map(|started| now.saturating_duration_since(started));
        running.filter(|running| *running >= STALL_THRESHOLD).unwrap_or_default()
    }
}

/// Creates a file and removes its name, so that nothing is left behind.
fn create_unlinked(path: &Path) -> std::io::Result<File> {
    // A crash may have left the file behind.
    let _ = fs::remove_file(path);
    let file = crate::create_private(path)?;
    fs::remove_file(path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn disk_is_stalled_only_while_a_long_write_runs() {
        let (started_sender, started) = mpsc::channel();
        let (thaw, thawed) = mpsc::channel::<()>();
        let probe = DiskProbe::with_write(Box::new(move || {
            let _ = started_sender.send(Instant::now());
            let _ = thawed.recv();
        }))
        .unwrap();

        let start = started.recv().unwrap();
        let later = start + STALL_THRESHOLD;
        assert_eq!(probe.stalled_for(start), Duration::ZERO);
        assert!(probe.stalled_for(later) >= STALL_THRESHOLD);

        drop(thaw);
        started.recv().unwrap();
        assert_eq!(probe.stalled_for(later), Duration::ZERO);
    }
}
