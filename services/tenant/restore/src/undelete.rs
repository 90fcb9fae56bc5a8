//! Brings back one object and what its deletion took along. Nothing that exists is changed.

use std::collections::{BTreeSet, HashMap};

use api_kinds::kinds;
use jiff::Timestamp;
use store_mvcc::{Entries, Entry, Key};

use crate::{Plan, allocations, difference, namespace_of, object, rules};

/// Why a deletion cannot be undone; nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum UndeleteError {
    #[error("unknown resource {0:?}; name a custom resource as PLURAL.GROUP")]
    UnknownResource(String),
    #[error("{} exists, so there is no deletion to undo", named(.0))]
    Exists(Key),
    #[error("{} is still being deleted; retry once the deletion has finished", named(.0))]
    Terminating(Key),
    #[error("the backup holds no deleted {}", named(.0))]
    NotArchived(Key),
    #[error("{} cannot be restored: tokens, nodes and objects that a controller recreates stay deleted", named(.0))]
    StaysDeleted(Key),
    #[error("it belongs to {}, which is deleted as well; undo that first", named(.0))]
    ParentMissing(Key),
    #[error("{} is now held by another Service", named(.0))]
    Taken(Key),
}

/// Where an object is stored. `resource` as kubectl takes it, a custom one as `PLURAL.GROUP`.
pub fn key_of(resource: &str, namespace: Option<&str>, name: &str) -> Result<Key, UndeleteError> {
    let (word, group) =
        resource.split_once('.').map_or((resource, None), |(word, group)| (word, Some(group)));
    let built_in = kinds().resources().iter().find(|one| {
        let mut names = [&one.gvr.resource, &one.singular].into_iter().chain(&one.short_names);
        names.any(|name| name.eq_ignore_ascii_case(word)) && group.is_none_or(|group| one.gvr.group == group)
    });
    let (collection, namespace) = match (built_in, group) {
        (Some(one), _) => {
            (one.collection.to_string(), one.namespaced.then(|| namespace.unwrap_or("default")))
        }
        (None, Some(group)) => (format!("{group}/{word}"), namespace),
        (None, None) => return Err(UndeleteError::UnknownResource(resource.to_owned())),
    };
    Ok(Key::new(
        collection,
        namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}")),
    ))
}

/// Whether `entry` is an object whose deletion has not begun.
pub fn is_live(entry: &Entry) -> bool {
    object(entry).is_some_and(|object| object.header.deleting_since.is_none())
}

/// Whether there is a deletion of `root` to undo, and it would not be deleted again at once.
pub fn check_undelete(current: &Entries, past: &Entries, root: &Key) -> Result<(), UndeleteError> {
    match current.get(root) {
        Some(entry) if is_live(entry) => return Err(UndeleteError::Exists(root.clone())),
        Some(_) => return Err(UndeleteError::Terminating(root.clone())),
        None => {}
    }
    let entry = past.get(root).ok_or_else(|| UndeleteError::NotArchived(root.clone()))?;
    rules::revived(entry, None).ok_or_else(|| UndeleteError::StaysDeleted(root.clone()))?;
    if let Some(missing) = containers(root).find(|key| !current.get(key).is_some_and(|entry| is_live(entry)))
    {
        return Err(UndeleteError::ParentMissing(missing));
    }
    let owners = object(entry).map(|object| object.header.owners).unwrap_or_default();
    let is_owner = |entry: &Entry| {
        let mut by_name = owners.iter().filter(|owner| entry.key.name.ends_with(&owner.name));
        by_name.any(|owner| object(entry).is_some_and(|object| object.header.uid.to_string() == owner.uid))
    };
    match owners.first() {
        Some(owner) if !current.values().any(|entry| is_owner(entry)) => {
            Err(UndeleteError::ParentMissing(Key::new(&*owner.kind, &*owner.name)))
        }
        _ => Ok(()),
    }
}

/// Brings back `root` from `past`, the state just before its deletion began, with all that it contained or owned.
pub fn undelete(
    current: &Entries,
    past: &Entries,
    root: &Key,
    now: Timestamp,
) -> Result<Plan, UndeleteError> {
    let family = family(past, root);
    let has = |key: Key| family.contains(&key) || current.contains_key(&key);
    let missing = family.iter().filter(|key| !current.contains_key(key) && containers(key).all(has));
    let revived = missing.filter_map(|key| rules::revived(past.get(key)?, None));
    let mut wanted: Entries = revived.map(|entry| (entry.key.clone(), entry)).collect();
    for allocation in allocations(&wanted, now) {
        match current.get(&allocation.key) {
            None => drop(wanted.insert(allocation.key.clone(), allocation)),
            Some(held) if held.value.body == allocation.value.body => {}
            Some(held) => return Err(UndeleteError::Taken(held.key.clone())),
        }
    }
    Ok(difference(&Entries::new(), &wanted))
}

/// `root` and everything that is deleted along with it, but for what was on its way out anyway.
fn family<'a>(past: &'a Entries, root: &'a Key) -> BTreeSet<&'a Key> {
    let headers = past.iter().filter_map(|(key, entry)| Some((key, object(entry)?.header)));
    let headers: Vec<_> = headers.filter(|(_, header)| header.deleting_since.is_none()).collect();
    let by_uid: HashMap<String, &Key> =
        headers.iter().map(|(key, header)| (header.uid.to_string(), *key)).collect();
    let mut children: HashMap<Key, Vec<&Key>> = HashMap::new();
    for (key, header) in &headers {
        let owners = header.owners.iter().filter_map(|owner| by_uid.get(&owner.uid).copied().cloned());
        for parent in containers(key).chain(owners) {
            children.entry(parent).or_default().push(key);
        }
    }
    let (mut family, mut next) = (BTreeSet::new(), vec![root]);
    while let Some(key) = next.pop() {
        family.insert(key);
        next.extend(children.remove(key).unwrap_or_default());
    }
    family
}

/// The Namespace and the CustomResourceDefinition without which `key` cannot exist.
fn containers(key: &Key) -> impl Iterator<Item = Key> + use<> {
    let definition = key.collection.split_once('/');
    let definition =
        definition.map(|(group, plural)| Key::new("customresourcedefinitions", format!("{plural}.{group}")));
    namespace_of(key).into_iter().chain(definition)
}

fn named(key: &Key) -> String {
    format!("{} {:?}", key.collection.trim_start_matches('_'), key.name)
}
