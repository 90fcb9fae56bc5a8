//! The recent errors of one cluster's webhooks, scheduler and controllers, for the cluster's admins.
//!
//! Not here: the process's own log, which is only for the operator.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use api_machinery::truncate_text;

/// Together, these limit a replica's log to about 250 KiB.
const MAX_ENTRIES: usize = 250;
const MAX_MESSAGE_BYTES: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorLogEntry {
    /// `webhook`, `scheduler` or `controller`.
    pub component: &'static str,
    pub message: String,
    /// The number of occurrences, and the time of the last one.
    pub count: u32,
    pub time: SystemTime,
}

/// A bounded log in memory. Clones share the entries, and an empty log has no buffer.
#[derive(Debug, Clone, Default)]
pub struct ErrorLog(Arc<Mutex<VecDeque<ErrorLogEntry>>>);

impl ErrorLog {
    /// Adds an error. A repeated one is only counted, so that a loop of retries does not displace the others.
    pub fn record(&self, component: &'static str, message: &str) {
        let message = truncate_text(message, MAX_MESSAGE_BYTES).into_owned();
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let same = entries.iter().rposition(|entry| entry.component == component && entry.message == message);
        let earlier_count = same.and_then(|index| entries.remove(index)).map_or(0, |entry| entry.count);
        if entries.len() >= MAX_ENTRIES {
            // The oldest entry of the noisiest component makes room.
            let has_many =
                entries.iter().filter(|entry| entry.component == component).count() > MAX_ENTRIES / 3;
            let oldest = entries.iter().position(|entry| (entry.component == component) == has_many);
            entries.remove(oldest.unwrap_or(0));
        }
        let count = earlier_count.saturating_add(1);
        entries.push_back(ErrorLogEntry { component, message, count, time: SystemTime::now() });
    }

    /// Returns the entries, oldest first.
    pub fn entries(&self) -> Vec<ErrorLogEntry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_and_a_flood_spares_other_components() {
        let log = ErrorLog::default();
        log.record("webhook", "down");
        log.record("webhook", "down");
        (0..2 * MAX_ENTRIES).for_each(|pod| log.record("scheduler", &format!("pod {pod}")));
        let entries = log.entries();
        assert_eq!((entries.len(), entries[0].component, entries[0].count), (MAX_ENTRIES, "webhook", 2));
    }
}
