//! The informer cache that all controllers of one tenant share.
//!
//! It holds a map of shared objects per resource, and three indexes: objects by owner, pods by node, and pods
//! without a controller. All of them share one copy of each name. Only headers, selectors and pod state are parsed.
//!
//! The controllers' own writes are applied immediately ([`InformerCache::record_write`],
//! [`InformerCache::record_delete`]), before the watch delivers them. The controllers therefore do not need
//! upstream's expectations. Revisions order the two sources: a late write response never overwrites a newer
//! watch event.
//!
//! Reading the cache charges [`steps`], so a plan that reads it in a loop can be interrupted.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use api_kinds::EmulationVersion;
use api_machinery::{Document, LabelSelector, Object, steps};
use api_structural::CrdSchemas;
use uuid::Uuid;

use crate::catalog::{ResourceCatalog, ResourceId, res};
use crate::controller::ObjectKey;
use crate::convert;
use crate::workloads::pods::{PodState, PodView};

/// The observed objects of one cluster.
///
/// It contains only the objects that pass their resource's cache filter, and can lag behind the API. Methods
/// take an empty namespace for cluster-scoped objects.
#[derive(Debug)]
pub struct InformerCache {
    /// The version that the cluster serves. After a rollback, the cache also has objects that this version hides.
    pub(crate) version: EmulationVersion,
    catalog: Arc<ResourceCatalog>,
    stores: Vec<ResourceStore>,
    by_owner: HashMap<Uuid, BTreeSet<Dependent>>,
    pods_by_node: BTreeMap<Arc<str>, BTreeSet<PodName>>,
    orphan_pods: BTreeSet<PodName>,
    terminated_pods: usize,
    /// The state and node name of each pod.
    pods: HashMap<Uuid, (PodState, Option<Arc<str>>)>,
    selectors: HashMap<Uuid, LabelSelector>,
    /// The schemas of each CRD. The cached CRDs have none, so that the store can compress the complete ones.
    schemas: HashMap<Uuid, CrdSchemas>,
    /// Objects whose deletion the API has accepted but no watch has delivered yet.
    pending_deletes: HashSet<Uuid>,
}

/// Namespace and name.
type PodName = (Arc<str>, Arc<str>);

/// An object in the index by owner. It is ordered by its key.
#[derive(Debug)]
struct Dependent {
    key: ObjectKey,
    object: Arc<Object>,
}

impl Dependent {
    /// Only the start of the name counts. A role can have a name of a megabyte, and thousands of owners.
    fn sort_key(&self) -> (ResourceId, &str, &[u8]) {
        const MAX_COMPARED_BYTES: usize = 256;
        let name = self.key.name.as_bytes();
        (self.key.resource, &self.key.namespace, &name[..name.len().min(MAX_COMPARED_BYTES)])
    }
}

impl Ord for Dependent {
    fn cmp(&self, other: &Dependent) -> Ordering {
        let by_uid = || self.object.header.uid.cmp(&other.object.header.uid);
        self.sort_key().cmp(&other.sort_key()).then_with(by_uid)
    }
}

impl PartialOrd for Dependent {
    fn partial_cmp(&self, other: &Dependent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Dependent {
    fn eq(&self, other: &Dependent) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Dependent {}

#[derive(Debug, Default)]
struct ResourceStore {
    /// The objects by namespace and name.
    namespaces: BTreeMap<Arc<str>, BTreeMap<Arc<str>, Arc<Object>>>,
    count: usize,
    /// The latest revision that the watch has delivered.
    observed_revision: u64,
    synced: bool,
}

impl InformerCache {
    pub fn new(catalog: Arc<ResourceCatalog>) -> InformerCache {
        let stores = (0..catalog.len()).map(|_| ResourceStore::default()).collect();
        InformerCache {
            version: EmulationVersion::default(),
            catalog,
            stores,
            by_owner: HashMap::new(),
            pods_by_node: BTreeMap::new(),
            orphan_pods: BTreeSet::new(),
            terminated_pods: 0,
            pods: HashMap::new(),
            selectors: HashMap::new(),
            schemas: HashMap::new(),
            pending_deletes: HashSet::new(),
        }
    }

    // ---- reading ----

    pub fn catalog(&self) -> &ResourceCatalog {
        &self.catalog
    }
    /// Returns true if the initial list of the resource has completed.
    pub fn is_synced(&self, resource: ResourceId) -> bool {
        self.store(resource).synced
    }
    /// Returns the latest revision that the watch has delivered.
    #[cfg(test)]
    pub(crate) fn observed_revision(&self, resource: ResourceId) -> u64 {
        self.store(resource).observed_revision
    }
    pub fn get(&self, resource: ResourceId, namespace: &str, name: &str) -> Option<&Arc<Object>> {
        steps::charge(steps::LARGE_STEP);
        self.store(resource).namespaces.get(namespace)?.get(name)
    }
    pub fn get_by_key(&self, key: &ObjectKey) -> Option<&Arc<Object>> {
        self.get(key.resource, &key.namespace, &key.name)
    }
    pub fn all(&self, resource: ResourceId) -> impl Iterator<Item = &Arc<Object>> {
        self.store(resource).namespaces.values().flat_map(BTreeMap::values).inspect(|_| steps::charge(1))
    }
    pub fn count(&self, resource: ResourceId) -> usize {
        self.store(resource).count
    }
    /// Returns the number of pods that have succeeded or failed.
    pub fn terminated_pod_count(&self) -> usize {
        self.terminated_pods
    }
    /// Returns the objects of one resource in a namespace, ordered by name.
    pub fn in_namespace<'a>(
        &'a self,
        resource: ResourceId,
        namespace: &str,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let objects = self.store(resource).namespaces.get(namespace);
        objects.into_iter().flat_map(BTreeMap::values).inspect(|_| steps::charge(1))
    }
    pub fn select<'a>(
        &'a self,
        resource: ResourceId,
        namespace: &str,
        selector: &'a LabelSelector,
    ) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        self.in_namespace(resource, namespace).filter(move |object| selector.matches(&object.header.labels))
    }
    /// Returns the objects of one resource in a namespace that have no controller, ordered by name.
    pub fn orphans(&self, resource: ResourceId, namespace: &str) -> Vec<&Arc<Object>> {
        if resource != res::PODS {
            return self
                .in_namespace(resource, namespace)
                .filter(|object| object.controller().is_none())
                .collect();
        }
        let start: PodName = (namespace.into(), "".into());
        let names = self.orphan_pods.range(start..).take_while(|(other, _)| **other == *namespace);
        names.filter_map(|(_, name)| self.get(res::PODS, namespace, name)).collect()
    }
    /// Returns all objects that have `owner` in their owner references.
    pub fn owned_by(&self, owner: &Uuid) -> impl Iterator<Item = (&ObjectKey, &Arc<Object>)> {
        self.by_owner.get(owner).into_iter().flatten().map(|Dependent { key, object }| {
            steps::charge(1 + object.header.owners.len());
            (key, object)
        })
    }
    /// Returns the objects of one resource that `owner` controls. Only `namespace` is searched, because
    /// objects in other namespaces could also refer to its UID.
    pub fn controlled_by(&self, resource: ResourceId, namespace: &str, owner: &Uuid) -> Vec<&Arc<Object>> {
        let owner_uid = owner.to_string();
        self.owned_by(owner)
            .filter(|(key, object)| {
                key.resource == resource
                    && *key.namespace == *namespace
                    && object.controller().is_some_and(|controller| controller.uid == owner_uid)
            })
            .map(|(_, object)| object)
            .collect()
    }
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Object>> {
        let names = self.pods_by_node.get(node).into_iter().flatten();
        names.filter_map(|(namespace, name)| self.get(res::PODS, namespace, name))
    }
    pub fn node_of(&self, pod: &Object) -> Option<&Arc<str>> {
        self.pods.get(&pod.header.uid)?.1.as_ref()
    }
    /// Returns the state of the latest cached version of a pod.
    pub(crate) fn pod_state(&self, pod: &Object) -> PodState {
        self.pods.get(&pod.header.uid).map(|(state, _)| *state).unwrap_or_default()
    }
    /// Returns the parsed selector of a workload or disruption budget.
    pub fn selector(&self, object: &Object) -> Option<&LabelSelector> {
        self.selectors.get(&object.header.uid)
    }
    /// Returns a CRD including its schemas, which the cached object lacks. This is slow.
    pub(crate) fn definition_with_schemas(&self, name: &str) -> Option<Document> {
        let definition = self.get(res::DEFINITIONS, "", name)?;
        let mut document = definition.to_document().ok()?;
        let versions = document.get_mut("spec.versions").and_then(serde_json::Value::as_array_mut);
        let schemas = self.schemas.get(&definition.header.uid).into_iter().flatten();
        for (version, schema) in versions.into_iter().flatten().zip(schemas) {
            if let Some(schema) = schema {
                version["schema"] = schema.to_value()?;
            }
        }
        Some(document)
    }
    /// Returns the workloads or disruption budgets of one resource whose selector may match `object`.
    pub fn selecting<'a>(
        &'a self,
        resource: ResourceId,
        object: &'a Object,
    ) -> impl Iterator<Item = &'a Arc<Object>> {
        let candidates = self.in_namespace(resource, object.header.namespace.as_deref().unwrap_or_default());
        candidates.filter(|candidate| {
            self.selector(candidate).is_some_and(|selector| selector.may_match(&object.header.labels))
        })
    }
    /// Returns true if the object is being deleted, including by a controller's delete that the watch has not
    /// delivered yet.
    pub fn is_deleting(&self, object: &Object) -> bool {
        object.header.deleting_since.is_some() || self.pending_deletes.contains(&object.header.uid)
    }
    /// Resolves an owner reference by kind and name. Returns `None` if the object is not cached or has
    /// another UID.
    pub fn owner(&self, namespace: &str, reference: &api_machinery::OwnerReference) -> Option<&Arc<Object>> {
        let resource = self.catalog.by_kind(&reference.api_version, &reference.kind)?;
        let namespace = if self.catalog.get(resource).namespaced { namespace } else { "" };
        let owner = self.get(resource, namespace, &reference.name)?;
        (owner.header.uid.to_string() == reference.uid).then_some(owner)
    }

    // ---- updating ----

    /// Replaces the catalog after the set of served resources has changed.
    pub(crate) fn set_catalog(&mut self, catalog: Arc<ResourceCatalog>) {
        self.stores.resize_with(catalog.len(), ResourceStore::default);
        self.catalog = catalog;
    }

    /// Removes a resource that is no longer served. Returns its cached objects.
    pub(crate) fn remove_resource(&mut self, resource: ResourceId) -> Vec<Arc<Object>> {
        let removed: Vec<Arc<Object>> = self.all(resource).cloned().collect();
        for object in &removed {
            self.remove(resource, object);
            self.pending_deletes.remove(&object.header.uid);
        }
        self.stores[usize::from(resource.0)] = ResourceStore::default();
        removed
    }

    /// Handles a new list. Removes and returns the cached objects that are missing from it. The caller must
    /// also pass each listed object to `observe`.
    pub(crate) fn observe_list(
        &mut self,
        resource: ResourceId,
        revision: u64,
        items: &[Arc<Object>],
    ) -> Vec<Arc<Object>> {
        let present: HashSet<Uuid> = items.iter().map(|object| object.header.uid).collect();
        let removed: Vec<Arc<Object>> = self
            .all(resource)
            // Keep objects that a controller wrote after the list's revision.
            .filter(|object| !present.contains(&object.header.uid) && object.header.revision <= revision)
            .cloned()
            .collect();
        for object in &removed {
            self.remove(resource, object);
            self.pending_deletes.remove(&object.header.uid);
        }
        self.stores[usize::from(resource.0)].observed_revision = revision;
        self.stores[usize::from(resource.0)].synced = true;
        removed
    }

    /// Stores an object from a list or watch. Returns `None` if the cache already has this or a newer
    /// version, and otherwise `Some` of the previously cached version, if any.
    #[allow(clippy::option_option)]
    pub(crate) fn observe(
        &mut self,
        resource: ResourceId,
        object: &Arc<Object>,
    ) -> Option<Option<Arc<Object>>> {
        let store = &mut self.stores[usize::from(resource.0)];
        store.observed_revision = store.observed_revision.max(object.header.revision);
        self.insert(resource, object)
    }

    /// Stores an object from the response to a controller's write. Returns the same as
    /// [`InformerCache::observe`].
    #[allow(clippy::option_option)]
    pub(crate) fn record_write(
        &mut self,
        resource: ResourceId,
        object: &Arc<Object>,
    ) -> Option<Option<Arc<Object>>> {
        if object.header.revision <= self.store(resource).observed_revision {
            return None;
        }
        self.insert(resource, object)
    }

    /// Handles a deletion event from a watch. Returns the object that was removed from the cache.
    pub(crate) fn observe_deletion(
        &mut self,
        resource: ResourceId,
        object: &Arc<Object>,
    ) -> Option<Arc<Object>> {
        let store = &mut self.stores[usize::from(resource.0)];
        store.observed_revision = store.observed_revision.max(object.header.revision);
        self.pending_deletes.remove(&object.header.uid);
        let existing = self.cached_version(resource, object)?;
        // Keep a newer object with the same name.
        if existing.header.uid != object.header.uid {
            return None;
        }
        let existing = existing.clone();
        self.remove(resource, &existing);
        Some(existing)
    }

    /// Handles a bookmark: the watch has delivered all events up to `revision`.
    pub(crate) fn observe_bookmark(&mut self, resource: ResourceId, revision: u64) {
        let store = &mut self.stores[usize::from(resource.0)];
        store.observed_revision = store.observed_revision.max(revision);
    }

    /// Records that the API has accepted a controller's delete.
    pub(crate) fn record_delete(&mut self, resource: ResourceId, namespace: &str, name: &str, uid: &str) {
        let Ok(uid) = Uuid::parse_str(uid) else { return };
        let existing = self.get(resource, namespace, name);
        if existing
            .is_some_and(|existing| existing.header.uid == uid && existing.header.deleting_since.is_none())
        {
            self.pending_deletes.insert(uid);
        }
    }

    #[allow(clippy::option_option)]
    fn insert(&mut self, resource: ResourceId, object: &Arc<Object>) -> Option<Option<Arc<Object>>> {
        let existing = self.cached_version(resource, object).cloned();
        if existing.as_ref().is_some_and(|existing| existing.header.revision >= object.header.revision) {
            return None;
        }

        if object.header.deleting_since.is_some() {
            self.pending_deletes.remove(&object.header.uid);
        }

        let key = self.shared_key(resource, object);
        if let Some(existing) = &existing {
            self.remove(resource, existing);
        }
        if !self.catalog.should_cache(resource, object) {
            return Some(existing);
        }

        let outline = if resource == res::DEFINITIONS { self.take_schemas(object) } else { None };
        let object = outline.as_ref().unwrap_or(object);
        for owner in &object.header.owners {
            if let Ok(uid) = Uuid::parse_str(&owner.uid) {
                let dependent = Dependent { key: key.clone(), object: object.clone() };
                self.by_owner.entry(uid).or_default().insert(dependent);
            }
        }

        if resource == res::PODS {
            let view = PodView::from_object(object);
            let node = Some(view.node()).filter(|node| !node.is_empty()).map(|node| {
                let entry = self.pods_by_node.entry(node.into());
                let node_name = entry.key().clone();
                entry.or_default().insert((key.namespace.clone(), key.name.clone()));
                node_name
            });
            if object.controller().is_none() {
                self.orphan_pods.insert((key.namespace.clone(), key.name.clone()));
            }
            let state = PodState::from_view(&view);
            self.terminated_pods += usize::from(state.is_terminated());
            self.pods.insert(object.header.uid, (state, node));
        } else if let Some(selector) = selector_of(resource, object) {
            self.selectors.insert(object.header.uid, selector);
        }

        let store = &mut self.stores[usize::from(resource.0)];
        store.namespaces.entry(key.namespace).or_default().insert(key.name, object.clone());
        store.count += 1;
        Some(existing)
    }

    /// Records the schemas of a CRD, and returns a copy of the CRD without them.
    fn take_schemas(&mut self, definition: &Object) -> Option<Arc<Object>> {
        let (outline, schemas) = api_structural::split_schemas(definition.body())?;
        let (body, stamp) = Document(outline).to_stored();
        let mut outline = Object::from_stored(body, &stamp.encode(), definition.header.revision).ok()?;
        outline.header = definition.header.clone();
        self.schemas.insert(definition.header.uid, schemas);
        Some(Arc::new(outline))
    }

    fn remove(&mut self, resource: ResourceId, object: &Arc<Object>) {
        let key = self.shared_key(resource, object);
        let store = &mut self.stores[usize::from(resource.0)];
        if let Some(objects) = store.namespaces.get_mut(&key.namespace) {
            store.count -= usize::from(objects.remove(&key.name).is_some());
            if objects.is_empty() {
                store.namespaces.remove(&key.namespace);
            }
        }

        for owner in &object.header.owners {
            let Ok(uid) = Uuid::parse_str(&owner.uid) else { continue };
            if let Some(dependents) = self.by_owner.get_mut(&uid) {
                dependents.remove(&Dependent { key: key.clone(), object: object.clone() });
                if dependents.is_empty() {
                    self.by_owner.remove(&uid);
                }
            }
        }

        self.selectors.remove(&object.header.uid);
        self.schemas.remove(&object.header.uid);
        if resource != res::PODS {
            return;
        }

        let name = (key.namespace, key.name);
        self.orphan_pods.remove(&name);
        let Some((state, node)) = self.pods.remove(&object.header.uid) else { return };
        self.terminated_pods -= usize::from(state.is_terminated());
        if let Some(node) = node
            && let Some(pods) = self.pods_by_node.get_mut(&node)
        {
            pods.remove(&name);
            if pods.is_empty() {
                self.pods_by_node.remove(&node);
            }
        }
    }

    /// Returns the cached object with the same namespace and name.
    fn cached_version(&self, resource: ResourceId, object: &Object) -> Option<&Arc<Object>> {
        self.get(resource, object.header.namespace.as_deref().unwrap_or_default(), &object.header.name)
    }

    /// Returns the object's key, with the cache's own copies of the namespace and the name if it has them.
    fn shared_key(&self, resource: ResourceId, object: &Object) -> ObjectKey {
        let namespace = object.header.namespace.as_deref().unwrap_or_default();
        let name = &*object.header.name;
        let Some((namespace, objects)) = self.store(resource).namespaces.get_key_value(namespace) else {
            return ObjectKey::new(resource, namespace, name);
        };
        let name = objects.get_key_value(name).map_or_else(|| Arc::from(name), |(name, _)| name.clone());
        ObjectKey { resource, namespace: namespace.clone(), name }
    }

    fn store(&self, resource: ResourceId) -> &ResourceStore {
        &self.stores[usize::from(resource.0)]
    }
}

fn selector_of(resource: ResourceId, object: &Object) -> Option<LabelSelector> {
    match resource {
        res::REPLICATION_CONTROLLERS => convert::map_selector(object.field("spec.selector").as_ref()),
        res::DEPLOYMENTS
        | res::REPLICA_SETS
        | res::STATEFUL_SETS
        | res::DAEMON_SETS
        | res::JOBS
        | res::BUDGETS => convert::parse_selector(object.field("spec.selector").as_ref()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::res::PODS;
    use api_machinery::Document;
    use serde_json::json;

    fn pod(name: &str, uid: u8, revision: u64, node: &str, owner: u8) -> Arc<Object> {
        let value = json!({
            "apiVersion": "v1",
            "metadata": {
                "name": name, "namespace": "d", "uid": Uuid::from_bytes([uid; 16]).to_string(),
                "resourceVersion": revision.to_string(),
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "controller": true,
                    "uid": Uuid::from_bytes([owner; 16]).to_string()}],
            },
            "spec": {"nodeName": node},
        });
        Arc::new(Object::from_document(&Document::from_value(value).unwrap()).unwrap())
    }
    fn names(cache: &InformerCache) -> Vec<String> {
        cache.all(PODS).map(|pod| format!("{}@{}", pod.header.name, pod.header.revision)).collect()
    }

    #[test]
    fn our_own_writes_count_until_the_watch_has_caught_up() {
        let mut cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        assert!(cache.observe_list(PODS, 10, &[]).is_empty());
        assert!(cache.record_write(PODS, &pod("a", 1, 12, "", 9)).is_some());
        assert_eq!(names(&cache), ["a@12"]);
        assert!(cache.observe(PODS, &pod("a", 1, 12, "", 9)).is_none(), "this version is already cached");
        assert!(cache.observe(PODS, &pod("a", 1, 14, "n1", 9)).is_some());
        assert!(cache.observe_deletion(PODS, &pod("a", 1, 15, "n1", 9)).is_some());
        assert!(
            cache.record_write(PODS, &pod("a", 1, 13, "", 9)).is_none(),
            "a late write response is ignored"
        );
        assert_eq!(names(&cache), Vec::<String>::new());
        assert_eq!(cache.pods_on("n1").count(), 0);
    }

    #[test]
    fn crds_are_cached_without_their_schemas() {
        let schema = json!({"openAPIV3Schema": {"type": "object", "description": "Large."}});
        let value = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "metadata": {"name": "as.x.io", "uid": Uuid::from_bytes([1; 16]).to_string(), "resourceVersion": "7"},
            "spec": {"group": "x.io", "versions": [{"name": "v0"}, {"name": "v1", "schema": schema}]},
        });
        let complete = Arc::new(Object::from_document(&Document::from_value(value).unwrap()).unwrap());
        let mut cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        cache.observe(res::DEFINITIONS, &complete);
        assert_eq!(Arc::strong_count(&complete), 1);
        let cached = cache.get(res::DEFINITIONS, "", "as.x.io").unwrap();
        assert_eq!(cached.header, complete.header);
        assert_eq!(cached.field("spec.versions"), Some(json!([{"name": "v0"}, {"name": "v1"}])));
        assert_eq!(cache.definition_with_schemas("as.x.io"), complete.to_document().ok());
        cache.observe_deletion(res::DEFINITIONS, &complete);
        assert!(cache.schemas.is_empty());
    }

    #[test]
    fn indexes_follow_their_objects() {
        let mut cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        cache.observe_list(PODS, 1, &[]);
        cache.observe(PODS, &pod("a", 1, 2, "n1", 9));
        cache.observe(PODS, &pod("b", 2, 3, "n1", 8));
        let owner = |byte: u8| Uuid::from_bytes([byte; 16]);
        assert_eq!(cache.pods_on("n1").count(), 2);
        assert_eq!(cache.controlled_by(PODS, "d", &owner(9)).len(), 1);
        cache.observe(PODS, &pod("a", 1, 4, "n2", 8));
        assert_eq!(cache.pods_on("n1").count(), 1);
        assert_eq!(cache.controlled_by(PODS, "d", &owner(9)).len(), 0);
        assert_eq!(cache.controlled_by(PODS, "d", &owner(8)).len(), 2);
        cache.record_delete(PODS, "d", "a", &owner(1).to_string());
        assert!(cache.is_deleting(&pod("a", 1, 4, "n2", 8)));
        let removed = cache.observe_list(PODS, 9, &[]);
        assert_eq!(removed.len(), 2);
        assert_eq!((cache.by_owner.len(), cache.count(PODS)), (0, 0));
    }

    #[test]
    fn orphans_and_terminated_pods_follow_updates() {
        let mut cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        let failed_orphan = |revision: u64| {
            let mut document = pod("a", 1, revision, "n1", 9).to_document().unwrap();
            document.remove("metadata.ownerReferences");
            document.set("status.phase", "Failed");
            Arc::new(Object::from_document(&document).unwrap())
        };
        let counts = |cache: &InformerCache| {
            (cache.orphans(PODS, "c").len(), cache.orphans(PODS, "d").len(), cache.terminated_pod_count())
        };
        for (object, expected) in [
            (failed_orphan(1), (0, 1, 1)),
            (failed_orphan(2), (0, 1, 1)),
            (pod("a", 1, 3, "n1", 9), (0, 0, 0)),
            (failed_orphan(4), (0, 1, 1)),
        ] {
            cache.observe(PODS, &object);
            assert_eq!(counts(&cache), expected, "revision {}", object.header.revision);
        }
        cache.observe_deletion(PODS, &failed_orphan(5));
        assert_eq!(counts(&cache), (0, 0, 0));
        assert!(cache.orphan_pods.is_empty());
    }

    #[test]
    fn deletion_event_does_not_remove_newer_object_with_same_name() {
        let mut cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        cache.observe_list(PODS, 1, &[]);
        cache.record_write(PODS, &pod("a", 2, 7, "", 9));
        assert!(cache.observe_deletion(PODS, &pod("a", 1, 6, "", 9)).is_none());
        assert_eq!(names(&cache), ["a@7"]);
    }

    #[test]
    fn dependents_whose_long_names_start_alike_stay_apart() {
        let mut cache = InformerCache::new(Arc::new(ResourceCatalog::well_known()));
        let prefix = "a".repeat(1000);
        let [first, second] = [1, 2].map(|uid| pod(&format!("{prefix}{uid}"), uid, 5, "", 9));
        cache.observe(PODS, &first);
        cache.observe(PODS, &second);
        cache.observe_deletion(PODS, &first);

        let owner = Uuid::from_bytes([9; 16]);
        let remaining: Vec<Uuid> = cache.owned_by(&owner).map(|(_, pod)| pod.header.uid).collect();
        assert_eq!(remaining, [second.header.uid]);
    }
}
