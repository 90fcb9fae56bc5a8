//! Looks up Services and EndpointSlices for outbound connections to webhooks and aggregated API servers.

use std::sync::Arc;

use api_machinery::Document;
use store_mvcc::{KeySpace, StoreKey};
use tenant_outbound::ServiceResolver;
use tenant_registry::object_from_entry;

/// Reads Services and EndpointSlices directly from the key space, without authorization. The reachable
/// endpoints depend on the stored objects, not on the requesting user.
pub struct ServiceDirectory(pub Arc<KeySpace>);

impl ServiceResolver for ServiceDirectory {
    fn service(&self, namespace: &str, name: &str) -> Option<Document> {
        let entry = self.0.get(&StoreKey::new("services", format!("{namespace}/{name}")))?;
        object_from_entry(&entry).ok()?.to_document().ok()
    }

    fn endpoint_slices(&self, namespace: &str, service: &str) -> Vec<Document> {
        let snapshot = self.0.snapshot("endpointslices");
        let prefix = format!("{namespace}/");
        let belongs_to_service = |object: &Arc<api_machinery::Object>| {
            object.header.labels.get("kubernetes.io/service-name").is_some_and(|name| name == service)
        };
        snapshot
            .range(&prefix, None)
            .filter_map(|entry| object_from_entry(entry).ok())
            .filter(belongs_to_service)
            .filter_map(|object| object.to_document().ok())
            .collect()
    }
}
