//! The reservation of one running request.
//!
//! A request has one reservation, which grows to the need of its largest step. The allocator measures what earlier
//! steps have left behind. A request gives up its reservation before it waits for a larger one, and a nested
//! request shares the outer one, so requests cannot deadlock.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use api_machinery::{Status, steps};
use base_memory::Reservation;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::yield_now;

use crate::accounts::{RequestBudget, RequestReservation};
use crate::{LARGE_OBJECT_BYTES, estimate};

/// Decoded copies of an object while it is converted or deleted: the input and the result.
pub(crate) const DECODE_COPIES: usize = 2;
/// Decoded copies of an object during a write: the old and the new object, both again for validation, the request's
/// input, and the sets of managed fields.
const WRITE_COPIES: usize = 6;

/// Work that allocates this much takes several milliseconds.
const MIN_OFFLOADED_BYTES: usize = 4 << 20;

/// Time after which a loop lets other tasks run.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The CPU time of one poll after which a request fails. A cell ends its process at 5 s by default.
const MAX_POLL_CPU_TIME: Duration = Duration::from_secs(3);

tokio::task_local! {
    static REQUEST: Arc<RequestState>;
}

#[derive(Debug)]
struct RequestState {
    budget: RequestBudget,
    reservation: Mutex<Option<RequestReservation>>,
    /// Set when a reservation has failed. `AdmittedRequest::run` returns it.
    rejection: Mutex<Option<Status>>,
    is_offloaded: AtomicBool,
}

/// A request and its reservation, which is released on drop.
#[derive(Debug)]
pub struct AdmittedRequest(Arc<RequestState>);

impl AdmittedRequest {
    pub(crate) fn new(budget: RequestBudget, reservation: Option<RequestReservation>) -> AdmittedRequest {
        AdmittedRequest(Arc::new(RequestState {
            budget,
            reservation: Mutex::new(reservation),
            rejection: Mutex::new(None),
            is_offloaded: AtomicBool::new(false),
        }))
    }

    /// Runs the request's handler. Inside another request, `work` becomes a part of that request.
    ///
    /// # Errors
    /// The error of `work`. `TooManyRequests` (429) if memory did not become available in time, and
    /// `RequestEntityTooLarge` (413) if a step needs more than half of the budget and the allocated memory
    /// leaves no room for it, or if a step computes for seconds without yielding.
    pub async fn run<T>(
        &self,
        mut work: impl Future<Output = Result<T, Status>> + Unpin,
    ) -> Result<T, Status> {
        if REQUEST.try_with(|_| ()).is_ok() {
            return work.await;
        }
        let inline = poll_fn(|context| match self.0.is_offloaded.load(Ordering::Relaxed) {
            true => Poll::Ready(None),
            // One task can run many requests, such as the creates of a ReplicaSet.
            false if base_fair_cpu::is_poll_overdue() => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            false => self.poll_work(&mut work, context).map(Some),
        });
        if let Some(result) = inline.await {
            return result;
        }
        // `offload` yields too, so the task's own waker cannot tell whether `work` was woken.
        let signal = Arc::new(WakeSignal(Notify::new()));
        let waker = Waker::from(signal.clone());
        loop {
            base_fair_cpu::yield_if_overdue().await;
            let job = || self.poll_work(&mut work, &mut Context::from_waker(&waker));
            if let Poll::Ready(result) = base_fair_cpu::offload(job).await {
                return result;
            }
            signal.0.notified().await;
        }
    }

    fn poll_work<T>(
        &self,
        work: &mut (impl Future<Output = Result<T, Status>> + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<Result<T, Status>> {
        let poll = || REQUEST.sync_scope(self.0.clone(), || Pin::new(work).poll(context));
        match steps::run_until(base_fair_cpu::work_limit(MAX_POLL_CPU_TIME), poll) {
            Ok(Poll::Pending) => {
                self.0.rejection.lock().take().map_or(Poll::Pending, |status| Poll::Ready(Err(status)))
            }
            Ok(ready) => ready,
            Err(steps::Interrupted) => Poll::Ready(Err(Status::too_large(
                "the request needs too much CPU time or memory: make the object smaller, or use fewer or smaller \
                 policies, quotas, limit ranges and roles",
            ))),
        }
    }

    /// Ends the request. Returns its reservation if that came from an allowance. An allowance does not see
    /// allocations, so the caller must keep the reservation until the response has been sent.
    pub fn into_allowance(self) -> Option<Reservation> {
        let held = self.0.reservation.lock().take()?;
        held.is_allowance.then_some(held.reservation)
    }
}

struct WakeSignal(Notify);

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

pub(crate) fn current_budget() -> Option<RequestBudget> {
    REQUEST.try_with(|request| request.budget.clone()).ok()
}

/// Grows the running request's reservation to `bytes`. If they do not become available within a few seconds, the
/// request is canceled, and this function does not return.
pub async fn reserve(bytes: usize) {
    let bytes = bytes as u64;
    let is_enough = |held: &RequestReservation| held.reservation.bytes() >= bytes;
    let growing = REQUEST.try_with(|request| {
        let is_reserved = request.reservation.lock().as_ref().is_some_and(is_enough);
        (!is_reserved).then(|| request.clone())
    });
    let Ok(Some(request)) = growing else { return };
    *request.reservation.lock() = None;
    match request.budget.reserve(bytes).await {
        Ok(held) => *request.reservation.lock() = Some(held),
        Err(status) => {
            *request.rejection.lock() = Some(status);
            pending::<()>().await;
        }
    }
}

/// Offloads the remaining polls of the running request, because it has long steps that cannot yield.
pub async fn offload_request() {
    if REQUEST.try_with(|request| !request.is_offloaded.swap(true, Ordering::Relaxed)).unwrap_or(false) {
        yield_now().await;
    }
}

/// Call this between long steps. The request ends here if its client has left or its deadline has passed.
pub async fn yield_if_offloaded() {
    if REQUEST.try_with(|request| request.is_offloaded.load(Ordering::Relaxed)).unwrap_or(false) {
        yield_now().await;
    }
}

/// Like [`reserve`], for a computation that produces `bytes`. A large one is offloaded.
pub async fn reserve_and_offload(bytes: usize) {
    reserve(bytes).await;
    if bytes >= MIN_OFFLOADED_BYTES {
        offload_request().await;
    }
}

/// Prepares the running request to decode `json`, or to convert it to another format.
pub async fn reserve_to_decode(json: &[u8]) {
    reserve_and_offload(estimate::json_bytes(json) * DECODE_COPIES).await;
    if json.len() >= LARGE_OBJECT_BYTES {
        offload_request().await;
    }
}

/// Prepares the running request to write an object that takes `decoded_bytes` when it is decoded.
pub async fn reserve_to_write(decoded_bytes: usize) {
    reserve_and_offload(decoded_bytes * WRITE_COPIES).await;
}

/// Prepares the running request to delete the stored object `json`. This also works in a full cluster.
pub async fn reserve_to_delete(json: &[u8]) {
    reserve_or_use_allowance(estimate::json_bytes(json) * DECODE_COPIES).await;
}

/// Like [`reserve_and_offload`], for a step that a delete needs too. In a full cluster, an essential request reserves
/// only a part of its allowance, so that it is not refused.
pub async fn reserve_or_use_allowance(bytes: usize) {
    let Ok(granted) = REQUEST.try_with(|request| request.budget.delete_bytes(bytes as u64)) else { return };
    reserve(granted as usize).await;
    if bytes >= MIN_OFFLOADED_BYTES {
        offload_request().await;
    }
}

/// Divides a long loop into short polls.
#[derive(Debug)]
pub struct Pacer {
    started: Instant,
}

impl Pacer {
    pub fn start() -> Pacer {
        Pacer { started: Instant::now() }
    }

    /// Returns true if the loop has used up its time.
    pub fn is_due(&self) -> bool {
        self.started.elapsed() >= TIME_SLICE
    }

    /// Yields if the loop has used up its time. Call it in every iteration.
    pub async fn pace(&mut self) {
        if self.is_due() {
            yield_now().await;
            self.started = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use base_fair_cpu::TenantShare;
    use base_memory::MemoryAccount;

    use super::*;
    use crate::ClusterBudget;
    use crate::RequestPriority::{Anonymous, Essential, Normal};

    const MIB: usize = 1 << 20;

    fn cluster() -> (MemoryAccount, ClusterBudget) {
        let memory = MemoryAccount::new();
        memory.set_limit_bytes(64 << 20);
        (memory.clone(), ClusterBudget::new(memory))
    }

    async fn code_of(budget: RequestBudget, steps: impl Future<Output = ()>) -> u16 {
        let handler = Box::pin(async {
            steps.await;
            Ok(200)
        });
        budget.run(handler).await.unwrap_or_else(|status| status.code)
    }

    #[tokio::test(start_paused = true)]
    async fn full_cluster_serves_only_small_and_essential_requests() {
        let (memory, cluster) = cluster();
        for (used, priority, bytes, expected) in [
            (0, Normal, 64 * MIB, 200),
            (0, Normal, 65 * MIB, 413),
            (0, Anonymous, 2 * MIB, 200),
            (0, Anonymous, 3 * MIB, 413),
            (64, Normal, MIB, 200),
            (64, Normal, 2 * MIB, 429),
            (64, Essential, 4 * MIB, 200),
            (64, Essential, 5 * MIB, 429),
            (64, Anonymous, MIB, 200),
        ] {
            let _used = memory.try_reserve(used << 20).unwrap();
            let actual = code_of(cluster.for_priority(priority), reserve(bytes)).await;
            assert_eq!(actual, expected, "{priority:?} needs {bytes} with {used} MiB in use");
        }
        let _used = memory.try_reserve(64 << 20).unwrap();
        let largest = "{},".repeat(500_000);
        assert_eq!(
            code_of(cluster.for_priority(Essential), reserve_to_delete(largest.as_bytes())).await,
            200
        );
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_waits_for_its_own_memory_is_too_large() {
        // In MiB, with a limit of 64.
        for (case, allocated, reserved, needed, expected) in [
            ("it fits beside its decoded body", 16, 0, 40, 200),
            ("it fits only without its decoded body", 16, 0, 56, 413),
            ("another request is in its way", 16, 32, 40, 429),
            ("a modest request in a full cluster", 56, 0, 16, 429),
        ] {
            let (memory, cluster) = cluster();
            let _other = memory.try_reserve(reserved << 20).unwrap();
            let _decoded =
                memory.run(|| std::hint::black_box(Vec::<u8>::with_capacity(allocated * MIB - 64)));
            assert_eq!(
                code_of(cluster.for_priority(Normal), reserve(needed * MIB)).await,
                expected,
                "{case}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn growing_and_nested_requests_do_not_deadlock() {
        let (memory, cluster) = cluster();
        let request = || {
            code_of(cluster.for_priority(Normal), async {
                reserve(30 * MIB).await;
                yield_now().await;
                assert_eq!(code_of(cluster.for_priority(Normal), reserve(60 * MIB)).await, 200);
            })
        };
        assert_eq!(tokio::join!(request(), request()), (200, 200));
        assert_eq!(memory.reserved_bytes(), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn offloaded_request_frees_the_thread_and_is_woken() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let steps = async move {
            reserve_and_offload(MIN_OFFLOADED_BYTES).await;
            // The runtime has one thread, so this task can only run if the request is offloaded.
            let neighbor = tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60)).unwrap();
            neighbor.await.unwrap().unwrap();
            yield_if_offloaded().await;
        };
        let request = TenantShare::new().schedule(code_of(cluster().1.for_priority(Normal), steps));
        assert_eq!(tokio::spawn(request).await.unwrap(), 200);
    }

    #[tokio::test]
    async fn request_that_computes_without_end_fails() {
        let (_memory, cluster) = cluster();
        let endless = async { (0..u64::MAX).for_each(|_| steps::charge(1)) };
        assert_eq!(code_of(cluster.for_priority(Normal), endless).await, 413);
        assert_eq!(code_of(cluster.for_priority(Normal), async { steps::charge(1000) }).await, 200);
    }
}
