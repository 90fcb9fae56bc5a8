//! The `watch` verb: converts store events to the watch events of one client.
//!
//! A watch is a cursor into the collection's ring buffer and has no queue of its own, apart from the initial
//! objects. Selectors change event types: an object that starts to match is ADDED, and one that stops
//! matching is DELETED.
//!
//! Upstream: `apiserver/pkg/storage/cacher/cache_watcher.go`.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{FieldPath, Gvr, Object, Status};
use store_mvcc::{EventKind, ReadError, Revision, StoreEvent, WatchBatch};
use tenant_request_budget::{LARGE_OBJECT_BYTES, Pacer, RequestBudget};
use tokio::time::{Instant, Sleep};

use crate::context::{RequestContext, WatchOptions};
use crate::convert;
use crate::custom::{CRD_COLLECTION, CustomResource};
use crate::error::read_status;
use crate::read::{ScanCursor, SelectionPredicate, invalid_options, object_for_selection, parse_revision};
use crate::registry::Registry;
use crate::resource::ResourceHandle;

/// Interval between bookmarks for watchers that request them, so that they can resume from a recent revision.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WatchEventType {
    Added,
    Modified,
    Deleted,
}

impl WatchEventType {
    /// Returns the event type as it appears in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            WatchEventType::Added => "ADDED",
            WatchEventType::Modified => "MODIFIED",
            WatchEventType::Deleted => "DELETED",
        }
    }
}

#[derive(Debug, Clone)]
pub enum WatchItem {
    Change {
        change: WatchEventType,
        object: Arc<Object>,
        /// The underlying store event, whose memo can cache encoded frames for all watchers. `None` for
        /// initial objects and for events that are specific to this watcher because the object entered or
        /// left its selector.
        event: Option<Arc<StoreEvent>>,
    },
    Bookmark {
        revision: u64,
        /// Carries the annotation `k8s.io/initial-events-end: "true"`.
        initial_events_end: bool,
    },
}

/// A running watch. Read it with [`ResourceWatch::next`] and drop it to end it.
pub struct ResourceWatch {
    resource: ResourceHandle,
    selection: SelectionPredicate,
    inner: store_mvcc::CollectionWatch,
    /// Events that were read from the store but are not yet in `ready`. They are kept here because a future
    /// that waits for a conversion webhook may be dropped.
    pending: Vec<Arc<StoreEvent>>,
    ready: VecDeque<WatchItem>,
    /// Events up to and including this revision are skipped.
    start_revision: u64,
    /// The bookmark timer. Events do not reset it, because a watcher that filters out all events of a busy
    /// collection needs bookmarks most.
    next_bookmark: Option<Pin<Box<Sleep>>>,
    ended: bool,
    /// Set for a custom resource, whose watch ends when its CRD changes or is deleted.
    crd_watch: Option<Box<CrdWatch>>,
    /// True if conversion webhooks are called for this watch.
    calls_webhooks: bool,
}

/// A watch on the CRD collection, held by the watch of a custom resource.
struct CrdWatch {
    registry: Arc<Registry>,
    changes: store_mvcc::CollectionWatch,
    /// For calls to the conversion webhook, which continue after the watch's handler has returned.
    budget: RequestBudget,
}

/// An event with its object and the previous object, both as this watcher sees them.
type DecodedEvent = (Arc<StoreEvent>, Arc<Object>, Option<Arc<Object>>);

enum WakeReason {
    Events(Result<WatchBatch, ReadError>),
    /// A CRD has changed.
    Definitions,
    BookmarkDue,
}

impl Registry {
    /// Starts a watch on the objects that match the label and field selectors.
    ///
    /// `namespace` is `None` for all namespaces or for a cluster-scoped resource. If `resourceVersion` is
    /// unset or `0`, the watch begins with an ADDED event for every existing object. Otherwise it begins
    /// after that revision. `send_initial_events` overrides this choice. An unset `resourceVersion` first
    /// waits for a read barrier. With `allow_bookmarks`, a bookmark marks the end of the initial events and
    /// another follows every minute.
    ///
    /// The returned [`ResourceWatch`] yields events in revision order, with objects in the API version of
    /// `gvr`. The watch of a custom resource ends when its CRD's spec changes or the CRD is deleted.
    ///
    /// # Errors
    /// - `BadRequest` (400): a field is not selectable.
    /// - `NotFound` (404): the resource is unknown.
    /// - `Expired` (410): the revision was compacted, and the client must list again.
    /// - `Invalid` (422): the options contradict each other.
    /// - `Timeout` (504): initial events were requested at a revision that this replica does not reach within
    ///   three seconds.
    ///
    /// Upstream: `Store.Watch` in `apiserver/pkg/registry/generic/registry/store.go`.
    pub async fn watch(
        self: &Arc<Registry>,
        ctx: &RequestContext,
        gvr: &Gvr,
        namespace: Option<&str>,
        options: &WatchOptions,
    ) -> Result<ResourceWatch, Status> {
        let resource = &self.resource(gvr)?;
        check_watch_options(options)?;
        let selection = SelectionPredicate::new(resource, namespace, &options.labels, &options.fields)?;
        let requested = parse_revision(&options.resource_version)
            .map_err(|error| Status::unclassified(error.to_string()))?;

        let space = self.group.space();
        let send_initial = match options.send_initial_events {
            Some(send) => send,
            None => matches!(requested, None | Some(0)),
        };
        if requested.is_none() {
            self.catch_up(ctx).await?;
        }

        let mut ready = VecDeque::new();
        let start = match requested {
            _ if send_initial => {
                if let Some(min_revision) = requested.filter(|revision| *revision > 0) {
                    self.wait_for_revision(min_revision).await?;
                }
                let snapshot = space.snapshot(&resource.collection);
                let snapshot = self.narrow_to_node(snapshot, selection.node_filter).await;
                let revision = snapshot.revision.0;
                let mut objects = Vec::new();
                ScanCursor::new(selection.clone(), snapshot, None)
                    .read_page(&mut objects, usize::MAX)
                    .await?;
                let added = |object| WatchItem::Change { change: WatchEventType::Added, object, event: None };
                ready.extend(objects.into_iter().map(added));
                if options.allow_bookmarks {
                    ready.push_back(WatchItem::Bookmark { revision, initial_events_end: true });
                }
                revision
            }
            None | Some(0) => space.revision().0,
            Some(after) => {
                self.check_access_start(ctx, &resource.collection, namespace, after)?;
                after
            }
        };

        // If this replica has not reached the revision, start from its current one and skip events up to
        // `start`.
        let cursor = Revision(start.min(space.revision().0));
        let inner = space.watch_filtered(&resource.collection, cursor, selection.watch_filter()).map_err(
            |cause| match cause {
                ReadError::Compacted { requested, oldest } => {
                    Status::expired(format!("too old resource version: {requested} ({oldest})"))
                }
                other => read_status(&other),
            },
        )?;

        // A watch of custom objects must end when their CRD changes.
        let crd_watch = match resource.custom() {
            None => None,
            Some(_) => Some(Box::new(self.watch_crds().map_err(|cause| read_status(&cause))?)),
        };

        let mut watch = ResourceWatch {
            resource: resource.clone(),
            selection,
            inner,
            pending: Vec::new(),
            ready,
            start_revision: start,
            next_bookmark: options.allow_bookmarks.then(|| Box::pin(tokio::time::sleep(BOOKMARK_INTERVAL))),
            ended: false,
            crd_watch,
            calls_webhooks: !ctx.is_internal(),
        };
        watch.convert_ready().await?;
        Ok(watch)
    }

    fn watch_crds(self: &Arc<Registry>) -> Result<CrdWatch, ReadError> {
        let space = self.group.space();
        let changes = space.watch(CRD_COLLECTION, space.revision())?;
        Ok(CrdWatch { registry: self.clone(), changes, budget: RequestBudget::current() })
    }
}

impl ResourceWatch {
    /// Returns the next item to send, or `None` once the watch has ended. This method is cancel safe.
    ///
    /// An `Err` is the last item and is sent as an ERROR event.
    pub async fn next(&mut self) -> Option<Result<WatchItem, Status>> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Some(Ok(item));
            }

            if !self.pending.is_empty() {
                // Boxed so that waiting watches keep a small future.
                if let Err(status) = Box::pin(self.process_pending()).await {
                    self.pending.clear();
                    self.ready.clear();
                    self.ended = true;
                    return Some(Err(status));
                }
                continue;
            }

            if self.ended {
                return None;
            }

            let batch = match self.wait().await {
                WakeReason::Events(batch) => batch,
                WakeReason::BookmarkDue => return self.bookmark().map(Ok),
                WakeReason::Definitions if self.check_crd_unchanged() => continue,
                WakeReason::Definitions => {
                    // Still deliver the events that happened before the CRD changed or was deleted.
                    self.ended = true;
                    self.inner.poll()
                }
            };
            match batch {
                Ok(batch) => self.pending = batch.events,
                Err(ReadError::Closed) => self.ended = true,
                Err(cause) => {
                    self.ended = true;
                    return Some(Err(read_status(&cause)));
                }
            }
        }
    }

    /// Returns the next item if one is already buffered, without waiting.
    pub fn next_ready(&mut self) -> Option<WatchItem> {
        self.ready.pop_front()
    }

    /// Returns the number of items that are already buffered. In a new watch, those are the initial events.
    pub fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Returns the number of watches that the newest event of this collection concerned.
    pub fn fan_out(&self) -> usize {
        self.inner.fan_out()
    }

    /// Filters and converts the events in `pending` and moves them to `ready`.
    async fn process_pending(&mut self) -> Result<(), Status> {
        let mut pacer = Pacer::start();
        let mut decoded = Vec::with_capacity(self.pending.len());
        for event in &self.pending {
            if event.revision.0 <= self.start_revision || !self.selection.in_scope(event) {
                continue;
            }
            let decode = || -> Result<DecodedEvent, Status> {
                let current = object_for_selection(&self.resource, &event.entry)?;
                let old_object = match (&event.previous, event.kind) {
                    (Some(previous), EventKind::Put) => Some(object_for_selection(&self.resource, previous)?),
                    _ => None,
                };
                Ok((event.clone(), current, old_object))
            };
            decoded.push(
                process_event(&self.selection, event.entry.value.body.len(), &mut pacer, decode).await?,
            );
        }

        self.convert(&mut decoded).await?;

        // `pending` and `ready` change only after the last `await`, because this future may be dropped.
        let mut items = Vec::new();
        for (event, current, old_object) in decoded {
            let bytes = current.body().len();
            let select = || self.to_watch_item(event, current, old_object);
            items.extend(process_event(&self.selection, bytes, &mut pacer, select).await?);
        }

        self.pending = Vec::new();
        self.ready.extend(items);
        Ok(())
    }

    /// Returns the resource and the watch on its CRD if this watch may need a conversion webhook.
    fn converter(&self) -> Option<(&CustomResource, &CrdWatch)> {
        let custom = self.resource.custom().filter(|custom| custom.may_need_webhook())?;
        self.crd_watch.as_deref().filter(|_| self.calls_webhooks).map(|crd_watch| (custom, crd_watch))
    }

    /// Converts the objects that need a webhook.
    async fn convert(&self, decoded: &mut [DecodedEvent]) -> Result<(), Status> {
        let Some((custom, crd_watch)) = self.converter() else { return Ok(()) };
        let mut objects: Vec<Arc<Object>> = Vec::new();
        for (_, current, previous) in decoded.iter() {
            objects.push(current.clone());
            objects.extend(previous.clone());
        }
        // Boxed so that the many watches that never call a webhook keep a small future.
        Box::pin(crd_watch.budget.run(Box::pin(crd_watch.registry.serve_all(custom, &mut objects)))).await?;
        let mut converted = objects.into_iter();
        for (_, current, previous) in decoded {
            for slot in [Some(current), previous.as_mut()].into_iter().flatten() {
                if let Some(object) = converted.next() {
                    *slot = object;
                }
            }
        }
        Ok(())
    }

    async fn wait(&mut self) -> WakeReason {
        let bookmark_due = async {
            let timer = self.next_bookmark.as_mut()?;
            timer.as_mut().await;
            timer.as_mut().reset(Instant::now() + BOOKMARK_INTERVAL);
            Some(())
        };
        // Boxed so that watches of built-in resources, which are the majority, keep a small future.
        let crd_changed = async { Some(Box::pin(self.crd_watch.as_mut()?.changes.next()).await) };
        tokio::select! {
            biased;
            Some(()) = bookmark_due => WakeReason::BookmarkDue,
            batch = self.inner.next() => WakeReason::Events(batch),
            Some(_) = crd_changed => WakeReason::Definitions,
        }
    }

    /// Returns false if the CRD was deleted or its spec changed. The watch then ends, so that the client
    /// restarts it and sees the objects under the new schema.
    fn check_crd_unchanged(&mut self) -> bool {
        let Some(crd_watch) = &mut self.crd_watch else { return true };
        let gvr = &self.resource.gvr;
        let spec_version = |resource: &ResourceHandle| resource.custom().map(CustomResource::spec_version);
        let current = crd_watch.registry.find(&gvr.group, &gvr.version, &gvr.resource);
        if current.is_none_or(|current| spec_version(&current) != spec_version(&self.resource)) {
            return false;
        }
        // Compacted history does not matter here, because only the CRD's current state is needed.
        if crd_watch.changes.poll().is_err() {
            match crd_watch.registry.watch_crds() {
                Ok(restarted) => crd_watch.changes = restarted.changes,
                Err(_) => return false,
            }
        }
        true
    }

    /// Converts the initial objects that need a webhook, then applies the selectors to them.
    async fn convert_ready(&mut self) -> Result<(), Status> {
        let Some((custom, crd_watch)) = self.converter() else { return Ok(()) };
        let objects = self.ready.iter().filter_map(|item| match item {
            WatchItem::Change { object, .. } => Some(object.clone()),
            WatchItem::Bookmark { .. } => None,
        });
        let mut objects: Vec<Arc<Object>> = objects.collect();
        crd_watch.registry.serve_all(custom, &mut objects).await?;
        let mut converted = objects.into_iter();
        for item in &mut self.ready {
            if let WatchItem::Change { object, .. } = item
                && let Some(converted_object) = converted.next()
            {
                *object = converted_object;
            }
        }
        let selection = &self.selection;
        self.ready.retain(|item| match item {
            WatchItem::Change { object, .. } => selection.matches(object),
            WatchItem::Bookmark { .. } => true,
        });
        Ok(())
    }

    /// Returns a bookmark at the revision that this watcher has reached, for example to send before a
    /// timeout. Returns `None` while earlier events are still undelivered.
    pub fn bookmark(&mut self) -> Option<WatchItem> {
        if !self.ready.is_empty() || !self.pending.is_empty() {
            return None;
        }
        let mut reached = self.inner.cursor();
        // The next read reports the error again.
        match self.inner.poll() {
            Ok(batch) if batch.events.is_empty() => reached = batch.revision,
            Ok(batch) => self.pending = batch.events,
            Err(_) => {}
        }
        Some(WatchItem::Bookmark { revision: reached.0.max(self.start_revision), initial_events_end: false })
    }

    pub fn into_stream(self) -> impl futures::Stream<Item = Result<WatchItem, Status>> + Send {
        futures::stream::unfold(self, |mut watch| async move { watch.next().await.map(|item| (item, watch)) })
    }

    /// Returns the item for an event, or `None` if the selectors filter it out. `current` and `previous` are
    /// the new and old object as this watcher sees them.
    fn to_watch_item(
        &self,
        event: Arc<StoreEvent>,
        current: Arc<Object>,
        previous: Option<Arc<Object>>,
    ) -> Result<Option<WatchItem>, Status> {
        let served = |object: &Arc<Object>| convert::served_object(&self.resource, object);
        let selected = self.selection.matches(&current);
        if event.kind == EventKind::Delete {
            if !selected {
                return Ok(None);
            }
            let object = served(&at_revision(&current, event.revision))?;
            return Ok(Some(WatchItem::Change {
                change: WatchEventType::Deleted,
                object,
                event: Some(event),
            }));
        }

        let was_selected = previous.as_ref().is_some_and(|previous| self.selection.matches(previous));
        let item = match (was_selected, selected) {
            (false, false) => return Ok(None),
            (false, true) => {
                let entered = event.previous.is_some();
                let event = (!entered).then_some(event);
                WatchItem::Change { change: WatchEventType::Added, object: served(&current)?, event }
            }
            (true, true) => WatchItem::Change {
                change: WatchEventType::Modified,
                object: served(&current)?,
                event: Some(event),
            },
            (true, false) => {
                let Some(previous) = previous else { return Ok(None) };
                let object = served(&at_revision(&previous, event.revision))?;
                WatchItem::Change { change: WatchEventType::Deleted, object, event: None }
            }
        };
        Ok(Some(item))
    }
}

/// Runs one step for an event whose object has `bytes`, so that a long batch does not delay other clusters.
async fn process_event<T>(
    selection: &SelectionPredicate,
    bytes: usize,
    pacer: &mut Pacer,
    step: impl FnOnce() -> T,
) -> T {
    if bytes >= LARGE_OBJECT_BYTES && selection.parses_objects() {
        return base_fair_cpu::offload(step).await;
    }
    pacer.pace().await;
    step()
}

/// Returns the object's last state with the revision of its removal, from which clients resume.
fn at_revision(object: &Arc<Object>, revision: Revision) -> Arc<Object> {
    let mut last_state = Object::clone(object);
    last_state.header.revision = revision.0;
    Arc::new(last_state)
}

fn check_watch_options(options: &WatchOptions) -> Result<(), Status> {
    let field = FieldPath::new("resourceVersionMatch");
    let version_match = &*options.resource_version_match;
    let mut errors = Vec::new();
    if options.send_initial_events.is_some() && version_match != "NotOlderThan" {
        errors
            .push(field.forbidden("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"));
    }
    if !version_match.is_empty() {
        if options.send_initial_events.is_none() {
            errors.push(field.forbidden(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        }
        if version_match != "NotOlderThan" {
            errors.push(field.not_supported(version_match, &["NotOlderThan"]));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(invalid_options(&errors)) }
}
