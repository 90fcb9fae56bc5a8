//! Shares schemas, and data that is derived only from them, between the clusters of a process.
//!
//! Thousands of clusters install the same CRDs. A cluster finds a shared value only by the SHA-256 hash of content
//! that it has itself, and the value lives only while a cluster uses it. Nothing else may be shared in this way,
//! because a hit is faster than a miss (see `SECURITY.md`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::StructuralSchema;

static IS_SHARING: AtomicBool = AtomicBool::new(true);
static SOURCES: SharedByDigest<SchemaSource> = SharedByDigest::new();
static PARSED: SharedByDigest<StructuralSchema> = SharedByDigest::new();

/// Sets whether equal schemas are shared in this process, which they are by default.
///
/// A shared value is charged to the cluster that built it, and may outlive that cluster. A cell turns sharing off
/// while such memory, which counts toward no budget, exceeds its limit.
pub fn set_schema_sharing(is_enabled: bool) {
    IS_SHARING.store(is_enabled, Ordering::Relaxed);
}

/// The values that are in use, by the SHA-256 hash of everything that they depend on.
pub struct SharedByDigest<T>(Mutex<WeakValues<T>>);

struct WeakValues<T> {
    by_digest: BTreeMap<[u8; 32], Weak<T>>,
    /// Number of entries at which those of dropped values are removed.
    sweep_at: usize,
}

impl<T> Default for SharedByDigest<T> {
    fn default() -> SharedByDigest<T> {
        SharedByDigest::new()
    }
}

impl<T> SharedByDigest<T> {
    pub const fn new() -> SharedByDigest<T> {
        SharedByDigest(Mutex::new(WeakValues { by_digest: BTreeMap::new(), sweep_at: 0 }))
    }

    /// Returns the value for `digest`, and calls `build` if none is in use. `build` runs without a lock, so a
    /// cluster never waits for another one's work.
    ///
    /// # Errors
    /// Returns the error of `build`. Errors are not shared.
    pub fn get_or_build<E>(
        &self,
        digest: [u8; 32],
        build: impl FnOnce() -> Result<T, E>,
    ) -> Result<Arc<T>, E> {
        if !IS_SHARING.load(Ordering::Relaxed) {
            return build().map(Arc::new);
        }
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = lock().by_digest.get(&digest).and_then(Weak::upgrade) {
            return Ok(shared);
        }
        let built = Arc::new(build()?);
        let mut values = lock();
        // If two threads build the same value concurrently, the first result is kept.
        if let Some(shared) = values.by_digest.get(&digest).and_then(Weak::upgrade) {
            return Ok(shared);
        }
        if values.by_digest.len() >= values.sweep_at {
            values.by_digest.retain(|_, value| value.strong_count() > 0);
            values.sweep_at = 2 * values.by_digest.len();
        }
        values.by_digest.insert(digest, Arc::downgrade(&built));
        Ok(built)
    }
}

/// The compressed JSON of `spec.versions[*].schema` in a CRD.
///
/// Code that may need a schema later holds this instead of the CRD, so that the store can compress the CRD.
#[derive(Debug)]
pub struct SchemaSource {
    digest: [u8; 32],
    json_bytes: usize,
    lz4: Box<[u8]>,
}

impl SchemaSource {
    /// Returns the source with this JSON text. Equal texts give the same `Arc`.
    pub fn share(json: &str) -> Arc<SchemaSource> {
        let digest = Sha256::digest(json).into();
        let Ok(source) = SOURCES.get_or_build(digest, || {
            // Copy, because the compressor's buffer has the size of its input.
            let lz4 = lz4_flex::compress(json.as_bytes()).as_slice().into();
            Ok::<_, std::convert::Infallible>(SchemaSource { digest, json_bytes: json.len(), lz4 })
        });
        source
    }

    /// Returns the SHA-256 hash of the JSON text.
    pub fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    /// Parses the JSON. Returns `None` if it is invalid or nested too deeply.
    pub fn to_value(&self) -> Option<Value> {
        serde_json::from_slice(&lz4_flex::decompress(&self.lz4, self.json_bytes).ok()?).ok()
    }

    /// Parses `openAPIV3Schema`, or returns the instance that is already in use. Returns `None` if there is none.
    ///
    /// # Errors
    /// Returns the messages of [`StructuralSchema::parse`].
    pub fn parse(&self) -> Result<Option<Arc<StructuralSchema>>, String> {
        let parsed = PARSED.get_or_build(self.digest, || {
            let value = self.to_value().ok_or_else(|| Some("the schema is not valid JSON".to_owned()))?;
            let Some(props) = value.get("openAPIV3Schema") else { return Err(None) };
            StructuralSchema::from_props(props)
                .map_err(|errors| Some(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")))
        });
        match parsed {
            Ok(schema) => Ok(Some(schema)),
            Err(None) => Ok(None),
            Err(Some(message)) => Err(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn equal_schemas_are_shared_while_they_are_in_use() {
        let json = json!({"openAPIV3Schema": {"type": "object", "properties": {"once": {"type": "string"}}}});
        let (first, second) =
            (SchemaSource::share(&json.to_string()), SchemaSource::share(&json.to_string()));
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(first.to_value(), Some(json));

        let parsed = first.parse().unwrap().unwrap();
        assert!(parsed.property("once").is_some());
        assert!(Arc::ptr_eq(&parsed, &second.parse().unwrap().unwrap()));
        let other = SchemaSource::share(r#"{"openAPIV3Schema":{"type":"object"}}"#);
        assert!(other.parse().unwrap().unwrap().property("once").is_none());

        let weak = Arc::downgrade(&parsed);
        drop(parsed);
        assert!(weak.upgrade().is_none(), "a source does not keep its parsed schema");
    }

    #[test]
    fn missing_and_unsupported_schemas_differ() {
        assert!(SchemaSource::share("{}").parse().unwrap().is_none());
        assert!(SchemaSource::share(r##"{"openAPIV3Schema":{"$ref":"#/a"}}"##).parse().is_err());
    }

    #[test]
    fn entries_of_dropped_values_are_removed() {
        let shared = SharedByDigest::new();
        for number in 0..=u8::MAX {
            assert_eq!(shared.get_or_build([number; 32], || Ok::<_, ()>(number)).as_deref(), Ok(&number));
        }
        assert_eq!(shared.0.lock().unwrap().by_digest.len(), 1);
    }
}
