//! Small calculations with the wall clock.

use std::time::Duration;

use base_clock::Timestamp;

use crate::CoreState;

pub fn saturating_add(now: Timestamp, duration: Duration) -> Timestamp {
    now.saturating_add(duration).unwrap_or(Timestamp::MAX)
}

/// Returns the current month, such as `2026-12`.
pub fn current_month(state: &CoreState) -> String {
    state.now().strftime("%Y-%m").to_string()
}
