//! Records Events about pods and the node.
//!
//! [`EventRecorder::send`] never blocks, because events matter less than the work they report. A repeated
//! event increments the count of the existing Event, as upstream's recorder does.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_clock::SharedClock;
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use base_net::tasks::TaskGroup;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::mpsc;

use crate::lifecycle::status::truncate_to_seconds;
use crate::pod::PodExt;

/// Maximum number of queued events, of which one namespace can have half. Further events are dropped and counted.
const QUEUE_CAPACITY: usize = 512;

/// Maximum number of events remembered for counting repeats.
const MAX_TRACKED_EVENTS: usize = 1024;

/// A message can quote any field of a pod. This leaves room for the output of a probe.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// Minimum interval between updates of a repeated event.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EventType {
    Normal,
    Warning,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct EventKey {
    namespace: String,
    /// apiVersion, kind, name, uid, fieldPath
    involved_object: [String; 5],
    kind: EventType,
    reason: String,
    message: String,
}

/// An event with its place in the share of its namespace.
type QueuedEvent = (EventKey, KeyedPermit<String>);

struct RecordedEvent {
    name: String,
    count: i32,
    last_sent: Duration,
}

#[derive(Clone)]
pub struct EventRecorder {
    queue: mpsc::Sender<QueuedEvent>,
    shares: KeyedLimiter<String>,
    dropped: std::sync::Arc<AtomicU64>,
}

impl EventRecorder {
    pub fn start(client: Client, node: String, clock: SharedClock, tasks: &TaskGroup) -> EventRecorder {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tasks.spawn(write_events(client, node, clock, receiver));
        EventRecorder {
            queue,
            shares: KeyedLimiter::fair(QUEUE_CAPACITY),
            dropped: std::sync::Arc::default(),
        }
    }

    /// Records an event about a pod, or about one of its containers if `field` is set
    /// (`spec.containers{main}`).
    pub fn pod(
        &self,
        pod: &Pod,
        field: Option<String>,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.send(EventKey {
            namespace: pod.namespace().to_owned(),
            involved_object: [
                "v1".into(),
                "Pod".into(),
                pod.name().into(),
                pod.uid().into(),
                field.unwrap_or_default(),
            ],
            kind,
            reason: reason.to_owned(),
            message: message.into(),
        });
    }

    /// Records an event about the node. As in upstream, the node's name is used as its UID.
    pub fn node(&self, node: &str, kind: EventType, reason: &str, message: impl Into<String>) {
        self.send(EventKey {
            namespace: "default".to_owned(),
            involved_object: ["v1".into(), "Node".into(), node.into(), node.into(), String::new()],
            kind,
            reason: reason.to_owned(),
            message: message.into(),
        });
    }

    fn send(&self, mut key: EventKey) {
        key.message.truncate(key.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        key.message.shrink_to_fit();

        let permit = self.shares.try_acquire(key.namespace.clone());
        if permit.is_none_or(|permit| self.queue.try_send((key, permit)).is_err())
            && self.dropped.fetch_add(1, Ordering::Relaxed).is_multiple_of(100)
        {
            tracing::warn!("dropping events: the API server is not accepting them fast enough");
        }
    }
}

async fn write_events(
    client: Client,
    node: String,
    clock: SharedClock,
    mut receiver: mpsc::Receiver<QueuedEvent>,
) {
    let mut recorded: HashMap<EventKey, RecordedEvent> = HashMap::new();
    while let Some((key, _permit)) = receiver.recv().await {
        let now = clock.monotonic();
        let events = Api::<Event>::namespaced(client.clone(), &key.namespace);

        if let Some(event) = recorded.get_mut(&key) {
            event.count = event.count.saturating_add(1);
            if now.saturating_sub(event.last_sent) < MIN_REPEAT_INTERVAL {
                continue;
            }
            event.last_sent = now;
            let patch =
                json!({ "count": event.count, "lastTimestamp": Time(truncate_to_seconds(clock.now())) });
            let patched = events.patch(&event.name, &PatchParams::default(), &Patch::Merge(patch)).await;
            // Events expire after an hour. If the patch fails, a new Event is created below.
            if patched.is_ok() {
                continue;
            }
        }

        let event = build_event(&key, &node, clock.now());
        let name = event.metadata.name.clone().unwrap_or_default();
        match events.create(&PostParams::default(), &event).await {
            Ok(_) => {
                if recorded.len() >= MAX_TRACKED_EVENTS {
                    recorded.clear();
                }
                recorded.insert(key, RecordedEvent { name, count: 1, last_sent: now });
            }
            // Not retried: a terminating namespace rejects events, and losing one during an API server outage
            // is acceptable.
            Err(error) => tracing::debug!(
                reason = key.reason,
                error = %base_error::chain(&error),
                "failed to create Event"
            ),
        }
    }
}

fn build_event(key: &EventKey, node: &str, now: jiff::Timestamp) -> Event {
    let [api_version, kind, name, uid, field_path] = key.involved_object.clone();
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let timestamp = Time(truncate_to_seconds(now));

    Event {
        metadata: ObjectMeta {
            name: Some(format!("{name}.{:x}", now.as_nanosecond())),
            namespace: Some(key.namespace.clone()),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            api_version: non_empty(api_version),
            kind: non_empty(kind),
            name: non_empty(name),
            namespace: if key.involved_object[1] == "Pod" { Some(key.namespace.clone()) } else { None },
            uid: non_empty(uid),
            field_path: non_empty(field_path),
            resource_version: None,
        },
        count: Some(1),
        first_timestamp: Some(timestamp.clone()),
        last_timestamp: Some(timestamp),
        reason: Some(key.reason.clone()),
        message: Some(key.message.clone()),
        type_: Some(format!("{:?}", key.kind)),
        source: Some(EventSource { component: Some("kubelet".to_owned()), host: Some(node.to_owned()) }),
        reporting_component: Some("kubelet".to_owned()),
        reporting_instance: Some(node.to_owned()),
        ..Event::default()
    }
}
