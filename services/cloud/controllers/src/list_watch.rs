//! Lists and watches one resource of the cluster as a single stream, which survives errors and expired revisions.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Gvr, Object};
use base_backoff::ExponentialBackoff;
use futures::stream::{BoxStream, StreamExt};
use tenant_client::{ListOptions, SharedApi, WatchEvent, WatchOptions};

pub(crate) const RELIST_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(200), max: Duration::from_secs(30) };

/// An item of [`list_and_watch`]. A list replaces everything that came before it.
pub enum WatchUpdate {
    Listed(Vec<Arc<Object>>),
    Event(WatchEvent),
}

impl WatchUpdate {
    /// Returns the objects of a list. An event has none.
    pub(crate) fn listed(&self) -> &[Arc<Object>] {
        match self {
            WatchUpdate::Listed(items) => items,
            WatchUpdate::Event(_) => &[],
        }
    }
}

/// Returns the results of `parse`. It yields in between, because a list of large objects can take many seconds.
pub(crate) async fn parse_each<T>(objects: &[Arc<Object>], parse: impl Fn(&Object) -> Option<T>) -> Vec<T> {
    let mut parsed = Vec::new();
    for object in objects {
        base_fair_cpu::yield_if_overdue().await;
        parsed.extend(parse(object));
    }
    parsed
}

enum WatchState {
    List { failures: u32 },
    Watch { after: u64, failures: u32 },
    Stream { stream: tenant_client::WatchStream, after: u64 },
}

/// Lists and watches one resource indefinitely.
pub fn list_and_watch(api: SharedApi, resource: Gvr) -> BoxStream<'static, WatchUpdate> {
    let start = WatchState::List { failures: 0 };
    let step = move |mut state: WatchState| {
        let api = api.clone();
        let resource = resource.clone();
        async move {
            loop {
                state = match state {
                    WatchState::List { failures } => {
                        match api.list(&resource, ListOptions::default()).await {
                            Ok(list) => {
                                let next = WatchState::Watch { after: list.revision, failures: 0 };
                                return Some((WatchUpdate::Listed(list.items), next));
                            }
                            Err(status) => {
                                tracing::debug!(
                                    resource = %resource,
                                    error = %base_error::chain(&status),
                                    "failed to list; will retry"
                                );
                                tokio::time::sleep(RELIST_BACKOFF.after(failures + 1)).await;
                                WatchState::List { failures: failures + 1 }
                            }
                        }
                    }
                    WatchState::Watch { after, failures } => {
                        match api.watch(&resource, WatchOptions { after, ..WatchOptions::default() }).await {
                            Ok(stream) => WatchState::Stream { stream, after },
                            Err(status) if status.code == 410 => WatchState::List { failures },
                            Err(status) => {
                                tracing::debug!(
                                    resource = %resource,
                                    error = %base_error::chain(&status),
                                    "failed to watch; will retry"
                                );
                                tokio::time::sleep(RELIST_BACKOFF.after(failures + 1)).await;
                                WatchState::Watch { after, failures: failures + 1 }
                            }
                        }
                    }
                    WatchState::Stream { mut stream, after } => match stream.next().await {
                        Some(Ok(event)) => {
                            let after = match &event {
                                WatchEvent::Added(object)
                                | WatchEvent::Modified(object)
                                | WatchEvent::Deleted(object) => object.header.revision.max(after),
                                WatchEvent::Bookmark(revision) => after.max(*revision),
                            };
                            return Some((WatchUpdate::Event(event), WatchState::Stream { stream, after }));
                        }
                        Some(Err(status)) if status.code == 410 => WatchState::List { failures: 0 },
                        // Wait, to avoid a busy loop if the server closes watches immediately.
                        Some(Err(_)) | None => {
                            tokio::time::sleep(RELIST_BACKOFF.initial).await;
                            WatchState::Watch { after, failures: 0 }
                        }
                    },
                };
            }
        }
    };

    futures::stream::unfold(start, step).boxed()
}
