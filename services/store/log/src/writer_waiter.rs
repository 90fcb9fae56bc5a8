//! Waiting in the writer: it blocks its own thread or, in a simulation, runs as a task under a paused clock.
//!
//! The writer is implemented once, as a future. On its own thread every wait in this module blocks, so a
//! single poll runs the future to completion.

use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// Returns the duration of the next sync of a simulated disk.
pub type SyncLatency = fn() -> Duration;

pub(crate) enum WriterWaiter {
    Thread { woken: Mutex<bool>, wake: Condvar },
    Task { wake: Notify, latency: SyncLatency },
}

impl WriterWaiter {
    pub(crate) fn thread() -> WriterWaiter {
        WriterWaiter::Thread { woken: Mutex::new(false), wake: Condvar::new() }
    }

    /// Ends the current [`WriterWaiter::wait`], or the next one if none is in progress.
    pub(crate) fn wake(&self) {
        match self {
            WriterWaiter::Thread { woken, wake } => {
                *woken.lock() = true;
                wake.notify_one();
            }
            WriterWaiter::Task { wake, .. } => wake.notify_one(),
        }
    }

    /// Returns true if the writer was woken within `timeout`. [`Duration::MAX`] means no timeout.
    pub(crate) async fn wait(&self, timeout: Duration) -> bool {
        match self {
            WriterWaiter::Thread { woken, wake } => {
                let mut woken = woken.lock();
                wake.wait_while_for(&mut woken, |woken| !*woken, timeout);
                std::mem::take(&mut *woken)
            }
            WriterWaiter::Task { wake, .. } => tokio::time::timeout(timeout, wake.notified()).await.is_ok(),
        }
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        match self {
            WriterWaiter::Thread { .. } => std::thread::sleep(duration),
            WriterWaiter::Task { .. } => tokio::time::sleep(duration).await,
        }
    }

    /// Simulates the duration of a sync, during which other tasks can run and power can fail. Does nothing
    /// for a real disk.
    pub(crate) async fn before_sync(&self) {
        if let WriterWaiter::Task { latency, .. } = self {
            tokio::time::sleep(latency()).await;
        }
    }
}

/// Runs a writer that uses [`WriterWaiter::Thread`].
pub(crate) fn run_on_this_thread(writer: impl Future<Output = ()>) {
    let polled = std::pin::pin!(writer).poll(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_ready(), "the writer only awaits its blocking waiter");
}
