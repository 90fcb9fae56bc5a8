//! The counters of this process. They have one value per kind of share, and none per organization.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::{Party, RequestLimitError, Share};

/// The duration of jobs' polls and computations.
pub static CPU_TIME: TimeByShare = TimeByShare::new();
/// The time that jobs have waited for a CPU permit.
pub static CPU_WAIT: TimeByShare = TimeByShare::new();
/// The time that jobs have waited for their turn at a database connection.
pub static DATABASE_WAIT: TimeByShare = TimeByShare::new();

static PAST_DEADLINE: AtomicU64 = AtomicU64::new(0);
static OVER_MEMORY_BUDGET: AtomicU64 = AtomicU64::new(0);

/// A sum of durations for each kind of share.
#[derive(Debug)]
pub struct TimeByShare {
    organization_micros: AtomicU64,
    sign_up_micros: AtomicU64,
    anonymous_micros: AtomicU64,
}

impl TimeByShare {
    const fn new() -> TimeByShare {
        TimeByShare {
            organization_micros: AtomicU64::new(0),
            sign_up_micros: AtomicU64::new(0),
            anonymous_micros: AtomicU64::new(0),
        }
    }

    pub fn add(&self, party: Party, duration: Duration) {
        let sum = match party.share() {
            None => return,
            Some(Share::Organization(_)) => &self.organization_micros,
            Some(Share::SignUp) => &self.sign_up_micros,
            Some(Share::Anonymous) => &self.anonymous_micros,
        };
        sum.fetch_add(u64::try_from(duration.as_micros()).unwrap_or_default(), Ordering::Relaxed);
    }

    /// Returns each kind's label and sum.
    pub fn series(&self) -> [(&'static str, Duration); 3] {
        let read = |sum: &AtomicU64| Duration::from_micros(sum.load(Ordering::Relaxed));
        [
            ("organization", read(&self.organization_micros)),
            ("sign-up", read(&self.sign_up_micros)),
            ("anonymous", read(&self.anonymous_micros)),
        ]
    }
}

pub(crate) fn count_canceled_request(reason: RequestLimitError) {
    let count = match reason {
        RequestLimitError::Deadline => &PAST_DEADLINE,
        RequestLimitError::Memory => &OVER_MEMORY_BUDGET,
    };
    count.fetch_add(1, Ordering::Relaxed);
}

/// Returns the number of requests that [`crate::limit_request`] has canceled, by reason.
pub fn canceled_requests() -> [(&'static str, u64); 2] {
    [
        ("deadline", PAST_DEADLINE.load(Ordering::Relaxed)),
        ("memory", OVER_MEMORY_BUDGET.load(Ordering::Relaxed)),
    ]
}
