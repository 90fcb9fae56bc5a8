//! What the controllers have left to do, for a host that would like to stop them while there is nothing.

use base_clock::Timestamp;
use tokio::sync::{Notify, watch};

/// The way to ask running controllers.
#[derive(Debug, Default)]
pub struct Agenda {
    pub(crate) asked: Notify,
    pub(crate) answer: watch::Sender<Outlook>,
}

/// What would be missed if the controllers stopped now and nothing was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Outlook {
    /// Something is under way, or is timed in a way that would begin anew with them.
    #[default]
    Busy,
    /// Nothing before `due`, if ever; but for a node falling silent, which the host has to look out for.
    Idle { due: Option<Timestamp> },
}

/// What becomes of a controller's timers when it is stopped and started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timers {
    /// They would begin anew, so it must run while it has one.
    InMemory,
    /// They follow from the objects and the wall clock: it is enough to run when one is due.
    Stored,
    /// They only wait for nodes to fall silent.
    Heartbeats,
}

impl Agenda {
    /// Waits for the controllers to look; for ever, if none run.
    pub async fn outlook(&self) -> Outlook {
        let mut answer = self.answer.subscribe();
        self.asked.notify_one();
        // The sender is ours.
        let _ = answer.changed().await;
        *answer.borrow()
    }
}
