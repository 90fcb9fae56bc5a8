//! Merges local discovery with the discovery of aggregated API servers.

use std::cmp::Reverse;
use std::sync::Arc;

use api_kinds::{ResourceInfo, discovery};
use serde_json::{Value, json};
use tenant_registry::CrdCatalog;

use super::discovery_cache::{self, DiscoveredResources};
use super::{AggregatedApi, ApiServiceIndex};
use crate::control_plane::ControlPlane;
use crate::handlers::discovery::DocumentCache;

/// Discovery documents of a cluster with aggregated APIs. Cached until the catalog, the APIServices or a
/// server's resource list changes.
pub struct MergedDiscovery {
    catalog: Arc<CrdCatalog>,
    registered: Arc<ApiServiceIndex>,
    /// One entry per remote APIService, in the order of `registered`.
    discovered: Vec<DiscoveredResources>,
    pub documents: DocumentCache,
}

impl MergedDiscovery {
    /// Returns the current merged discovery, or `None` if the cluster has no aggregated APIs.
    pub async fn current(plane: &ControlPlane) -> Option<Arc<MergedDiscovery>> {
        if super::api_service_index(plane).aggregated.is_empty() {
            return None;
        }
        let (registered, discovered) = discovery_cache::discover(plane).await;
        let catalog = plane.registry().crd_catalog();
        let mut known = plane.aggregated.merged.lock();
        if let Some(known) =
            known.as_ref().filter(|known| known.is_built_from(&catalog, &registered, &discovered))
        {
            return Some(known.clone());
        }
        let documents = DocumentCache::new(&catalog);
        let merged = Arc::new(MergedDiscovery { catalog, registered, discovered, documents });
        Some(known.insert(merged).clone())
    }

    fn is_built_from(
        &self,
        catalog: &Arc<CrdCatalog>,
        registered: &Arc<ApiServiceIndex>,
        discovered: &[DiscoveredResources],
    ) -> bool {
        let same = |(a, b): (&DiscoveredResources, &DiscoveredResources)| match (a, b) {
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            (None, None) => true,
            _ => false,
        };
        Arc::ptr_eq(&self.catalog, catalog)
            && Arc::ptr_eq(&self.registered, registered)
            && self.discovered.iter().zip(discovered).all(same)
    }

    /// Adds aggregated groups to the local `/apis` document. A version is listed even if its server is
    /// unavailable.
    pub fn group_list(&self, mut own: Value) -> Value {
        let Some(groups) = own["groups"].as_array_mut() else { return own };
        let name = |group: &Value| group["name"].as_str().unwrap_or_default().to_owned();
        let new = |name: &str| json!({"name": name, "versions": []});
        self.merge(
            groups,
            name,
            new,
            |one, _| json!({"groupVersion": one.api_version(), "version": one.version}),
        );
        for group in groups {
            group["preferredVersion"] = group["versions"][0].clone();
        }
        own
    }

    /// Builds `/apis/GROUP` from the local list of all groups.
    pub fn group(&self, own: Value, group: &str) -> Option<Value> {
        let mut list = self.group_list(own);
        let found = list["groups"].as_array_mut()?.iter_mut().find(|one| one["name"] == group)?;
        let mut body = found.take();
        body["kind"] = "APIGroup".into();
        body["apiVersion"] = "v1".into();
        Some(body)
    }

    /// Adds aggregated groups to the local aggregated discovery document. A version whose server returned no
    /// resource list is marked stale, which tells clients that resources may be missing.
    pub fn aggregated(&self, mut own: Value) -> Value {
        let Some(groups) = own["items"].as_array_mut() else { return own };
        let name = |group: &Value| group["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let new = |name: &str| json!({"metadata": {"name": name}, "versions": []});
        self.merge(groups, name, new, |one, discovered| match discovered {
            Some(resources) => {
                let resources: Vec<&ResourceInfo> = resources.iter().collect();
                discovery::aggregated_version(&resources, &one.group, &one.version)
            }
            None => json!({"version": one.version, "freshness": "Stale"}),
        });
        own
    }

    fn merge(
        &self,
        groups: &mut Vec<Value>,
        name: impl Fn(&Value) -> String,
        new: impl Fn(&str) -> Value,
        entry: impl Fn(&AggregatedApi, Option<&Vec<ResourceInfo>>) -> Value,
    ) {
        let registered = &self.registered;
        for (one, discovered) in registered.aggregated.iter().zip(&self.discovered) {
            let at = groups.iter().position(|group| name(group) == one.group).unwrap_or_else(|| {
                groups.push(new(&one.group));
                groups.len() - 1
            });
            let Some(versions) = groups[at]["versions"].as_array_mut() else { continue };
            // An APIService with a backend takes precedence, even over a custom resource.
            versions.retain(|known| known["version"] != one.version.as_str());
            versions.push(entry(one, discovered.as_deref()));
            versions.sort_by_cached_key(|version| {
                registered.rank(&one.group, version["version"].as_str().unwrap_or_default())
            });
        }
        groups.sort_by_cached_key(|group| {
            let name = name(group);
            (Reverse(registered.group_priority(&name)), name)
        });
    }

    /// Returns the paths to add to the index at `/`.
    pub fn paths(&self) -> Vec<String> {
        let mut paths: Vec<String> = Vec::new();
        for one in &self.registered.aggregated {
            paths.extend([format!("/apis/{}", one.group), one.path()]);
        }
        paths
    }
}
