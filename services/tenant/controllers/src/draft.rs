//! An object taken apart, to be read, changed and written back at the revision at which it was seen.

use std::ops::{Deref, DerefMut};

use api_machinery::{Document, Object, Quantity};
use api_reconcile::{Action, EventText};
use serde_json::Value;

use crate::catalog::{Resource, ResourceId};
use crate::controller::Key;
use crate::convert;
use crate::world::World;

/// A [`Document`] that knows its resource.
#[derive(Clone)]
pub(crate) struct Draft<'a> {
    /// As it was seen.
    pub object: &'a Object,
    resource: &'a Resource,
    document: Document,
}

impl<'a> Draft<'a> {
    pub fn at(world: &'a World, key: &Key) -> Option<Draft<'a>> {
        let (resource, object) = (world.catalog().get(key.of), world.at(key)?);
        Some(Draft { object, resource, document: convert::document(resource, object)? })
    }
    /// Of a cluster-scoped object.
    pub fn named(world: &'a World, of: ResourceId, name: &str) -> Option<Draft<'a>> {
        Draft::at(world, &Key::new(of, "", name))
    }

    /// Empty when absent.
    pub fn text(&self, path: &str) -> &str {
        self.get_str(path).unwrap_or_default()
    }
    /// Zero when absent.
    pub fn quantity(&self, path: &str) -> Quantity {
        self.get(path).and_then(|value| Quantity::from_json(value).ok()).unwrap_or_default()
    }

    pub fn annotate(&mut self, key: &str, value: &str) {
        self.object_mut("metadata.annotations").insert(key.to_owned(), value.into());
    }
    /// Whether it was there.
    pub fn remove_annotation(&mut self, key: &str) -> bool {
        self.object_mut("metadata.annotations").remove(key).is_some()
    }
    /// Whether that changed anything.
    pub fn set_finalizer(&mut self, finalizer: &str, present: bool) -> bool {
        if self.finalizers().contains(&finalizer) == present {
            return false;
        }
        let others = self.finalizers().into_iter().filter(|one| *one != finalizer);
        let finalizers: Value = others.chain(present.then_some(finalizer)).collect();
        self.set("metadata.finalizers", finalizers);
        true
    }

    pub fn update(&self) -> Action {
        Action::Update { of: self.resource.gvr.clone(), subresource: None, object: self.document.clone() }
    }
    pub fn update_status(&self) -> Action {
        Action::Update {
            of: self.resource.gvr.clone(),
            subresource: Some("status"),
            object: self.document.clone(),
        }
    }
    /// An Event about it.
    pub fn normal(&self, reason: &'static str, message: impl Into<String>) -> Action {
        Action::Event(convert::regarding(&self.resource.gvk, self.object), EventText::normal(reason, message))
    }
    /// An Event about it.
    pub fn warning(&self, reason: &'static str, message: impl Into<String>) -> Action {
        Action::Event(
            convert::regarding(&self.resource.gvk, self.object),
            EventText::warning(reason, message),
        )
    }
}

impl Deref for Draft<'_> {
    type Target = Document;
    fn deref(&self) -> &Document {
        &self.document
    }
}

impl DerefMut for Draft<'_> {
    fn deref_mut(&mut self) -> &mut Document {
        &mut self.document
    }
}

/// Creates `value`, which needs no `apiVersion` and `kind`.
pub(crate) fn create(world: &World, of: ResourceId, value: Value) -> Action {
    let resource = world.catalog().get(of);
    let mut object = Document::from_value(value).unwrap_or_default();
    object.set("apiVersion", resource.gvk.api_version());
    object.set("kind", &*resource.gvk.kind);
    let namespace = resource.namespaced.then(|| object.namespace().to_owned());
    Action::Create { of: resource.gvr.clone(), namespace, object }
}
