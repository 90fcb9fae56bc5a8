//! Restores one deleted object and the objects that were deleted with it.
//!
//! The only existing objects that it changes are the released volumes of the claims that come back, and the
//! configurations of the webhooks whose servers do.

use std::collections::{BTreeSet, HashMap, HashSet};

use api_kinds::kinds;
use api_machinery::ObjectStamp;
use base_fair_cpu::pace;
use jiff::Timestamp;
use store_mvcc::{EntryMap, StoreKey, StoredEntry};

use crate::review::{PlanKind, Review};
use crate::warnings::{WarningReason, WarningSet};
use crate::{
    RestoreOptions, RestorePlan, allocations, entries_of, entry_from, join_names, namespace_of,
    parse_document, parse_object, plan_difference, rules, services,
};

/// The reason why a deletion cannot be undone. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum UndeleteError {
    #[error("unknown resource {0:?}; name a custom resource as PLURAL.GROUP")]
    UnknownResource(String),
    #[error("{} exists, so there is no deletion to undo", describe_key(.0))]
    Exists(StoreKey),
    #[error("{} is still being deleted; retry once the deletion has finished", describe_key(.0))]
    Terminating(StoreKey),
    #[error("the backup holds no deleted {}", describe_key(.0))]
    NotInBackup(StoreKey),
    #[error("{} cannot be restored: join tokens, nodes and objects that a controller recreates stay deleted", describe_key(.0))]
    NotRestorable(StoreKey),
    #[error("it belongs to {}, which is deleted as well; undo that first", describe_key(.0))]
    ParentMissing(StoreKey),
    #[error("{} is now held by another Service, and no other is free", describe_key(.0))]
    AllocationConflict(StoreKey),
}

/// Returns the store key of an object. `resource` is a plural, singular or short name as in kubectl, or
/// `PLURAL.GROUP` for a custom resource. For a namespaced built-in resource, `namespace` defaults to
/// `default`.
///
/// # Errors
/// `UnknownResource` if `resource` has no group and is not built in.
pub fn object_key(resource: &str, namespace: Option<&str>, name: &str) -> Result<StoreKey, UndeleteError> {
    let (resource_name, group) = resource
        .split_once('.')
        .map_or((resource, None), |(resource_name, group)| (resource_name, Some(group)));
    let built_in = kinds().resources().iter().find(|info| {
        let mut names = [&info.gvr.resource, &info.singular].into_iter().chain(&info.short_names);
        names.any(|name| name.eq_ignore_ascii_case(resource_name))
            && group.is_none_or(|group| info.gvr.group == group)
    });
    let (collection, namespace) = match (built_in, group) {
        (Some(info), _) => {
            (info.collection.to_string(), info.namespaced.then(|| namespace.unwrap_or("default")))
        }
        (None, Some(group)) => (format!("{group}/{resource_name}"), namespace),
        (None, None) => return Err(UndeleteError::UnknownResource(resource.to_owned())),
    };
    Ok(StoreKey::new(
        collection,
        namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}")),
    ))
}

/// Returns the API group and the plural name of the objects in a store collection, or `None` if it is internal.
pub fn resource_of(collection: &str) -> Option<(&str, &str)> {
    if collection.starts_with('_') {
        return None;
    }
    collection.split_once('/').or_else(|| {
        let built_in = kinds().resources().iter().find(|info| info.collection == collection)?;
        Some((&*built_in.storage.group, &*built_in.storage.resource))
    })
}

/// Returns true if `entry` is an API object that is not marked for deletion.
pub fn is_live(entry: &StoredEntry) -> bool {
    parse_object(entry).is_some_and(|object| object.header.deleting_since.is_none())
}

/// Checks that `root` was deleted, can be restored from `past`, and would not be garbage collected again
/// immediately.
///
/// # Errors
/// `Exists` or `Terminating` if it is still in `current`, `NotInBackup` if it is not in `past`,
/// `NotRestorable` if its kind is never restored, and `ParentMissing` if its namespace, CRD, owner or
/// token's ServiceAccount is deleted too.
pub fn check_undelete(current: &EntryMap, past: &EntryMap, root: &StoreKey) -> Result<(), UndeleteError> {
    match current.get(root) {
        Some(entry) if is_live(entry) => return Err(UndeleteError::Exists(root.clone())),
        Some(_) => return Err(UndeleteError::Terminating(root.clone())),
        None => {}
    }
    let entry = past.get(root).ok_or_else(|| UndeleteError::NotInBackup(root.clone()))?;
    rules::restored_entry(entry, None).ok_or_else(|| UndeleteError::NotRestorable(root.clone()))?;
    let mut parents = parent_keys(root).chain(rules::account_of(entry));
    if let Some(missing) = parents.find(|key| !current.get(key).is_some_and(|entry| is_live(entry))) {
        return Err(UndeleteError::ParentMissing(missing));
    }

    let owners = parse_object(entry).map(|object| object.header.owners).unwrap_or_default();
    let owner_uids: HashSet<&str> = owners.iter().map(|owner| owner.uid.as_str()).collect();
    let is_owner = |entry: &StoredEntry| {
        pace();
        ObjectStamp::decode(&entry.value.stamp)
            .is_ok_and(|stamp| owner_uids.contains(&*stamp.uid.to_string()))
    };
    match owners.first() {
        Some(owner) if !current.values().any(|entry| is_owner(entry)) => {
            Err(UndeleteError::ParentMissing(StoreKey::new(&*owner.kind, &*owner.name)))
        }
        _ => Ok(()),
    }
}

/// Plans the writes that restore `root`, everything it contained or owned, and its claims and token Secrets. `past` is the
/// state just before its deletion began. Call [`check_undelete`] first.
///
/// # Errors
/// `AllocationConflict` if another Service now holds an address or node port of a restored Service, and its range is
/// full.
pub fn undelete(
    current: &EntryMap,
    past: &EntryMap,
    root: &StoreKey,
    options: RestoreOptions,
    now: Timestamp,
) -> Result<RestorePlan, UndeleteError> {
    match plan_undelete(current, past, root, options, now) {
        (_, Some(conflict)) => Err(UndeleteError::AllocationConflict(conflict)),
        (plan, None) => Ok(plan),
    }
}

/// Like [`undelete`], for one that has begun and must end. A Service for which no address or node port is free stays
/// deleted.
pub fn finish_undelete(
    current: &EntryMap,
    past: &EntryMap,
    root: &StoreKey,
    options: RestoreOptions,
    now: Timestamp,
) -> RestorePlan {
    plan_undelete(current, past, root, options, now).0
}

/// Returns a plan without the Services for which no allocation is free, and the first allocation that one has lost.
fn plan_undelete(
    current: &EntryMap,
    past: &EntryMap,
    root: &StoreKey,
    options: RestoreOptions,
    now: Timestamp,
) -> (RestorePlan, Option<StoreKey>) {
    let mut deleted = with_dependents(past, root);
    deleted.extend(claims_of_workloads(past, &deleted));
    deleted.extend(tokens_of_accounts(past, &deleted));
    let will_exist = |key: StoreKey| deleted.contains(&key) || current.contains_key(&key);
    let missing = deleted.iter().filter(|key| {
        pace();
        !current.contains_key(key) && parent_keys(key).all(will_exist)
    });
    let restored = missing.filter_map(|key| rules::restored_entry(past.get(key)?, None));
    let mut desired: EntryMap = restored.map(|entry| (entry.key.clone(), entry)).collect();

    let mut warnings = WarningSet::default();
    let mut reassigned = Vec::new();
    let conflict = allocate_addresses(current, &mut desired, &mut warnings, &mut reassigned, now);
    let review = Review {
        kind: PlanKind::Undelete(&deleted),
        current,
        past,
        desired,
        deleted_volumes: &BTreeSet::new(),
        warnings,
        options,
        now,
    };
    let mut plan = review.into_plan(|desired| {
        let replaced = desired.keys().filter_map(|key| Some((key.clone(), current.get(key)?.clone())));
        plan_difference(&replaced.collect(), desired)
    });

    // A new plan would choose other addresses, and nothing would release the first ones.
    plan.keep_together(&reassigned);
    (plan, conflict)
}

/// Adds the allocations of the `desired` Services, and gives them free ones in place of those that are taken. If none
/// is free, it removes the Service and returns the taken allocation. `reassigned` gets the keys of each changed Service
/// and its allocations.
fn allocate_addresses(
    current: &EntryMap,
    desired: &mut EntryMap,
    warnings: &mut WarningSet,
    reassigned: &mut Vec<Vec<StoreKey>>,
    now: Timestamp,
) -> Option<StoreKey> {
    // Reserve first, so that no Service gets an address that another one can have back.
    let mut displaced = Vec::new();
    for service in services(desired) {
        let taken = reserve(current, desired, &service, now);
        if !taken.is_empty() {
            displaced.push((service, taken));
        }
    }

    let service_cidrs: Vec<_> =
        entries_of(current, "servicecidrs").filter_map(|entry| parse_object(entry)).collect();
    let ranges = tenant_registry::service_ranges(&service_cidrs);
    let mut conflict = None;
    for (entry, taken) in displaced {
        let is_used = |key: &StoreKey| {
            pace();
            current.contains_key(key) || desired.contains_key(key)
        };
        let changed = parse_document(&entry).and_then(|service| {
            tenant_registry::reassign_service_allocations(service, &ranges, &taken, &is_used)
        });
        let Some(service) = changed else {
            for allocation in allocations(&entry, now) {
                desired.remove(&allocation.key);
            }
            desired.remove(&entry.key);
            conflict = conflict.or(taken.first().cloned());
            continue;
        };

        let entry = entry_from(&entry.key, &service);
        reserve(current, desired, &entry, now);
        warnings.add_with_detail(WarningReason::ServiceAddressTaken, &entry.key, &join_names(&taken));
        let keys = allocations(&entry, now).into_iter().map(|allocation| allocation.key.clone());
        reassigned.push(keys.chain([entry.key.clone()]).collect());
        desired.insert(entry.key.clone(), entry);
    }
    conflict
}

/// Adds the free allocations of `service` to `desired`, and returns those that another Service holds.
fn reserve(
    current: &EntryMap,
    desired: &mut EntryMap,
    service: &StoredEntry,
    now: Timestamp,
) -> BTreeSet<StoreKey> {
    let mut taken = BTreeSet::new();
    for allocation in allocations(service, now) {
        match current.get(&allocation.key) {
            None => drop(desired.insert(allocation.key.clone(), allocation)),
            Some(existing) if existing.value.body == allocation.value.body => {}
            Some(_) => taken.extend([allocation.key.clone()]),
        }
    }
    taken
}

/// Returns the claims that the pods among `keys` used, and those of the StatefulSets, which may have had no pods.
/// Without them, a StatefulSet would start on new volumes.
fn claims_of_workloads<'a>(past: &'a EntryMap, keys: &BTreeSet<&StoreKey>) -> Vec<&'a StoreKey> {
    let objects = |collection: &'static str| {
        let keys = keys.iter().filter(move |key| &*key.collection == collection);
        keys.filter_map(|key| parse_document(past.get(key)?))
    };
    let used: BTreeSet<String> = objects("pods").flat_map(|pod| crate::claims_of(&pod)).collect();
    let mut prefixes = BTreeSet::new();
    for set in objects("statefulsets") {
        let templates = set.get_array("spec.volumeClaimTemplates").iter();
        let names = templates.filter_map(|template| template["metadata"]["name"].as_str());
        prefixes.extend(names.map(|name| format!("{}/{name}-{}", set.namespace(), set.name())));
    }

    let is_needed = |claim: &&std::sync::Arc<StoredEntry>| {
        pace();
        let is_of_set = claim
            .key
            .name
            .rsplit_once('-')
            .is_some_and(|(prefix, ordinal)| prefixes.contains(prefix) && ordinal.parse::<u32>().is_ok());
        used.contains(&*claim.key.name) || (is_of_set && is_live(claim))
    };
    entries_of(past, "persistentvolumeclaims").filter(is_needed).map(|claim| &claim.key).collect()
}

/// Returns the token Secrets of the ServiceAccounts among `keys`.
fn tokens_of_accounts<'a>(past: &'a EntryMap, keys: &BTreeSet<&StoreKey>) -> Vec<&'a StoreKey> {
    let tokens = entries_of(past, "secrets")
        .filter(|secret| rules::account_of(secret).is_some_and(|account| keys.contains(&account)));
    tokens.map(|secret| &secret.key).collect()
}

/// Returns `root` and everything that is deleted with it, except objects that were already being deleted.
fn with_dependents<'a>(past: &'a EntryMap, root: &StoreKey) -> BTreeSet<&'a StoreKey> {
    // Dependents are positions in `objects`, and owners are UIDs. A key can be far longer than a reference to it, so it
    // must not be hashed or compared for each reference.
    let mut objects = Vec::new();
    let mut by_parent: HashMap<StoreKey, Vec<usize>> = HashMap::new();
    let mut by_owner: HashMap<String, Vec<usize>> = HashMap::new();
    for (key, entry) in past {
        let Some(header) = parse_object(entry).map(|object| object.header) else { continue };
        if header.deleting_since.is_some() {
            continue;
        }

        for parent in parent_keys(key) {
            by_parent.entry(parent).or_default().push(objects.len());
        }
        for owner in header.owners {
            by_owner.entry(owner.uid).or_default().push(objects.len());
        }
        objects.push(Some((key, header.uid)));
    }

    let mut keys = BTreeSet::new();
    let mut stack = Vec::from_iter(objects.iter().flatten().position(|(key, _)| *key == root));
    while let Some(position) = stack.pop() {
        pace();
        let Some((key, uid)) = objects[position].take() else { continue };
        keys.insert(key);
        stack.extend(by_parent.remove(key).unwrap_or_default());
        stack.extend(by_owner.remove(&uid.to_string()).unwrap_or_default());
    }
    keys
}

/// Returns the keys of the Namespace and the CRD that `key` depends on.
pub(crate) fn parent_keys(key: &StoreKey) -> impl Iterator<Item = StoreKey> + use<> {
    let definition = key.collection.split_once('/');
    let definition = definition
        .map(|(group, plural)| StoreKey::new("customresourcedefinitions", format!("{plural}.{group}")));
    namespace_of(key).into_iter().chain(definition)
}

fn describe_key(key: &StoreKey) -> String {
    format!("{} {:?}", key.collection.trim_start_matches('_'), key.name)
}
