//! A parsed copy of a cached object that can be modified and written back, conditional on the cached
//! revision.

use std::ops::{Deref, DerefMut};

use api_machinery::{Document, Object, Quantity};
use api_reconcile::{EventText, ReconcileAction};
use base_clock::Timestamp;
use serde_json::Value;

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, WatchedResource, res};
use crate::controller::ObjectKey;
use crate::convert;

/// A [`Document`] together with its resource and the cached object that it was parsed from.
#[derive(Clone)]
pub(crate) struct ObjectDraft<'a> {
    /// The unmodified cached object.
    pub object: &'a Object,
    resource: &'a WatchedResource,
    document: Document,
}

impl<'a> ObjectDraft<'a> {
    pub fn load(cache: &'a InformerCache, key: &ObjectKey) -> Option<ObjectDraft<'a>> {
        let resource = cache.catalog().get(key.resource);
        let object = cache.get_by_key(key)?;
        Some(ObjectDraft { object, resource, document: convert::document(resource, object)? })
    }
    /// Loads a cluster-scoped object by name.
    pub fn load_by_name(
        cache: &'a InformerCache,
        resource: ResourceId,
        name: &str,
    ) -> Option<ObjectDraft<'a>> {
        ObjectDraft::load(cache, &ObjectKey::new(resource, "", name))
    }

    /// Returns the string at `path`, or an empty string if it is absent.
    pub fn text(&self, path: &str) -> &str {
        self.get_str(path).unwrap_or_default()
    }
    /// Returns the quantity at `path`, or zero if it is absent.
    pub fn quantity(&self, path: &str) -> Quantity {
        self.get(path).and_then(|value| Quantity::from_json(value).ok()).unwrap_or_default()
    }

    pub fn condition(&self, kind: &str) -> Option<&Value> {
        convert::condition(self.get_array("status.conditions"), kind)
    }

    pub fn is_true(&self, kind: &str) -> bool {
        self.condition(kind).is_some_and(|condition| condition["status"] == "True")
    }

    /// Sets a condition in the status. Returns true if it changed.
    pub fn set_condition(
        &mut self,
        kind: &str,
        is_true: bool,
        reason: &str,
        message: &str,
        now: Timestamp,
    ) -> bool {
        let mut conditions = self.get_array("status.conditions").to_vec();
        let status = if is_true { "True" } else { "False" };
        let has_changed = convert::set_condition(&mut conditions, kind, status, reason, message, now, false);
        self.set("status.conditions", conditions);
        has_changed
    }

    pub fn annotate(&mut self, key: &str, value: &str) {
        self.object_mut("metadata.annotations").insert(key.to_owned(), value.into());
    }
    /// Removes an annotation. Returns true if it was present.
    pub fn remove_annotation(&mut self, key: &str) -> bool {
        self.object_mut("metadata.annotations").remove(key).is_some()
    }
    /// Adds or removes a finalizer. Returns true if the object changed.
    pub fn set_finalizer(&mut self, finalizer: &str, present: bool) -> bool {
        if self.finalizers().contains(&finalizer) == present {
            return false;
        }
        let other_finalizers = self.finalizers().into_iter().filter(|existing| *existing != finalizer);
        let finalizers: Value = other_finalizers.chain(present.then_some(finalizer)).collect();
        self.set("metadata.finalizers", finalizers);
        true
    }

    pub fn update(&self) -> ReconcileAction {
        ReconcileAction::Update {
            gvr: self.resource.gvr.clone(),
            subresource: None,
            object: self.document.clone(),
        }
    }
    /// Returns the next step toward a ConfigMap with `data`. An immutable one is deleted, after its finalizers are
    /// removed, so the caller must create the ConfigMap when it is missing.
    pub fn replace_data(mut self, cache: &InformerCache, data: impl Into<Value>) -> ReconcileAction {
        if self.get("immutable") != Some(&Value::Bool(true)) {
            self.set("data", data);
        } else if self.remove("metadata.finalizers").is_none() {
            return ReconcileAction::Delete(convert::delete_request(cache, res::CONFIG_MAPS, self.object));
        }
        self.update()
    }
    pub fn update_status(&self) -> ReconcileAction {
        ReconcileAction::Update {
            gvr: self.resource.gvr.clone(),
            subresource: Some("status"),
            object: self.document.clone(),
        }
    }
    /// Returns an action that records a Normal Event for this object.
    pub fn normal_event(&self, reason: &'static str, message: impl Into<String>) -> ReconcileAction {
        ReconcileAction::Event(
            convert::involved_object(&self.resource.gvk, self.object),
            EventText::normal(reason, message),
        )
    }
    /// Returns an action that records a Warning Event for this object.
    pub fn warning_event(&self, reason: &'static str, message: impl Into<String>) -> ReconcileAction {
        ReconcileAction::Event(
            convert::involved_object(&self.resource.gvk, self.object),
            EventText::warning(reason, message),
        )
    }
}

impl Deref for ObjectDraft<'_> {
    type Target = Document;
    fn deref(&self) -> &Document {
        &self.document
    }
}

impl DerefMut for ObjectDraft<'_> {
    fn deref_mut(&mut self) -> &mut Document {
        &mut self.document
    }
}

/// Returns an action that creates `value`. `apiVersion` and `kind` are filled in.
pub(crate) fn create(cache: &InformerCache, id: ResourceId, value: Value) -> ReconcileAction {
    let resource = cache.catalog().get(id);
    let mut object = Document::from_value(value).unwrap_or_default();
    object.set("apiVersion", resource.gvk.api_version());
    object.set("kind", &*resource.gvk.kind);
    let namespace = resource.namespaced.then(|| object.namespace().to_owned());
    ReconcileAction::Create { gvr: resource.gvr.clone(), namespace, object }
}
