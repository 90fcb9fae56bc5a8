//! The indexes by which the store wakes only the watches that an event concerns, and the index of pods by node for
//! lists.
//!
//! Each kubelet watches the pods of its node, and its Node, Secrets and ConfigMaps by name. Many operators watch one
//! namespace. Hashes can collide, so an index only rules objects out, and the selectors still decide.
//!
//! Upstream: `indexedWatchers` in `apiserver/pkg/storage/cacher/cacher.go`.

use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use api_kinds::ResourceInfo;
use api_machinery::{FieldSelector, JsonCursor};
use store_mvcc::{CollectionSnapshot, EntryIndex, KeySpace, Revision, StoredEntry, WatchFilter};

use crate::registry::Registry;

/// Up to this many pods, a scan is as fast as the index. No more than this are looked up without yielding.
const MAX_UNINDEXED_PODS: usize = 512;

static NAME: EntryIndex =
    EntryIndex { hash: |entry| hash(entry.key.name.rsplit('/').next().unwrap_or_default()) };
static NAMESPACE: EntryIndex =
    EntryIndex { hash: |entry| hash(entry.key.name.split('/').next().unwrap_or_default()) };
/// For pods only.
static NODE_NAME: EntryIndex = EntryIndex { hash: node_name_hash };

/// Returns the filter for the pods of one node if `fields` requires that.
pub(crate) fn node_filter(resource: &ResourceInfo, fields: &FieldSelector) -> Option<WatchFilter> {
    let (_, node, _) = fields.terms.iter().find(|(path, _, equal)| *equal && path == "spec.nodeName")?;
    (&*resource.collection == "pods").then(|| WatchFilter { index: &NODE_NAME, hash: hash(node) })
}

/// Returns the filter for the name that `fields` requires, or else for `namespace`.
pub(crate) fn key_filter(fields: &FieldSelector, namespace: Option<&str>) -> Option<WatchFilter> {
    let by_name = fields.single_name().map(|name| WatchFilter { index: &NAME, hash: hash(name) });
    by_name.or_else(|| namespace.map(|namespace| WatchFilter { index: &NAMESPACE, hash: hash(namespace) }))
}

/// The names of all pods at one revision, sorted by the hash of their node. Writes do not update it: a reader adds
/// the pods of later events, and builds a new index if there are too many of those.
pub(crate) struct PodsByNode {
    revision: Revision,
    names: Vec<(u32, Arc<str>)>,
}

impl PodsByNode {
    fn build(pods: &CollectionSnapshot) -> PodsByNode {
        let mut names: Vec<_> =
            pods.entries.iter().map(|(name, entry)| (node_name_hash(entry), name.clone())).collect();
        names.sort_unstable_by_key(|(hash, _)| *hash);
        PodsByNode { revision: pods.revision, names }
    }

    /// Returns a part of `pods` that includes all those that match `filter`, or `None` if the index is too old.
    fn narrow(
        &self,
        space: &Arc<KeySpace>,
        pods: &CollectionSnapshot,
        filter: WatchFilter,
    ) -> Option<CollectionSnapshot> {
        let start = self.names.partition_point(|(hash, _)| *hash < filter.hash);
        let end = self.names.partition_point(|(hash, _)| *hash <= filter.hash);
        if pods.revision < self.revision || end - start > MAX_UNINDEXED_PODS {
            return Some(pods.clone());
        }
        let later = space.watch("pods", self.revision).ok()?.poll().ok()?;
        if later.revision < pods.revision {
            return None;
        }
        let changed = later.events.iter().filter(|event| filter.matches(event));
        let names = self.names[start..end].iter().map(|(_, name)| name);
        let names = names.chain(changed.map(|event| &event.entry.key.name));
        let entries = names.filter_map(|name| Some((name.clone(), pods.entries.get(name)?.clone())));
        Some(CollectionSnapshot { revision: pods.revision, entries: entries.collect() })
    }
}

impl Registry {
    /// Leaves out most of the pods that do not match `filter`, which is the result of [`node_filter`]. After an outage,
    /// all nodes list their pods at once, and a scan for each would take quadratic time. With 150,000 pods, a list
    /// takes 2.7 ms instead of 37 ms.
    pub(crate) async fn narrow_to_node(
        &self,
        snapshot: CollectionSnapshot,
        filter: Option<WatchFilter>,
    ) -> CollectionSnapshot {
        let Some(filter) = filter.filter(|_| snapshot.entries.len() > MAX_UNINDEXED_PODS) else {
            return snapshot;
        };
        let narrow = || self.pods_by_node.load().as_ref()?.narrow(self.group.space(), &snapshot, filter);
        if let Some(narrowed) = narrow() {
            return narrowed;
        }
        // A cluster runs one job at a time, so the jobs that wait for this one find its index.
        let rebuild = || {
            narrow().or_else(|| {
                self.pods_by_node.store(Some(Arc::new(PodsByNode::build(&snapshot))));
                narrow()
            })
        };
        let narrowed = base_fair_cpu::offload(rebuild).await;
        narrowed.unwrap_or(snapshot)
    }
}

/// The result is cached in the entry, where a list finds it without following a pointer.
fn node_name_hash(entry: &StoredEntry) -> u32 {
    entry.field_hash.get_or_init(|| hash(&JsonCursor::new(&entry.value.body).at("spec.nodeName").text()))
}

/// The result is never 0. A tenant that causes collisions slows down only its own cluster.
fn hash(text: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(text.as_bytes());
    (hasher.finish() as u32).max(1)
}
