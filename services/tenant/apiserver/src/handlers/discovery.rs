//! Serves API discovery and caches discovery and OpenAPI documents.
//!
//! Clients send `If-None-Match` and usually receive 304. Documents are built on first request. Clusters
//! without custom resources share one set per process. Other clusters store their documents with their
//! catalog, so they last until a CRD changes.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use api_kinds::discovery::{self, DiscoveryRoot};
use api_kinds::{ResourceInfo, kinds};
use api_machinery::{Gvk, Status};
use api_schema::OpenApiDocument;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use tenant_registry::CrdCatalog;

use crate::aggregation::MergedDiscovery;
use crate::codec::encode;
use crate::codec::negotiate::{DiscoveryFormat, NegotiatedFormat, SupportedFormats};
use crate::handlers::resource_metrics;
use crate::request::context::ApiRequest;
use crate::transport::body::{Response, empty};

/// A serialized document and its ETag.
#[derive(Clone)]
struct CachedDocument {
    body: Bytes,
    etag: String,
}

impl CachedDocument {
    fn new(value: &Value) -> CachedDocument {
        let mut body = value.to_string().into_bytes();
        body.push(b'\n');
        let etag = encode::etag(&body);
        CachedDocument { body: body.into(), etag }
    }
}

/// Documents by path and format. The size is bounded because only known paths are inserted.
#[derive(Default)]
pub struct DocumentCache {
    /// Custom resources, as discovery shows them.
    custom: Vec<ResourceInfo>,
    discovery: Mutex<HashMap<String, Arc<CachedDocument>>>,
    pub openapi: Mutex<HashMap<String, OpenApiDocument>>,
}

/// The kind of aggregated discovery, which covers everything below `/api` or `/apis`.
const AGGREGATED_DISCOVERY_GVK: Gvk = Gvk::new("apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList");

/// Returns the GVK of a legacy (unaggregated) discovery kind.
const fn legacy_gvk(kind: &'static str) -> Gvk {
    Gvk::new("", "v1", kind)
}

static SHARED: LazyLock<DocumentCache> = LazyLock::new(DocumentCache::default);

impl DocumentCache {
    pub fn new(catalog: &CrdCatalog) -> DocumentCache {
        DocumentCache {
            custom: catalog.served().iter().map(|one| one.discovery_info()).collect(),
            ..DocumentCache::default()
        }
    }

    /// Returns the cache for a cluster with this catalog.
    pub fn for_catalog(catalog: &CrdCatalog) -> &DocumentCache {
        if catalog.is_empty() {
            return &SHARED;
        }
        catalog.memo().get_or_init(|| DocumentCache::new(catalog))
    }

    fn get_or_build(
        &self,
        key: &str,
        make: impl FnOnce(&[&ResourceInfo]) -> Option<Value>,
    ) -> Option<Arc<CachedDocument>> {
        if let Some(found) = self.discovery.lock().get(key) {
            return Some(found.clone());
        }
        // Build outside the lock. If two callers race, one result is kept.
        let made = Arc::new(CachedDocument::new(&make(&self.resources())?));
        Some(self.discovery.lock().entry(key.to_owned()).or_insert(made).clone())
    }

    /// All resources, built-in ones first.
    fn resources(&self) -> Vec<&ResourceInfo> {
        kinds().resources().iter().chain(&self.custom).chain(&*resource_metrics::RESOURCES).collect()
    }
}

/// Handles a discovery request. Returns `None` if the path is not a discovery document.
///
/// `merged` is present if the cluster has aggregated APIs.
pub fn handle(call: &ApiRequest, merged: Option<&MergedDiscovery>) -> Option<Result<Response, Status>> {
    let path = call.info.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    match parts[..] {
        ["api"] => Some(root(call, DiscoveryRoot::Api, merged)),
        ["apis"] => Some(root(call, DiscoveryRoot::Apis, merged)),
        ["api", version] => Some(resource_list(call, "", version)),
        ["apis", group] => Some(one_group(call, group, merged)),
        ["apis", group, version] => Some(resource_list(call, group, version)),
        _ => None,
    }
}

/// Serves `/api` and `/apis` as legacy or aggregated discovery.
fn root(
    call: &ApiRequest,
    root: DiscoveryRoot,
    merged: Option<&MergedDiscovery>,
) -> Result<Response, Status> {
    let catalog = call.plane.registry().crd_catalog();
    let merged = merged.filter(|_| root == DiscoveryRoot::Apis);
    let documents = merged.map_or_else(|| DocumentCache::for_catalog(&catalog), |merged| &merged.documents);
    let mut response = match call.accept.discovery() {
        // Upstream serves `/apis/` with a different handler, which only supports legacy discovery.
        DiscoveryFormat::Aggregated(chosen) if call.info.path != "/apis/" => {
            let key = if root == DiscoveryRoot::Api { "/api in one" } else { "/apis in one" };
            let fixed = documents.get_or_build(key, |all| {
                let own = discovery::aggregated(all, root);
                Some(match merged {
                    Some(merged) => merged.aggregated(own),
                    None => own,
                })
            });
            let fixed = fixed.ok_or_else(Status::no_route)?;
            let mut response = send(call, &fixed, &AGGREGATED_DISCOVERY_GVK, chosen)?;
            if let Some(content_type) = response.headers_mut().get_mut(CONTENT_TYPE) {
                let of = chosen.media.content_type();
                let Gvk { group, version, kind } = &AGGREGATED_DISCOVERY_GVK;
                let full = format!("{of};g={group};v={version};as={kind}");
                *content_type = HeaderValue::from_str(&full).unwrap_or(HeaderValue::from_static(of));
            }
            response
        }
        _ if root == DiscoveryRoot::Api => {
            let chosen = call.accept.choose(SupportedFormats::PLAIN)?;
            // Not cached, because it contains the address that the client used.
            let host = call.uri.authority().map(http::uri::Authority::as_str).or(call.header("host"));
            let fixed = CachedDocument::new(&discovery::api_versions(host.unwrap_or_default()));
            send(call, &fixed, &legacy_gvk("APIVersions"), chosen)?
        }
        _ => {
            let chosen = call.accept.negotiate(SupportedFormats::PLAIN)?;
            let fixed = documents.get_or_build("/apis", |all| {
                let own = discovery::group_list(all);
                Some(match merged {
                    Some(merged) => merged.group_list(own),
                    None => own,
                })
            });
            send(call, &*fixed.ok_or_else(Status::no_route)?, &legacy_gvk("APIGroupList"), chosen)?
        }
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

fn one_group(call: &ApiRequest, group: &str, merged: Option<&MergedDiscovery>) -> Result<Response, Status> {
    let catalog = call.plane.registry().crd_catalog();
    let documents = merged.map_or_else(|| DocumentCache::for_catalog(&catalog), |merged| &merged.documents);
    let fixed = documents.get_or_build(call.info.path.trim_end_matches('/'), |all| match merged {
        Some(merged) => merged.group(discovery::group_list(all), group),
        None => discovery::group(all, group),
    });
    let fixed = fixed.ok_or_else(Status::no_route)?;
    // Upstream's aggregator serves all groups except its own.
    let chosen = choose(call, group == "apiregistration.k8s.io")?;
    send(call, &fixed, &legacy_gvk("APIGroup"), chosen)
}

fn resource_list(call: &ApiRequest, group: &str, version: &str) -> Result<Response, Status> {
    let catalog = call.plane.registry().crd_catalog();
    let fixed = DocumentCache::for_catalog(&catalog)
        .get_or_build(call.info.path.trim_end_matches('/'), |all| {
            discovery::resource_list(all, group, version)
        });
    let fixed = fixed.ok_or_else(Status::no_route)?;
    // Upstream serves custom resources and their discovery outside its router.
    let is_custom = catalog.served().iter().any(|one| *one.info().gvr.group == *group);
    send(call, &fixed, &legacy_gvk("APIResourceList"), choose(call, !is_custom)?)
}

fn choose(call: &ApiRequest, is_routed: bool) -> Result<NegotiatedFormat, Status> {
    if is_routed {
        call.accept.choose(SupportedFormats::PLAIN)
    } else {
        call.accept.negotiate(SupportedFormats::PLAIN)
    }
}

/// Sends the document in the requested encoding. Compact JSON comes straight from the cache.
fn send(
    call: &ApiRequest,
    fixed: &CachedDocument,
    kind: &Gvk,
    chosen: NegotiatedFormat,
) -> Result<Response, Status> {
    let content_type = chosen.media.content_type();
    if chosen == NegotiatedFormat::JSON {
        return Ok(with_etag(call, &fixed.etag, || {
            encode::bytes(call.gzip, 200, content_type, fixed.body.clone())
        }));
    }
    let json = fixed.body.trim_ascii_end().to_vec();
    let body = encode::body(chosen, json, kind)?;
    Ok(with_etag(call, &encode::etag(&body), || encode::bytes(call.gzip, 200, content_type, body)))
}

/// Returns 304 if the client already has `etag`, otherwise the result of `make`. Sets the `ETag` header.
pub fn with_etag(call: &ApiRequest, etag: &str, make: impl FnOnce() -> Response) -> Response {
    let known = call
        .headers
        .get_all(IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|line| line.split(','))
        .any(|one| one.trim().trim_start_matches("W/") == etag || one.trim() == "*");
    let mut response = if known {
        let mut response = Response::new(empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        make()
    };
    if let Ok(value) = HeaderValue::from_str(etag) {
        response.headers_mut().insert(ETAG, value);
    }
    response
}

/// Returns the group paths for the index at `/`.
pub fn group_paths(catalog: &CrdCatalog) -> Vec<String> {
    let mut paths = Vec::new();
    for (group, versions) in discovery::groups(&DocumentCache::for_catalog(catalog).resources()) {
        if group.is_empty() {
            continue;
        }
        paths.push(format!("/apis/{group}"));
        paths.extend(versions.iter().map(|version| format!("/apis/{group}/{version}")));
    }
    paths
}
