//! Where work runs that waits for the disk: on a thread of the runtime's pool, or in a simulation on the only one.

use std::cell::Cell;

use store_log::Latency;
use tokio::task::JoinHandle;

thread_local! {
    static INLINE: Cell<Option<Latency>> = const { Cell::new(None) };
}

/// For the simulator: hosts on this thread do their blocking work on it from now on, with `latency` before and after.
pub fn run_inline(latency: Latency) {
    INLINE.set(Some(latency));
}

/// As [`tokio::task::spawn_blocking`]. `work` must wait for no task and not for the log's writer.
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let Some(latency) = INLINE.get() else { return tokio::task::spawn_blocking(work) };
    tokio::spawn(async move {
        tokio::time::sleep(latency()).await;
        let done = work();
        tokio::time::sleep(latency()).await;
        done
    })
}
