//! An in-memory fake of a cluster's API, for testing code that uses [`ApiClient`].
//!
//! It provides the guarantees that controllers depend on: one revision counter, optimistic concurrency,
//! watches that miss no events, the status subresource, generations, finalizers, graceful deletion and
//! binding. Failures can be injected with [`FakeApi::fail_next`] and [`FakeApi::compact`] to test retries.
//! Start at [`FakeApi::new`]; [`FakeApi::put`] and [`FakeApi::read`] give tests direct access to the objects.
//!
//! Not here: authorization, defaulting, validation and admission. The fake may accept requests that the real
//! server rejects.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use api_machinery::{Document, Gvr, Object, Status, StatusReason};
use async_trait::async_trait;
use base_clock::{SharedClock, rfc3339};
use base_poll::Wait;
use futures::StreamExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use uuid::Uuid;

use crate::{
    ApiClient, CreateOptions, DeleteOptions, ListOptions, ObjectList, PatchRequest, PropagationPolicy,
    WatchEvent, WatchOptions, WatchStream,
};

/// The fake API. Clones share the same cluster.
#[derive(Clone)]
pub struct FakeApi {
    state: Arc<Mutex<FakeState>>,
    revision: Arc<watch::Sender<u64>>,
    clock: SharedClock,
    /// The counter for deterministic IDs. `None` means that IDs are random.
    ids: Option<Arc<AtomicU64>>,
}

type ObjectKey = (String, String, String);

#[derive(Default)]
struct FakeState {
    objects: BTreeMap<ObjectKey, Arc<Object>>,
    /// The event log for watches: revision, resource and event.
    log: Vec<(u64, String, WatchEvent)>,
    revision: u64,
    compacted: u64,
    injected_failures: VecDeque<(&'static str, String, Status)>,
    writes: Vec<String>,
    /// The `(group, subresource)` pairs that SubjectAccessReviews allow.
    grants: Vec<(String, String)>,
}

impl FakeApi {
    pub fn new(clock: SharedClock) -> FakeApi {
        let state = FakeState { revision: 1, ..FakeState::default() };
        FakeApi {
            state: Arc::new(Mutex::new(state)),
            revision: Arc::new(watch::channel(1).0),
            clock,
            ids: None,
        }
    }
    /// Creates a fake whose UIDs and generated names are the same in every run.
    pub fn deterministic(clock: SharedClock) -> FakeApi {
        FakeApi { ids: Some(Arc::default()), ..FakeApi::new(clock) }
    }

    /// Makes the next `verb` (`create`, `update`, `patch`, `delete`, `list`, `watch`) on `resource` fail with
    /// `status`.
    pub fn fail_next(&self, verb: &'static str, resource: &str, status: Status) {
        self.state.lock().injected_failures.push_back((verb, resource.to_owned(), status));
    }
    /// Makes SubjectAccessReviews allow `subresource` for users in `group`.
    pub fn grant(&self, group: &str, subresource: &str) {
        self.state.lock().grants.push((group.to_owned(), subresource.to_owned()));
    }
    /// Compacts the history, so that watches from earlier revisions fail with 410.
    pub fn compact(&self) {
        let mut state = self.state.lock();
        state.compacted = state.revision;
        state.revision += 1;
        let revision = state.revision;
        drop(state);
        self.revision.send_replace(revision);
    }
    /// Every write so far, as `verb resource namespace/name`.
    pub fn writes(&self) -> Vec<String> {
        self.state.lock().writes.clone()
    }
    pub fn clear_writes(&self) {
        self.state.lock().writes.clear();
    }
    pub fn revision(&self) -> u64 {
        self.state.lock().revision
    }

    /// Creates or replaces an object directly, including its status.
    pub fn put(&self, gvr: &Gvr, value: Value) -> Arc<Object> {
        let mut document = Document::from_value(value).expect("the value must be a JSON object");
        let key = key(gvr, document.namespace(), document.name());
        let mut state = self.state.lock();
        let old = state.objects.get(&key).cloned();
        self.set_system_metadata(&mut document, old.as_deref());
        let object = self.store(&mut state, gvr, key, document);
        drop(state);
        self.notify_watchers();
        object
    }
    /// The object as JSON, if it exists.
    pub fn read(&self, gvr: &Gvr, namespace: &str, name: &str) -> Option<Value> {
        let object = self.state.lock().objects.get(&key(gvr, namespace, name)).cloned()?;
        object.to_document().ok().map(Document::into_value)
    }
    pub fn all(&self, gvr: &Gvr) -> Vec<Value> {
        let resource_name = gvr.group_resource();
        let state = self.state.lock();
        let objects = state.objects.iter().filter(|((resource, _, _), _)| *resource == resource_name);
        objects.filter_map(|(_, object)| Some(object.to_document().ok()?.into_value())).collect()
    }
    /// Removes an object immediately, ignoring its finalizers.
    pub fn remove(&self, gvr: &Gvr, namespace: &str, name: &str) {
        let mut state = self.state.lock();
        Self::drop_object(&mut state, gvr, &key(gvr, namespace, name));
        drop(state);
        self.notify_watchers();
    }

    fn take_injected_failure(
        &self,
        state: &mut FakeState,
        verb: &'static str,
        gvr: &Gvr,
    ) -> Result<(), Status> {
        let resource_name = gvr.resource.as_ref();
        let index = state
            .injected_failures
            .iter()
            .position(|(v, resource, _)| *v == verb && resource == resource_name);
        match index.and_then(|index| state.injected_failures.remove(index)) {
            Some((_, _, status)) => Err(status),
            None => Ok(()),
        }
    }

    fn next_id(&self) -> Uuid {
        let Some(ids) = &self.ids else { return Uuid::new_v4() };
        // Put the counter in the first five hex digits, which generated names use.
        Uuid::from_u128(u128::from(ids.fetch_add(1, Ordering::Relaxed) + 1).rotate_right(20))
    }

    fn set_system_metadata(&self, document: &mut Document, old: Option<&Object>) {
        let (uid, created) = match old {
            Some(old) => (old.header.uid.to_string(), rfc3339(old.header.created)),
            None => (self.next_id().to_string(), rfc3339(self.clock.now())),
        };
        if document.uid().is_empty() || old.is_some() {
            document.set("metadata.uid", uid);
        }
        if document.get("metadata.creationTimestamp").is_none() || old.is_some() {
            document.set("metadata.creationTimestamp", created);
        }
        if document.generation() == 0 {
            document.set_generation(1);
        }
    }

    fn store(&self, state: &mut FakeState, gvr: &Gvr, key: ObjectKey, mut document: Document) -> Arc<Object> {
        state.revision += 1;
        document.set("metadata.resourceVersion", state.revision.to_string());
        if document.api_version().is_empty() {
            document.set("apiVersion", gvr.api_version());
        }
        let object = Arc::new(Object::from_document(&document).expect("a document has a stored form"));
        let event = match state.objects.insert(key.clone(), object.clone()) {
            Some(_) => WatchEvent::Modified(object.clone()),
            None => WatchEvent::Added(object.clone()),
        };
        state.log.push((state.revision, key.0, event));
        object
    }

    fn drop_object(state: &mut FakeState, gvr: &Gvr, key: &ObjectKey) {
        let Some(old) = state.objects.remove(key) else { return };
        state.revision += 1;
        let mut last = old.to_document().expect("it was stored");
        last.set("metadata.resourceVersion", state.revision.to_string());
        last.set("apiVersion", gvr.api_version());
        let last = Arc::new(Object::from_document(&last).expect("it was stored"));
        state.log.push((state.revision, key.0.clone(), WatchEvent::Deleted(last)));
    }

    fn notify_watchers(&self) {
        let revision = self.state.lock().revision;
        self.revision.send_replace(revision);
    }

    fn modify(
        &self,
        gvr: &Gvr,
        verb: &'static str,
        subresource: Option<&str>,
        namespace: &str,
        name: &str,
        mutate: impl FnOnce(Document) -> Result<Document, Status>,
    ) -> Result<Arc<Object>, Status> {
        let mut state = self.state.lock();
        self.take_injected_failure(&mut state, verb, gvr)?;
        let object_key = key(gvr, namespace, name);
        let Some(old) = state.objects.get(&object_key).cloned() else {
            return Err(Status::not_found(gvr, name));
        };

        let before = old.to_document().map_err(|err| Status::internal(err.to_string()))?;
        let requested = mutate(before.clone())?;
        let version = requested.resource_version();
        if !version.is_empty() && version != before.resource_version() {
            return Err(Status::stale(gvr, name));
        }

        let mut after = before.clone();
        match subresource {
            None => {
                after = requested;
                after.keep_status_of(&before);
                self.set_system_metadata(&mut after, Some(&old));
                let changed = after.spec() != before.spec();
                after.set_generation(before.generation() + i64::from(changed));
                for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
                    match before.get(&format!("metadata.{field}")) {
                        Some(value) => after.set(&format!("metadata.{field}"), value.clone()),
                        None => drop(after.remove(&format!("metadata.{field}"))),
                    }
                }
            }
            Some("status" | "approval") => {
                match requested.status() {
                    Some(status) => after.set("status", status.clone()),
                    None => after.clear_status(),
                }
                // As in the real server, status updates may also change metadata. Service controllers set
                // finalizers this way, and the Deployment controller sets its revision annotation.
                for path in ["metadata.finalizers", "metadata.annotations"] {
                    match requested.get(path) {
                        Some(new_value) => after.set(path, new_value.clone()),
                        None => drop(after.remove(path)),
                    }
                }
            }
            Some("finalize") => {
                after.set("spec.finalizers", requested.get("spec.finalizers").cloned().unwrap_or(json!([])));
            }
            Some("scale") => {
                let replicas = requested.get("spec.replicas").cloned().unwrap_or(Value::Null);
                after.set("spec.replicas", replicas);
                after.set_generation(before.generation() + 1);
            }
            Some(other) => return Err(Status::bad_request(format!("no subresource {other}"))),
        }

        after.set("metadata.resourceVersion", before.resource_version().to_owned());
        state.writes.push(format!("{verb} {}{} {namespace}/{name}", gvr.resource, suffix(subresource)));
        let unchanged = without_type(&after) == without_type(&before);
        if unchanged {
            return Ok(old);
        }

        let is_namespace = gvr.resource == "namespaces";
        let has_finalizers = !after.finalizers().is_empty()
            || (is_namespace && !after.get_array("spec.finalizers").is_empty());
        after.set("apiVersion", gvr.api_version());
        let object = if after.is_deleting()
            && !has_finalizers
            && (gvr.resource != "pods" || is_terminal(&after) || !is_assigned(&after))
        {
            let object = Arc::new(Object::from_document(&after).expect("a document has a stored form"));
            Self::drop_object(&mut state, gvr, &object_key);
            object
        } else {
            self.store(&mut state, gvr, object_key, after)
        };

        drop(state);
        self.notify_watchers();
        Ok(object)
    }

    fn bind(
        &self,
        gvr: &Gvr,
        namespace: &str,
        name: &str,
        binding: &Document,
    ) -> Result<Arc<Object>, Status> {
        let mut state = self.state.lock();
        self.take_injected_failure(&mut state, "bind", gvr)?;
        let object_key = key(gvr, namespace, name);
        let Some(old) = state.objects.get(&object_key).cloned() else {
            return Err(Status::not_found(gvr, name));
        };

        let mut after = old.to_document().map_err(|err| Status::internal(err.to_string()))?;
        if let Some(node) = after.get_str("spec.nodeName").filter(|node| !node.is_empty()) {
            return Err(Status::conflict(
                gvr,
                name,
                &format!("pod {name} is already assigned to node {node:?}"),
            ));
        }

        after.set("spec.nodeName", binding.get_str("target.name").unwrap_or_default());
        let mut conditions = after.get_array("status.conditions").to_vec();
        conditions.retain(|condition| condition["type"] != "PodScheduled");
        conditions.push(json!({"type": "PodScheduled", "status": "True"}));
        after.set("status.conditions", conditions);
        after.set("apiVersion", gvr.api_version());

        state.writes.push(format!("bind pods {namespace}/{name}"));
        let object = self.store(&mut state, gvr, object_key, after);
        drop(state);
        self.notify_watchers();
        Ok(object)
    }
}

#[async_trait]
impl ApiClient for FakeApi {
    async fn get(&self, gvr: &Gvr, namespace: Option<&str>, name: &str) -> Result<Arc<Object>, Status> {
        let mut state = self.state.lock();
        self.take_injected_failure(&mut state, "get", gvr)?;
        let object = state.objects.get(&key(gvr, namespace.unwrap_or_default(), name)).cloned();
        object.ok_or_else(|| Status::not_found(gvr, name))
    }

    async fn list(&self, gvr: &Gvr, options: ListOptions) -> Result<ObjectList, Status> {
        let mut state = self.state.lock();
        self.take_injected_failure(&mut state, "list", gvr)?;
        let resource_name = gvr.group_resource();
        let items = state
            .objects
            .iter()
            .filter(|((resource, namespace, _), object)| {
                *resource == resource_name
                    && options.namespace.as_ref().is_none_or(|expected| expected == namespace)
                    && options.labels.matches(&object.header.labels)
                    && options.fields.matches(|path| field_text(object, path))
            })
            .map(|(_, object)| object.clone())
            .collect();
        Ok(ObjectList { revision: state.revision, items })
    }

    async fn watch(&self, gvr: &Gvr, options: WatchOptions) -> Result<WatchStream, Status> {
        self.take_injected_failure(&mut self.state.lock(), "watch", gvr)?;
        let resource_name = gvr.group_resource();
        let state = self.state.clone();
        let initial_state = (options.after, self.revision.subscribe(), false);

        let stream = futures::stream::unfold(initial_state, move |(mut after, mut revision, ended)| {
            let state = state.clone();
            let resource_name = resource_name.clone();
            let options = options.clone();
            async move {
                if ended {
                    return None;
                }
                loop {
                    revision.borrow_and_update();

                    let mut events = Vec::new();
                    {
                        let state = state.lock();
                        if after < state.compacted {
                            let expired = Err(Status::expired("too old resource version"));
                            return Some((vec![expired], (after, revision, true)));
                        }

                        let first =
                            state.log.partition_point(|(event_revision, _, _)| *event_revision <= after);
                        for (_, resource, event) in &state.log[first..] {
                            let (WatchEvent::Added(object)
                            | WatchEvent::Modified(object)
                            | WatchEvent::Deleted(object)) = event
                            else {
                                continue;
                            };
                            let header = &object.header;
                            let in_namespace = options
                                .namespace
                                .as_ref()
                                .is_none_or(|expected| header.namespace.as_deref() == Some(expected));
                            if *resource == resource_name
                                && in_namespace
                                && options.labels.matches(&header.labels)
                                && options.fields.matches(|path| field_text(object, path))
                            {
                                events.push(Ok(event.clone()));
                            }
                        }
                        after = state.revision;
                    }

                    if !events.is_empty() {
                        return Some((events, (after, revision, false)));
                    }
                    if revision.changed().await.is_err() {
                        return None;
                    }
                }
            }
        });

        Ok(stream.flat_map(futures::stream::iter).boxed())
    }

    async fn create(
        &self,
        gvr: &Gvr,
        mut object: Document,
        options: CreateOptions,
    ) -> Result<Arc<Object>, Status> {
        let namespace = options.namespace.clone().unwrap_or_else(|| object.namespace().to_owned());
        match &options.subresource {
            Some((name, "binding")) => return self.bind(gvr, &namespace, name, &object),
            Some((name, "eviction")) => {
                self.delete(gvr, Some(&namespace), name, DeleteOptions::default()).await?;
                return Ok(Arc::new(Object::from_document(&object).expect("a document has a stored form")));
            }
            Some((_, other)) => return Err(Status::bad_request(format!("no subresource {other}"))),
            None => {}
        }

        let mut state = self.state.lock();
        self.take_injected_failure(&mut state, "create", gvr)?;

        if gvr.resource == "subjectaccessreviews" {
            let requested_subresource =
                object.get_str("spec.resourceAttributes.subresource").unwrap_or_default();
            let groups = object.get_array("spec.groups");
            let allowed = state.grants.iter().any(|(group, subresource)| {
                subresource == requested_subresource
                    && groups.iter().any(|user_group| user_group == group.as_str())
            });
            object.set("status.allowed", allowed);
            return Object::from_document(&object)
                .map(Arc::new)
                .map_err(|cause| Status::internal(cause.to_string()));
        }

        if !namespace.is_empty() {
            object.set("metadata.namespace", namespace.clone());
        }
        if object.name().is_empty() {
            let suffix = self.next_id().simple().to_string();
            let name = format!("{}{}", object.generate_name(), &suffix[..5]);
            object.set("metadata.name", name);
        }

        let object_key = key(gvr, &namespace, object.name());
        if state.objects.contains_key(&object_key) {
            return Err(Status::already_exists(gvr, object.name()));
        }

        object.remove("metadata.uid");
        object.remove("metadata.creationTimestamp");
        if gvr.resource == "namespaces" {
            object.set_default("spec.finalizers", json!(["kubernetes"]));
            object.set_default("status.phase", "Active");
        }
        if gvr.resource == "pods" {
            object.set_default("status.phase", "Pending");
        }
        self.set_system_metadata(&mut object, None);

        state.writes.push(format!("create {} {namespace}/{}", gvr.resource, object.name()));
        let object = self.store(&mut state, gvr, object_key, object);
        drop(state);
        self.notify_watchers();
        Ok(object)
    }

    async fn update(
        &self,
        gvr: &Gvr,
        subresource: Option<&str>,
        object: Document,
    ) -> Result<Arc<Object>, Status> {
        let namespace = object.namespace().to_owned();
        let name = object.name().to_owned();
        self.modify(gvr, "update", subresource, &namespace, &name, |_| Ok(object))
    }

    async fn patch(
        &self,
        gvr: &Gvr,
        subresource: Option<&str>,
        namespace: Option<&str>,
        name: &str,
        patch: PatchRequest,
    ) -> Result<Arc<Object>, Status> {
        self.modify(gvr, "patch", subresource, namespace.unwrap_or_default(), name, |old| {
            let mut value = old.into_value();
            match patch {
                PatchRequest::Merge(patch) => json_patch::merge(&mut value, &patch),
                PatchRequest::Strategic(patch) => merge_by_key(&mut value, patch),
                PatchRequest::Apply { document, .. } => merge_by_key(&mut value, document),
                PatchRequest::Json(patch) => {
                    let patch: json_patch::Patch =
                        serde_json::from_value(patch).map_err(|err| Status::bad_request(err.to_string()))?;
                    json_patch::patch(&mut value, &patch)
                        .map_err(|err| Status::failure(422, StatusReason::Invalid, err.to_string()))?;
                }
            }
            Document::from_value(value).ok_or_else(|| Status::bad_request("not an object"))
        })
    }

    async fn delete(
        &self,
        gvr: &Gvr,
        namespace: Option<&str>,
        name: &str,
        options: DeleteOptions,
    ) -> Result<(), Status> {
        let namespace = namespace.unwrap_or_default();
        let mut state = self.state.lock();
        self.take_injected_failure(&mut state, "delete", gvr)?;
        let object_key = key(gvr, namespace, name);
        let Some(old) = state.objects.get(&object_key).cloned() else {
            return Err(Status::not_found(gvr, name));
        };

        if options.uid.as_ref().is_some_and(|uid| *uid != old.header.uid.to_string()) {
            return Err(Status::conflict(gvr, name, "the UID in the precondition does not match"));
        }
        if options
            .resource_version
            .as_ref()
            .is_some_and(|expected| *expected != old.header.revision.to_string())
        {
            return Err(Status::conflict(
                gvr,
                name,
                "the resourceVersion in the precondition does not match",
            ));
        }

        state.writes.push(format!("delete {} {namespace}/{name}", gvr.resource));
        let mut document = old.to_document().map_err(|err| Status::internal(err.to_string()))?;
        document.set("apiVersion", gvr.api_version());
        let mut finalizers: Vec<String> = document.finalizers().into_iter().map(str::to_owned).collect();
        finalizers.retain(|finalizer| !["orphan", "foregroundDeletion"].contains(&finalizer.as_str()));
        match options.propagation {
            Some(PropagationPolicy::Foreground) => finalizers.push("foregroundDeletion".to_owned()),
            Some(PropagationPolicy::Orphan) => finalizers.push("orphan".to_owned()),
            Some(PropagationPolicy::Background) | None => {}
        }

        let is_namespace = gvr.resource == "namespaces" && !document.get_array("spec.finalizers").is_empty();
        let graceful = gvr.resource == "pods"
            && options.grace_period_seconds != Some(0)
            && is_assigned(&document)
            && !is_terminal(&document);
        if finalizers.is_empty() && !is_namespace && !graceful {
            Self::drop_object(&mut state, gvr, &object_key);
        } else {
            let before = document.clone();
            document.set("metadata.finalizers", finalizers);
            document.set_default("metadata.deletionTimestamp", rfc3339(self.clock.now()));
            document.set("metadata.deletionGracePeriodSeconds", options.grace_period_seconds.unwrap_or(0));
            if is_namespace {
                document.set("status.phase", "Terminating");
            }
            // If the object was already being deleted, there is no new event.
            if document != before {
                self.store(&mut state, gvr, object_key, document);
            }
        }

        drop(state);
        self.notify_watchers();
        Ok(())
    }
}

fn key(gvr: &Gvr, namespace: &str, name: &str) -> ObjectKey {
    (gvr.group_resource(), namespace.to_owned(), name.to_owned())
}

fn suffix(subresource: Option<&str>) -> String {
    subresource.map(|name| format!("/{name}")).unwrap_or_default()
}

/// Returns true if the pod has a node, whose kubelet must stop it before it is removed.
fn is_assigned(pod: &Document) -> bool {
    pod.get_str("spec.nodeName").is_some_and(|node| !node.is_empty())
}

fn is_terminal(pod: &Document) -> bool {
    matches!(pod.get_str("status.phase"), Some("Succeeded" | "Failed"))
}

fn without_type(document: &Document) -> Document {
    let mut document = document.clone();
    document.remove("apiVersion");
    document.remove("kind");
    document
}

fn field_text(object: &Object, path: &str) -> String {
    match path {
        "metadata.name" => object.header.name.to_string(),
        "metadata.namespace" => object.header.namespace.as_deref().unwrap_or_default().to_owned(),
        _ => match object.field(path) {
            Some(Value::String(text)) => text,
            Some(other) => other.to_string(),
            None => String::new(),
        },
    }
}

/// Approximates a strategic merge patch well enough for controllers: lists of objects are merged by `type`, `uid` or
/// `name`.
fn merge_by_key(target: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else {
        *target = patch;
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    let Some(map) = target.as_object_mut() else { return };
    for (key, value) in patch {
        if value.is_null() {
            map.remove(&key);
            continue;
        }
        let slot = map.entry(key).or_insert(Value::Null);
        match (slot.as_array_mut(), &value) {
            (Some(old), Value::Array(new)) => merge_list(old, new),
            _ => merge_by_key(slot, value),
        }
    }
}

fn merge_list(old: &mut Vec<Value>, new: &[Value]) {
    let merge_key = ["type", "uid", "name"]
        .into_iter()
        .find(|merge_key| !new.is_empty() && new.iter().all(|item| item.get(merge_key).is_some()));
    let Some(merge_key) = merge_key else {
        *old = new.to_vec();
        return;
    };
    for item in new {
        let existing = old.iter().position(|existing| existing.get(merge_key) == item.get(merge_key));
        let delete = item.get("$patch").is_some_and(|patch| patch == "delete");
        match existing {
            Some(index) if delete => drop(old.remove(index)),
            Some(index) => merge_by_key(&mut old[index], item.clone()),
            None if delete => {}
            None => old.push(item.clone()),
        }
    }
}

/// A clock that follows tokio's, so that a test with paused time moves both at once.
#[derive(Debug)]
pub struct TokioClock {
    started: tokio::time::Instant,
    epoch: base_clock::Timestamp,
}

impl TokioClock {
    pub fn shared() -> SharedClock {
        let epoch = base_clock::Timestamp::from_second(1_796_000_000).expect("a time in range");
        Arc::new(TokioClock { started: tokio::time::Instant::now(), epoch })
    }
}

impl base_clock::Clock for TokioClock {
    fn now(&self) -> base_clock::Timestamp {
        self.epoch.saturating_add(self.started.elapsed()).unwrap_or(base_clock::Timestamp::MAX)
    }
    fn monotonic(&self) -> std::time::Duration {
        self.started.elapsed()
    }
}

/// Polls `condition` for up to one minute of (paused) time.
///
/// # Panics
/// Panics with `description` on timeout.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let wait = Wait::up_to(std::time::Duration::from_secs(60)).every_ms(10);
    wait.assert(description, async || condition()).await;
}
