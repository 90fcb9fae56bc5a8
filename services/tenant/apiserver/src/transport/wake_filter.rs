//! Skips the polls of a future that has not been woken.
//!
//! A connection and a watch each wait for several rare events, such as a shutdown or a revoked credential. A task has
//! only one waker, so each watch event would poll all of them, and take locks that other connections share.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use futures::task::AtomicWaker;

struct WakeFlag {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

/// Wraps `future` so that it is polled at the start, and then only after it has woken its task.
pub fn poll_when_woken<T>(mut future: BoxFuture<'_, T>) -> impl Future<Output = T> + Send + Unpin {
    let flag = Arc::new(WakeFlag { is_woken: AtomicBool::new(true), task: AtomicWaker::new() });
    poll_fn(move |context| {
        flag.task.register(context.waker());
        if !flag.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(&Waker::from(flag.clone())))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn future_is_polled_only_after_it_has_woken_its_newest_task() {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let polls = Arc::new(AtomicUsize::new(0));
        let counter = polls.clone();
        let counted = poll_fn(move |context| {
            counter.fetch_add(1, Ordering::Relaxed);
            receiver.poll_unpin(context)
        });
        let mut future = poll_when_woken(counted.boxed());
        for _ in 0..3 {
            assert!((&mut future).now_or_never().is_none());
        }
        let task = tokio::spawn(future);
        tokio::task::yield_now().await;
        sender.send(7).unwrap();
        assert_eq!(task.await.unwrap(), Ok(7));
        assert_eq!(polls.load(Ordering::Relaxed), 2);
    }
}
