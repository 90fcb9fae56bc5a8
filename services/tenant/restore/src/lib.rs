//! Plans the writes for a point-in-time restore, a fork or an undelete.
//!
//! [`restore`], [`fork`] and [`undelete`] compare past and current entries and return ordinary puts and
//! deletes. Revisions therefore keep increasing, and watchers see a restore as normal changes. A partly
//! applied plan is completed by planning again, if no [`RestorePlan::inseparable`] writes were split.
//!
//! Start with `rules`, which defines how each kind is treated. `review` then compares the outcome with the world outside
//! the objects, repairs it, and adds the plan's warnings. The rules that imports and loads obey too are in `api-copy`.
//!
//! [`plan_undo`] reverses one change with an ordinary request, and [`DeletionTracker`] finds where a deletion began.
//!
//! Planning parses each object only a few times, and never compares every object with every other. It calls [`pace`]
//! for each object, so inside a job it shares the CPU and can be canceled.
//!
//! Not here: I/O. `store/backup` reads the past state, and `cell/backup` applies a plan.

mod blocked;
mod deletions;
mod disjoint_sets;
mod namespaces;
mod pools;
mod review;
mod rules;
#[cfg(test)]
mod tests;
mod three_way;
mod undelete;
mod undo;
mod warnings;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use api_kinds::kinds;
use api_machinery::{Document, Object};
use base_fair_cpu::pace;
use jiff::Timestamp;
use store_mvcc::{
    EntryMap, EntryMark, KeyPrecondition, MemoSlot, Revision, StoreKey, StoredEntry, StoredValue, WriteOp,
};

pub use deletions::{DeletionStart, DeletionTracker};
pub use namespaces::{DeletedNamespaces, deleted_namespaces};
pub use pools::{PlannedPool, PoolPlan, PoolTemplate, plan_pools};
pub use review::{
    DeletedVolumeSearch, OtherPoint, PlannedSnapshot, PlannedVolume, SnapshotError, choose_earlier_snapshots,
    report_forbidden_pauses, storage_bytes,
};
pub use rules::{declared_leases, is_backed_up, is_essential, is_internal, is_viewable};
pub use undelete::{
    UndeleteError, check_undelete, finish_undelete, is_live, object_key, resource_of, undelete,
};
pub use undo::{ROLLOUT_ANNOTATION, UndoError, UndoPlan, plan_undo};
pub use warnings::{PlanWarning, WarningReason};

use review::{PlanKind, Review};
use rules::RestoreClass;
use warnings::WarningSet;

/// The user's choices for a restore, fork or undelete.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreOptions {
    /// Makes [`restore`] include all roles and bindings. A fork and an undelete always include theirs.
    pub with_rbac: bool,
    /// Lets the claims whose data is gone start on new, empty volumes.
    pub replace_lost_volumes: bool,
    /// Gives the claims of a restore or a fork new cloud volumes from snapshots.
    pub with_volumes: bool,
    /// Lets one-off work run, instead of suspending it.
    pub run_jobs: bool,
    /// Lets a fork use storage that is not copied, such as NFS.
    pub share_volumes: bool,
    /// True if the fork's pods may open connections outside it. Only the warnings depend on this.
    pub allow_outbound: bool,
    /// True if the fork's load balancers may be public. Only the warnings depend on this.
    pub allow_public_load_balancers: bool,
    /// True if the fork starts pods whose connections cannot be blocked. No write depends on this.
    pub allow_unconfined_pods: bool,
    /// Lets a pod's claims get volumes from snapshots that are not from one moment.
    pub allow_inconsistent_volumes: bool,
}

/// The writes of a restore, fork or undelete, and their effect on the cluster's quota.
#[derive(Debug, Default)]
pub struct RestorePlan {
    /// The operations. Those that free space come first, so that a cluster at its quota can apply them in
    /// several commands.
    pub ops: Vec<WriteOp>,
    /// The keys whose operation must be in the same command as the next one. If only one of them were committed, a new
    /// plan would not make up for the other.
    pub inseparable: HashSet<StoreKey>,
    /// The change in quota usage in bytes (and in keys, in `growth_keys`). It can be negative.
    pub growth_bytes: i64,
    pub growth_keys: i64,
    /// The number of roles and bindings that differ between the two states and stay as they are.
    pub rbac_withheld: usize,
    /// The number of claims whose volume is gone and is not replaced.
    pub lost_volumes: u64,
    /// The claims that get new volumes from snapshots.
    pub volumes: Vec<PlannedVolume>,
    /// Set if some of them have no suitable snapshot. The plan must then not begin.
    pub refusal: Option<SnapshotError>,
    /// At most one for each reason.
    pub warnings: Vec<PlanWarning>,
}

impl RestorePlan {
    /// Makes the operations on each group of keys inseparable, by moving them to the place of the last one.
    fn keep_together(&mut self, groups: &[Vec<StoreKey>]) {
        let numbered = groups.iter().enumerate();
        let group_of: HashMap<&StoreKey, usize> =
            numbered.flat_map(|(group, keys)| keys.iter().map(move |key| (key, group))).collect();
        let mut last_positions = HashMap::new();
        for (position, op) in self.ops.iter().enumerate() {
            pace();
            last_positions.extend(group_of.get(op.key()).map(|group| (*group, position)));
        }

        let mut waiting: HashMap<usize, Vec<WriteOp>> = HashMap::new();
        for (position, op) in std::mem::take(&mut self.ops).into_iter().enumerate() {
            pace();
            match group_of.get(op.key()).map(|group| last_positions[group]).filter(|last| *last > position) {
                Some(last) => {
                    self.inseparable.insert(op.key().clone());
                    waiting.entry(last).or_default().push(op);
                }
                None => self.ops.extend(waiting.remove(&position).into_iter().flatten().chain([op])),
            }
        }
    }
}

/// Plans the writes that return a cluster from its `current` state to its own `past` state.
///
/// Roles and bindings are only restored if `with_rbac` is set, so that restoring a ConfigMap does not bring
/// back a revoked permission. Without it, a deleted namespace still gets its own, so first pass `past` through
/// [`DeletedNamespaces`]. Keys and runtime state are not restored, and a deleted token Secret gets a new token. The
/// allocations of restored Services are rebuilt, with `now` as their creation time.
pub fn restore(current: &EntryMap, past: &EntryMap, options: RestoreOptions, now: Timestamp) -> RestorePlan {
    restore_before_deletions(current, past, &BTreeSet::new(), options, now)
}

/// Like [`restore`], for a state that may be just before the deletion of volumes. `deleted_volumes` is the result of a
/// [`DeletedVolumeSearch`]. A plan that completes an earlier one must get the same result.
pub fn restore_before_deletions(
    current: &EntryMap,
    past: &EntryMap,
    deleted_volumes: &BTreeSet<String>,
    options: RestoreOptions,
    now: Timestamp,
) -> RestorePlan {
    let (desired, rbac_withheld) = desired_state(current, past, options.with_rbac, now);
    let warnings = WarningSet::default();
    let review =
        Review { kind: PlanKind::Restore, current, past, desired, deleted_volumes, warnings, options, now };
    RestorePlan { rbac_withheld, ..review.into_plan(|desired| plan_difference(current, desired)) }
}

/// Returns the state after a restore of `past`, and the number of roles and bindings that it leaves out.
fn desired_state(current: &EntryMap, past: &EntryMap, with_rbac: bool, now: Timestamp) -> (EntryMap, usize) {
    let is_preserved = |entry: &StoredEntry| match rules::classify(entry) {
        RestoreClass::KeepCurrent | RestoreClass::Token => true,
        RestoreClass::Rbac => !with_rbac,
        // Leave a running pod alone. A pod with a controller is replaced by that controller.
        RestoreClass::Pod => past.contains_key(&entry.key) || rules::is_controlled(entry),
        RestoreClass::Allocation | RestoreClass::Ordinary => false,
    };

    let mut desired = current.clone();
    desired.retain(|key, entry| {
        pace();
        is_preserved(entry)
            && namespace_of(key).is_none_or(|namespace| past.contains_key(&namespace))
            && !undelete::parent_keys(key)
                .any(|parent| current.contains_key(&parent) && !past.contains_key(&parent))
    });

    let returning = deleted_namespaces(past, current);
    // A permission that was granted since stays too.
    let is_granted_since = |key: &&StoreKey| {
        pace();
        rules::is_rbac(&key.collection) && !past.contains_key(key)
    };
    let mut rbac_withheld = desired.keys().filter(is_granted_since).count();
    for (key, entry) in past {
        pace();
        let is_returning = || namespace_of(key).is_some_and(|namespace| returning.contains(&namespace));
        if !with_rbac && rules::is_rbac(&key.collection) && !is_returning() {
            rbac_withheld +=
                usize::from(current.get(key).is_none_or(|now| now.value.body != entry.value.body));
        } else if !desired.contains_key(key) {
            desired.extend(rules::restored_entry(entry, current.get(key)).map(|entry| (key.clone(), entry)));
        }
    }

    for allocation in services(&desired).iter().flat_map(|service| allocations(service, now)) {
        let held = current.get(&allocation.key).filter(|held| held.value.body == allocation.value.body);
        desired.insert(allocation.key.clone(), held.cloned().unwrap_or(allocation));
    }
    (desired, rbac_withheld)
}

/// Plans the writes that fill a new cluster from another cluster's `past`, including RBAC. Anything that
/// would act on the source's webhooks, load balancers or disks is removed or changed.
pub fn fork(current: &EntryMap, past: &EntryMap, options: RestoreOptions, now: Timestamp) -> RestorePlan {
    let detached = past.values().filter_map(rules::entry_for_fork).map(|entry| (entry.key.clone(), entry));
    let (desired, _) = desired_state(current, &detached.collect(), true, now);
    let warnings = WarningSet::default();
    let review = Review {
        kind: PlanKind::Fork,
        current,
        past,
        desired,
        deleted_volumes: &BTreeSet::new(),
        warnings,
        options,
        now,
    };
    review.into_plan(|desired| plan_difference(current, desired))
}

/// Returns the writes that turn `current` into `desired`.
fn plan_difference(current: &EntryMap, desired: &EntryMap) -> RestorePlan {
    let cost = |entry: Option<&Arc<StoredEntry>>| entry.map_or(0, |entry| entry.cost().cast_signed());
    let mut plan =
        RestorePlan { growth_keys: desired.len() as i64 - current.len() as i64, ..RestorePlan::default() };

    let mut deferred_ops = Vec::new();
    for key in current.keys().filter(|key| !desired.contains_key(key)).chain(desired.keys()) {
        pace();
        let before = current.get(key);
        let after = desired.get(key);

        // Clients keep writing, and their changes are normally overwritten. If that could undo a revocation
        // or give one address to two Services, a precondition forces a new plan.
        let expect = match before {
            None => KeyPrecondition::Absent,
            Some(entry) if rules::is_guarded(key) => KeyPrecondition::At(entry.modified),
            Some(_) => KeyPrecondition::Any,
        };

        // Write volumes right after claims. A volume restored before its claim would be released and deleted.
        let is_storage =
            after.is_some() && matches!(&*key.collection, "persistentvolumeclaims" | "persistentvolumes");
        let key = key.clone();
        let op = match after {
            None => WriteOp::Delete { key, expect },
            Some(after) if before.is_some_and(|before| before.value == after.value) => continue,
            Some(after) => {
                let expires_at_ms = after.expires_at_ms;
                let shared = after.shared;
                WriteOp::Put { key, value: after.value.clone(), expect, expires_at_ms, shared }
            }
        };

        // Writes that grow the store are deferred until the others have freed space.
        let growth_bytes = cost(after) - cost(before);
        plan.growth_bytes += growth_bytes;
        if growth_bytes > 0 || is_storage { deferred_ops.push(op) } else { plan.ops.push(op) }
    }

    plan.ops.append(&mut deferred_ops);
    plan
}

fn services(entries: &EntryMap) -> Vec<Arc<StoredEntry>> {
    entries_of(entries, "services").cloned().collect()
}

fn entries_of<'a>(
    entries: &'a EntryMap,
    collection: &str,
) -> impl Iterator<Item = &'a Arc<StoredEntry>> + use<'a> {
    let first = StoreKey::new(collection, "");
    let collection = first.collection.clone();
    entries.range(first..).map(|(_, entry)| entry).take_while(move |entry| entry.key.collection == collection)
}

/// Returns the claims that `pod` uses, as `namespace/name`.
fn claims_of(pod: &Document) -> Vec<String> {
    let volumes = pod.get_array("spec.volumes").iter();
    let names = volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str());
    names.map(|name| format!("{}/{name}", pod.namespace())).collect()
}

fn join_names<'a>(keys: impl IntoIterator<Item = &'a StoreKey>) -> String {
    keys.into_iter().map(|key| &*key.name).collect::<Vec<_>>().join(", ")
}

/// Returns the address and node port entries of a Service. They are derived instead of copied, because at a Service's
/// `resourceVersion` the Service exists but its allocations do not yet.
fn allocations(service: &StoredEntry, now: Timestamp) -> Vec<Arc<StoredEntry>> {
    let Some(service) = parse_document(service) else { return Vec::new() };
    let entries = tenant_registry::service_allocations(&service, now);
    entries.into_iter().map(|(key, value)| new_entry(key, value)).collect()
}

/// The key of the Namespace that `key` is in.
fn namespace_of(key: &StoreKey) -> Option<StoreKey> {
    let (namespace, _) = key.name.split_once('/').filter(|_| !key.collection.starts_with('_'))?;
    Some(StoreKey::new("namespaces", namespace))
}

/// Parses an entry. Returns `None` for internal entries, which are not API objects.
fn parse_object(entry: &StoredEntry) -> Option<Object> {
    pace();
    Object::from_stored(entry.value.body.clone(), &entry.value.stamp, entry.modified.0).ok()
}

fn parse_document(entry: &StoredEntry) -> Option<Document> {
    let object = parse_object(entry)?;
    let mut document = object.to_document().ok()?;
    document.set("apiVersion", &*object.header.api_version);
    if let Some(kind) =
        built_in_kind(&entry.key.collection).or_else(|| custom_work_kind(&entry.key.collection))
    {
        document.set("kind", kind);
    }
    Some(document)
}

/// Returns the kind of a collection's objects, which are stored without it. Returns `None` for a custom resource.
fn built_in_kind(collection: &str) -> Option<&'static str> {
    static KINDS: LazyLock<HashMap<&'static str, &'static str>> = LazyLock::new(|| {
        kinds().resources().iter().map(|info| (&*info.collection, &*info.gvk.kind)).collect()
    });
    KINDS.get(collection).copied()
}

/// Returns the kind of a custom resource whose objects a copy suspends.
fn custom_work_kind(collection: &str) -> Option<&'static str> {
    let (group, plural) = collection.split_once('/')?;
    let work = api_copy::CUSTOM_WORK.iter().find(|work| work.plural == plural && work.group() == group)?;
    Some(work.kind)
}

fn entry_from(key: &StoreKey, object: &Document) -> Arc<StoredEntry> {
    let (body, stamp) = object.to_stored();
    new_entry(key.clone(), StoredValue { body, stamp: stamp.encode() })
}

fn new_entry(key: StoreKey, value: StoredValue) -> Arc<StoredEntry> {
    Arc::new(StoredEntry {
        key,
        value,
        created: Revision(0),
        modified: Revision(0),
        expires_at_ms: None,
        shared: false,
        memo: MemoSlot::default(),
        mark: EntryMark::default(),
        field_hash: Default::default(),
    })
}
