//! The indexes by which the store wakes only the watches that an event concerns.
//!
//! Each kubelet watches the pods of its node, and its Node, Secrets and ConfigMaps by name. Many operators watch one
//! namespace. Hashes can collide, so an index only rules objects out, and the selectors still decide.
//!
//! Upstream: `indexedWatchers` in `apiserver/pkg/storage/cacher/cacher.go`.

use std::hash::{DefaultHasher, Hasher};

use api_kinds::ResourceInfo;
use api_machinery::{FieldSelector, JsonCursor};
use store_mvcc::{EntryIndex, StoredEntry, WatchFilter};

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
