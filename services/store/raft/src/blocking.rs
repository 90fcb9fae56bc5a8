//! Runs blocking disk work: on the runtime's blocking pool or, in a simulation, on the only thread.

use std::cell::Cell;

use base_fair_cpu::TenantShare;
use store_log::SyncLatency;
use tokio::task::JoinHandle;

thread_local! {
    static INLINE_LATENCY: Cell<Option<SyncLatency>> = const { Cell::new(None) };
}

/// For the simulator: from now on, hosts on this thread run blocking work inline, with a delay of `latency`
/// before and after it.
pub fn run_inline(latency: SyncLatency) {
    INLINE_LATENCY.set(Some(latency));
}

/// Like [`spawn`], for work that grows with a tenant's data. It is charged to `share`, but never refused or stopped.
pub(crate) fn spawn_for<T: Send + 'static>(
    share: Option<&TenantShare>,
    activity: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    match share.filter(|_| INLINE_LATENCY.get().is_none()) {
        Some(share) => share.spawn_essential(activity, work),
        None => spawn(work),
    }
}

/// Like [`tokio::task::spawn_blocking`]. `work` must not wait for a task or for the log's writer.
#[expect(clippy::disallowed_methods, reason = "key files, removals and the operator's recoveries")]
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let Some(latency) = INLINE_LATENCY.get() else { return tokio::task::spawn_blocking(work) };
    tokio::spawn(async move {
        tokio::time::sleep(latency()).await;
        let result = work();
        tokio::time::sleep(latency()).await;
        result
    })
}
