//! Runs all tasks of one Raft instance inside a single tokio task.
//!
//! openraft divides an instance into about ten tasks, and one write passes between them some twenty times. As tasks of
//! their own, they would wake other threads at many of those steps. Timers and channels are still tokio's.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base_fair_cpu::TaskMultiplexer;
use base_ids::ClusterId;
use futures::channel::oneshot;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};

thread_local! {
    /// The instance whose code this thread is running. openraft's `spawn` has no argument for it.
    static CURRENT: RefCell<Option<InstanceTasks>> = const { RefCell::new(None) };
}

/// The tasks of one Raft instance. The tokio task ends when they have all ended and no clone is left.
#[derive(Clone)]
pub(crate) struct InstanceTasks {
    multiplexer: TaskMultiplexer,
    _in_use: Arc<oneshot::Sender<()>>,
}

impl InstanceTasks {
    pub(crate) fn start(cluster: ClusterId) -> InstanceTasks {
        let multiplexer = TaskMultiplexer::without_share();
        let (in_use, unused) = oneshot::channel();
        let running = multiplexer.clone();
        tokio::spawn(base_telemetry::in_cluster(cluster, async move { running.run(unused).await }));
        InstanceTasks { multiplexer, _in_use: Arc::new(in_use) }
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.multiplexer.spawn(self.clone().enter(Box::pin(task)));
    }

    /// Runs `future` in the caller's task. The tasks that openraft starts from it belong to this instance.
    pub(crate) async fn enter<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        let mut tasks = Some(self);
        poll_fn(|context| {
            let _entered = Entered::new(&mut tasks);
            future.as_mut().poll(context)
        })
        .await
    }
}

/// Lets other threads run the tasks that the caller has woken. Call it before work that may take milliseconds.
///
/// tokio reserves the last woken task for this thread, in its LIFO slot. That task is often the link to another cell,
/// which all clusters need. A new task takes its place there.
pub(crate) fn release_woken_tasks() {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(std::future::ready(()));
    }
}

/// Swaps a value with [`CURRENT`], and swaps it back on drop, also after a panic.
struct Entered<'a>(&'a mut Option<InstanceTasks>);

impl Entered<'_> {
    fn new(tasks: &mut Option<InstanceTasks>) -> Entered<'_> {
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, tasks));
        Entered(tasks)
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        CURRENT.with_borrow_mut(|current| std::mem::swap(current, self.0));
    }
}

/// openraft's tokio runtime, except that `spawn` adds to the current [`InstanceTasks`].
#[derive(Debug)]
pub(crate) struct InstanceRuntime(TokioRuntime);

impl AsyncRuntime for InstanceRuntime {
    type JoinError = oneshot::Canceled;
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (sender, output) = oneshot::channel();
        let task = futures::FutureExt::map(future, |output| drop(sender.send(output)));
        match CURRENT.with_borrow(Clone::clone) {
            Some(tasks) => tasks.spawn(task),
            None => drop(tokio::spawn(task)),
        }
        output
    }

    /// Nothing aborts a task, so one that ends without an output has panicked.
    fn is_panic(_: &Self::JoinError) -> bool {
        true
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> InstanceRuntime {
        InstanceRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_released_task_runs_while_its_waker_blocks() {
        let blocked = tokio::spawn(async {
            let (sender, has_run) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            release_woken_tasks();
            has_run.recv_timeout(Duration::from_secs(20))
        });
        assert_eq!(blocked.await.unwrap(), Ok(()));
    }
}
