//! Turns the state in a backup into the objects that the cluster's API would serve.
//!
//! Not here: selecting and converting the objects for another cluster (`client-transfer`).

use std::sync::Arc;

use api_kinds::kinds;
use api_machinery::{Document, Object, Status};
use base_clock::{SystemClock, Timestamp};
use serde_json::Value;
use store_backup::RestoredState;
use store_mvcc::{EntryMap, KeySpace, KeySpaceLimits, StoreKey, StoredEntry};
use store_raft::RaftGroup;
use tenant_admission::AdmissionChain;
use tenant_client::{AuthorizationDecision, Authorizer, RequestAttributes, UserInfo};
use tenant_registry::{CRD_COLLECTION, GetOptions, Registry, RequestContext, object_from_entry};

use crate::RestoreError;

/// All API objects of a cluster at one revision.
#[derive(Debug)]
pub struct BackedUpObjects {
    pub revision: u64,
    /// The time of the last change in the backup.
    pub last_change_at: Timestamp,
    /// The objects with their `apiVersion` and `kind`, each in the version in which it is stored.
    pub objects: Vec<Value>,
}

#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error(transparent)]
    Backup(#[from] RestoreError),
    #[error("failed to read the object {key}")]
    UnreadableObject {
        key: StoreKey,
        #[source]
        source: Box<Status>,
    },
}

/// Returns the API objects in `state`. Internal entries, such as the private keys and the ledger, are left out.
pub(crate) async fn api_objects(state: RestoredState) -> Result<BackedUpObjects, ExportError> {
    // `tenant_restore::is_viewable` would also drop the aggregated APIServices, which an export needs.
    let mut entries = state.entries;
    let leases = tenant_restore::declared_leases(&entries);
    entries.extend(leases.into_iter().map(|lease| (lease.key.clone(), lease)));
    entries.retain(|key, _| !tenant_restore::is_internal(&key.collection));

    let space = KeySpace::from_entries(KeySpaceLimits::DEFAULT, state.at.revision, entries.clone());
    let registry = Registry::new(
        RaftGroup::in_memory_with(space),
        Arc::new(AdmissionChain::default()),
        Arc::new(NoAuthorizer),
        SystemClock::shared(),
    );

    let mut objects = Vec::new();
    for (key, entry) in &entries {
        let document = served_document(&registry, &entries, entry).await;
        let document = document
            .map_err(|source| ExportError::UnreadableObject { key: key.clone(), source: Box::new(source) })?;
        objects.extend(document.map(Document::into_value));
    }

    let last_change_at = Timestamp::from_millisecond(state.at.at_ms).unwrap_or_default();
    Ok(BackedUpObjects { revision: state.at.revision.0, last_change_at, objects })
}

/// Returns `None` for a custom object whose CRD is gone, because the API does not serve it either.
async fn served_document(
    registry: &Registry,
    entries: &EntryMap,
    entry: &StoredEntry,
) -> Result<Option<Document>, Status> {
    let stored = object_from_entry(entry)?;
    let collection = &*entry.key.collection;
    if let Some(resource) = kinds().resources().iter().find(|resource| resource.collection == collection) {
        return to_document(&stored, &resource.storage.api_version(), &resource.gvk.kind).map(Some);
    }

    let (group, plural) = tenant_restore::resource_of(collection).ok_or_else(|| {
        Status::internal("this release does not know the resource; use the fleet's release")
    })?;
    let Some(definition) = entries.get(&StoreKey::new(CRD_COLLECTION, format!("{plural}.{group}"))) else {
        return Ok(None);
    };
    let kind = object_from_entry(definition)?.field("status.acceptedNames.kind");
    let kind = kind.as_ref().and_then(Value::as_str);
    let kind = kind.ok_or_else(|| Status::internal("its CustomResourceDefinition has no accepted kind"))?;

    // A read prunes and defaults the object with the current schema. In the stored version, it needs no conversion
    // webhook. If that version is no longer served, the object stays as it was written.
    let api_version = &*stored.header.api_version;
    let version = api_version.rsplit('/').next().unwrap_or_default();
    let Some(resource) = registry.find(group, version, plural) else {
        return to_document(&stored, api_version, kind).map(Some);
    };
    let namespace = stored.header.namespace.as_deref();
    let options = GetOptions { resource_version: "0".to_owned() };
    let context = RequestContext::default();
    let served = registry.get(&context, &resource.gvr, namespace, &stored.header.name, &options).await?;
    to_document(&served, api_version, kind).map(Some)
}

fn to_document(object: &Object, api_version: &str, kind: &str) -> Result<Document, Status> {
    let mut document = object.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
    document.set("apiVersion", api_version);
    document.set("kind", kind);
    Ok(document)
}

/// The registry asks its authorizer only about writes, and an export makes none.
struct NoAuthorizer;

impl Authorizer for NoAuthorizer {
    fn authorize(&self, _: &UserInfo, _: &RequestAttributes) -> AuthorizationDecision {
        AuthorizationDecision::NoOpinion { reason: String::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;
    use store_backup::TimedRevision;
    use store_mvcc::{Revision, StoredValue};

    use super::*;

    fn object(api_version: &str, name: &str) -> StoredValue {
        let document = Document::from_value(json!({"apiVersion": api_version, "metadata": {"name": name}}));
        let (body, stamp) = document.unwrap().to_stored();
        StoredValue { body, stamp: stamp.encode() }
    }

    async fn export(values: Vec<(&str, StoredValue)>) -> Result<BackedUpObjects, ExportError> {
        let revision = Revision(7);
        let mut entries = EntryMap::new();
        for (collection, value) in values {
            let entry = StoredEntry {
                key: StoreKey::new(collection, "a"),
                value,
                created: revision,
                modified: revision,
                expires_at_ms: None,
                shared: false,
                memo: Default::default(),
                mark: Default::default(),
                field_hash: Default::default(),
            };
            entries.insert(entry.key.clone(), Arc::new(entry));
        }
        let at = TimedRevision { revision, at_ms: 0 };
        api_objects(RestoredState { generation: 1, at, replaced_at_ms: None, entries }).await
    }

    #[tokio::test]
    async fn only_objects_that_the_api_serves_are_exported() {
        let values = vec![
            ("namespaces", object("v1", "a")),
            ("_keys", object("v1", "a")),
            ("example.com/orphans", object("example.com/v1", "a")),
        ];
        let exported = export(values).await.unwrap();
        let kinds: Vec<_> = exported.objects.iter().map(|object| &object["kind"]).collect();
        assert_eq!(kinds, ["Namespace"]);
        assert_eq!(exported.revision, 7);
    }

    #[tokio::test]
    async fn an_unreadable_object_fails_the_export() {
        let valid = object("v1", "a");
        let truncated = StoredValue { body: valid.body.slice(..valid.body.len() - 1), ..valid.clone() };
        let garbage = StoredValue { body: "garbage".into(), ..valid.clone() };
        for (collection, value) in [("namespaces", truncated), ("namespaces", garbage), ("unknown", valid)] {
            let error = export(vec![(collection, value)]).await.unwrap_err();
            assert_matches!(error, ExportError::UnreadableObject { .. }, "{error}");
        }
    }
}
