//! The parties' places in the fair CPU scheduler, long computations, and the watchdog.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};

use base_fair_cpu::TenantShare;
use base_net::tasks::TaskGroup;
use parking_lot::Mutex;

use crate::{Party, Share, ShareLimiter};

static SIGN_UP: LazyLock<TenantShare> = LazyLock::new(TenantShare::new);
static ANONYMOUS: LazyLock<TenantShare> = LazyLock::new(TenantShare::new);

/// The parties that have a job. The watchdog removes the others.
static ACTIVE_PARTIES: LazyLock<Mutex<HashMap<Party, Weak<TenantShare>>>> = LazyLock::new(Mutex::default);

/// The scheduler offloads one computation per share, in no order. This makes the parties of a share take turns.
static COMPUTATIONS: LazyLock<ShareLimiter> = LazyLock::new(|| ShareLimiter::new(1));

/// Returns the scheduler's handle for `party`, or `None` if the party is not limited.
pub(crate) fn cpu_share(party: Party) -> Option<Arc<TenantShare>> {
    let share = party.share()?;
    let mut parties = ACTIVE_PARTIES.lock();
    if let Some(existing) = parties.get(&party).and_then(Weak::upgrade) {
        return Some(existing);
    }

    let created = Arc::new(match share {
        Share::Organization(_) => TenantShare::new(),
        Share::SignUp => SIGN_UP.member(),
        Share::Anonymous => ANONYMOUS.member(),
    });
    parties.insert(party, Arc::downgrade(&created));
    Some(created)
}

/// Runs a computation that cannot yield, outside the runtime's worker threads. A share runs one at a time, which also
/// bounds their memory. Once `work` has started, it runs to its end.
pub async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let party = Party::current();
    if party != Party::System {
        let _turn = COMPUTATIONS.acquire(party).await;
        return base_fair_cpu::offload(work).await;
    }

    #[expect(clippy::disallowed_methods, reason = "the operator's work has no share")]
    let task = tokio::task::spawn_blocking(work);
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Starts the thread that takes the CPU permit from a job that does not yield, so that other shares continue. The
/// thread ends when `tasks` is stopped.
///
/// # Errors
/// Fails if the thread cannot be created.
pub fn start_watchdog(tasks: &TaskGroup) -> std::io::Result<()> {
    let stop = tasks.stopping();
    let runtime = tokio::runtime::Handle::current();
    let watch = move || {
        while !stop.is_cancelled() {
            base_fair_cpu::wait_for_inspection();
            if forget_idle_parties() > 0 {
                base_fair_cpu::inspect_threads();
                // If a busy thread was the one that polls the sockets, the others sleep until a task wakes one.
                drop(runtime.spawn(async {}));
            }
        }
    };

    #[expect(clippy::disallowed_methods, reason = "the watchdog runs no tenant's work")]
    let thread = std::thread::Builder::new().name("watchdog".to_owned()).spawn(watch);
    thread.map(drop)
}

/// Returns the number of parties that remain.
fn forget_idle_parties() -> usize {
    let mut parties = ACTIVE_PARTIES.lock();
    parties.retain(|_, share| share.strong_count() > 0);
    parties.len()
}
