//! The deadline and the memory budget of requests.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use base_fair_cpu::TenantShare;

use crate::metrics::count_canceled_request;

/// The longest ordinary wait is that of a burst of requests for kubeconfigs, about a minute.
const DEADLINE: Duration = Duration::from_secs(120);

/// The live allocations of one share. The largest pages take some tens of megabytes while they are built.
const MEMORY_BUDGET_BYTES: u64 = 256 << 20;

/// A request that has allocated less is never canceled, so a full share still serves ordinary requests.
const SMALL_REQUEST_BYTES: i64 = 1 << 20;

/// The reason for which a request was canceled. It may have had an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestLimitError {
    #[error("the request did not finish within {} seconds", DEADLINE.as_secs())]
    Deadline,
    #[error("too many large requests are running; try again, or request smaller pages")]
    Memory,
}

/// Runs a request of the running job. The system's requests have no limits.
///
/// # Errors
/// Cancels `work` at its deadline, or if it is large while its share exceeds the memory budget.
pub async fn limit_request<F: Future + ?Sized>(
    mut work: Pin<Box<F>>,
) -> Result<F::Output, RequestLimitError> {
    let Some(share) = TenantShare::current() else { return Ok(work.await) };

    // This also counts what the share's other jobs allocate during the same polls, which is little.
    let mut grown_bytes = 0;
    let within_budget = poll_fn(|context| {
        let before = share.memory().allocated_bytes();
        let poll = work.as_mut().poll(context);
        let after = share.memory().allocated_bytes();
        grown_bytes += after.cast_signed() - before.cast_signed();

        if poll.is_pending() && after > MEMORY_BUDGET_BYTES && grown_bytes > SMALL_REQUEST_BYTES {
            return Poll::Ready(Err(RequestLimitError::Memory));
        }
        poll.map(Ok)
    });

    let outcome = tokio::time::timeout(DEADLINE, within_budget).await;
    outcome.unwrap_or(Err(RequestLimitError::Deadline)).inspect_err(|reason| count_canceled_request(*reason))
}

#[cfg(test)]
mod tests {
    use std::alloc::System;
    use std::hint::black_box;

    use base_ids::OrgId;
    use base_memory::AccountingAllocator;

    use super::*;
    use crate::{Job, Party};

    #[global_allocator]
    static ALLOCATOR: AccountingAllocator<System> = AccountingAllocator(System);

    #[tokio::test(start_paused = true)]
    async fn slow_requests_end_and_so_do_the_large_ones_of_a_full_share() {
        let allocate = |bytes: usize| black_box(Vec::<u8>::with_capacity(bytes));
        let eve = Party::SignUp(OrgId::generate());
        let ann = Party::SignUp(OrgId::generate());
        let red = Party::Organization(OrgId::generate());
        let _held = Job::new(eve).run(async { allocate(300 << 20) }).await;

        for (party, bytes, seconds, expected) in [
            (eve, 8 << 20, 1, Err(RequestLimitError::Memory)),
            (ann, 8 << 20, 1, Err(RequestLimitError::Memory)),
            (ann, 64 << 10, 1, Ok(())),
            (red, 8 << 20, 1, Ok(())),
            (red, 0, 121, Err(RequestLimitError::Deadline)),
            (Party::System, 300 << 20, 121, Ok(())),
        ] {
            let request = Box::pin(async {
                let _page = allocate(bytes);
                tokio::time::sleep(Duration::from_secs(seconds)).await;
            });
            let actual = Job::new(party).run(limit_request(request)).await;
            assert_eq!(actual, expected, "{party:?} with {bytes} bytes for {seconds} s");
        }
    }
}
