//! Lists and watches one resource indefinitely, like client-go's reflector.
//!
//! A cluster has about a hundred of these and a cell has thousands of mostly idle clusters. A
//! [`ResourceWatcher`] with an open watch is therefore only a few machine words. The futures for listing,
//! opening a watch and backing off are boxed and exist only while they run.
//!
//! Not here: caches. Each consumer keeps the objects in the form that it needs.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api_machinery::{Gvr, Object, Status};
use base_backoff::ExponentialBackoff;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{BoxStream, Stream, StreamExt};
use tokio::sync::Semaphore;

use crate::api::{ListOptions, ObjectList, SharedApi, WatchEvent, WatchOptions, WatchStream};

const RETRY_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(100), max: Duration::from_secs(30) };

/// A list result or a watch event. A list replaces everything that came before it.
pub enum WatchUpdate {
    Listed { revision: u64, items: Vec<Arc<Object>> },
    Event(WatchEvent),
}

impl WatchUpdate {
    /// Returns the objects of a list. An event has none.
    pub fn listed(&self) -> &[Arc<Object>] {
        match self {
            WatchUpdate::Listed { items, .. } => items,
            WatchUpdate::Event(_) => &[],
        }
    }
}

/// The resource that a [`ResourceWatcher`] follows. The watcher asks for each request, and so stores no copies.
pub trait WatchTarget: Unpin + 'static {
    /// Accompanies each update, so that the streams of several watchers can be merged.
    type Key;

    /// The delay after a 404 or 405. `None` means the usual backoff.
    const NOT_SERVED_RETRY_INTERVAL: Option<Duration> = None;

    fn key(&self) -> Self::Key;
    /// Returns the resource, and the namespace and selectors of its lists and watches.
    fn request(&self) -> (Gvr, ListOptions);
    /// Returns the semaphore that limits concurrent list requests.
    fn list_permits(&self) -> Option<Arc<Semaphore>> {
        None
    }
    /// Returns true if a forbidden list counts as an empty one, after which the stream ends.
    fn is_optional(&self) -> bool {
        false
    }
    /// Returns true to end the stream when it is next polled.
    fn is_stopped(&self) -> bool {
        false
    }
}

impl WatchTarget for (Gvr, ListOptions) {
    type Key = ();

    fn key(&self) {}
    fn request(&self) -> (Gvr, ListOptions) {
        self.clone()
    }
}

/// Lists and watches all objects of one resource. The stream never ends.
pub fn list_and_watch(api: SharedApi, resource: Gvr) -> BoxStream<'static, WatchUpdate> {
    ResourceWatcher::new(api, (resource, ListOptions::default())).map(|((), update)| update).boxed()
}

/// A stream of list results and watch events, which survives errors and expired revisions.
pub struct ResourceWatcher<T> {
    api: SharedApi,
    target: T,
    state: WatcherState,
    /// The revision after which the next watch starts.
    revision: u64,
    /// The number of errors since the last successful request.
    failures: u32,
}

enum WatcherState {
    Listing(BoxFuture<'static, Result<ObjectList, Status>>),
    Opening(BoxFuture<'static, Result<WatchStream, Status>>),
    Watching(WatchStream),
    Ended,
}

impl<T: WatchTarget> ResourceWatcher<T> {
    pub fn new(api: SharedApi, target: T) -> ResourceWatcher<T> {
        let mut watcher =
            ResourceWatcher { api, target, state: WatcherState::Ended, revision: 0, failures: 0 };
        watcher.list_after(Duration::ZERO);
        watcher
    }

    fn list_after(&mut self, wait: Duration) {
        let api = self.api.clone();
        let (gvr, options) = self.target.request();
        let permits = self.target.list_permits();
        self.state = WatcherState::Listing(Box::pin(async move {
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            let _permit = match permits {
                // The semaphore is never closed.
                Some(permits) => permits.acquire_owned().await.ok(),
                None => None,
            };
            api.list(&gvr, options).await
        }));
    }

    fn watch_after(&mut self, wait: Duration) {
        let api = self.api.clone();
        let (gvr, ListOptions { namespace, labels, fields }) = self.target.request();
        let options = WatchOptions { namespace, labels, fields, after: self.revision };
        self.state = WatcherState::Opening(Box::pin(async move {
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            api.watch(&gvr, options).await
        }));
    }

    fn retry(&mut self, status: &Status) {
        self.failures = self.failures.saturating_add(1);
        let is_listing = matches!(self.state, WatcherState::Listing(_));
        let wait = match (status.code, T::NOT_SERVED_RETRY_INTERVAL) {
            (404 | 405, Some(interval)) => interval,
            // Wait before relisting, because an aggregated server may return 410 every time.
            (410, _) if !is_listing => return self.list_after(RETRY_BACKOFF.initial),
            _ => RETRY_BACKOFF.after(self.failures),
        };

        let (gvr, _) = self.target.request();
        let verb = if is_listing { "list" } else { "watch" };
        tracing::debug!(
            resource = %gvr,
            verb,
            error = %base_error::chain(&status),
            wait_ms = wait.as_millis() as u64,
            "failed to list or watch; will retry"
        );
        if is_listing { self.list_after(wait) } else { self.watch_after(wait) }
    }
}

impl<T: WatchTarget> Stream for ResourceWatcher<T> {
    type Item = (T::Key, WatchUpdate);

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let update = loop {
            if this.target.is_stopped() {
                return Poll::Ready(None);
            }

            match &mut this.state {
                WatcherState::Listing(response) => match ready!(response.poll_unpin(cx)) {
                    Ok(ObjectList { revision, items }) => {
                        this.revision = revision;
                        this.failures = 0;
                        this.watch_after(Duration::ZERO);
                        break WatchUpdate::Listed { revision, items };
                    }
                    Err(status) if status.code == 403 && this.target.is_optional() => {
                        this.state = WatcherState::Ended;
                        break WatchUpdate::Listed { revision: this.revision, items: Vec::new() };
                    }
                    Err(status) => this.retry(&status),
                },
                WatcherState::Opening(response) => match ready!(response.poll_unpin(cx)) {
                    Ok(stream) => {
                        this.failures = 0;
                        this.state = WatcherState::Watching(stream);
                    }
                    Err(status) => this.retry(&status),
                },
                WatcherState::Watching(stream) => match ready!(stream.poll_next_unpin(cx)) {
                    Some(Ok(event)) => {
                        this.revision = this.revision.max(match &event {
                            WatchEvent::Added(object)
                            | WatchEvent::Modified(object)
                            | WatchEvent::Deleted(object) => object.header.revision,
                            WatchEvent::Bookmark(revision) => *revision,
                        });
                        break WatchUpdate::Event(event);
                    }
                    Some(Err(status)) => this.retry(&status),
                    // Servers close watches from time to time. The delay prevents a busy loop if one closes
                    // them immediately.
                    None => this.watch_after(RETRY_BACKOFF.initial),
                },
                WatcherState::Ended => return Poll::Ready(None),
            }
        };
        Poll::Ready(Some((this.target.key(), update)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{FakeApi, TokioClock};

    #[tokio::test(start_paused = true)]
    async fn an_expired_watch_is_followed_by_a_delay_and_a_list() {
        for fails_to_open in [true, false] {
            let api = Arc::new(FakeApi::new(TokioClock::shared()));
            let mut updates = list_and_watch(api.clone(), Gvr::core("pods"));
            assert!(matches!(updates.next().await, Some(WatchUpdate::Listed { .. })));

            api.put(&Gvr::core("pods"), serde_json::json!({"metadata": {"name": "a", "namespace": "d"}}));
            if fails_to_open {
                api.fail_next("watch", "pods", Status::expired("compacted"));
            } else {
                api.compact();
            }

            let started = tokio::time::Instant::now();
            assert_eq!(updates.next().await.unwrap().listed().len(), 1);
            assert!(started.elapsed() >= RETRY_BACKOFF.initial, "fails_to_open: {fails_to_open}");
        }
    }
}
