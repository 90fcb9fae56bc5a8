//! Serves API discovery and caches discovery and OpenAPI documents.
//!
//! Clients send `If-None-Match` and usually receive 304. Documents are built on first request. Clusters
//! without custom resources share one set per emulation version. Other clusters store their documents with
//! their catalog, so they last until a CRD changes.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use api_kinds::ResourceInfo;
use api_kinds::discovery::{self, DiscoveryRoot};
use api_machinery::{Gvk, Status};
use api_schema::{OpenApiDocument, SchemaFragment};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use tenant_registry::{CrdCatalog, EmulationVersion, SharedValue};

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
    pub version: EmulationVersion,
    /// Custom resources, as discovery shows them.
    custom: Vec<ResourceInfo>,
    discovery: Mutex<HashMap<String, Arc<CachedDocument>>>,
    pub openapi: Mutex<HashMap<String, OpenApiDocument>>,
    /// The fragments of the OpenAPI documents, by digest. These handles charge them to the cluster.
    pub fragments: Mutex<HashMap<[u8; 32], SharedValue<SchemaFragment>>>,
}

/// The kind of aggregated discovery, which covers everything below `/api` or `/apis`.
const AGGREGATED_DISCOVERY_GVK: Gvk = Gvk::new("apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList");

/// Returns the GVK of a legacy (unaggregated) discovery kind.
const fn legacy_gvk(kind: &'static str) -> Gvk {
    Gvk::new("", "v1", kind)
}

type CacheByVersion = [OnceLock<DocumentCache>; EmulationVersion::COUNT];

static SHARED: CacheByVersion = [const { OnceLock::new() }; EmulationVersion::COUNT];

impl DocumentCache {
    pub fn new(catalog: &CrdCatalog, version: EmulationVersion) -> DocumentCache {
        DocumentCache {
            version,
            custom: catalog.published().iter().map(|resource| resource.discovery_info()).collect(),
            ..DocumentCache::default()
        }
    }

    /// Returns the cache for a cluster with this catalog and version.
    pub fn for_catalog(catalog: &CrdCatalog, version: EmulationVersion) -> &DocumentCache {
        let caches =
            if catalog.is_empty() { &SHARED } else { catalog.memo().get_or_init(CacheByVersion::default) };
        caches[version.index()].get_or_init(|| DocumentCache::new(catalog, version))
    }

    fn for_request<'a>(request: &ApiRequest, catalog: &'a CrdCatalog) -> &'a DocumentCache {
        DocumentCache::for_catalog(catalog, request.plane.registry().emulation_version())
    }

    fn get_or_build(
        &self,
        key: &str,
        build: impl FnOnce(&[&ResourceInfo]) -> Option<Value>,
    ) -> Option<Arc<CachedDocument>> {
        if let Some(cached) = self.discovery.lock().get(key) {
            return Some(cached.clone());
        }
        // Build outside the lock. If two callers race, one result is kept.
        let built = Arc::new(CachedDocument::new(&build(&self.resources())?));
        Some(self.discovery.lock().entry(key.to_owned()).or_insert(built).clone())
    }

    /// All resources, built-in ones first.
    fn resources(&self) -> Vec<&ResourceInfo> {
        let mut resources: Vec<&ResourceInfo> = self.version.served_resources();
        resources.extend(&self.custom);
        for resource in resource_metrics::served_resources(self.version) {
            resources.push(resource);
        }
        resources
    }
}

/// Handles a discovery request. Returns `None` if the path is not a discovery document.
///
/// `merged` is present if the cluster has aggregated APIs.
pub fn handle(request: &ApiRequest, merged: Option<&MergedDiscovery>) -> Option<Result<Response, Status>> {
    let path = request.info.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    match parts[..] {
        ["api"] => Some(serve_root(request, DiscoveryRoot::Api, merged)),
        ["apis"] => Some(serve_root(request, DiscoveryRoot::Apis, merged)),
        ["api", version] => Some(serve_resource_list(request, "", version)),
        ["apis", group] => Some(serve_group(request, group, merged)),
        ["apis", group, version] => Some(serve_resource_list(request, group, version)),
        _ => None,
    }
}

/// Serves `/api` and `/apis` as legacy or aggregated discovery.
fn serve_root(
    request: &ApiRequest,
    root: DiscoveryRoot,
    merged: Option<&MergedDiscovery>,
) -> Result<Response, Status> {
    let catalog = request.plane.registry().crd_catalog();
    let merged = merged.filter(|_| root == DiscoveryRoot::Apis);
    let documents =
        merged.map_or_else(|| DocumentCache::for_request(request, &catalog), |merged| &merged.documents);

    let mut response = match request.accept.discovery() {
        // Upstream serves `/apis/` with a different handler, which only supports legacy discovery.
        DiscoveryFormat::Aggregated(negotiated) if request.info.path != "/apis/" => {
            let key = if root == DiscoveryRoot::Api { "/api in one" } else { "/apis in one" };
            let document = documents.get_or_build(key, |resources| {
                let local = discovery::aggregated(resources, root);
                Some(match merged {
                    Some(merged) => merged.aggregated(local),
                    None => local,
                })
            });
            let document = document.ok_or_else(Status::no_route)?;
            let mut response = document_response(request, &document, &AGGREGATED_DISCOVERY_GVK, negotiated)?;
            if let Some(content_type) = response.headers_mut().get_mut(CONTENT_TYPE) {
                let media_type = negotiated.media.content_type();
                let Gvk { group, version, kind } = &AGGREGATED_DISCOVERY_GVK;
                let full = format!("{media_type};g={group};v={version};as={kind}");
                *content_type = HeaderValue::from_str(&full).unwrap_or(HeaderValue::from_static(media_type));
            }
            response
        }
        _ if root == DiscoveryRoot::Api => {
            let negotiated = request.accept.choose(SupportedFormats::PLAIN)?;
            // Not cached, because it contains the address that the client used.
            let host = request.uri.authority().map(http::uri::Authority::as_str).or(request.header("host"));
            let document = CachedDocument::new(&discovery::api_versions(host.unwrap_or_default()));
            document_response(request, &document, &legacy_gvk("APIVersions"), negotiated)?
        }
        _ => {
            let negotiated = request.accept.negotiate(SupportedFormats::PLAIN)?;
            let document = documents.get_or_build("/apis", |resources| {
                let local = discovery::group_list(resources);
                Some(match merged {
                    Some(merged) => merged.group_list(local),
                    None => local,
                })
            });
            document_response(
                request,
                &*document.ok_or_else(Status::no_route)?,
                &legacy_gvk("APIGroupList"),
                negotiated,
            )?
        }
    };

    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

fn serve_group(
    request: &ApiRequest,
    group: &str,
    merged: Option<&MergedDiscovery>,
) -> Result<Response, Status> {
    let catalog = request.plane.registry().crd_catalog();
    let documents =
        merged.map_or_else(|| DocumentCache::for_request(request, &catalog), |merged| &merged.documents);
    let document =
        documents.get_or_build(request.info.path.trim_end_matches('/'), |resources| match merged {
            Some(merged) => merged.group(discovery::group_list(resources), group),
            None => discovery::group(resources, group),
        });
    let document = document.ok_or_else(Status::no_route)?;
    // Upstream's aggregator serves all groups except its own.
    let negotiated = negotiate_format(request, group == "apiregistration.k8s.io")?;
    document_response(request, &document, &legacy_gvk("APIGroup"), negotiated)
}

fn serve_resource_list(request: &ApiRequest, group: &str, version: &str) -> Result<Response, Status> {
    let catalog = request.plane.registry().crd_catalog();
    let document = DocumentCache::for_request(request, &catalog)
        .get_or_build(request.info.path.trim_end_matches('/'), |resources| {
            discovery::resource_list(resources, group, version)
        });
    let document = document.ok_or_else(Status::no_route)?;
    // Upstream serves custom resources and their discovery outside its router.
    let is_custom = catalog.served().iter().any(|resource| *resource.info().gvr.group == *group);
    document_response(
        request,
        &document,
        &legacy_gvk("APIResourceList"),
        negotiate_format(request, !is_custom)?,
    )
}

fn negotiate_format(request: &ApiRequest, is_routed: bool) -> Result<NegotiatedFormat, Status> {
    if is_routed {
        request.accept.choose(SupportedFormats::PLAIN)
    } else {
        request.accept.negotiate(SupportedFormats::PLAIN)
    }
}

/// Sends the document in the requested encoding. Compact JSON comes straight from the cache.
fn document_response(
    request: &ApiRequest,
    document: &CachedDocument,
    kind: &Gvk,
    negotiated: NegotiatedFormat,
) -> Result<Response, Status> {
    let content_type = negotiated.media.content_type();
    if negotiated == NegotiatedFormat::JSON {
        return Ok(with_etag(request, &document.etag, || {
            encode::bytes(request.gzip, 200, content_type, document.body.clone())
        }));
    }
    let json = document.body.trim_ascii_end().to_vec();
    let body = encode::body(negotiated, json, kind)?;
    Ok(with_etag(request, &encode::etag(&body), || encode::bytes(request.gzip, 200, content_type, body)))
}

/// Returns 304 if the client already has `etag`, otherwise the result of `make`. Sets the `ETag` header.
pub fn with_etag(request: &ApiRequest, etag: &str, make: impl FnOnce() -> Response) -> Response {
    let client_has_etag = request
        .headers
        .get_all(IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|line| line.split(','))
        .any(|tag| tag.trim().trim_start_matches("W/") == etag || tag.trim() == "*");
    let mut response = if client_has_etag {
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
pub fn group_paths(catalog: &CrdCatalog, emulated: EmulationVersion) -> Vec<String> {
    let mut paths = Vec::new();
    for (group, versions) in discovery::groups(&DocumentCache::for_catalog(catalog, emulated).resources()) {
        if group.is_empty() {
            continue;
        }
        paths.push(format!("/apis/{group}"));
        paths.extend(versions.iter().map(|version| format!("/apis/{group}/{version}")));
    }
    paths
}
