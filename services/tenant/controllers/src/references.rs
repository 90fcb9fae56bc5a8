//! A reverse index of references between objects, to find the objects that a change affects without parsing
//! all of them.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::Object;

use crate::controller::{ChangeKind, ObjectChange, ObjectKey};

/// Maps each referenced object, which need not exist, to the objects that refer to it. One index holds one
/// kind of reference.
#[derive(Default)]
pub(crate) struct ReferenceIndex(BTreeMap<ObjectKey, BTreeSet<ObjectKey>>);

impl ReferenceIndex {
    /// Updates the index for a change to a cached object. Returns the targets that the object referred to
    /// before and refers to now.
    pub fn update<I>(
        &mut self,
        change: &ObjectChange<'_>,
        targets_of: impl Fn(&Object) -> I,
    ) -> Vec<ObjectKey>
    where
        I: IntoIterator<Item = ObjectKey>,
    {
        let referrer = || ObjectKey::for_object(change.resource, change.object);
        let mut targets: Vec<ObjectKey> = change.old.into_iter().flat_map(|old| targets_of(old)).collect();
        for target in &targets {
            if self
                .0
                .get_mut(target)
                .is_some_and(|referrers| referrers.remove(&referrer()) && referrers.is_empty())
            {
                self.0.remove(target);
            }
        }
        if change.kind != ChangeKind::Deleted {
            for target in targets_of(change.object) {
                self.0.entry(target.clone()).or_default().insert(referrer());
                targets.push(target);
            }
        }
        targets
    }

    /// Returns the objects that refer to `target`.
    pub fn referrers<'a>(&'a self, target: &ObjectKey) -> impl Iterator<Item = ObjectKey> + use<'a> {
        self.0.get(target).into_iter().flatten().cloned()
    }

    /// Returns all referenced objects.
    pub fn targets(&self) -> impl Iterator<Item = ObjectKey> {
        self.0.keys().cloned()
    }
}

/// Returns the key of the cluster-scoped object of `resource` whose name is in the field at `path`.
pub(crate) fn key_from_field(object: &Object, path: &str, resource: crate::ResourceId) -> Option<ObjectKey> {
    object
        .field(path)?
        .as_str()
        .filter(|name| !name.is_empty())
        .map(|name| ObjectKey::new(resource, "", name))
}

/// Returns true if `text` occurs anywhere in the object's JSON. This is a prefilter that is far cheaper than
/// parsing.
pub(crate) fn body_contains(object: &Object, text: &str) -> bool {
    memchr::memmem::find(object.body(), text.as_bytes()).is_some()
}
