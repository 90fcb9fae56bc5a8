//! Reports the controllers' pending work, so that the host can stop them while there is none.

use base_clock::Timestamp;
use tokio::sync::{Notify, watch};

/// A handle for querying the running controllers about their pending work.
#[derive(Debug, Default)]
pub struct PendingWorkProbe {
    pub(crate) requested: Notify,
    pub(crate) response: watch::Sender<PendingWork>,
}

/// The work that would be missed if the controllers stopped now and no object changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PendingWork {
    /// Work is in progress, or a timer is running that would be reset by a restart of the controllers.
    #[default]
    Busy,
    /// No work is due before `due` (`None`: never). Missed node heartbeats are not included; the host must
    /// detect those itself.
    Idle { due: Option<Timestamp> },
}

/// Describes how a controller's timers behave when the controller is stopped and restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimerKind {
    /// A restart resets the timers, so the controller must keep running while it has one.
    InMemory,
    /// The timers are derived from stored objects and the wall clock, so the controller only needs to run
    /// when one is due.
    Stored,
    /// The timers only detect missed node heartbeats.
    Heartbeats,
}

impl PendingWorkProbe {
    /// Returns the controllers' pending work. Waits forever if the controllers are not running.
    pub async fn query(&self) -> PendingWork {
        let mut response = self.response.subscribe();
        self.requested.notify_one();
        // This cannot fail, because `self` owns the sender.
        let _ = response.changed().await;
        *response.borrow()
    }
}
