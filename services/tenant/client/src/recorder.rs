//! Writes the Events of one component: best effort, counted, bounded.
//!
//! [`Recorder::record`] starts a write and returns; [`Recorder::next`] must be polled for it to go on.

use std::collections::VecDeque;
use std::time::Duration;

use api_machinery::{Document, Gvr, Status};
use api_reconcile::{Correlator, EventText, Recorded, Regarding};
use base_clock::{Timestamp, rfc3339};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use serde_json::json;

use crate::{CreateOptions, Patch, SharedApi};

const EVENTS: Gvr = Gvr::core("events");
/// Events being written at a time: they must not crowd out the work they tell of.
const AT_ONCE: usize = 16;
/// Events that wait for their turn, as in client-go; more are dropped.
const BACKLOG: usize = 1000;
/// A message may quote a tenant's webhook at any length.
const MESSAGE_CHARS: usize = 4096;
/// What a name of 253 characters leaves beside the suffix.
const NAME_CHARS: usize = 236;

#[derive(Default)]
pub struct Recorder {
    correlator: Correlator,
    waiting: VecDeque<Write>,
    writes: FuturesUnordered<BoxFuture<'static, u64>>,
    /// Ids of `writes`: two writes of one Event must not overtake each other.
    writing: Vec<u64>,
    /// Ids are nanoseconds since the epoch, made unique.
    last_id: u64,
}

struct Write {
    api: SharedApi,
    component: String,
    regarding: Regarding,
    warning: bool,
    reason: &'static str,
    recorded: Recorded,
    at: Timestamp,
}

impl Recorder {
    /// Writes an Event as `component` through `api`, or raises the count of the one that says the same.
    pub fn record(
        &mut self,
        api: &SharedApi,
        component: &str,
        regarding: Regarding,
        mut text: EventText,
        now: (Timestamp, Duration),
    ) {
        if self.waiting.len() >= BACKLOG {
            return;
        }
        let (at, mono) = now;
        if let Some((end, _)) = text.message.char_indices().nth(MESSAGE_CHARS) {
            text.message.truncate(end);
        }
        self.last_id = u64::try_from(at.as_nanosecond()).unwrap_or(0).max(self.last_id + 1);
        let Some(recorded) = self.correlator.record(component, &regarding, &text, self.last_id, mono) else {
            return;
        };
        if recorded.count > 1 {
            self.waiting.retain(|earlier| earlier.recorded.id != recorded.id);
        }
        let (api, component, EventText { warning, reason, .. }) = (api.clone(), component.to_owned(), text);
        self.waiting.push_back(Write { api, component, regarding, warning, reason, recorded, at });
        self.start();
    }

    pub fn is_idle(&self) -> bool {
        self.writes.is_empty()
    }

    /// Waits for one write; for ever when none is under way.
    pub async fn next(&mut self) {
        let Some(id) = self.writes.next().await else { return std::future::pending().await };
        self.writing.retain(|other| *other != id);
        self.start();
        if self.is_idle() {
            self.waiting.shrink_to_fit();
        }
    }

    fn start(&mut self) {
        while self.writes.len() < AT_ONCE
            && let Some(at) = self.waiting.iter().position(|one| !self.writing.contains(&one.recorded.id))
            && let Some(write) = self.waiting.remove(at)
        {
            self.writing.push(write.recorded.id);
            let write = async move {
                if let Err(status) = write.send().await {
                    tracing::debug!(reason = write.reason, %status, "failed to write event");
                }
                write.recorded.id
            };
            self.writes.push(write.boxed());
        }
    }
}

impl Write {
    async fn send(&self) -> Result<(), Status> {
        let Write { api, component, regarding, recorded: Recorded { id, count, message }, .. } = self;
        let namespace = regarding.namespace.as_deref().unwrap_or("default");
        let (name, at) = (format!("{:.NAME_CHARS$}.{id:016x}", regarding.name), rfc3339(self.at));
        if *count > 1 {
            let patch = Patch::Merge(json!({"count": count, "lastTimestamp": at, "message": message}));
            match api.patch(&EVENTS, None, Some(namespace), &name, patch).await {
                // It has expired, or was never written.
                Err(status) if status.is_not_found() => {}
                answer => return answer.map(drop),
            }
        }
        let first = Timestamp::from_nanosecond(i128::from(*id)).map_or(self.at, |first| first.min(self.at));
        let event = json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"name": name, "namespace": namespace},
            "involvedObject": {
                "apiVersion": regarding.api_version, "kind": regarding.kind,
                "namespace": regarding.namespace.clone().unwrap_or_default(), "name": regarding.name,
                "uid": regarding.uid, "resourceVersion": regarding.resource_version,
            },
            "reason": self.reason, "message": message,
            "type": if self.warning { "Warning" } else { "Normal" },
            "source": {"component": component},
            "firstTimestamp": rfc3339(first), "lastTimestamp": at, "count": count,
            "reportingComponent": component, "reportingInstance": "",
        });
        let options = CreateOptions { namespace: Some(namespace.to_owned()), subresource: None };
        api.create(&EVENTS, Document::from_value(event).unwrap_or_default(), options).await.map(drop)
    }
}
