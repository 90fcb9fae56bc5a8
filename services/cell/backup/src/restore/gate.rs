//! Keeps the leader's control loops from running while a restore writes, and before a fork is filled.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use store_mvcc::KeySpace;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::job::{FINISHED, PENDING, RestoreJob, is_pending, load_job};
use crate::RestoreError;

/// Poll interval of a leader whose control loops are waiting for a restore.
const GATE_POLL: Duration = Duration::from_secs(1);
/// Time that the leader's control loops get to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Prevents the leader's control loops from running during a restore.
#[derive(Default)]
pub struct RestoreGate {
    /// Allows one restore at a time. Holds the ID of the last request whose backup was unreadable, and the time
    /// of its first failure.
    pub(super) restore_lock: Mutex<Option<(String, Instant)>>,
    loop_state: watch::Sender<LoopState>,
    /// The [`RestoreJob::own_generation`] of the job that has closed the gate.
    running_generation: parking_lot::Mutex<Option<u64>>,
    pub(super) resumed_at: parking_lot::Mutex<Option<Instant>>,
    is_new_fork: AtomicBool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LoopState {
    #[default]
    Allowed,
    StopRequested,
    Stopped,
}

/// Allows the control loops to run again when dropped.
pub(super) struct ClosedGateGuard<'a>(&'a RestoreGate);

impl RestoreGate {
    /// Returns true if the leader's control loops may run.
    pub fn is_open(&self, space: &KeySpace) -> bool {
        // A fork goes from awaited to pending, so the checks must be in this order.
        *self.loop_state.borrow() == LoopState::Allowed && !self.awaits_fork(space) && !is_pending(space)
    }

    /// Keeps the gate closed until a fork has been written. Its plan then starts from the default objects alone, as its
    /// preview does, and not from those that controllers and add-ons have had the time to create.
    pub fn set_new_fork(&self, is_new_fork: bool) {
        self.is_new_fork.store(is_new_fork, Ordering::Relaxed);
    }

    /// Returns true for a new fork that has no object of its source yet.
    pub fn awaits_fork(&self, space: &KeySpace) -> bool {
        self.is_new_fork.load(Ordering::Relaxed) && !is_pending(space) && space.get(&FINISHED).is_none()
    }

    /// Waits until [`RestoreGate::is_open`] may differ from `was_open`. By passing false, the caller confirms
    /// that it has stopped the loops.
    pub fn changed(&self, was_open: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut loop_state = self.loop_state.subscribe();
            if was_open {
                let _ = loop_state.wait_for(|loop_state| *loop_state != LoopState::Allowed).await;
                return;
            }
            self.loop_state.send_if_modified(|loop_state| {
                let requested = *loop_state == LoopState::StopRequested;
                if requested {
                    *loop_state = LoopState::Stopped;
                }
                requested
            });
            // Also poll: a job can end with a write whose response was lost, and that sends no notification.
            let _ = tokio::time::timeout(GATE_POLL, loop_state.changed()).await;
        })
    }

    /// Returns true if a restore is running or waiting to be resumed.
    pub(crate) fn is_restoring(&self, space: &KeySpace) -> bool {
        self.restore_lock.try_lock().is_err() || is_pending(space)
    }

    /// Returns the generations of the backup that must not expire, because an unfinished job would need them again. A
    /// job's own writes may take the backup over its size limit. A new job replaces a pending one only when it writes.
    pub(crate) fn needed_generations(&self, space: &KeySpace) -> Vec<u64> {
        let running = *self.running_generation.lock();
        let pending = load_job(space, &PENDING).and_then(|job| job.own_generation());
        running.into_iter().chain(pending).collect()
    }

    pub(super) async fn close(&self, job: &RestoreJob) -> Result<ClosedGateGuard<'_>, RestoreError> {
        let guard = ClosedGateGuard(self);
        *self.running_generation.lock() = job.own_generation();
        let mut loop_state = self.loop_state.subscribe();
        self.loop_state.send_replace(LoopState::StopRequested);
        let stopped = loop_state.wait_for(|loop_state| *loop_state == LoopState::Stopped);
        // A cluster that is being closed never confirms the stop.
        match tokio::time::timeout(STOP_TIMEOUT, stopped).await {
            Ok(_) => Ok(guard),
            Err(_) => Err(RestoreError::Interrupted),
        }
    }
}

impl Drop for ClosedGateGuard<'_> {
    fn drop(&mut self) {
        *self.0.running_generation.lock() = None;
        self.0.loop_state.send_replace(LoopState::Allowed);
    }
}
