//! Fetches discovery and OpenAPI documents from aggregated API servers on demand and caches them briefly.
//!
//! Tenants control these responses, so both the size of each and their total are limited.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_kinds::{ResourceInfo, Subresource, kinds};
use api_machinery::{Gvk, Gvr};
use api_schema::AggregatedSpec;
use base_clock::Clock;
use bytes::Bytes;
use futures::future::join_all;
use http::StatusCode;
use http::header::ACCEPT;
use parking_lot::Mutex;
use serde_json::Value;
use tenant_client::UserInfo;
use tenant_outbound::CallLimits;

use super::{AggregatedApi, ApiServiceIndex, api_service_index, forward};
use crate::control_plane::ControlPlane;
use crate::loopback;

/// Timeout per server. All servers are queried concurrently, and a dead one must not delay the result for
/// long.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a resource list or an OpenAPI index.
pub const MAX_LIST_BYTES: usize = 1 << 20;
/// Maximum size of one OpenAPI 2 document.
const MAX_OPENAPI_BYTES: usize = 4 << 20;
/// Maximum number of group versions that are queried. The rest are treated as if their servers did not
/// respond.
const MAX_QUERIED_VERSIONS: usize = 32;
/// Maximum resources per version. A resource takes a few bytes in a list but much more once parsed.
const MAX_RESOURCES: usize = 1000;
/// Maximum verbs, short names or categories per resource.
const MAX_NAMES: usize = 16;
/// Cached responses are fetched again after this time.
const CACHE_TTL: Duration = Duration::from_secs(15);
/// Age up to which a response is still used if fetching it again fails. Upstream serves a response for this
/// long without asking the server (`discoveryRefreshInterval`).
const MAX_FALLBACK_AGE: Duration = Duration::from_secs(60);
/// Maximum total JSON size of all servers' OpenAPI 2 documents, more than any real cluster has. Parsing them
/// for the merge takes ten times as much memory.
const MAX_TOTAL_OPENAPI_BYTES: usize = 8 << 20;

#[derive(Default)]
pub struct DiscoveryCache {
    resources: ResponseCache<Vec<ResourceInfo>>,
    /// Hash of a server's OpenAPI 3 document; `None` if it only supports OpenAPI 2.
    openapi_v3: ResponseCache<Option<String>>,
    openapi_v2: ResponseCache<AggregatedSpec>,
}

/// The latest response of each server for one kind of document.
struct ResponseCache<T>(Mutex<HashMap<String, Arc<CacheSlot<T>>>>);

/// Locked during a fetch, so that concurrent callers share one request.
type CacheSlot<T> = tokio::sync::Mutex<Option<CacheEntry<T>>>;

struct CacheEntry<T> {
    /// Revision of the APIService at the time of the fetch.
    revision: u64,
    /// Time of the latest fetch, even if it failed.
    fetched_at: Duration,
    /// Time of the fetch that returned `result`.
    result_at: Duration,
    result: FetchResult<T>,
}

impl<T> CacheEntry<T> {
    fn new(api: &AggregatedApi, now: Duration, result: FetchResult<T>) -> CacheEntry<T> {
        CacheEntry { revision: api.revision, fetched_at: now, result_at: now, result }
    }
}

type FetchResult<T> = Result<Arc<T>, String>;

/// Resources of an aggregated group version, or `None` if its server did not report them.
pub type DiscoveredResources = Option<Arc<Vec<ResourceInfo>>>;

impl<T> Default for ResponseCache<T> {
    fn default() -> ResponseCache<T> {
        ResponseCache(Mutex::default())
    }
}

impl<T> ResponseCache<T> {
    fn slot(&self, api: &AggregatedApi) -> Arc<CacheSlot<T>> {
        self.0.lock().entry(api.name.clone()).or_default().clone()
    }

    /// Stores a response that was fetched elsewhere.
    async fn put(&self, clock: &dyn Clock, api: &AggregatedApi, response: T) {
        let slot = self.slot(api);
        let mut slot = slot.lock().await;
        *slot = Some(CacheEntry::new(api, clock.monotonic(), Ok(Arc::new(response))));
    }

    async fn get(
        &self,
        clock: &dyn Clock,
        api: &AggregatedApi,
        fetch: impl Future<Output = Result<T, String>>,
    ) -> FetchResult<T> {
        let slot = self.slot(api);
        let mut slot = slot.lock().await;
        let now = clock.monotonic();
        if let Some(cached) = &*slot
            && cached.revision == api.revision
            && now.saturating_sub(cached.fetched_at) < CACHE_TTL
        {
            return cached.result.clone();
        }
        let result = fetch.await.map(Arc::new);
        if let Err(reason) = &result {
            tracing::info!(service = %api.name, reason, "failed to fetch discovery or OpenAPI from aggregated API");
            if let Some(cached) = &mut *slot
                && cached.revision == api.revision
                && now.saturating_sub(cached.result_at) < MAX_FALLBACK_AGE
            {
                cached.fetched_at = now;
                return cached.result.clone();
            }
        }
        *slot = Some(CacheEntry::new(api, now, result.clone()));
        result
    }

    /// Evicts the entries of deleted APIServices.
    fn retain_registered(&self, registered: &ApiServiceIndex) {
        let is_registered = |name: &String| registered.aggregated.iter().any(|api| api.name == *name);
        self.0.lock().retain(|name, _| is_registered(name));
    }
}

/// Returns the registered APIServices and, in the same order, the resources of each remote one.
pub async fn discover(plane: &ControlPlane) -> (Arc<ApiServiceIndex>, Vec<DiscoveredResources>) {
    let registered = api_service_index(plane);
    let cache = &plane.aggregated.discovery_cache.resources;
    cache.retain_registered(&registered);
    let fetches = registered.aggregated.iter().enumerate().map(|(position, api)| async move {
        if !api.available || position >= MAX_QUERIED_VERSIONS {
            return None;
        }
        let fetch = async {
            let list = fetch_json(plane, api, &api.path(), MAX_LIST_BYTES).await?;
            Ok(parse_resource_list(&list, &api.group, &api.version))
        };
        cache.get(&*plane.clock, api, fetch).await.ok()
    });
    let discovered = join_all(fetches).await;
    (registered, discovered)
}

/// Caches the resource list that an availability check received, so that discovery has one even if its own
/// first fetch fails.
pub async fn cache_resource_list(plane: &ControlPlane, api: &AggregatedApi, body: &[u8]) {
    let registered = api_service_index(plane);
    let cache = &plane.aggregated.discovery_cache.resources;
    cache.retain_registered(&registered);
    let queried =
        registered.aggregated.iter().take(MAX_QUERIED_VERSIONS).find(|other| other.name == api.name);
    if queried.is_some_and(|current| current.revision == api.revision)
        && let Ok(resources) = base_json::from_slice(body)
            .map(|list: Value| parse_resource_list(&list, &api.group, &api.version))
    {
        cache.put(&*plane.clock, api, resources).await;
    }
}

/// Returns the path and hash of each aggregated group version's OpenAPI 3 document.
pub async fn openapi_hashes(plane: &ControlPlane) -> Vec<(String, Arc<str>)> {
    let registered = api_service_index(plane);
    plane.aggregated.discovery_cache.openapi_v3.retain_registered(&registered);
    let fetches = available_apis(&registered).map(|api| async move {
        let hash = match &*openapi_v3(plane, api).await? {
            Some(hash) => hash.as_str().into(),
            None => openapi_v2(plane, api).await?.v3_hash(),
        };
        Some((format!("apis/{}", api.api_version()), hash))
    });
    join_all(fetches).await.into_iter().flatten().collect()
}

/// Returns a server's OpenAPI 2 document if it does not support OpenAPI 3.
pub async fn openapi_v2_fallback(plane: &ControlPlane, api: &AggregatedApi) -> Option<Arc<AggregatedSpec>> {
    match *openapi_v3(plane, api).await? {
        Some(_) => None,
        None => openapi_v2(plane, api).await,
    }
}

/// Returns the parts that aggregated servers contribute to the OpenAPI 2 document.
pub async fn openapi_parts(plane: &ControlPlane) -> Vec<Arc<AggregatedSpec>> {
    let registered = api_service_index(plane);
    plane.aggregated.discovery_cache.openapi_v2.retain_registered(&registered);
    let fetches = available_apis(&registered).map(|api| openapi_v2(plane, api));
    let mut remaining_bytes = MAX_TOTAL_OPENAPI_BYTES;
    let mut parts: Vec<Arc<AggregatedSpec>> = join_all(fetches).await.into_iter().flatten().collect();
    parts.retain(|part| match remaining_bytes.checked_sub(part.len()) {
        Some(rest) => {
            remaining_bytes = rest;
            true
        }
        None => false,
    });
    parts
}

/// Returns the available APIServices to query, up to `MAX_QUERIED_VERSIONS`.
fn available_apis(registered: &ApiServiceIndex) -> impl Iterator<Item = &Arc<AggregatedApi>> {
    registered.aggregated.iter().filter(|api| api.available).take(MAX_QUERIED_VERSIONS)
}

async fn openapi_v3(plane: &ControlPlane, api: &AggregatedApi) -> Option<Arc<Option<String>>> {
    let fetch = async {
        let (code, body) = fetch_path(plane, api, "/openapi/v3", MAX_LIST_BYTES).await?;
        if code == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let index = parse_response("/openapi/v3", code, &body)?;
        let document_path = format!("apis/{}", api.api_version());
        let url = index["paths"][&document_path]["serverRelativeURL"].as_str();
        let hash = url.and_then(|url| Some(url.split_once("?hash=")?.1.to_owned()));
        hash.ok_or_else(|| format!("/openapi/v3 has no {document_path}")).map(Some)
    };
    plane.aggregated.discovery_cache.openapi_v3.get(&*plane.clock, api, fetch).await.ok()
}

async fn openapi_v2(plane: &ControlPlane, api: &AggregatedApi) -> Option<Arc<AggregatedSpec>> {
    let fetch = async {
        let document = fetch_json(plane, api, "/openapi/v2", MAX_OPENAPI_BYTES).await?;
        Ok(AggregatedSpec::read(document, &format!("{}/", api.path())))
    };
    plane.aggregated.discovery_cache.openapi_v2.get(&*plane.clock, api, fetch).await.ok()
}

async fn fetch_json(
    plane: &ControlPlane,
    api: &AggregatedApi,
    path: &str,
    max_bytes: usize,
) -> Result<Value, String> {
    let (code, body) = fetch_path(plane, api, path, max_bytes).await?;
    parse_response(path, code, &body)
}

fn parse_response(path: &str, code: StatusCode, body: &[u8]) -> Result<Value, String> {
    if !code.is_success() {
        return Err(format!("{path}: {}", code.as_u16()));
    }
    base_json::from_slice(body).map_err(|cause| format!("{path}: {cause}"))
}

/// Sends a GET for `path` to an aggregated server, as the aggregator. The response is limited to `max_bytes`.
pub async fn fetch_path(
    plane: &ControlPlane,
    api: &AggregatedApi,
    path: &str,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), String> {
    let destination = api.destination(plane)?;
    // If this server is registered as its own backend, it would wait for itself.
    if loopback::is_loopback(&destination) {
        return Err("the APIService refers to this API server itself".to_owned());
    }
    let mut request = http::Request::get(path)
        .header(ACCEPT, "application/json")
        .body(Bytes::new())
        .map_err(|cause| cause.to_string())?;
    let aggregator_user = UserInfo {
        name: "system:kube-aggregator".to_owned(),
        groups: vec![UserInfo::MASTERS.to_owned()],
        ..UserInfo::default()
    };
    forward::set_identity_headers(request.headers_mut(), &aggregator_user);
    let limits = CallLimits { timeout: FETCH_TIMEOUT, response_bytes: max_bytes };
    let response = plane.outbound().call(&destination, request, limits).await;
    let response = response.map_err(|cause| cause.to_string())?;
    Ok((response.status(), response.into_body()))
}

/// Parses an `APIResourceList`, skipping unrecognized content.
fn parse_resource_list(list: &Value, group: &str, version: &str) -> Vec<ResourceInfo> {
    let text = |value: &Value, name: &str| value[name].as_str().unwrap_or_default().to_owned();
    let texts = |value: &Value, name: &str| -> Vec<Cow<'static, str>> {
        let items = value[name].as_array().into_iter().flatten();
        items.filter_map(Value::as_str).take(MAX_NAMES).map(|text| Cow::Owned(text.to_owned())).collect()
    };
    let gvk = |resource: &Value| Gvk {
        group: resource["group"].as_str().filter(|own| !own.is_empty()).unwrap_or(group).to_owned().into(),
        version: resource["version"]
            .as_str()
            .filter(|own| !own.is_empty())
            .unwrap_or(version)
            .to_owned()
            .into(),
        kind: text(resource, "kind").into(),
    };

    let mut resources: Vec<ResourceInfo> = Vec::new();
    for resource in list["resources"].as_array().into_iter().flatten().take(MAX_RESOURCES) {
        let name = text(resource, "name");
        if let Some((parent_name, subresource_name)) = name.split_once('/') {
            if let Some(parent) = resources.iter_mut().find(|parent| parent.gvr.resource == parent_name) {
                let subresource = Subresource {
                    name: subresource_name.to_owned().into(),
                    gvk: gvk(resource),
                    verbs: texts(resource, "verbs"),
                };
                parent.subresources.push(subresource);
            }
            continue;
        }

        let gvr = Gvr {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            resource: name.clone().into(),
        };
        resources.push(ResourceInfo {
            singular: text(resource, "singularName").into(),
            short_names: texts(resource, "shortNames"),
            categories: texts(resource, "categories"),
            list_kind: format!("{}List", text(resource, "kind")).into(),
            namespaced: resource["namespaced"] == true,
            verbs: texts(resource, "verbs"),
            subresources: Vec::new(),
            collection: format!("{group}/{name}").into(),
            storage: gvr.clone(),
            storage_hash_gvk: None,
            message: kinds().custom(),
            gvk: gvk(resource),
            gvr,
        });
    }
    resources
}

#[cfg(test)]
mod tests {
    use base_clock::{ManualClock, SystemClock};
    use serde_json::json;
    use tenant_outbound::ServerTrust;

    use super::*;

    #[tokio::test]
    async fn failed_fetch_falls_back_to_a_recent_response() {
        let clock = ManualClock::new(SystemClock::shared().now());
        let mut api = AggregatedApi {
            name: "v1alpha1.wardle.example.com".to_owned(),
            group: "wardle.example.com".to_owned(),
            version: "v1alpha1".to_owned(),
            namespace: "wardle".to_owned(),
            service: "api".to_owned(),
            port: 443,
            revision: 1,
            trust: ServerTrust::System,
            available: true,
        };
        let cache = ResponseCache::<u8>::default();
        cache.put(&*clock, &api, 1).await;

        for (case, wait_seconds, revision, response, expected) in [
            ("stored response is used", 0, 1, Some(2), Some(1)),
            ("failure falls back", 15, 1, None, Some(1)),
            ("no retry within the TTL", 14, 1, Some(2), Some(1)),
            ("second failure falls back", 16, 1, None, Some(1)),
            ("response is too old", 15, 1, None, None),
            ("server recovers", 15, 1, Some(2), Some(2)),
            ("APIService changed", 0, 2, None, None),
        ] {
            clock.advance(Duration::from_secs(wait_seconds));
            api.revision = revision;
            let fetch = std::future::ready(response.ok_or_else(|| "timeout".to_owned()));
            let actual = cache.get(&*clock, &api, fetch).await;
            assert_eq!(actual.ok().as_deref().copied(), expected, "{case}");
        }
    }

    #[test]
    fn parses_resource_list() {
        let list = json!({"resources": [
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get", "list"], "shortNames": ["fl"]},
            {"name": "flunders/status", "namespaced": true, "kind": "Flunder", "verbs": ["get"]},
            {"name": "lost/status", "namespaced": true, "kind": "Lost", "verbs": ["get"]},
            {"name": "scales", "namespaced": false, "kind": "Scale", "group": "autoscaling", "version": "v1", "verbs": []},
        ]});

        let actual: Vec<String> = parse_resource_list(&list, "wardle.example.com", "v1alpha1")
            .iter()
            .map(|resource| {
                format!(
                    "{} {} {} {} {:?}",
                    resource.gvr,
                    resource.gvk,
                    resource.namespaced,
                    resource.subresources.len(),
                    resource.short_names
                )
            })
            .collect();

        assert_eq!(
            actual,
            [
                "wardle.example.com/v1alpha1/flunders wardle.example.com/v1alpha1, Kind=Flunder true 1 [\"fl\"]",
                "wardle.example.com/v1alpha1/scales autoscaling/v1, Kind=Scale false 0 []",
            ]
        );
    }

    #[test]
    fn truncates_oversized_resource_list() {
        let verbs = vec!["get"; 100];
        let resources: Vec<Value> =
            (0..20_000).map(|n| json!({"name": n.to_string(), "verbs": verbs})).collect();
        let parsed = parse_resource_list(&json!({"resources": resources}), "wardle.example.com", "v1alpha1");
        assert_eq!((parsed.len(), parsed[0].verbs.len()), (MAX_RESOURCES, MAX_NAMES));
    }
}
