//! Reads the few fields that authentication needs from stored objects.
//!
//! Only the requested fields are parsed. The entry's cached parse result is not used, because it belongs to
//! the registry.

use std::sync::Arc;

use api_machinery::ObjectStamp;
use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use store_mvcc::{KeySpace, StoreKey, StoredEntry};

/// Returns the store key of an object. Its name is `<namespace>/<name>`, or `<name>` for cluster scope.
pub(crate) fn key(collection: &str, namespace: &str, name: &str) -> StoreKey {
    if namespace.is_empty() {
        StoreKey::new(collection, name)
    } else {
        StoreKey::new(collection, format!("{namespace}/{name}"))
    }
}

/// A store entry with its UID and deletion timestamp.
#[derive(Debug)]
pub(crate) struct StoredObject {
    pub entry: Arc<StoredEntry>,
    pub uid: String,
    pub deleting_since: Option<Timestamp>,
}

/// Returns `None` if the key does not exist or its value is not a valid object.
pub(crate) fn find(key_space: &KeySpace, key: &StoreKey) -> Option<StoredObject> {
    #[derive(Deserialize)]
    struct StoredBody {
        metadata: StoredMetadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct StoredMetadata {
        #[serde(default)]
        deletion_timestamp: Option<Timestamp>,
    }
    let entry = key_space.get(key)?;
    let stamp = ObjectStamp::decode(&entry.value.stamp).ok()?;
    let StoredBody { metadata } = body(&entry)?;
    Some(StoredObject { entry, uid: stamp.uid.to_string(), deleting_since: metadata.deletion_timestamp })
}

/// Parses the fields of the body that `T` declares. Mark fields that may be absent with `#[serde(default)]`.
pub(crate) fn body<T: DeserializeOwned>(entry: &StoredEntry) -> Option<T> {
    match serde_json::from_slice(&entry.value.body) {
        Ok(parsed) => Some(parsed),
        Err(cause) => {
            // Stored objects were validated, so this indicates corruption or a bug in an older version.
            tracing::warn!(
                key = %entry.key,
                error = %base_error::chain(&cause),
                "failed to parse stored object"
            );
            None
        }
    }
}
