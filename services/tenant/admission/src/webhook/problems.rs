//! Tracks the admission webhooks whose recent calls have failed or were slow, for the cluster's health.
//!
//! Not here: the messages of all failed calls (`tenant_client::ErrorLog`).

use std::time::Duration;

use api_machinery::truncate_text;
use tokio::time::Instant;

/// A call that takes this long is slow. It alone uses up upstream's latency objective for a write.
const SLOW_CALL: Duration = Duration::from_secs(1);
/// This many good calls in a row end a problem. With fewer, a webhook that fails now and then would look healthy.
const GOOD_CALLS_TO_RECOVER: u8 = 3;
/// A problem also ends after this time without a bad call, because the webhook may not be called again.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(600);
/// Together, these limit a replica's list to about 30 KiB.
const MAX_PROBLEMS: usize = 20;
const MAX_ERROR_BYTES: usize = 512;

/// One webhook in one revision of its configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookSource {
    /// `mutatingwebhookconfigurations` or `validatingwebhookconfigurations`.
    pub collection: &'static str,
    pub configuration: String,
    pub revision: u64,
    pub name: String,
}

/// The last call to a webhook that has failed or was slow.
#[derive(Debug, Clone)]
pub struct BadWebhookCall {
    pub source: WebhookSource,
    /// `None` if the call was only slow.
    pub error: Option<String>,
    /// `failurePolicy: Ignore`.
    pub fails_open: bool,
    pub duration: Duration,
    pub time: Instant,
}

/// The last bad call of each webhook, with the number of good calls since then.
#[derive(Debug, Default)]
pub(super) struct WebhookProblems(Vec<(BadWebhookCall, u8)>);

impl WebhookProblems {
    pub(super) fn is_bad(duration: Duration, error: Option<&str>) -> bool {
        error.is_some() || duration >= SLOW_CALL
    }

    pub(super) fn record_bad(&mut self, mut call: BadWebhookCall) {
        call.error = call.error.map(|error| truncate_text(&error, MAX_ERROR_BYTES).into_owned());
        self.0.retain(|(earlier, _)| earlier.source != call.source);
        if self.0.len() >= MAX_PROBLEMS {
            self.0.remove(0);
        }
        self.0.push((call, 0));
    }

    /// Counts a good call of the webhook for which `is_source` holds.
    pub(super) fn record_good(&mut self, is_source: impl Fn(&WebhookSource) -> bool) {
        self.0.retain_mut(|(call, good_calls)| {
            *good_calls += u8::from(is_source(&call.source));
            *good_calls < GOOD_CALLS_TO_RECOVER
        });
    }

    pub(super) fn current(&mut self, now: Instant) -> Vec<BadWebhookCall> {
        self.0.retain(|(call, _)| now.duration_since(call.time) < PROBLEM_LIFETIME);
        self.0.iter().map(|(call, _)| call.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_ends_after_three_good_calls_or_ten_minutes() {
        // `b` is a bad call, `g` a good one, and `o` a good call of another webhook.
        for (calls, minutes_later, expected) in [
            ("g", 0, 0),
            ("bb", 9, 1),
            ("b", 10, 0),
            ("bgg", 0, 1),
            ("bggg", 0, 0),
            ("bggbgg", 0, 1),
            ("booo", 0, 1),
        ] {
            let time = Instant::now();
            let source = WebhookSource {
                collection: "validatingwebhookconfigurations",
                configuration: "policy".to_owned(),
                revision: 1,
                name: "check.example.com".to_owned(),
            };
            let bad = BadWebhookCall { source, error: None, fails_open: true, duration: SLOW_CALL, time };

            let mut problems = WebhookProblems::default();
            for call in calls.chars() {
                match call {
                    'b' => problems.record_bad(bad.clone()),
                    _ => problems.record_good(|_| call == 'g'),
                }
            }
            let now = time + Duration::from_secs(60 * minutes_later);
            assert_eq!(problems.current(now).len(), expected, "{calls}");
        }
    }
}
