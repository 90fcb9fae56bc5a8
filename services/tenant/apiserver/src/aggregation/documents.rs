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
    api_services: Arc<ApiServiceIndex>,
    /// One entry per remote APIService, in the order of `api_services`.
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
        let version = plane.registry().emulation_version();
        let mut cached = plane.aggregated.merged.lock();
        if let Some(cached) = cached.as_ref().filter(|cached| {
            cached.documents.version == version && cached.is_built_from(&catalog, &registered, &discovered)
        }) {
            return Some(cached.clone());
        }
        let documents = DocumentCache::new(&catalog, version);
        let merged = Arc::new(MergedDiscovery { catalog, api_services: registered, discovered, documents });
        Some(cached.insert(merged).clone())
    }

    fn is_built_from(
        &self,
        catalog: &Arc<CrdCatalog>,
        registered: &Arc<ApiServiceIndex>,
        discovered: &[DiscoveredResources],
    ) -> bool {
        let is_same_list = |(a, b): (&DiscoveredResources, &DiscoveredResources)| match (a, b) {
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            (None, None) => true,
            _ => false,
        };
        Arc::ptr_eq(&self.catalog, catalog)
            && Arc::ptr_eq(&self.api_services, registered)
            && self.discovered.iter().zip(discovered).all(is_same_list)
    }

    /// Adds aggregated groups to the local `/apis` document. A version is listed even if its server is
    /// unavailable.
    pub fn group_list(&self, mut local: Value) -> Value {
        let Some(groups) = local["groups"].as_array_mut() else { return local };
        let name = |group: &Value| group["name"].as_str().unwrap_or_default().to_owned();
        let new_group = |name: &str| json!({"name": name, "versions": []});
        self.merge(
            groups,
            name,
            new_group,
            |api, _| json!({"groupVersion": api.api_version(), "version": api.version}),
        );
        for group in groups {
            group["preferredVersion"] = group["versions"][0].clone();
        }
        local
    }

    /// Builds `/apis/GROUP` from the local list of all groups.
    pub fn group(&self, local: Value, group: &str) -> Option<Value> {
        let mut list = self.group_list(local);
        let group_entry = list["groups"].as_array_mut()?.iter_mut().find(|entry| entry["name"] == group)?;
        let mut body = group_entry.take();
        body["kind"] = "APIGroup".into();
        body["apiVersion"] = "v1".into();
        Some(body)
    }

    /// Adds aggregated groups to the local aggregated discovery document. A version whose server returned no
    /// resource list is marked stale, which tells clients that resources may be missing.
    pub fn aggregated(&self, mut local: Value) -> Value {
        let Some(groups) = local["items"].as_array_mut() else { return local };
        let name = |group: &Value| group["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let new_group = |name: &str| json!({"metadata": {"name": name}, "versions": []});
        self.merge(groups, name, new_group, |api, discovered| match discovered {
            Some(resources) => {
                let resources: Vec<&ResourceInfo> = resources.iter().collect();
                discovery::aggregated_version(&resources, &api.group, &api.version)
            }
            None => json!({"version": api.version, "freshness": "Stale"}),
        });
        local
    }

    fn merge(
        &self,
        groups: &mut Vec<Value>,
        name: impl Fn(&Value) -> String,
        new_group: impl Fn(&str) -> Value,
        version_entry: impl Fn(&AggregatedApi, Option<&Vec<ResourceInfo>>) -> Value,
    ) {
        let registered = &self.api_services;
        for (api, discovered) in registered.aggregated.iter().zip(&self.discovered) {
            let position = groups.iter().position(|group| name(group) == api.group).unwrap_or_else(|| {
                groups.push(new_group(&api.group));
                groups.len() - 1
            });
            let Some(versions) = groups[position]["versions"].as_array_mut() else { continue };
            // An APIService with a backend takes precedence, even over a custom resource.
            versions.retain(|existing| existing["version"] != api.version.as_str());
            versions.push(version_entry(api, discovered.as_deref()));
            versions.sort_by_cached_key(|version| {
                registered.version_sort_key(&api.group, version["version"].as_str().unwrap_or_default())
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
        for api in &self.api_services.aggregated {
            paths.extend([format!("/apis/{}", api.group), api.path()]);
        }
        paths
    }
}
