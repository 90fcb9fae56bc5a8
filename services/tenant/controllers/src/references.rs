//! Who refers to what, so that a change finds the objects it concerns without parsing all of them.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::Object;

use crate::controller::{Change, ChangeKind, Key};

/// One kind of reference, backwards: from what is named, which need not exist, to the objects that name it.
#[derive(Default)]
pub(crate) struct References(BTreeMap<Key, BTreeSet<Key>>);

impl References {
    /// Takes in a change of an object that the world keeps. Returns what it named before and names now.
    pub fn follow<I>(&mut self, change: &Change<'_>, named_by: impl Fn(&Object) -> I) -> Vec<Key>
    where
        I: IntoIterator<Item = Key>,
    {
        let referrer = || Key::of(change.of, change.object);
        let mut named: Vec<Key> = change.old.into_iter().flat_map(|old| named_by(old)).collect();
        for target in &named {
            if self.0.get_mut(target).is_some_and(|all| all.remove(&referrer()) && all.is_empty()) {
                self.0.remove(target);
            }
        }
        if change.kind != ChangeKind::Gone {
            for target in named_by(change.object) {
                self.0.entry(target.clone()).or_default().insert(referrer());
                named.push(target);
            }
        }
        named
    }

    /// The objects that name `target`.
    pub fn to<'a>(&'a self, target: &Key) -> impl Iterator<Item = Key> + use<'a> {
        self.0.get(target).into_iter().flatten().cloned()
    }

    /// Everything that is named.
    pub fn targets(&self) -> impl Iterator<Item = Key> {
        self.0.keys().cloned()
    }
}

/// The cluster-scoped object of resource `of` that the field at `path` names.
pub(crate) fn named_at(object: &Object, path: &str, of: crate::ResourceId) -> Option<Key> {
    object.field(path)?.as_str().filter(|name| !name.is_empty()).map(|name| Key::new(of, "", name))
}

/// Whether `text` occurs anywhere in the object's JSON: far cheaper than parsing, and mostly false.
pub(crate) fn mentions(object: &Object, text: &str) -> bool {
    memchr::memmem::find(object.body(), text.as_bytes()).is_some()
}
