//! Runs stored work, such as workflows and deliveries, with one task per key.
//!
//! A loop finds the work with [`TaskRunner::scan`], and passes all of it to [`TaskRunner::start`]. A restart, a failover
//! and a task that has failed therefore take the same path. A task with several steps uses a [`StepLoop`]. Spawn the loop
//! with [`crate::leases::spawn_exclusive`], which drops the runner when the lease is lost.
//!
//! Not here: limits on concurrency. A task takes a permit of a `ShareLimiter`, or the loop starts only some of the work.

use std::fmt::Display;
use std::hash::Hash;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use base_backoff::{BackoffDelays, ExponentialBackoff};
use base_telemetry::ScopedFuture;
use futures::future::{BoxFuture, FutureExt};
use manager_db::DbError;
use tokio::sync::watch;
use tokio_util::task::JoinMap;

/// The tasks of one kind of work. Dropping it cancels them.
pub struct TaskRunner<K> {
    tasks: JoinMap<K, ()>,
    wake: Option<watch::Receiver<u64>>,
}

impl<K> Default for TaskRunner<K> {
    fn default() -> TaskRunner<K> {
        TaskRunner { tasks: JoinMap::new(), wake: None }
    }
}

impl<K: Hash + Eq + Display> TaskRunner<K> {
    /// Returns a runner that scans at once at its start, and after each change of `wake`.
    pub fn woken_by(mut wake: watch::Receiver<u64>) -> TaskRunner<K> {
        wake.mark_changed();
        TaskRunner { tasks: JoinMap::new(), wake: Some(wake) }
    }

    /// Waits for `interval` or a wake-up, and then runs `query`. Logs a failure as "failed to `action`".
    pub async fn scan<T>(
        &mut self,
        action: &str,
        interval: Duration,
        query: impl Future<Output = Result<T, DbError>>,
    ) -> Option<T> {
        match &mut self.wake {
            Some(wake) => _ = tokio::time::timeout(interval, wake.changed()).await,
            None => tokio::time::sleep(interval).await,
        }
        self.remove_finished();
        query.await.inspect_err(|error| log_failure(action, error)).ok()
    }

    /// Spawns `task`, unless `key` has one. The task comes from `base_telemetry::in_cluster` or `in_organization`.
    pub fn start(&mut self, key: K, task: ScopedFuture<impl Future<Output = ()> + Send + 'static>) {
        if !self.is_running(&key) {
            self.tasks.spawn(key, task.boxed());
        }
    }

    pub fn is_running(&mut self, key: &K) -> bool {
        self.remove_finished();
        self.tasks.contains_key(key)
    }

    fn remove_finished(&mut self) {
        while let Some((key, result)) = self.tasks.try_join_next() {
            if result.is_err_and(|error| error.is_panic()) {
                tracing::error!(%key, "a background task panicked; will retry");
            }
        }
    }
}

pub enum StepOutcome {
    Ended,
    Progressed,
    Waiting,
}

/// Paces the steps of one task: `while steps.take(Box::pin(step())).await {}`.
pub struct StepLoop {
    action: &'static str,
    delays: BackoffDelays,
}

impl StepLoop {
    /// The delay between two steps starts again from the minimum of `backoff` whenever a step makes progress.
    pub fn new(action: &'static str, backoff: ExponentialBackoff) -> StepLoop {
        StepLoop { action, delays: backoff.delays() }
    }

    /// Runs `step`, logs a failure or a panic, and waits until the next step is due. Returns false if the work has ended.
    pub async fn take(&mut self, step: BoxFuture<'_, Result<StepOutcome, DbError>>) -> bool {
        match AssertUnwindSafe(step).catch_unwind().await {
            Ok(Ok(StepOutcome::Ended)) => return false,
            Ok(Ok(StepOutcome::Progressed)) => self.delays.reset(),
            Ok(Ok(StepOutcome::Waiting)) => {}
            Ok(Err(error)) => log_failure(self.action, &error),
            Err(_) => tracing::error!(error = "panic", "failed to {}; will retry", self.action),
        }
        tokio::time::sleep(self.delays.next_delay()).await;
        true
    }
}

fn log_failure(action: &str, error: &DbError) {
    tracing::warn!(error = %base_error::chain(error), "failed to {action}; will retry");
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use base_ids::ClusterId;
    use tokio::sync::oneshot;
    use tokio::time::Instant;
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    /// Returns the number of seconds that the next scan waits.
    async fn next_scan(runner: &mut TaskRunner<u8>) -> u64 {
        let started = Instant::now();
        assert_eq!(runner.scan("list", INTERVAL, ready(Ok(7))).await, Some(7));
        started.elapsed().as_secs()
    }

    /// Offers `work` to the runner. The receiver gets an error if the task is dropped before its end.
    fn start(
        runner: &mut TaskRunner<u8>,
        key: u8,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            work.await;
            let _ = sender.send(());
        };
        runner.start(key, base_telemetry::in_cluster(ClusterId::generate(), task));
        receiver
    }

    async fn bug<T>() -> T {
        panic!("a bug")
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_follows_the_interval_or_a_wake_up() {
        assert_eq!(next_scan(&mut TaskRunner::default()).await, 10, "without wake-ups");

        let (wake, woken) = watch::channel(0);
        let mut runner = TaskRunner::woken_by(woken);
        assert_eq!(next_scan(&mut runner).await, 0, "at the start");
        assert_eq!(next_scan(&mut runner).await, 10, "without a change");

        wake.send_replace(1);
        assert_eq!(next_scan(&mut runner).await, 0, "after a change between two scans");
        let (waited, _) = tokio::join!(next_scan(&mut runner), async { wake.send_replace(2) });
        assert_eq!(waited, 0, "after a change during the wait");
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_has_one_task_which_delays_no_other_key() {
        let mut runner = TaskRunner::default();
        let mut stuck = start(&mut runner, 1, pending());
        assert!(start(&mut runner, 1, ready(())).await.is_err());
        assert!(start(&mut runner, 2, ready(())).await.is_ok());
        assert_eq!(stuck.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_free_after_its_task_has_ended_or_panicked() {
        let mut runner = TaskRunner::default();
        start(&mut runner, 1, ready(()));
        start(&mut runner, 2, bug());
        next_scan(&mut runner).await;
        for key in [1, 2] {
            assert!(start(&mut runner, key, ready(())).await.is_ok(), "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_the_runner_cancels_its_tasks() {
        let mut runner = TaskRunner::default();
        let task = start(&mut runner, 1, pending());
        next_scan(&mut runner).await;
        assert!(runner.is_running(&1));

        drop(runner);
        assert!(tokio::time::timeout(INTERVAL, task).await.unwrap().is_err());
    }

    struct LineCounter(Arc<AtomicUsize>);

    impl<S: tracing::Subscriber> Layer<S> for LineCounter {
        fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_is_logged_once_and_steps_back_off_until_they_progress() {
        let lines = Arc::new(AtomicUsize::new(0));
        let subscriber = tracing_subscriber::registry().with(LineCounter(lines.clone()));
        let _guard = tracing::subscriber::set_default(subscriber);

        let backoff = ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(4) };
        let mut steps = StepLoop::new("count", backoff);
        // The expected values are the result, the delay in seconds and the number of log lines.
        for (name, step, expected) in [
            ("waiting", ready(Ok(StepOutcome::Waiting)).boxed(), (true, 1, 0)),
            ("failure", ready(Err(DbError::SharedSessions)).boxed(), (true, 2, 1)),
            ("panic", bug().boxed(), (true, 4, 1)),
            ("maximum", ready(Ok(StepOutcome::Waiting)).boxed(), (true, 4, 0)),
            ("progress", ready(Ok(StepOutcome::Progressed)).boxed(), (true, 1, 0)),
            ("end", ready(Ok(StepOutcome::Ended)).boxed(), (false, 0, 0)),
        ] {
            let started = Instant::now();
            let continues = steps.take(step).await;
            let actual = (continues, started.elapsed().as_secs(), lines.swap(0, Ordering::Relaxed));
            assert_eq!(actual, expected, "{name}");
        }

        let query = ready(Err::<(), _>(DbError::SharedSessions));
        let found = TaskRunner::<u8>::default().scan("list", INTERVAL, query).await;
        assert_eq!((found, lines.load(Ordering::Relaxed)), (None, 1));
    }
}
