//! The garbage collector, which deletes objects based on their owner references.
//!
//! An object is deleted when none of its owners exists. An owner deleted with *foreground* propagation waits
//! for its dependents. With *orphan* propagation, the references to it are removed from its dependents first.
//! An owner counts as absent only after the API has confirmed it, because the cache may lag and a mistake
//! would delete user data.
//!
//! Upstream: `pkg/controller/garbagecollector`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Object, OwnerReference, Status};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cache::InformerCache;
use crate::catalog::ResourceId;
use crate::controller::{ActionResult, ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// Maximum number of cached absent owners. Entries never become stale, because UIDs are not reused. Evicting
/// one costs only one request.
const MAX_ABSENT_OWNERS: usize = 512;
/// Owner references can have any length. One with a part longer than the longest valid object name is not
/// cached.
const MAX_NAME_LEN: usize = 253;
/// Maximum time that a foreground deletion waits for custom resources that cannot be listed. Same value as
/// upstream.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct GarbageCollector {
    absent_owners: HashSet<AbsentOwnerKey>,
    /// Owner lookup results for each object's next reconcile, by owner UID. An entry is created with the
    /// request, and removed by any change that could make the results stale.
    owner_lookups: HashMap<ObjectKey, OwnerStates>,
    /// The objects that have not changed since the deletion of one of their owners.
    lost_an_owner: HashSet<ObjectKey>,
}

type OwnerStates = HashMap<String, OwnerState>;

/// The namespace and the complete owner reference. If only the UID were used, a reference with a wrong name
/// would cause the real owner's dependents to be deleted.
type AbsentOwnerKey = [String; 5];

#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnerState {
    Present,
    Absent,
    /// Being deleted in the foreground.
    WaitingForDependents,
    Unknown,
}

impl Controller for GarbageCollector {
    fn name(&self) -> &'static str {
        "generic-garbage-collector"
    }
    fn event_source(&self) -> &'static str {
        "garbage-collector-controller"
    }
    /// The garbage collector receives changes to all resources and checks itself that they are synced.
    fn resources(&self) -> &'static [ResourceId] {
        &[]
    }
    /// Each reconcile is one delete, and concurrent deletes share one sync of the log.
    fn workers(&self) -> usize {
        64
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if !self.lost_an_owner.is_empty() {
            self.lost_an_owner.remove(&ObjectKey::for_object(change.resource, change.object));
        }

        let header = &change.object.header;
        let starts_foreground_deletion = is_deleting_in_foreground(change.object)
            && !change.old.is_some_and(|old| is_deleting_in_foreground(old));
        if change.kind == ChangeKind::Deleted || starts_foreground_deletion {
            for (key, _) in cache.owned_by(&header.uid) {
                self.owner_lookups.remove(key);
                self.lost_an_owner.insert(key.clone());
                enqueue(key.clone());
            }
        }

        if change.kind == ChangeKind::Deleted {
            enqueue_deleting_owners(cache, change.object, enqueue);
            return;
        }

        let is_relevant = change.old.is_none_or(|old| {
            old.header.owners != header.owners
                || old.header.deleting_since.is_some() != header.deleting_since.is_some()
                || old.header.finalizers != header.finalizers
        });
        if !is_relevant {
            return;
        }

        let waits_for_dependents = header.deleting_since.is_some()
            && (has_finalizer(change.object, FOREGROUND) || has_finalizer(change.object, ORPHAN));
        if waits_for_dependents || !header.owners.is_empty() {
            let key = ObjectKey::for_object(change.resource, change.object);
            self.owner_lookups.remove(&key);
            enqueue(key);
        }

        // An owner that was waiting for this object may now be unblocked.
        if let Some(old) = change.old {
            enqueue_deleting_owners(cache, old, enqueue);
        }
        enqueue_deleting_owners(cache, change.object, enqueue);
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let results = self.owner_lookups.remove(key).unwrap_or_default();
        let Some(object) = cache.get_by_key(key) else { return ReconcilePlan::empty() };
        let Some(since) = object.header.deleting_since else {
            if cache.is_deleting(object) || object.header.owners.is_empty() {
                return ReconcilePlan::empty();
            }
            return self.reconcile_dependent(cache, key, object, &results);
        };

        let is_orphaning = has_finalizer(object, ORPHAN);
        if !is_orphaning && !has_finalizer(object, FOREGROUND) {
            return ReconcilePlan::empty();
        }

        // Wait for the initial lists, or dependents could be missed. Aggregated servers are excluded, so that
        // an unavailable one blocks nothing.
        let mut local_resources =
            cache.catalog().ids().filter(|id| !cache.catalog().get(*id).is_aggregated());
        if let Some(unlisted) = local_resources.find(|id| !cache.is_synced(*id)) {
            if now.wall.duration_since(since).unsigned_abs() < CACHE_SYNC_TIMEOUT {
                return ReconcilePlan::after(Duration::from_secs(1));
            }

            // A missed dependent is collected later. That is fine for foreground deletion, but it would be
            // data loss for orphan deletion.
            if is_orphaning {
                let resource = cache.catalog().get(unlisted).gvr.group_resource();
                let text = format!(
                    "dependents cannot be orphaned until {resource} can be listed: check its conversion webhook"
                );
                let involved_object =
                    convert::involved_object(&cache.catalog().get(key.resource).gvk, object);
                let warning =
                    ReconcileAction::Event(involved_object, EventText::warning("FailedToOrphan", text));
                return ReconcilePlan { actions: vec![warning], requeue_after: Some(CACHE_SYNC_TIMEOUT) };
            }
        }

        if is_orphaning {
            self.plan_orphan_deletion(cache, key, object)
        } else {
            self.plan_foreground_deletion(cache, key, object)
        }
    }

    fn on_result(&mut self, key: &ObjectKey, result: &ActionResult) {
        if let (ActionResult::Verified { uid, exists, waits_for_dependents }, Some(results)) =
            (result, self.owner_lookups.get_mut(key))
        {
            let present =
                if *waits_for_dependents { OwnerState::WaitingForDependents } else { OwnerState::Present };
            // Two references may share a UID. The owner is absent only if neither was found.
            let owner = results.entry(uid.clone()).or_insert(OwnerState::Absent);
            if *exists && *owner == OwnerState::Absent {
                *owner = present;
            }
        }
    }
    fn on_error(&mut self, key: &ObjectKey, _status: &Status) {
        self.owner_lookups.remove(key);
    }
}

impl GarbageCollector {
    /// Checks the object's owners. Plans to delete the object if none exists, or else to remove its dangling
    /// references.
    fn reconcile_dependent(
        &mut self,
        cache: &InformerCache,
        key: &ObjectKey,
        object: &Arc<Object>,
        results: &OwnerStates,
    ) -> ReconcilePlan {
        let mut plan = ReconcilePlan::empty();
        let mut present = 0;
        let mut absent = Vec::new();
        let mut waiting = Vec::new();
        let mut has_unknown_owner = false;
        for reference in &object.header.owners {
            match self.owner_state(cache, key, reference, results) {
                OwnerState::Present => present += 1,
                OwnerState::Absent => {
                    // The search reads all objects of the owner's kind, so an ordinary cascade skips it.
                    if absent.is_empty() && !self.lost_an_owner.contains(key) {
                        plan.actions.extend(warn_if_in_other_namespace(cache, key, object, reference));
                    }
                    absent.push(reference.uid.as_str());
                }
                OwnerState::WaitingForDependents => waiting.push(reference.uid.as_str()),
                OwnerState::Unknown => {
                    has_unknown_owner = true;
                    if let Some(action) = check_owner_exists(cache, key, reference) {
                        self.owner_lookups.entry(key.clone()).or_insert_with(|| results.clone());
                        plan.push(action);
                    } else if cache.catalog().by_kind(&reference.api_version, &reference.kind).is_some() {
                        plan.push(invalid_namespace_event(cache, key, object, reference));
                    } else {
                        // The cluster does not currently serve this kind, so the owner cannot be checked. Do
                        // not delete the object.
                        plan.requeue_within(Duration::from_secs(300));
                    }
                }
            }
        }

        if has_unknown_owner {
            return plan;
        }

        // An owner still exists, so the object stays and only loses its references to the other owners.
        if present > 0 {
            let dropped: Vec<&str> = absent.into_iter().chain(waiting).collect();
            if !dropped.is_empty() {
                plan.push(remove_owner_references(cache, key.resource, object, &dropped));
            }
            return plan;
        }

        let has_dependents = cache.owned_by(&object.header.uid).next().is_some();
        let mut deletion = convert::delete_request(cache, key.resource, object);
        deletion.resource_version = Some(object.header.revision.to_string());
        deletion.propagation = Some(if !waiting.is_empty() && has_dependents {
            "Foreground"
        } else if has_finalizer(object, ORPHAN) {
            "Orphan"
        } else if has_finalizer(object, FOREGROUND) {
            "Foreground"
        } else {
            "Background"
        });
        plan.push(ReconcileAction::Delete(deletion));
        plan
    }

    fn owner_state(
        &mut self,
        cache: &InformerCache,
        key: &ObjectKey,
        reference: &OwnerReference,
        results: &OwnerStates,
    ) -> OwnerState {
        if let Some(owner) = cache.owner(&key.namespace, reference) {
            return if is_deleting_in_foreground(owner) {
                OwnerState::WaitingForDependents
            } else {
                OwnerState::Present
            };
        }
        let OwnerReference { api_version, kind, name, uid, .. } = reference.clone();
        let absent_key = [key.namespace.to_string(), api_version, kind, name, uid];
        if self.absent_owners.contains(&absent_key) {
            return OwnerState::Absent;
        }
        let owner = results.get(&reference.uid).copied().unwrap_or(OwnerState::Unknown);
        if owner == OwnerState::Absent && absent_key.iter().all(|part| part.len() <= MAX_NAME_LEN) {
            if self.absent_owners.len() >= MAX_ABSENT_OWNERS {
                self.absent_owners.clear();
            }
            self.absent_owners.insert(absent_key);
        }
        owner
    }

    /// Plans a foreground deletion. The dependents are deleted when their own keys are reconciled.
    fn plan_foreground_deletion(
        &self,
        cache: &InformerCache,
        key: &ObjectKey,
        object: &Arc<Object>,
    ) -> ReconcilePlan {
        let mut plan = ReconcilePlan::empty();
        let uid = object.header.uid.to_string();
        let waiting = dependents_waiting_for(cache, object);
        let mut blocked = false;
        for (dependent_key, dependent) in cache.owned_by(&object.header.uid) {
            let blocks = blocking_references(dependent).any(|reference| reference.uid == uid);
            blocked |= blocks;
            // Owners in a cycle would wait for each other forever, so unblock one of them.
            if blocks && waiting.contains(&dependent.header.uid) {
                plan.push(stop_blocking(cache, dependent_key.resource, dependent, &uid));
            }
        }
        if !blocked {
            plan.push(remove_finalizer(cache, key, object, FOREGROUND));
        }
        plan
    }

    fn plan_orphan_deletion(
        &self,
        cache: &InformerCache,
        key: &ObjectKey,
        object: &Arc<Object>,
    ) -> ReconcilePlan {
        let uid = object.header.uid.to_string();
        let dependents = cache.owned_by(&object.header.uid);
        let mut plan = ReconcilePlan::empty();
        plan.push_concurrent(dependents.map(|(key, dependent)| {
            remove_owner_references(cache, key.resource, dependent, &[uid.as_str()])
        }));
        plan.push(remove_finalizer(cache, key, object, ORPHAN));
        plan
    }
}

fn is_deleting_in_foreground(object: &Object) -> bool {
    object.header.deleting_since.is_some() && has_finalizer(object, FOREGROUND)
}

fn has_finalizer(object: &Object, finalizer: &str) -> bool {
    object.header.finalizers.iter().any(|name| &**name == finalizer)
}

/// Returns the direct and indirect dependents of `object` whose foreground deletion in turn waits for `object`.
/// Each owner reference is followed at most once in each direction.
fn dependents_waiting_for(cache: &InformerCache, object: &Object) -> HashSet<Uuid> {
    let mut visited = HashSet::new();
    let mut candidates = HashMap::new();
    let mut owners = vec![object.header.uid];
    while let Some(owner) = owners.pop() {
        for (_, dependent) in cache.owned_by(&owner) {
            if visited.insert(dependent.header.uid) && is_deleting_in_foreground(dependent) {
                candidates.insert(dependent.header.uid.to_string(), dependent.clone());
                owners.push(dependent.header.uid);
            }
        }
    }
    let mut waiting = HashSet::new();
    let mut blocked: Vec<Arc<Object>> =
        blocking_references(object).filter_map(|reference| candidates.remove(&reference.uid)).collect();
    while let Some(owner) = blocked.pop() {
        waiting.insert(owner.header.uid);
        blocked.extend(blocking_references(&owner).filter_map(|reference| candidates.remove(&reference.uid)));
    }
    waiting
}

/// Returns the references to the owners whose foreground deletion waits for `dependent`.
fn blocking_references(dependent: &Object) -> impl Iterator<Item = &OwnerReference> {
    dependent.header.owners.iter().filter(|reference| reference.block_owner_deletion == Some(true))
}

fn enqueue_deleting_owners(cache: &InformerCache, object: &Object, enqueue: &mut dyn FnMut(ObjectKey)) {
    let namespace = object.header.namespace.as_deref().unwrap_or_default();
    for reference in &object.header.owners {
        let Some(resource) = cache.catalog().by_kind(&reference.api_version, &reference.kind) else {
            continue;
        };
        if let Some(owner) = cache.owner(namespace, reference)
            && owner.header.deleting_since.is_some()
        {
            enqueue(ObjectKey::for_object(resource, owner));
        }
    }
}

fn check_owner_exists(
    cache: &InformerCache,
    key: &ObjectKey,
    reference: &OwnerReference,
) -> Option<ReconcileAction> {
    let id = cache.catalog().by_kind(&reference.api_version, &reference.kind)?;
    let resource = cache.catalog().get(id);
    // A cluster-scoped object cannot have a namespaced owner, because the namespace would be unknown.
    if resource.namespaced && key.namespace.is_empty() {
        return None;
    }
    Some(ReconcileAction::CheckExists {
        gvr: resource.gvr.clone(),
        namespace: resource.namespaced.then(|| key.namespace.to_string()),
        name: reference.name.clone(),
        uid: reference.uid.clone(),
    })
}

fn warn_if_in_other_namespace(
    cache: &InformerCache,
    key: &ObjectKey,
    object: &Object,
    reference: &OwnerReference,
) -> Option<ReconcileAction> {
    let resource = cache.catalog().get(cache.catalog().by_kind(&reference.api_version, &reference.kind)?);
    (resource.namespaced && !resource.is_aggregated()).then(|| ReconcileAction::IfInAnyNamespace {
        gvr: resource.gvr.clone(),
        name: reference.name.clone(),
        uid: reference.uid.clone(),
        action: Box::new(invalid_namespace_event(cache, key, object, reference)),
    })
}

fn invalid_namespace_event(
    cache: &InformerCache,
    key: &ObjectKey,
    object: &Object,
    reference: &OwnerReference,
) -> ReconcileAction {
    let OwnerReference { api_version, kind, name, uid, .. } = reference;
    let namespace = &key.namespace;
    let owner = format!("[{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]");
    let text = format!("ownerRef {owner} does not exist in namespace {namespace:?}");

    let involved_object = convert::involved_object(&cache.catalog().get(key.resource).gvk, object);
    ReconcileAction::Event(involved_object, EventText::warning("OwnerRefInvalidNamespace", text))
}

fn remove_owner_references(
    cache: &InformerCache,
    resource: ResourceId,
    object: &Object,
    uids: &[&str],
) -> ReconcileAction {
    let uids: HashSet<&str> = uids.iter().copied().collect();
    let remaining = object.header.owners.iter().filter(|owner| !uids.contains(owner.uid.as_str()));
    let remaining: Vec<Value> = remaining.map(|owner| json!(owner)).collect();
    patch_metadata_list(cache, resource, object, "ownerReferences", remaining)
}

/// Sets `blockOwnerDeletion` to false in the object's reference to the owner `uid`.
fn stop_blocking(cache: &InformerCache, resource: ResourceId, object: &Object, uid: &str) -> ReconcileAction {
    let owners = object.header.owners.iter().map(|owner| {
        let mut owner = json!(owner);
        if owner["uid"] == uid {
            owner["blockOwnerDeletion"] = Value::Bool(false);
        }
        owner
    });
    patch_metadata_list(cache, resource, object, "ownerReferences", owners.collect())
}

fn remove_finalizer(
    cache: &InformerCache,
    key: &ObjectKey,
    object: &Object,
    finalizer: &str,
) -> ReconcileAction {
    let remaining = object.header.finalizers.iter().filter(|name| &***name != finalizer);
    let remaining: Vec<Value> = remaining.map(|name| json!(name)).collect();
    patch_metadata_list(cache, key.resource, object, "finalizers", remaining)
}

fn patch_metadata_list(
    cache: &InformerCache,
    resource: ResourceId,
    object: &Object,
    field: &str,
    list: Vec<Value>,
) -> ReconcileAction {
    convert::patch_metadata(cache, resource, object, json!({field: list}))
}

#[cfg(test)]
mod tests;
