//! Serves `/openapi/v2` and `/openapi/v3`, built by `api-schema`.
//!
//! Documents are stored compressed and sent that way to clients that accept gzip. A v3 document requested by
//! hash is immutable, so clients may cache it forever.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use api_kinds::ResourceInfo;
use api_machinery::Status;
use api_schema::{AggregatedSpec, CustomResourceSchema, OpenApiDocument};
use base_fair_cpu::offload;
use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, LOCATION, VARY};
use http::{HeaderValue, StatusCode};
use serde_json::Value;
use tenant_registry::{CrdCatalog, OpenApiVersion};

use crate::aggregation;
use crate::aggregation::AggregatedApi;
use crate::codec::encode;
use crate::codec::negotiate::MediaType;
use crate::control_plane::ControlPlane;
use crate::handlers::discovery::{DocumentCache, with_etag};
use crate::request::context::ApiRequest;
use crate::transport::body::{Response, empty, full};

/// Builds and caches the OpenAPI documents of one cluster.
struct OpenApiBuilder {
    plane: Arc<ControlPlane>,
    catalog: Arc<CrdCatalog>,
}

/// The merged OpenAPI 2 document of a cluster with aggregated APIs. Cached until one of its inputs changes.
pub struct MergedOpenApi {
    catalog: Arc<CrdCatalog>,
    foreign: Vec<Arc<AggregatedSpec>>,
    json: OnceLock<OpenApiDocument>,
    protobuf: OnceLock<OpenApiDocument>,
}

impl OpenApiBuilder {
    fn new(call: &ApiRequest) -> OpenApiBuilder {
        OpenApiBuilder { plane: call.plane.clone(), catalog: call.plane.registry().crd_catalog() }
    }

    /// Custom resources of `version` (`example.com/v1`), or all, with their schemas.
    fn custom(&self, version: Option<&str>, dialect: OpenApiVersion) -> Vec<(&ResourceInfo, Value)> {
        let all = self.catalog.served().iter();
        let selected =
            all.filter(|one| version.is_none_or(|version| one.info().gvr.api_version() == version));
        selected.map(|one| (one.info(), one.openapi_schema(dialect))).collect()
    }

    /// Returns the cached document or builds it, which takes a second with hundreds of CRDs.
    async fn get_or_build(&self, key: &str, make: impl FnOnce() -> OpenApiDocument) -> OpenApiDocument {
        let cache = &DocumentCache::for_catalog(&self.catalog).openapi;
        let known = || cache.lock().get(key).cloned();
        if let Some(found) = known() {
            return found;
        }
        let make = || {
            // Another request may have built it while this one waited.
            if let Some(found) = known() {
                return found;
            }
            let made = make();
            cache.lock().entry(key.to_owned()).or_insert(made).clone()
        };
        offload(make).await
    }

    async fn v2(&self, protobuf: bool) -> OpenApiDocument {
        let foreign = aggregation::openapi_parts(&self.plane).await;
        if !foreign.is_empty() {
            return self.merged_v2(foreign, protobuf).await;
        }
        if self.catalog.is_empty() {
            return offload(if protobuf { api_schema::v2_protobuf } else { api_schema::v2 }).await;
        }
        self.get_or_build(if protobuf { "v2.pb" } else { "v2" }, || self.build_v2(&[], protobuf)).await
    }

    async fn merged_v2(&self, foreign: Vec<Arc<AggregatedSpec>>, protobuf: bool) -> OpenApiDocument {
        let joined = {
            let mut known = self.plane.aggregated.openapi.lock();
            let same = |known: &&Arc<MergedOpenApi>| {
                Arc::ptr_eq(&known.catalog, &self.catalog)
                    && known.foreign.len() == foreign.len()
                    && known.foreign.iter().zip(&foreign).all(|(a, b)| Arc::ptr_eq(a, b))
            };
            match known.as_ref().filter(same) {
                Some(known) => known.clone(),
                None => {
                    let catalog = self.catalog.clone();
                    let (json, protobuf) = (OnceLock::new(), OnceLock::new());
                    known.insert(Arc::new(MergedOpenApi { catalog, foreign, json, protobuf })).clone()
                }
            }
        };
        let place = if protobuf { &joined.protobuf } else { &joined.json };
        if let Some(made) = place.get() {
            return made.clone();
        }
        offload(|| place.get_or_init(|| self.build_v2(&joined.foreign, protobuf)).clone()).await
    }

    fn build_v2(&self, foreign: &[Arc<AggregatedSpec>], protobuf: bool) -> OpenApiDocument {
        let mut own = self.custom(None, OpenApiVersion::V2);
        own.retain(|(info, _)| {
            aggregation::api_for_group_version(&self.plane, &info.gvr.group, &info.gvr.version).is_none()
        });
        let custom = customs(&own);
        if protobuf {
            api_schema::v2_protobuf_with(&custom, foreign)
        } else {
            api_schema::v2_with(&custom, foreign)
        }
    }

    async fn v3(&self, path: &str) -> Option<OpenApiDocument> {
        let hash = self.hashes().into_iter().find(|(known, _)| known == path).map(|(_, hash)| hash);
        let Some(hash) = hash else { return offload(|| api_schema::v3(path)).await };
        let make = || {
            let own = self.custom(path.strip_prefix("apis/"), OpenApiVersion::V3);
            api_schema::v3_with(path, &customs(&own), hash)
        };
        Some(self.get_or_build(path, make).await)
    }

    /// Returns the path and hash of each document with custom resources. The hash covers the inputs, so the
    /// index does not need to build the documents.
    fn hashes(&self) -> Vec<(String, Arc<str>)> {
        let mut versions: BTreeMap<String, String> = BTreeMap::new();
        for one in self.catalog.served() {
            let info = one.info();
            let inputs = versions.entry(format!("apis/{}", info.gvr.api_version())).or_default();
            *inputs += &format!("{:?} {:?}\n", one.spec_version(), info);
        }
        versions
            .into_iter()
            .map(|(path, inputs)| (path, api_schema::custom_hash(inputs.as_bytes())))
            .collect()
    }
}

fn customs<'a>(own: &'a [(&'a ResourceInfo, Value)]) -> Vec<CustomResourceSchema<'a>> {
    own.iter().map(|(info, schema)| CustomResourceSchema { info, schema }).collect()
}

/// Serves `path`, the part after `/openapi/`. Returns `None` if it is not an OpenAPI path. Aggregated servers
/// serve their own documents.
pub async fn handle(call: &ApiRequest, path: &str) -> Option<Result<Response, Status>> {
    match path.trim_end_matches('/') {
        "v2" => Some(v2(call).await),
        "v3" => Some(Ok(index(call).await)),
        path => {
            let path = path.strip_prefix("v3/")?;
            let found = OpenApiBuilder::new(call).v3(path).await;
            Some(Ok(match found {
                None => empty_response(StatusCode::NOT_FOUND),
                Some(_) if !accepts_json(call) => empty_response(StatusCode::NOT_ACCEPTABLE),
                Some(found) => v3(call, path, &found),
            }))
        }
    }
}

/// Serves a converted OpenAPI 3 document for a server that only supports OpenAPI 2. Returns `None` if the
/// request should be proxied.
pub async fn serve_converted_v3(call: &ApiRequest, of: &AggregatedApi) -> Option<Result<Response, Status>> {
    let path = call.info.path.trim_end_matches('/').strip_prefix("/openapi/v3/")?;
    if path != format!("apis/{}", of.api_version()) {
        return None;
    }
    let v2_document = aggregation::openapi_v2_fallback(&call.plane, of).await?;
    let Some(found) = v2_document.v3() else {
        return Some(Err(Status::internal(format!("the OpenAPI document of {} is too large", of.name))));
    };
    Some(Ok(if accepts_json(call) {
        v3(call, path, found)
    } else {
        empty_response(StatusCode::NOT_ACCEPTABLE)
    }))
}

/// Media types that clients use to request OpenAPI 2 as protobuf, and the type of the response.
const V2_PROTOBUF_ACCEPTED: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];
const V2_PROTOBUF_SENT: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

async fn v2(call: &ApiRequest) -> Result<Response, Status> {
    if V2_PROTOBUF_ACCEPTED.iter().any(|asked| call.accept.lists_media_type(asked)) {
        return Ok(document(call, &OpenApiBuilder::new(call).v2(true).await, V2_PROTOBUF_SENT));
    }
    if !accepts_json(call) {
        return Ok(empty_response(StatusCode::NOT_ACCEPTABLE));
    }
    Ok(document(call, &OpenApiBuilder::new(call).v2(false).await, MediaType::Json.content_type()))
}

/// Returns true if the client accepts JSON, the only OpenAPI 3 format here. Upstream also offers protobuf,
/// but none of its clients request it.
fn accepts_json(call: &ApiRequest) -> bool {
    call.accept.is_empty()
        || ["application/json", "application/*", "*/*"]
            .iter()
            .any(|range| call.accept.lists_media_type(range))
}

/// Builds a response without a body, as upstream does for errors here.
fn empty_response(code: StatusCode) -> Response {
    let mut response = Response::new(empty());
    *response.status_mut() = code;
    response
}

async fn index(call: &ApiRequest) -> Response {
    let mut hashes = OpenApiBuilder::new(call).hashes();
    hashes.extend(aggregation::openapi_hashes(&call.plane).await);
    let body = api_schema::v3_index(&hashes);
    let etag = encode::etag(&body);
    // Upstream relies on Go's content sniffing, which detects plain text.
    with_etag(call, &etag, || encode::bytes(call.gzip, 200, "text/plain; charset=utf-8", body))
}

fn v3(call: &ApiRequest, path: &str, found: &OpenApiDocument) -> Response {
    let asked = call.query.get("hash");
    if asked.is_some_and(|hash| hash != &*found.hash) {
        // The hash is outdated, so redirect to the current URL.
        let mut response = Response::new(empty());
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        if let Ok(to) = HeaderValue::from_str(&format!("/openapi/v3/{path}?hash={}", found.hash)) {
            response.headers_mut().insert(LOCATION, to);
        }
        return response;
    }
    let mut response = document(call, found, MediaType::Json.content_type());
    if asked.is_some() {
        response
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable, max-age=31536000"));
    }
    response
}

fn document(call: &ApiRequest, found: &OpenApiDocument, content_type: &'static str) -> Response {
    let mut response = with_etag(call, &format!("\"{}\"", found.hash), || {
        if !call.gzip {
            return encode::bytes(false, 200, content_type, found.json());
        }
        let mut response = Response::new(full(found.gzip().clone()));
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    });
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    response
}
