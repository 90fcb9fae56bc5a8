//! Recognizes a link that keeps failing for a moment, as one that loses packets does.
//!
//! Such a link is up most of the time, so a check of its present state misses it. A long outage or a restart of the
//! other side is a different fault, and the link counts as healthy as soon as that is over.

use std::time::Duration;

use tokio::time::Instant;

/// A silence that ends within this time after it was noticed is an interruption. It allows for two lost SYN packets.
const MAX_INTERRUPTION: Duration = Duration::from_secs(5);
/// Time for which a link counts as unstable after an interruption.
const UNSTABLE_TIME: Duration = Duration::from_secs(15);

/// The recent history of one link.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinkStability {
    silent_since: Option<Instant>,
    unstable_until: Option<Instant>,
}

impl LinkStability {
    /// Records that the other side has not responded in time.
    pub fn record_silence(&mut self, now: Instant) {
        self.silent_since.get_or_insert(now);
    }

    /// Records that the other side has stopped or restarted, which explains the current silence.
    pub fn record_restart(&mut self) {
        self.silent_since = None;
    }

    /// Records that the other side has responded.
    pub fn record_contact(&mut self, now: Instant) {
        if self.silent_since.take().is_some_and(|since| now - since <= MAX_INTERRUPTION) {
            self.unstable_until = Some(now + UNSTABLE_TIME);
        }
    }

    /// Returns true if the link was interrupted in the last 15 seconds.
    pub fn is_unstable(&self, now: Instant) -> bool {
        self.unstable_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_silence_without_a_restart_makes_a_link_unstable() {
        for (silence_seconds, has_restarted, expected) in
            [(1, false, true), (1, true, false), (6, false, false)]
        {
            let mut link = LinkStability::default();
            let start = Instant::now();
            let end = start + Duration::from_secs(silence_seconds);
            link.record_silence(start);
            link.record_silence(end);
            if has_restarted {
                link.record_restart();
            }
            link.record_contact(end);

            assert_eq!(link.is_unstable(end), expected, "{silence_seconds} s, restart: {has_restarted}");
            link.record_contact(end + UNSTABLE_TIME);
            assert!(!link.is_unstable(end + UNSTABLE_TIME));
        }
    }
}
