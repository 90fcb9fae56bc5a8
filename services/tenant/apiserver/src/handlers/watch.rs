//! Serves watches over HTTP, as a streaming body with one frame per event.
//!
//! A frame that depends only on the event is encoded once and cached in the event's memo, so all watchers of
//! a resource share one encoding. There is no task per watch: the connection polls the body.
//!
//! Not here: selecting the events of a watch (`tenant-registry`).

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Gvk, Status};
use bytes::{BufMut, Bytes, BytesMut};
use futures::Stream;
use futures::future::BoxFuture;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use tenant_registry::{RequestContext, ResourceHandle, ResourceWatch, WatchEventType, WatchItem};
use tenant_request_budget::{LARGE_OBJECT_BYTES, RequestBudget};

use crate::codec::negotiate::{MediaType, NegotiatedFormat, Representation, SupportedFormats};
use crate::codec::tables::IncludeObject;
use crate::codec::{encode, transcode};
use crate::metrics::WatchEventMetrics;
use crate::proxy::upgrade;
use crate::request::context::ApiRequest;
use crate::request::info::ResourcePath;
use crate::request::options;
use crate::transport::body::{BodyError, Response, stream};

/// A watch without `timeoutSeconds` ends after one to two times this duration, so that clients do not all
/// reconnect at once. Matches upstream's `--min-request-timeout`.
const MIN_WATCH_TIMEOUT: Duration = Duration::from_secs(1800);

const STATUS: Gvk = Gvk::new("", "v1", "Status");

/// Frames that are ready are batched into chunks of about this size.
const CHUNK_BYTES: usize = 64 * 1024;

/// Maximum number of cached encodings per event. The common ones are two API groups (core and
/// `events.k8s.io`), in JSON or protobuf, as a full object or as metadata.
const MAX_CACHED_FRAMES: usize = 8;

pub async fn handle(
    request: &ApiRequest,
    target: &ResourcePath,
    resource: &ResourceHandle,
    upgrade: Option<OnUpgrade>,
    ctx: &RequestContext,
) -> Result<Response, Status> {
    let negotiated = request.accept.choose_stream(SupportedFormats {
        is_collection: true,
        ..SupportedFormats::for_resource(resource)
    })?;
    let mut options = options::watch(&request.query)?;
    if target.named_in_path {
        // The deprecated `/watch/…/<name>` form has the name in the path instead of in a field selector.
        options.fields.terms.push(("metadata.name".to_owned(), target.name.clone(), true));
    }
    let include = IncludeObject::from_query(&request.query, negotiated.representation)?;
    let namespace = (!target.namespace.is_empty()).then_some(target.namespace.as_str());
    let lifetime =
        options::watch_timeout(&request.query)?.unwrap_or_else(|| jittered_timeout(&request.request_id));
    let bookmarks = options.allow_bookmarks;
    let plane = &request.plane;
    let watch = plane.registry().watch(ctx, &resource.gvr, namespace, &options).await;
    // A compacted or future revision is reported as an error event in the stream, where client-go expects it.
    let watch = match watch {
        Err(status) if status.code != 410 && !status.is_too_large_resource_version() => return Err(status),
        other => other,
    };
    let gvr = &resource.gvr;
    let (stopping, timeout) = (plane.tasks.stopping(), tokio::time::sleep(lifetime));
    let encoder = WatchEncoder {
        watch,
        resource: resource.clone(),
        negotiated,
        include,
        clock: plane.clock.clone(),
        columns_sent: false,
        bookmarks,
        done: Box::pin(async move { stopping.run_until_cancelled(timeout).await.unwrap_or_default() }),
        api_version: gvr.api_version().into(),
        events: plane.metrics.watch_events(&gvr.group, &gvr.version, &gvr.resource),
        budget: RequestBudget::current(),
        deferred: None,
        ended: false,
    };
    if upgrade::is_websocket(&request.headers) {
        let content = match negotiated.media {
            MediaType::Protobuf => upgrade::WebSocketContent::ProtobufWatch,
            _ => upgrade::WebSocketContent::JsonWatch,
        };
        return upgrade::send_websocket(request, upgrade, encoder.into_stream(false), content);
    }
    let mut response = Response::new(stream(encoder.into_stream(true)));
    let content_type = match negotiated.media {
        MediaType::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
        _ => "application/json",
    };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(response)
}

/// Returns one to two times `MIN_WATCH_TIMEOUT`, using the random request ID as the source of jitter.
fn jittered_timeout(request_id: &str) -> Duration {
    let sum = request_id.bytes().fold(7u64, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte)));
    MIN_WATCH_TIMEOUT + Duration::from_secs(sum % MIN_WATCH_TIMEOUT.as_secs())
}

struct WatchEncoder {
    watch: Result<ResourceWatch, Status>,
    resource: ResourceHandle,
    negotiated: NegotiatedFormat,
    include: IncludeObject,
    clock: base_clock::SharedClock,
    /// A table includes its column definitions only in the first event.
    columns_sent: bool,
    bookmarks: bool,
    /// Completes when the watch times out or the control plane stops. Created once, because a timer per event
    /// would cost more than the event itself.
    done: BoxFuture<'static, ()>,
    api_version: Arc<str>,
    events: WatchEventMetrics,
    budget: RequestBudget,
    /// An item that was read for a batch, but is too large to be encoded there.
    deferred: Option<WatchItem>,
    ended: bool,
}

impl WatchEncoder {
    /// Converts the watch into a stream of chunks. If `batch` is true, frames that are ready share one chunk.
    fn into_stream(self, batch: bool) -> impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static {
        futures::stream::unfold((self, false), move |(mut encoder, is_behind)| async move {
            // A long replay must yield, however fast the client reads.
            if is_behind {
                tokio::task::yield_now().await;
            }
            let first = encoder.next().await?;
            if !batch {
                tokio::task::consume_budget().await;
                return Some((Ok(first), (encoder, false)));
            }
            let mut chunk: Option<BytesMut> = None;
            while chunk.as_ref().map_or(first.len(), BytesMut::len) < CHUNK_BYTES && !encoder.ended {
                // Batch only events that are ready, so that this event is not delayed until the next one.
                let Some(item) = encoder.watch.as_mut().ok().and_then(ResourceWatch::next_ready) else {
                    break;
                };
                if encoder.large_conversion(&item).is_some() {
                    encoder.deferred = Some(item);
                    break;
                }
                let next_frame = encoder.frame(&item);
                chunk.get_or_insert_with(|| BytesMut::from(&first[..])).extend_from_slice(&next_frame);
            }
            let chunk = chunk.map_or(first, BytesMut::freeze);
            let is_behind = chunk.len() >= CHUNK_BYTES;
            Some((Ok(chunk), (encoder, is_behind)))
        })
    }

    /// Returns the object's JSON if it is large and must be converted for this watcher alone.
    fn large_conversion<'a>(&self, item: &'a WatchItem) -> Option<&'a Bytes> {
        let WatchItem::Change { object, event, .. } = item else { return None };
        let is_shared = event.is_some() && self.negotiated.representation != Representation::Table;
        let is_converted = !is_shared && !self.negotiated.is_verbatim();
        Some(object.body()).filter(|json| is_converted && json.len() >= LARGE_OBJECT_BYTES)
    }

    /// Like `frame`, but reserves memory for a large conversion and offloads it.
    async fn frame_within_budget(&mut self, item: WatchItem) -> Bytes {
        let Some(json) = self.large_conversion(&item) else { return self.frame(&item) };
        let budget = self.budget.clone();
        // Boxed so that waiting watches keep a small future.
        let frame = Box::pin(budget.convert(json, || self.frame(&item))).await;
        frame.unwrap_or_else(|status| {
            self.ended = true;
            error_frame(self.negotiated, &status)
        })
    }

    /// Returns the next frame, or `None` after the watch has ended.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        if let Some(item) = self.deferred.take() {
            return Some(self.frame_within_budget(item).await);
        }
        let watch = match &mut self.watch {
            Ok(watch) => watch,
            Err(status) => {
                self.ended = true;
                return Some(error_frame(self.negotiated, status));
            }
        };
        let item = tokio::select! {
            biased;
            () = &mut self.done => {
                self.ended = true;
                // A final bookmark lets the client resume from this revision instead of from its last event.
                let last = watch.bookmark().filter(|_| self.bookmarks)?;
                return Some(self.frame(&last));
            }
            item = watch.next() => item,
        };
        match item {
            None => {
                self.ended = true;
                None
            }
            Some(Err(status)) => {
                self.ended = true;
                Some(error_frame(self.negotiated, &status))
            }
            Some(Ok(item)) => Some(self.frame_within_budget(item).await),
        }
    }

    fn frame(&mut self, item: &WatchItem) -> Bytes {
        let frame = self.make_frame(item);
        self.events.record_sent(frame.len());
        frame
    }

    fn make_frame(&mut self, item: &WatchItem) -> Bytes {
        match item {
            WatchItem::Bookmark { revision, initial_events_end: true }
                if self.negotiated.representation == Representation::Table =>
            {
                let columns = !std::mem::replace(&mut self.columns_sent, true);
                let table = encode::table_end_bookmark(
                    &self.resource,
                    *revision,
                    self.include,
                    columns,
                    self.clock.now(),
                );
                object_frame(self.negotiated, "BOOKMARK", table, &self.resource)
            }
            WatchItem::Bookmark { revision, initial_events_end } => {
                let object =
                    encode::bookmark_object(self.negotiated, &self.resource, *revision, *initial_events_end);
                object_frame(self.negotiated, "BOOKMARK", object, &self.resource)
            }
            WatchItem::Change { change, object, event } => {
                let make = |columns: bool| {
                    let now = self.clock.now();
                    let json = encode::event_object(
                        self.negotiated,
                        &self.resource,
                        object,
                        self.include,
                        columns,
                        now,
                    );
                    object_frame(self.negotiated, change.as_str(), json, &self.resource)
                };
                if self.negotiated.representation == Representation::Table {
                    // Table frames are not cached, because ages change every second and the columns depend on
                    // the watcher.
                    let columns = !std::mem::replace(&mut self.columns_sent, true);
                    return make(columns);
                }
                match event {
                    None => make(false),
                    Some(event) => {
                        let key = FrameKey {
                            change: *change,
                            api_version: self.api_version.clone(),
                            media: self.negotiated.media,
                            representation: self.negotiated.representation,
                        };
                        let cached: &FrameCache = event.memo.get_or_init(FrameCache::default);
                        cached.get_or_make(key, || make(false))
                    }
                }
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct FrameKey {
    change: WatchEventType,
    api_version: Arc<str>,
    media: MediaType,
    representation: Representation,
}

/// The encoded frames of one event, stored in the event's memo.
#[derive(Default)]
struct FrameCache(Mutex<Vec<(FrameKey, Bytes)>>);

impl FrameCache {
    fn get_or_make(&self, key: FrameKey, make: impl FnOnce() -> Bytes) -> Bytes {
        let mut cached = self.0.lock();
        if let Some((_, frame)) = cached.iter().find(|(cached_key, _)| *cached_key == key) {
            return frame.clone();
        }
        let frame = make();
        if cached.len() < MAX_CACHED_FRAMES && tenant_registry::has_room_to_cache() {
            cached.push((key, frame.clone()));
        }
        frame
    }
}

/// Drops the encoded frames if `memo` belongs to an event.
pub(crate) fn evict_frames(memo: &store_mvcc::MemoSlot) {
    if let Some(frames) = memo.get::<FrameCache>() {
        frames.0.lock().clear();
    }
}

fn error_frame(negotiated: NegotiatedFormat, status: &Status) -> Bytes {
    let json = serde_json::to_vec(status).unwrap_or_default();
    encode_frame(negotiated, "ERROR", json, &STATUS)
}

fn object_frame(
    negotiated: NegotiatedFormat,
    kind: &str,
    object: Vec<u8>,
    resource: &ResourceHandle,
) -> Bytes {
    match negotiated.representation {
        Representation::Object => encode_frame(negotiated, kind, object, &resource.gvk),
        Representation::PartialMetadata => {
            encode_frame(negotiated, kind, object, &Gvk::new("meta.k8s.io", "v1", "PartialObjectMetadata"))
        }
        Representation::Table => {
            encode_frame(negotiated, kind, object, &Gvk::new("meta.k8s.io", "v1", "Table"))
        }
    }
}

fn encode_frame(negotiated: NegotiatedFormat, kind: &str, object: Vec<u8>, gvk: &Gvk) -> Bytes {
    if negotiated.media == MediaType::Protobuf {
        return match transcode::protobuf_frame(kind, gvk, &object) {
            Ok(frame) => frame.into(),
            Err(status) => {
                // Report the error so that the client knows it missed an event. It then relists and gets the
                // same error.
                let error = serde_json::to_vec(&status).unwrap_or_default();
                transcode::protobuf_frame("ERROR", &STATUS, &error).map(Bytes::from).unwrap_or_default()
            }
        };
    }
    let mut out = BytesMut::with_capacity(object.len() + 32);
    out.put_slice(b"{\"type\":\"");
    out.put_slice(kind.as_bytes());
    out.put_slice(b"\",\"object\":");
    out.put_slice(&object);
    out.put_slice(b"}\n");
    out.freeze()
}
