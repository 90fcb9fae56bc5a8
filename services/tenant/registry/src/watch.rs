//! `watch`: the store's events as one client is to see them.
//!
//! A watch has a cursor into the collection's ring and no queue of its own beyond the initial objects.
//! Selectors turn events: an object that begins to match was ADDED, one that no longer does was DELETED.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Field, Gvr, Object, Status};
use store_mvcc::{Batch, Event, EventKind, ReadError, Revision};
use tokio::time::{Instant, Sleep};

use crate::context::{Context, WatchOptions};
use crate::convert;
use crate::custom::{CustomResource, DEFINITIONS};
use crate::error::read_status;
use crate::read::{Selection, invalid_options, parse_revision, shown};
use crate::registry::Registry;
use crate::resource::Resource;

/// Watchers that asked for bookmarks get one this often, so that they resume from a fresh revision.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    Added,
    Modified,
    Deleted,
}

impl Change {
    /// As the wire has it.
    pub fn as_str(self) -> &'static str {
        match self {
            Change::Added => "ADDED",
            Change::Modified => "MODIFIED",
            Change::Deleted => "DELETED",
        }
    }
}

#[derive(Debug, Clone)]
pub enum WatchItem {
    Change {
        change: Change,
        object: Arc<Object>,
        /// The event behind it, whose memo can hold encoded frames for all watchers. `None` for initial
        /// objects and where a selector made this watcher's view its own (entry and exit).
        event: Option<Arc<Event>>,
    },
    Bookmark {
        revision: u64,
        /// Carries the annotation `k8s.io/initial-events-end: "true"`.
        initial_events_end: bool,
    },
}

/// One running watch. Dropping it ends it.
pub struct Watch {
    resource: Resource,
    selection: Selection,
    inner: store_mvcc::Watch,
    /// Events that the cursor has passed and that are not in `ready` yet. Here and in no future, which may be dropped
    /// while it waits for a conversion webhook.
    taken: Vec<Arc<Event>>,
    ready: VecDeque<WatchItem>,
    /// Events up to here are not this watcher's business, though the cursor may pass them.
    after: u64,
    /// Runs whatever happens in the collection: who is shown nothing of a busy one needs bookmarks most.
    next_bookmark: Option<Pin<Box<Sleep>>>,
    failed: bool,
    /// Of a custom resource's watch, which ends with its definition.
    definition: Option<Box<Followed>>,
    /// Whether webhooks are asked what objects look like in this version.
    converts: bool,
}

/// The definitions, as long as a watch depends on one of them.
struct Followed {
    registry: Arc<Registry>,
    changes: store_mvcc::Watch,
}

/// An event, its object and the object before, as a watcher is shown them.
type Seen = (Arc<Event>, Arc<Object>, Option<Arc<Object>>);

enum Woken {
    Events(Result<Batch, ReadError>),
    /// Something about definitions is new.
    Definitions,
    BookmarkDue,
}

impl Registry {
    /// `Err` for a request that is wrong, or whose revision is gone: 410, list again.
    pub async fn watch(
        self: &Arc<Registry>,
        ctx: &Context,
        of: &Gvr,
        namespace: Option<&str>,
        options: &WatchOptions,
    ) -> Result<Watch, Status> {
        let resource = &self.resource(of)?;
        check_watch_options(options)?;
        let selection = Selection::new(resource, namespace, &options.labels, &options.fields)?;
        let asked = parse_revision(&options.resource_version)
            .map_err(|error| Status::unclassified(error.to_string()))?;
        let space = self.group.space();
        let initial = match options.send_initial_events {
            Some(wanted) => wanted,
            None => matches!(asked, None | Some(0)),
        };
        if asked.is_none() {
            self.barrier().await?;
        }
        let mut ready = VecDeque::new();
        let start = match asked {
            _ if initial => {
                if let Some(at_least) = asked.filter(|at| *at > 0) {
                    self.wait_for(at_least).await?;
                }
                let snapshot = space.snapshot(&resource.collection);
                for entry in snapshot.range(&selection.prefix, None) {
                    if selection.rules_out(entry) {
                        continue;
                    }
                    let found = shown(resource, entry)?;
                    if selection.may_select(&found) {
                        let object = convert::served_object(resource, &found)?;
                        ready.push_back(WatchItem::Change { change: Change::Added, object, event: None });
                    }
                }
                if options.allow_bookmarks {
                    ready.push_back(WatchItem::Bookmark {
                        revision: snapshot.revision.0,
                        initial_events_end: true,
                    });
                }
                snapshot.revision.0
            }
            None | Some(0) => space.revision().0,
            Some(after) => after,
        };
        // A revision this replica has not reached is waited for by reading on and skipping what is older.
        let cursor = Revision(start.min(space.revision().0));
        let inner = space.watch(&resource.collection, cursor).map_err(|cause| match cause {
            ReadError::Compacted { asked, oldest } => {
                Status::expired(format!("too old resource version: {asked} ({oldest})"))
            }
            other => read_status(&other),
        })?;
        let definition = match resource.custom() {
            None => None,
            Some(_) => Some(Box::new(self.follow().map_err(|cause| read_status(&cause))?)),
        };
        let mut watch = Watch {
            resource: resource.clone(),
            selection,
            inner,
            taken: Vec::new(),
            ready,
            after: start,
            next_bookmark: options.allow_bookmarks.then(|| Box::pin(tokio::time::sleep(BOOKMARK_EVERY))),
            failed: false,
            definition,
            converts: !ctx.is_loop(),
        };
        watch.convert_ready().await?;
        Ok(watch)
    }

    fn follow(self: &Arc<Registry>) -> Result<Followed, ReadError> {
        let space = self.group.space();
        Ok(Followed { registry: self.clone(), changes: space.watch(DEFINITIONS, space.revision())? })
    }
}

impl Watch {
    /// The next thing to send; `None` once the watch has ended. Dropping the future loses nothing.
    ///
    /// An `Err` is sent as an ERROR event and is the last item.
    pub async fn next(&mut self) -> Option<Result<WatchItem, Status>> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Some(Ok(item));
            }
            if !self.taken.is_empty() {
                if let Err(status) = self.take_in().await {
                    self.taken.clear();
                    self.ready.clear();
                    self.failed = true;
                    return Some(Err(status));
                }
                continue;
            }
            if self.failed {
                return None;
            }
            let batch = match self.woken().await {
                Woken::Events(batch) => batch,
                Woken::BookmarkDue => return self.bookmark().map(Ok),
                Woken::Definitions if self.is_defined() => continue,
                Woken::Definitions => {
                    // What happened to the objects before their definition went is still told.
                    self.failed = true;
                    self.inner.poll()
                }
            };
            match batch {
                Ok(batch) => self.taken = batch.events,
                Err(ReadError::Closed) => self.failed = true,
                Err(cause) => {
                    self.failed = true;
                    return Some(Err(read_status(&cause)));
                }
            }
        }
    }

    /// What [`Watch::next`] has at hand without looking for more.
    pub fn next_ready(&mut self) -> Option<WatchItem> {
        self.ready.pop_front()
    }

    /// Turns `taken` into what it means to this watcher, in `ready`.
    async fn take_in(&mut self) -> Result<(), Status> {
        let mut seen = Vec::with_capacity(self.taken.len());
        for event in &self.taken {
            if event.revision.0 <= self.after || !self.selection.in_scope(&event.entry.key.name) {
                continue;
            }
            let now = shown(&self.resource, &event.entry)?;
            let before = match (&event.previous, event.kind) {
                (Some(previous), EventKind::Put) => Some(shown(&self.resource, previous)?),
                _ => None,
            };
            seen.push((event.clone(), now, before));
        }
        self.convert(&mut seen).await?;
        self.taken = Vec::new();
        for (event, now, before) in seen {
            if let Some(item) = self.view(event, now, before)? {
                self.ready.push_back(item);
            }
        }
        Ok(())
    }

    /// Of a resource whose objects a webhook may have to convert: the resource, and who asks.
    fn converter(&self) -> Option<(&CustomResource, &Arc<Registry>)> {
        let custom = self.resource.custom().filter(|custom| custom.may_need_webhook())?;
        self.definition.as_ref().filter(|_| self.converts).map(|followed| (custom, &followed.registry))
    }

    /// Where only a webhook can say what objects look like, it is asked once for all of them.
    async fn convert(&self, seen: &mut [Seen]) -> Result<(), Status> {
        let Some((custom, registry)) = self.converter() else { return Ok(()) };
        let mut objects: Vec<Arc<Object>> = Vec::new();
        for (_, now, before) in seen.iter() {
            objects.push(now.clone());
            objects.extend(before.clone());
        }
        // Boxed: most watches never ask a webhook, and need no room for the call.
        Box::pin(registry.serve_all(custom, &mut objects)).await?;
        let mut converted = objects.into_iter();
        for (_, now, before) in seen {
            for slot in [Some(now), before.as_mut()].into_iter().flatten() {
                if let Some(object) = converted.next() {
                    *slot = object;
                }
            }
        }
        Ok(())
    }

    async fn woken(&mut self) -> Woken {
        let due = async {
            let timer = self.next_bookmark.as_mut()?;
            timer.as_mut().await;
            timer.as_mut().reset(Instant::now() + BOOKMARK_EVERY);
            Some(())
        };
        // Boxed: built-in resources, of which there are most watches, need no room for it.
        let redefined = async { Some(Box::pin(self.definition.as_mut()?.changes.next()).await) };
        tokio::select! {
            biased;
            Some(()) = due => Woken::BookmarkDue,
            batch = self.inner.next() => Woken::Events(batch),
            Some(_) = redefined => Woken::Definitions,
        }
    }

    /// `false` when the definition is gone or says something else: clients begin anew then, and see objects as
    /// they have come to be.
    fn is_defined(&mut self) -> bool {
        let Some(followed) = &mut self.definition else { return true };
        let of = &self.resource.gvr;
        let edition = |resource: &Resource| resource.custom().map(CustomResource::edition);
        let found = followed.registry.find(&of.group, &of.version, &of.resource);
        if found.is_none_or(|found| edition(&found) != edition(&self.resource)) {
            return false;
        }
        // A history that is gone is no loss: what counts is how it is now.
        if followed.changes.poll().is_err() {
            match followed.registry.follow() {
                Ok(fresh) => **followed = fresh,
                Err(_) => return false,
            }
        }
        true
    }

    /// The same for the objects a watch begins with.
    async fn convert_ready(&mut self) -> Result<(), Status> {
        let Some((custom, registry)) = self.converter() else { return Ok(()) };
        let objects = self.ready.iter().filter_map(|item| match item {
            WatchItem::Change { object, .. } => Some(object.clone()),
            WatchItem::Bookmark { .. } => None,
        });
        let mut objects: Vec<Arc<Object>> = objects.collect();
        registry.serve_all(custom, &mut objects).await?;
        let mut converted = objects.into_iter();
        for item in &mut self.ready {
            if let WatchItem::Change { object, .. } = item
                && let Some(shown) = converted.next()
            {
                *object = shown;
            }
        }
        let selection = &self.selection;
        self.ready.retain(|item| match item {
            WatchItem::Change { object, .. } => selection.selects(object),
            WatchItem::Bookmark { .. } => true,
        });
        Ok(())
    }

    /// A bookmark at what this watcher has seen; for the last word before a timeout as well. `None` while there are
    /// events that it would overtake.
    pub fn bookmark(&mut self) -> Option<WatchItem> {
        if !self.ready.is_empty() || !self.taken.is_empty() {
            return None;
        }
        let mut seen = self.inner.cursor();
        // An error is found again by whoever goes on.
        match self.inner.poll() {
            Ok(batch) if batch.events.is_empty() => seen = batch.revision,
            Ok(batch) => self.taken = batch.events,
            Err(_) => {}
        }
        Some(WatchItem::Bookmark { revision: seen.0.max(self.after), initial_events_end: false })
    }

    pub fn into_stream(self) -> impl futures::Stream<Item = Result<WatchItem, Status>> + Send {
        futures::stream::unfold(self, |mut watch| async move { watch.next().await.map(|item| (item, watch)) })
    }

    /// What an event means to this watcher; nothing, for most events of a busy collection. `now` is what the
    /// event's entry looks like to it, `before` what that was before.
    fn view(
        &self,
        event: Arc<Event>,
        now: Arc<Object>,
        before: Option<Arc<Object>>,
    ) -> Result<Option<WatchItem>, Status> {
        let served = |object: &Arc<Object>| convert::served_object(&self.resource, object);
        let selected = self.selection.selects(&now);
        if event.kind == EventKind::Delete {
            if !selected {
                return Ok(None);
            }
            let object = served(&at_revision(&now, event.revision))?;
            return Ok(Some(WatchItem::Change { change: Change::Deleted, object, event: Some(event) }));
        }
        let was_selected = before.as_ref().is_some_and(|before| self.selection.selects(before));
        let item = match (was_selected, selected) {
            (false, false) => return Ok(None),
            (false, true) => {
                let entered = event.previous.is_some();
                let event = (!entered).then_some(event);
                WatchItem::Change { change: Change::Added, object: served(&now)?, event }
            }
            (true, true) => {
                WatchItem::Change { change: Change::Modified, object: served(&now)?, event: Some(event) }
            }
            (true, false) => {
                let Some(before) = before else { return Ok(None) };
                let object = served(&at_revision(&before, event.revision))?;
                WatchItem::Change { change: Change::Deleted, object, event: None }
            }
        };
        Ok(Some(item))
    }
}

/// The object as it last was, at the moment it went away: clients resume from that revision.
fn at_revision(object: &Arc<Object>, revision: Revision) -> Arc<Object> {
    let mut gone = Object::clone(object);
    gone.header.revision = revision.0;
    Arc::new(gone)
}

fn check_watch_options(options: &WatchOptions) -> Result<(), Status> {
    let field = Field::new("resourceVersionMatch");
    let matched = &*options.resource_version_match;
    let mut errors = Vec::new();
    if options.send_initial_events.is_some() && matched != "NotOlderThan" {
        errors
            .push(field.forbidden("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"));
    }
    if !matched.is_empty() {
        if options.send_initial_events.is_none() {
            errors.push(field.forbidden(
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            ));
        }
        if matched != "NotOlderThan" {
            errors.push(field.not_supported(matched, &["NotOlderThan"]));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(invalid_options(&errors)) }
}
