//! Polls in a test until a condition holds. Start at [`Wait`].
//!
//! This crate is not in `dev`, because the fakes and shared suites of other planes use it too.
//!
//! Not here: the retries of production code (`base-backoff`).

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

/// The timeout and interval of polling. The timeout does not interrupt an attempt.
///
/// The `goal` of each method describes the condition for the failure message. The compiler cannot prove that a wait is
/// `Send` if its closure borrows, so join such a wait instead of spawning it.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Wait {
    timeout: Duration,
    interval: Option<Duration>,
    is_real_time: bool,
}

impl Wait {
    /// Polls for `timeout` of tokio's clock, which may be paused.
    ///
    /// The interval grows from 200 ms to 1 s, because a run of kubectl or of the CLI takes CPU time from the fleet.
    pub const fn up_to(timeout: Duration) -> Wait {
        Wait { timeout, interval: None, is_real_time: false }
    }

    /// Polls at a fixed interval.
    pub const fn every_ms(self, interval_ms: u64) -> Wait {
        Wait { interval: Some(Duration::from_millis(interval_ms)), ..self }
    }

    /// Measures the timeout in real time, so that a paused clock may advance by any amount.
    pub const fn in_real_time(self) -> Wait {
        Wait { is_real_time: true, ..self }
    }

    /// Returns the first value of `read` that satisfies `is_done`. Fails at once if `read` does, and after the timeout
    /// with the last value.
    pub async fn until<T: Debug>(
        self,
        goal: &str,
        mut read: impl AsyncFnMut() -> Result<T>,
        is_done: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let started = self.now();
        loop {
            let value = read().await.with_context(|| goal.to_owned())?;
            if is_done(&value) {
                return Ok(value);
            }
            let pause = self.next_pause(started, goal, &value)?;
            tokio::time::sleep(pause).await;
        }
    }

    /// Repeats `attempt` until it succeeds. Fails after the timeout with the last error.
    pub async fn until_ok<T>(self, goal: &str, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let started = self.now();
        loop {
            let pause = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => self.next_pause(started, goal, &error)?,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Like [`Wait::until_ok`], but also repeats after `Ok(false)`.
    pub async fn until_true(
        self,
        goal: &str,
        mut condition: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<()> {
        self.until(goal, async move || Ok(condition().await), |last| matches!(last, Ok(true))).await.map(drop)
    }

    /// Waits until `condition` holds, and panics after the timeout.
    pub async fn assert(self, goal: &str, mut condition: impl AsyncFnMut() -> bool) {
        self.until(goal, async move || Ok(condition().await), |holds| *holds).await.unwrap();
    }

    /// Like [`Wait::until`], but blocks the thread.
    pub fn blocking_until<T: Debug>(
        self,
        goal: &str,
        mut read: impl FnMut() -> Result<T>,
        is_done: impl Fn(&T) -> bool,
    ) -> Result<T> {
        self.blocking_until_ok(goal, || match read() {
            Ok(value) if !is_done(&value) => bail!("{value:?}"),
            outcome => Ok(outcome.with_context(|| goal.to_owned())),
        })?
    }

    /// Like [`Wait::until_ok`], but blocks the thread.
    pub fn blocking_until_ok<T>(self, goal: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        loop {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(error) => std::thread::sleep(self.in_real_time().next_pause(started, goal, &error)?),
            }
        }
    }

    fn now(self) -> Instant {
        if self.is_real_time { Instant::now() } else { tokio::time::Instant::now().into_std() }
    }

    /// Returns the pause before the next attempt, or an error after the timeout.
    fn next_pause(self, started: Instant, goal: &str, last: &dyn Debug) -> Result<Duration> {
        let elapsed = self.now() - started;
        ensure!(elapsed < self.timeout, "{goal}: timed out after {:?}; last result: {last:?}", self.timeout);
        Ok(self.interval.unwrap_or((elapsed / 8).clamp(Duration::from_millis(200), Duration::from_secs(1))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_condition_that_never_holds_fails_with_the_last_result() {
        let wait = Wait::up_to(Duration::from_millis(25)).every_ms(10);
        let mut attempts = 1..;
        let error =
            wait.until("zero", async || Ok(attempts.next()), |count| *count == Some(0)).await.unwrap_err();
        assert_eq!(error.to_string(), "zero: timed out after 25ms; last result: Some(4)");

        assert!(wait.until_true("never", async || Ok(false)).await.is_err());
        assert!(wait.blocking_until("zero", || Ok(1), |count| *count == 0).is_err());
    }
}
