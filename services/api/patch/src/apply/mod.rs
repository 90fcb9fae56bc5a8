//! Server-side apply and field ownership.
//!
//! [`apply()`] merges a manager's configuration into the live object. It removes the fields that the manager
//! applied before but now omits, and it rejects changes to other managers' fields unless forced.
//! [`track_update`] handles all other writes: the manager that changes a field becomes its owner. [`scale`]
//! transfers ownership of the replica count between a `Scale` and its parent object.
//!
//! `set` implements field sets, `typed` traverses values, `managed` reads and writes the `managedFields`
//! entries, and `type_check` validates configurations.
//!
//! Upstream: `sigs.k8s.io/structured-merge-diff` and `k8s.io/apimachinery/pkg/util/managedfields`.

mod managed;
pub mod scale;
mod set;
mod shape;
mod type_check;
mod typed;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use api_kinds::{MessageId, nulls};
use api_machinery::{Document, StatusCause, go};
use api_structural::{SchemaNode, StructuralSchema};
use jiff::Timestamp;
use serde_json::{Map, Value};

pub use managed::{FieldManager, ManagerOperation, managed_fields_equal_ignoring_time};
pub use set::FieldSet;

use crate::PatchError;
use managed::{MANAGED_FIELDS, ManagedEntry, ManagedFields};
use set::{append_path, field_element};
use shape::MergeShape;
use typed::FieldDiff;

/// Describes a write for field ownership tracking: the object's type, the field manager and the endpoint.
#[derive(Debug, Clone, Copy)]
pub struct FieldManagerContext<'a> {
    /// The object's kind.
    pub message: MessageId,
    /// The schema, if the object is a custom resource.
    pub schema: Option<&'a Arc<StructuralSchema>>,
    /// The API version of the request, such as `apps/v1`.
    pub api_version: &'a str,
    /// The `fieldManager` parameter, or a name derived from the User-Agent.
    pub manager: &'a str,
    /// Empty for the main resource.
    pub subresource: &'a str,
    pub now: Timestamp,
    /// Fields that this endpoint does not write, so that no manager can own them through it. This is `status`
    /// for the main resource. For the status subresource it is `spec`, and sometimes `metadata.labels`.
    pub ignored: &'a [&'a str],
    /// Converts the object for managers that wrote in other versions.
    pub versions: &'a dyn VersionConverter,
}

/// Converts an object between the API versions of its kind.
pub trait VersionConverter: std::fmt::Debug + Sync {
    /// Converts `object` from its own `apiVersion` to `api_version`. Returns `None` if the kind does not have
    /// that version. Ownership recorded in such a version is dropped.
    fn convert(&self, object: &Document, api_version: &str) -> Option<ConvertedObject>;
}

/// An object converted to another version, with its type in that version.
#[derive(Debug, Clone)]
pub struct ConvertedObject {
    pub object: Document,
    pub message: MessageId,
    pub schema: Option<Arc<StructuralSchema>>,
}

/// Maximum number of API versions in which an object can have managers. It limits the conversions per write.
const MAX_VERSIONS: usize = 8;
/// A conflict error of this size lists no further managers. An object can have thousands of them.
const MAX_CONFLICT_BYTES: usize = 1 << 20;
/// Maximum number of atomic fields that an error lists. Each path can have several KiB.
const MAX_ATOMIC_PATHS: usize = 100;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Maximum total size of an object's annotations, as in upstream.
const MAX_ANNOTATION_BYTES: usize = 256 * 1024;

impl FieldManagerContext<'_> {
    fn manager(&self, operation: ManagerOperation) -> FieldManager {
        FieldManager {
            name: if self.manager.is_empty() { "unknown" } else { self.manager }.to_owned(),
            operation,
            api_version: match operation {
                ManagerOperation::Apply => String::new(),
                ManagerOperation::Update => self.api_version.to_owned(),
            },
            subresource: self.subresource.to_owned(),
        }
    }

    fn shape(&self) -> MergeShape<'_> {
        match self.schema {
            Some(schema) => MergeShape::Root(schema),
            None => MergeShape::for_message(self.message),
        }
    }

    /// Returns the object without `managedFields`, for comparing and merging.
    fn typed_object(&self, mut object: Document) -> TypedObject {
        object.remove(MANAGED_FIELDS);
        TypedObject { object: object.into_value(), message: self.message, schema: self.schema.cloned() }
    }

    fn without_ignored_fields(&self, mut set: FieldSet) -> FieldSet {
        for path in self.ignored {
            if !set.is_empty() {
                set.remove_path(&path.split('.').map(field_element).collect::<Vec<String>>());
            }
        }
        set
    }
}

/// An object in one version of its kind, with its type.
#[derive(Debug, Clone)]
struct TypedObject {
    object: Value,
    message: MessageId,
    schema: Option<Arc<StructuralSchema>>,
}

impl TypedObject {
    fn shape(&self) -> MergeShape<'_> {
        match &self.schema {
            Some(schema) => MergeShape::Root(schema),
            None => MergeShape::for_message(self.message),
        }
    }

    /// Converts the object to another version. Returns `None` if that version does not exist.
    fn converted(&self, context: &FieldManagerContext<'_>, api_version: &str) -> Option<TypedObject> {
        if self.object["apiVersion"] == api_version {
            return Some(self.clone());
        }
        let document = Document::from_value(self.object.clone())?;
        let ConvertedObject { object, message, schema } = context.versions.convert(&document, api_version)?;
        Some(TypedObject { object: object.into_value(), message, schema })
    }

    fn with_object(&self, object: Value) -> TypedObject {
        TypedObject { object, message: self.message, schema: self.schema.clone() }
    }

    fn fields(&self) -> Result<FieldSet, PatchError> {
        typed::fields(self.shape(), &self.object).map_err(PatchError::Internal)
    }

    fn with_parent_fields(&self, set: FieldSet) -> FieldSet {
        set.mark_parents(self.shape(), &MergeShape::step)
    }

    fn without(&self, removed: &FieldSet) -> TypedObject {
        self.with_object(typed::remove(self.shape(), &self.object, removed.root()))
    }
}

/// The changes made by a write, computed for each version that a manager used.
struct VersionedChanges<'a> {
    context: &'a FieldManagerContext<'a>,
    /// Both objects are in the request's version. Their `managedFields` are ignored.
    old: &'a Map<String, Value>,
    new: &'a Map<String, Value>,
    operation: ManagerOperation,
    by_version: BTreeMap<String, Option<FieldDiff>>,
}

impl VersionedChanges<'_> {
    /// Returns the changes in `api_version`, or `None` if the kind has no such version.
    fn diff_in_version(&mut self, api_version: &str) -> Result<Option<&mut FieldDiff>, PatchError> {
        if !self.by_version.contains_key(api_version) {
            let diff = if api_version == self.context.api_version {
                // Most writes change a small part of the object, and only that part is copied.
                let (old, new) = typed::changed_parts(self.old, self.new, &["metadata", "managedFields"]);
                Some(self.diff(self.typed_object(old), self.typed_object(new))?)
            } else {
                let converted = |object: &Map<String, Value>| {
                    self.typed_object(object.clone()).converted(self.context, api_version)
                };
                match (converted(self.old), converted(self.new)) {
                    (Some(old), Some(new)) => Some(self.diff(old, new)?),
                    _ => None,
                }
            };
            self.by_version.insert(api_version.to_owned(), diff);
        }
        Ok(self.by_version.get_mut(api_version).and_then(Option::as_mut))
    }

    fn typed_object(&self, mut object: Map<String, Value>) -> TypedObject {
        // For an update, upstream compares Go structs, so a manager also owns the nulls in what it adds.
        if self.operation == ManagerOperation::Update {
            nulls::fill(self.context.message, &mut object);
        }
        self.context.typed_object(Document(object))
    }

    fn diff(&self, old: TypedObject, mut new: TypedObject) -> Result<FieldDiff, PatchError> {
        let new_object = new.object.take();
        let shape = new.shape();
        let old = with_empty_structs(shape, old.object);
        let new = with_empty_structs(shape, new_object);
        let raw_diff = typed::compare(shape, &old, &new)
            .map_err(|reason| PatchError::Internal(format!("failed to compare objects: {reason}")))?;
        Ok(FieldDiff {
            added: self.context.without_ignored_fields(raw_diff.added),
            modified: self.context.without_ignored_fields(raw_diff.modified),
            removed: self.context.without_ignored_fields(raw_diff.removed),
        })
    }

    /// Removes changed and deleted fields from the sets of all managers except `current`. Returns the changed
    /// fields that each manager lost, which are the conflicts.
    fn update_other_managers(
        &mut self,
        managers: &mut ManagedFields,
        current: Option<&FieldManager>,
    ) -> Result<Vec<(FieldManager, ManagedEntry)>, PatchError> {
        let mut conflicts = Vec::new();
        for (manager, entry) in managers.iter_mut().filter(|(manager, _)| Some(*manager) != current) {
            let Some(diff) = self.diff_in_version(&entry.api_version)? else {
                entry.set = FieldSet::default();
                continue;
            };
            let contested =
                entry.set.intersection(&diff.modified).union(&entry.set.intersection(&diff.added));
            entry.set.subtract(&contested);
            entry.set.subtract(&diff.removed);
            if !contested.is_empty() {
                let api_version = entry.api_version.clone();
                let time = entry.time;
                conflicts.push((manager.clone(), ManagedEntry { api_version, set: contested, time }));
            }
        }
        managers.retain(|_, entry| !entry.set.is_empty());
        Ok(conflicts)
    }
}

/// Returns the error if `metadata.managedFields` cannot be decoded.
pub fn managed_fields_error(document: &Document) -> Option<String> {
    managed::read(document).err()
}

/// Updates `metadata.managedFields` of `new` for a create (`live` is `None`), an update or a patch other than
/// apply.
///
/// Both objects must be in the request's version, with defaults applied. Fields that the server sets later,
/// such as in admission or address allocation, have no owner.
///
/// Entries sent by the client are accepted as they are, except on a subresource. Invalid entries are ignored
/// instead of rejected, as in upstream.
pub fn track_update(context: &FieldManagerContext<'_>, live: Option<&Document>, new: &mut Document) {
    let from_live = || live.and_then(|live| managed::read(live).ok()).unwrap_or_default();
    let sent = new.remove(MANAGED_FIELDS);
    let managers = if !context.subresource.is_empty() {
        // The entries are usually unchanged, and comparing them is much cheaper than copying them.
        match sent.as_ref() == live.and_then(|live| live.get(MANAGED_FIELDS)) {
            true => managed::decode(sent).unwrap_or_default(),
            false => from_live(),
        }
    } else if managed::is_reset(sent.as_ref()) {
        ManagedFields::new()
    } else {
        match managed::decode(sent) {
            Ok(sent) if !sent.is_empty() => sent,
            _ => from_live(),
        }
    };

    // An existing object without `managedFields` stays untracked until its first apply.
    if managers.is_empty() && live.is_some() {
        return;
    }

    // This fails if list items cannot be identified. Upstream also stores such an object without `managedFields`.
    if let Ok(mut managers) = record_update(context, live, new, managers) {
        managed::cap_update_managers(&mut managers);
        managed::write(new, managers);
    }
}

fn record_update(
    context: &FieldManagerContext<'_>,
    live: Option<&Document>,
    new: &Document,
    mut managers: ManagedFields,
) -> Result<ManagedFields, PatchError> {
    reconcile_with_schema(context, &mut managers);
    let absent = Document::default();
    let operation = ManagerOperation::Update;
    let old = &live.unwrap_or(&absent).0;
    let new = &new.0;

    let mut changes = VersionedChanges { context, old, new, operation, by_version: BTreeMap::new() };
    changes.update_other_managers(&mut managers, None)?;

    let diff = changes.diff_in_version(context.api_version)?.map(std::mem::take).unwrap_or_default();
    let changed_fields = diff.added.union(&diff.modified).difference(&UNOWNABLE_FIELDS);
    if !changed_fields.is_empty() {
        let time = Some(context.now);
        match managers.entry(context.manager(operation)) {
            Entry::Occupied(mut entry) => {
                entry.get_mut().set.add(&changed_fields);
                entry.get_mut().time = time;
            }
            Entry::Vacant(entry) => {
                entry.insert(ManagedEntry {
                    api_version: context.api_version.to_owned(),
                    set: changed_fields,
                    time,
                });
            }
        }
    }

    Ok(managers)
}

/// Adjusts ownership to the current schema. If a CRD makes a list or object atomic, the owners of its parts
/// now own all of it.
///
/// Also drops entries beyond the first `MAX_VERSIONS` versions. Clients can invent versions, and each one
/// requires a conversion.
fn reconcile_with_schema(context: &FieldManagerContext<'_>, managers: &mut ManagedFields) {
    if managers.len() >= MAX_VERSIONS {
        let mut versions = BTreeSet::from([context.api_version.to_owned()]);
        managers.retain(|_, entry| {
            let has_capacity = versions.len() < MAX_VERSIONS;
            versions.contains(&entry.api_version)
                || (has_capacity && versions.insert(entry.api_version.clone()))
        });
    }
    if context.schema.is_some() {
        for entry in managers.values_mut().filter(|entry| entry.api_version == context.api_version) {
            entry.set.collapse_atomic(context.shape(), &MergeShape::atomic_step);
        }
    }
}

/// Performs server-side apply (KEP-555): merges `config` into `live` and returns the result with updated
/// `managedFields`. `live` is `None` if the object does not exist yet. With `force`, the manager takes over
/// conflicting fields.
///
/// `config` is the configuration as the client wrote it. Its values are copied unchanged, so pass the result
/// to [`crate::canonicalize`].
///
/// # Errors
/// `Conflict` if another manager owns a field that would change. `Malformed` if `config` contains
/// `managedFields`. `Internal` if `config` does not match the kind's schema, as in upstream.
pub fn apply(
    context: &FieldManagerContext<'_>,
    live: Option<&Document>,
    config: &Document,
    force: bool,
) -> Result<Document, PatchError> {
    let mut merged = live.cloned().unwrap_or_default();
    let managers = managed::decode(merged.remove(MANAGED_FIELDS))
        .map_err(|reason| PatchError::Internal(format!("failed to decode managed fields: {reason}")))?;
    if config.get(MANAGED_FIELDS).is_some_and(Value::is_array) {
        return Err(PatchError::Malformed("metadata.managedFields must be nil".to_owned()));
    }
    let mut managers = match live {
        Some(live) if managers.is_empty() => {
            // Attribute all existing fields to one placeholder manager.
            let placeholder_context = FieldManagerContext { manager: "before-first-apply", ..*context };
            record_update(&placeholder_context, None, live, managers)?
        }
        _ => managers,
    };
    let schema = context.schema.map(|schema| &***schema);
    let config_value = config.clone().into_value();
    type_check::check(context.message, schema, &config_value).map_err(|reason| {
        PatchError::Internal(format!(
            "failed to create typed patch object ({}): {reason}",
            describe_object(config)
        ))
    })?;
    let typed_config = context.typed_object(Document::from_value(config_value).unwrap_or_default());
    let mut merged = merge_config(context, context.typed_object(merged), &typed_config, &mut managers)?;

    let absent = Document::default();
    let operation = ManagerOperation::Apply;
    let old = &live.unwrap_or(&absent).0;
    let new = &merged.0;
    let current = context.manager(operation);
    let mut changes = VersionedChanges { context, old, new, operation, by_version: BTreeMap::new() };
    let conflicts = changes.update_other_managers(&mut managers, Some(&current))?;
    if !force {
        reject_conflicts(context, live, conflicts)?;
    }
    if let Some(entry) = managers.get_mut(&current) {
        entry.set.subtract(&UNOWNABLE_FIELDS);
        // The timestamp is not updated if the manager only gains shared ownership of existing values.
        if live.is_none_or(|live| !equal_except_managed_fields(live, &merged)) {
            entry.time = Some(context.now);
        }
    }
    managers.retain(|_, entry| !entry.set.is_empty());
    if context.manager == "kubectl" {
        update_last_applied(config, &mut merged);
    }
    managed::write(&mut merged, managers);
    Ok(merged)
}

/// Returns true if both objects are equal except for `metadata.managedFields`.
pub fn equal_except_managed_fields(left: &Document, right: &Document) -> bool {
    let equal_except = |left: &Map<String, Value>, right: &Map<String, Value>, skipped: &str| {
        let is_compared = |(name, _): &(&String, &Value)| *name != skipped;
        left.iter().filter(is_compared).eq(right.iter().filter(is_compared))
    };
    let has_equal_metadata = match (left.metadata(), right.metadata()) {
        (Some(left), Some(right)) => equal_except(left, right, "managedFields"),
        _ => left.0.get("metadata") == right.0.get("metadata"),
    };
    has_equal_metadata && equal_except(&left.0, &right.0, "metadata")
}

/// Fails if there are conflicts. kubectl may take over the fields that its client-side apply wrote.
fn reject_conflicts(
    context: &FieldManagerContext<'_>,
    live: Option<&Document>,
    mut conflicts: Vec<(FieldManager, ManagedEntry)>,
) -> Result<(), PatchError> {
    if let Some(live) = live.filter(|_| context.manager == "kubectl" && !conflicts.is_empty()) {
        let client_side_fields = last_applied_fields(context, live).unwrap_or_default();
        conflicts.retain_mut(|(_, entry)| {
            entry.set.subtract(&client_side_fields);
            !entry.set.is_empty()
        });
    }
    if conflicts.is_empty() { Ok(()) } else { Err(conflict_error(&conflicts)) }
}

/// Identifies the object in error messages, for example `blue/web; apps/v1, Kind=Deployment`.
fn describe_object(config: &Document) -> String {
    let version = config.api_version();
    let version = if version.contains('/') { version.to_owned() } else { format!("/{version}") };
    format!("{}/{}; {version}, Kind={}", config.namespace(), config.name(), config.kind())
}

/// Merges `config` into `live` by the rules of server-side apply, without tracking ownership. Used by
/// mutating admission policies. `schema` is set for custom resources.
///
/// # Errors
/// Returns `Malformed` if `config` does not match the schema, or if it contains an atomic list or object,
/// because the omitted parts would be lost.
///
/// Upstream: `admission/plugin/policy/mutating/patch/smd.go`.
pub fn merge(
    message: MessageId,
    schema: Option<&SchemaNode>,
    live: &Document,
    config: &Document,
) -> Result<Document, PatchError> {
    let shape = match schema {
        Some(schema) => MergeShape::Root(schema),
        None => MergeShape::for_message(message),
    };
    let config = Value::Object(config.0.clone());
    let mut atomic = Vec::new();
    find_atomic(shape, &config, "", &mut atomic);
    if !atomic.is_empty() {
        return Err(PatchError::Malformed(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomic.join(", ")
        )));
    }
    type_check::check(message, schema, &config).map_err(|reason| {
        PatchError::Malformed(format!("failed to convert patch object to typed object: {reason}"))
    })?;
    let mut merged = Value::Object(live.0.clone());
    typed::merge(shape, &mut merged, &config)
        .map_err(|reason| PatchError::Malformed(format!("failed to merge patch: {reason}")))?;
    Document::from_value(merged)
        .ok_or_else(|| PatchError::Malformed("applied configuration must be an object".to_owned()))
}

/// Collects the paths of the atomic lists and objects in `value`.
fn find_atomic(shape: MergeShape<'_>, value: &Value, path: &str, atomic_paths: &mut Vec<String>) {
    if atomic_paths.len() >= MAX_ATOMIC_PATHS {
        return;
    }

    match value {
        Value::Object(members) => {
            if matches!(shape, MergeShape::Atomic) {
                atomic_paths.push(path.to_owned());
                return;
            }
            for (key, member) in members {
                find_atomic(
                    shape.member(key).0,
                    member,
                    &append_path(path, &format!(".{key}")),
                    atomic_paths,
                );
            }
        }
        Value::Array(items) => {
            if !shape.is_list() {
                atomic_paths.push(path.to_owned());
                return;
            }
            for (index, item) in items.iter().enumerate() {
                find_atomic(shape.item(), item, &append_path(path, &format!("[{index}]")), atomic_paths);
            }
        }
        _ => {}
    }
}

/// Merges `config` into `merged`, makes its fields the set of the request's manager, and removes the fields that
/// this manager has released.
fn merge_config(
    context: &FieldManagerContext<'_>,
    mut merged: TypedObject,
    config: &TypedObject,
    managers: &mut ManagedFields,
) -> Result<Document, PatchError> {
    reconcile_with_schema(context, managers);
    typed::merge(context.shape(), &mut merged.object, &config.object)
        .map_err(|reason| PatchError::Internal(format!("failed to merge config: {reason}")))?;
    let current = context.manager(ManagerOperation::Apply);
    let previous = managers.remove(&current);
    let set = context.without_ignored_fields(config.fields()?);
    let time = previous.as_ref().and_then(|entry| entry.time);
    let previous = previous.filter(|previous| !previous.set.is_empty());
    let previous = previous.filter(|previous| !releases_nothing(context, &merged, managers, previous, &set));
    managers.insert(current, ManagedEntry { api_version: context.api_version.to_owned(), set, time });
    if let Some(previous) = previous {
        merged = prune_unowned_fields(context, merged, managers, &previous)?;
    }
    Document::from_value(merged.object)
        .ok_or_else(|| PatchError::Malformed("applied configuration must be an object".to_owned()))
}

/// Returns true if `prune_unowned_fields` would change nothing, because the manager applies all its previous fields
/// again. That is the usual apply, and pruning copies the object many times.
///
/// A field that was applied as null or empty can still be pruned if it has gained parts, so those are checked too.
fn releases_nothing(
    context: &FieldManagerContext<'_>,
    merged: &TypedObject,
    other_managers: &ManagedFields,
    previous: &ManagedEntry,
    applied: &FieldSet,
) -> bool {
    merged.object["apiVersion"] == context.api_version
        && other_managers.values().chain([previous]).all(|entry| entry.api_version == context.api_version)
        && previous.set.is_subset(applied)
        && merged.fields().is_ok_and(|fields| previous.set.has_leaves_in(&fields))
}

/// Removes from `merged` the fields that this manager applied before, now omits, and no other manager owns.
/// Ownership is checked in every version that has managers, starting with the version of the previous apply.
fn prune_unowned_fields(
    context: &FieldManagerContext<'_>,
    merged: TypedObject,
    managers: &ManagedFields,
    previous: &ManagedEntry,
) -> Result<TypedObject, PatchError> {
    let Some(in_previous_version) = merged.converted(context, &previous.api_version) else {
        return Ok(merged);
    };

    let mut owned: BTreeMap<&str, FieldSet> = BTreeMap::new();
    for entry in managers.values() {
        owned.entry(&entry.api_version).or_default().add(&entry.set);
    }

    let mut pruned =
        in_previous_version.without(&in_previous_version.with_parent_fields(previous.set.clone()));
    let previous_version_fields = owned.remove_entry(previous.api_version.as_str());
    for (version, owned) in previous_version_fields.into_iter().chain(owned) {
        let unpruned_in_version = in_previous_version.converted(context, version);
        let (Some(unpruned_in_version), Some(pruned_in_version)) =
            (unpruned_in_version, pruned.converted(context, version))
        else {
            continue;
        };
        // Restore the fields that any manager owns, including this manager's new set.
        let keep = pruned_in_version
            .with_parent_fields(pruned_in_version.fields()?)
            .union(&pruned_in_version.with_parent_fields(owned));
        pruned = unpruned_in_version.without(
            &unpruned_in_version.with_parent_fields(unpruned_in_version.fields()?).difference(&keep),
        );
    }

    // Also restore fields that this manager never owned and that were removed only with their parent.
    let Some(pruned) = pruned.converted(context, &previous.api_version) else { return Ok(merged) };
    let removed = in_previous_version
        .with_parent_fields(in_previous_version.fields()?)
        .difference(&pruned.with_parent_fields(pruned.fields()?));
    let pruned = in_previous_version
        .without(&removed.intersection(&in_previous_version.with_parent_fields(previous.set.clone())));
    Ok(pruned.converted(context, context.api_version).unwrap_or(merged))
}

/// Adds the empty structs that Go types always contain, so that no manager owns their addition or removal.
fn with_empty_structs(shape: MergeShape<'_>, mut value: Value) -> Value {
    fill_empty_structs(shape.zero_value(), &mut value);
    value
}

fn fill_empty_structs(parents: &Value, value: &mut Value) {
    if value.is_null() {
        *value = parents.clone();
        return;
    }
    if let (Value::Object(parents), Value::Object(members)) = (parents, value) {
        for (key, child) in parents {
            match members.get_mut(key) {
                Some(member) => fill_empty_structs(child, member),
                None => drop(members.insert(key.clone(), child.clone())),
            }
        }
    }
}

/// The fields that no manager can own: those that identify the object or that only the server sets.
static UNOWNABLE_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| {
    let mut unownable = FieldSet::default();
    let path = |parts: &[&str]| {
        FieldSet::from_path(&parts.iter().map(|part| field_element(part)).collect::<Vec<_>>())
    };
    for name in ["apiVersion", "kind", "metadata"] {
        unownable.add(&path(&[name]));
    }
    for name in [
        "name",
        "namespace",
        "creationTimestamp",
        "selfLink",
        "uid",
        "clusterName",
        "generation",
        "managedFields",
        "resourceVersion",
    ] {
        unownable.add(&path(&["metadata", name]));
    }
    unownable
});

fn conflict_error(conflicts: &[(FieldManager, ManagedEntry)]) -> PatchError {
    let describe = |manager: &FieldManager, entry: &ManagedEntry| {
        let mut text = format!("{:?}", manager.name);
        if !manager.subresource.is_empty() {
            text += &format!(" with subresource {:?}", manager.subresource);
        }
        if manager.operation == ManagerOperation::Update {
            text += &format!(" using {}", entry.api_version);
        }
        text
    };

    let mut bytes = 0;
    let described = conflicts.iter().map(|(manager, entry)| (describe(manager, entry), entry.set.paths()));
    let conflicts: Vec<(String, Vec<String>)> = described
        .take_while(|(manager, paths)| {
            let has_room = bytes < MAX_CONFLICT_BYTES;
            bytes += paths.iter().map(|path| manager.len() + path.len()).sum::<usize>();
            has_room
        })
        .collect();

    let causes: Vec<StatusCause> = conflicts
        .iter()
        .flat_map(|(manager, paths)| {
            paths.iter().map(move |path| StatusCause {
                reason: "FieldManagerConflict".to_owned(),
                message: format!("conflict with {manager}"),
                field: path.clone(),
            })
        })
        .collect();

    let message = match conflicts.as_slice() {
        [(manager, paths)] if paths.len() == 1 => {
            format!("Apply failed with 1 conflict: conflict with {manager}: {}", paths[0])
        }
        _ => {
            let mut lines = Vec::new();
            for (manager, paths) in &conflicts {
                lines.push(format!("conflicts with {manager}:"));
                lines.extend(paths.iter().map(|path| format!("- {path}")));
            }
            format!("Apply failed with {} conflicts: {}", causes.len(), lines.join("\n"))
        }
    };
    PatchError::Conflict { message, causes }
}

/// Returns the fields that client-side `kubectl apply` wrote and that are unchanged since then.
fn last_applied_fields(context: &FieldManagerContext<'_>, live: &Document) -> Option<FieldSet> {
    let text = live.annotation(LAST_APPLIED)?;
    let config = Document::from_value(base_json::from_str(text).ok()?)?;
    if config.api_version() != context.api_version {
        return None;
    }
    let schema = context.schema.map(|schema| &***schema);
    let config = context.typed_object(config);
    let live = context.typed_object(live.clone());
    type_check::check(context.message, schema, &config.object).ok()?;
    let diff = typed::compare(live.shape(), &config.object, &live.object).ok()?;
    let set = config.fields().ok()?;
    Some(set.difference(&diff.modified).difference(&diff.added).difference(&diff.removed))
}

/// Updates the client-side apply annotation for clients that still use it. Removes it if the annotations
/// would exceed their size limit.
fn update_last_applied(config: &Document, document: &mut Document) {
    if document.annotation(LAST_APPLIED).is_none_or(str::is_empty) {
        return;
    }
    let mut config = config.clone();
    if let Some(annotations) = config.get_mut("metadata.annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
        if annotations.is_empty() {
            config.remove("metadata.annotations");
        }
    }
    let text = format!("{}\n", go::escape_json(&config.into_value().to_string()));
    let Some(annotations) = document.metadata_mut().get_mut("annotations").and_then(Value::as_object_mut)
    else {
        return;
    };
    annotations.insert(LAST_APPLIED.to_owned(), text.into());
    let bytes = annotations.iter().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len));
    if bytes.sum::<usize>() > MAX_ANNOTATION_BYTES {
        annotations.remove(LAST_APPLIED);
    }
}

#[cfg(test)]
mod random;
#[cfg(test)]
mod tests;
