//! How the writer waits: by blocking a thread of its own or, in a simulation, as a task under a paused clock.
//!
//! The writer is written once, as a future. On its thread every wait here blocks, so that one poll runs it to its end.

use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// How long a simulated disk takes this time.
pub type Latency = fn() -> Duration;

pub(crate) enum Pace {
    Thread { woken: Mutex<bool>, wake: Condvar },
    Task { wake: Notify, latency: Latency },
}

impl Pace {
    pub(crate) fn thread() -> Pace {
        Pace::Thread { woken: Mutex::new(false), wake: Condvar::new() }
    }

    /// Ends the current [`Pace::wait`], or else the next.
    pub(crate) fn wake(&self) {
        match self {
            Pace::Thread { woken, wake } => {
                *woken.lock() = true;
                wake.notify_one();
            }
            Pace::Task { wake, .. } => wake.notify_one(),
        }
    }

    /// Whether it was woken within `timeout`; [`Duration::MAX`] is none.
    pub(crate) async fn wait(&self, timeout: Duration) -> bool {
        match self {
            Pace::Thread { woken, wake } => {
                let mut woken = woken.lock();
                wake.wait_while_for(&mut woken, |woken| !*woken, timeout);
                std::mem::take(&mut *woken)
            }
            Pace::Task { wake, .. } => tokio::time::timeout(timeout, wake.notified()).await.is_ok(),
        }
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        match self {
            Pace::Thread { .. } => std::thread::sleep(duration),
            Pace::Task { .. } => tokio::time::sleep(duration).await,
        }
    }

    /// Lets others run, and power fail, while a simulated disk syncs. A real one takes its time by itself.
    pub(crate) async fn before_sync(&self) {
        if let Pace::Task { latency, .. } = self {
            tokio::time::sleep(latency()).await;
        }
    }
}

/// Runs a writer whose pace is [`Pace::Thread`].
pub(crate) fn run_on_this_thread(writer: impl Future<Output = ()>) {
    let polled = std::pin::pin!(writer).poll(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_ready(), "the writer only awaits its blocking waiter");
}
