//! `/openapi/v2` and `/openapi/v3`, from `api-schema`.
//!
//! Documents are kept compressed and are sent that way to whoever takes it. A v3 document asked for by its
//! hash never changes under that URL, so clients may keep it for ever.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use api_kinds::ResourceInfo;
use api_machinery::Status;
use api_schema::{Custom, Document, Foreign};
use base_turns::aside;
use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, LOCATION, VARY};
use http::{HeaderValue, StatusCode};
use serde_json::Value;
use tenant_registry::{Catalogue, Dialect};

use crate::aggregate::Elsewhere;
use crate::body::{Response, empty, full};
use crate::discovery::{Documents, tagged};
use crate::negotiate::Media;
use crate::pipeline::Call;
use crate::plane::ControlPlane;
use crate::{aggregate, encode};

/// The documents of one cluster.
struct Book {
    plane: Arc<ControlPlane>,
    catalogue: Arc<Catalogue>,
}

/// The OpenAPI 2 document of a cluster with aggregated APIs, for as long as none of them says anything new.
pub struct Joined {
    catalogue: Arc<Catalogue>,
    foreign: Vec<Arc<Foreign>>,
    json: OnceLock<Document>,
    protobuf: OnceLock<Document>,
}

impl Book {
    fn of(call: &Call) -> Book {
        Book { plane: call.plane.clone(), catalogue: call.plane.registry().catalogue() }
    }

    /// Custom resources of `version` (`example.com/v1`), or all, with their schemas.
    fn custom(&self, version: Option<&str>, dialect: Dialect) -> Vec<(&ResourceInfo, Value)> {
        let all = self.catalogue.served().iter();
        let wanted = all.filter(|one| version.is_none_or(|version| one.info().gvr.api_version() == version));
        wanted.map(|one| (one.info(), one.published(dialect))).collect()
    }

    /// Makes a document unless it is there already. With hundreds of definitions that takes a second.
    async fn kept(&self, key: &str, make: impl FnOnce() -> Document) -> Document {
        let kept = &Documents::of(&self.catalogue).openapi;
        let known = || kept.lock().get(key).cloned();
        if let Some(found) = known() {
            return found;
        }
        let make = || {
            // Another may have made it while this one waited.
            if let Some(found) = known() {
                return found;
            }
            let made = make();
            kept.lock().entry(key.to_owned()).or_insert(made).clone()
        };
        aside(make).await
    }

    async fn v2(&self, protobuf: bool) -> Document {
        let foreign = aggregate::openapi_parts(&self.plane).await;
        if !foreign.is_empty() {
            return self.joined(foreign, protobuf).await;
        }
        if self.catalogue.is_empty() {
            return aside(if protobuf { api_schema::v2_protobuf } else { api_schema::v2 }).await;
        }
        self.kept(if protobuf { "v2.pb" } else { "v2" }, || self.v2_of(&[], protobuf)).await
    }

    async fn joined(&self, foreign: Vec<Arc<Foreign>>, protobuf: bool) -> Document {
        let joined = {
            let mut known = self.plane.aggregated.openapi.lock();
            let same = |known: &&Arc<Joined>| {
                Arc::ptr_eq(&known.catalogue, &self.catalogue)
                    && known.foreign.len() == foreign.len()
                    && known.foreign.iter().zip(&foreign).all(|(a, b)| Arc::ptr_eq(a, b))
            };
            match known.as_ref().filter(same) {
                Some(known) => known.clone(),
                None => {
                    let catalogue = self.catalogue.clone();
                    let (json, protobuf) = (OnceLock::new(), OnceLock::new());
                    known.insert(Arc::new(Joined { catalogue, foreign, json, protobuf })).clone()
                }
            }
        };
        let place = if protobuf { &joined.protobuf } else { &joined.json };
        if let Some(made) = place.get() {
            return made.clone();
        }
        aside(|| place.get_or_init(|| self.v2_of(&joined.foreign, protobuf)).clone()).await
    }

    fn v2_of(&self, foreign: &[Arc<Foreign>], protobuf: bool) -> Document {
        let mut own = self.custom(None, Dialect::V2);
        own.retain(|(info, _)| aggregate::serving(&self.plane, &info.gvr.group, &info.gvr.version).is_none());
        let custom = customs(&own);
        if protobuf {
            api_schema::v2_protobuf_with(&custom, foreign)
        } else {
            api_schema::v2_with(&custom, foreign)
        }
    }

    async fn v3(&self, path: &str) -> Option<Document> {
        let hash = self.hashes().into_iter().find(|(known, _)| known == path).map(|(_, hash)| hash);
        let Some(hash) = hash else { return aside(|| api_schema::v3(path)).await };
        let make = || {
            let own = self.custom(path.strip_prefix("apis/"), Dialect::V3);
            api_schema::v3_with(path, &customs(&own), hash)
        };
        Some(self.kept(path, make).await)
    }

    /// Path and hash of every document with custom resources: of what goes into it, so that the index makes none.
    fn hashes(&self) -> Vec<(String, Arc<str>)> {
        let mut versions: BTreeMap<String, String> = BTreeMap::new();
        for one in self.catalogue.served() {
            let info = one.info();
            let says = versions.entry(format!("apis/{}", info.gvr.api_version())).or_default();
            *says += &format!("{:?} {:?}\n", one.edition(), info);
        }
        versions.into_iter().map(|(path, says)| (path, api_schema::hash_of(says.as_bytes()))).collect()
    }
}

fn customs<'a>(own: &'a [(&'a ResourceInfo, Value)]) -> Vec<Custom<'a>> {
    own.iter().map(|(info, schema)| Custom { info, schema }).collect()
}

/// `path` follows `/openapi/`. `None` for what is no such document; those of aggregated servers are their own.
pub async fn answer(call: &Call, path: &str) -> Option<Result<Response, Status>> {
    match path.trim_end_matches('/') {
        "v2" => Some(v2(call).await),
        "v3" => Some(Ok(index(call).await)),
        path => {
            let path = path.strip_prefix("v3/")?;
            let found = Book::of(call).v3(path).await;
            Some(Ok(match found {
                None => without_words(StatusCode::NOT_FOUND),
                Some(_) if !takes_json(call) => without_words(StatusCode::NOT_ACCEPTABLE),
                Some(found) => v3(call, path, &found),
            }))
        }
    }
}

/// The OpenAPI 3 document of a version whose server speaks OpenAPI 2 alone. `None` where the server is to be asked.
pub async fn converted(call: &Call, of: &Elsewhere) -> Option<Result<Response, Status>> {
    let path = call.info.path.trim_end_matches('/').strip_prefix("/openapi/v3/")?;
    if path != format!("apis/{}", of.api_version()) {
        return None;
    }
    let said = aggregate::openapi_v2_alone(&call.plane, of).await?;
    let Some(found) = said.v3() else {
        return Some(Err(Status::internal(format!("the OpenAPI document of {} is too large", of.name))));
    };
    Some(Ok(if takes_json(call) { v3(call, path, found) } else { without_words(StatusCode::NOT_ACCEPTABLE) }))
}

/// The names under which clients ask for OpenAPI 2 as protobuf, and the one it is sent under.
const V2_PROTOBUF_ASKED: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];
const V2_PROTOBUF_SENT: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

async fn v2(call: &Call) -> Result<Response, Status> {
    if V2_PROTOBUF_ASKED.iter().any(|asked| call.accept.names(asked)) {
        return Ok(document(call, &Book::of(call).v2(true).await, V2_PROTOBUF_SENT));
    }
    if !takes_json(call) {
        return Ok(without_words(StatusCode::NOT_ACCEPTABLE));
    }
    Ok(document(call, &Book::of(call).v2(false).await, Media::Json.content_type()))
}

/// OpenAPI 3 is made as JSON alone. Upstream has it as protobuf too, which no client of its own asks for.
fn takes_json(call: &Call) -> bool {
    call.accept.is_empty()
        || ["application/json", "application/*", "*/*"].iter().any(|range| call.accept.names(range))
}

/// Refused as upstream refuses here: by the code alone.
fn without_words(code: StatusCode) -> Response {
    let mut response = Response::new(empty());
    *response.status_mut() = code;
    response
}

async fn index(call: &Call) -> Response {
    let mut hashes = Book::of(call).hashes();
    hashes.extend(aggregate::openapi_hashes(&call.plane).await);
    let body = api_schema::v3_index(&hashes);
    let etag = encode::etag(&body);
    // Upstream leaves it to Go to find out what this is, which takes it for text.
    tagged(call, &etag, || encode::bytes(call.gzip, 200, "text/plain; charset=utf-8", body))
}

fn v3(call: &Call, path: &str, found: &Document) -> Response {
    let asked = call.query.get("hash");
    if asked.is_some_and(|hash| hash != &*found.hash) {
        // An old hash: the document has moved on, and so must its URL.
        let mut response = Response::new(empty());
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        if let Ok(to) = HeaderValue::from_str(&format!("/openapi/v3/{path}?hash={}", found.hash)) {
            response.headers_mut().insert(LOCATION, to);
        }
        return response;
    }
    let mut response = document(call, found, Media::Json.content_type());
    if asked.is_some() {
        response
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable, max-age=31536000"));
    }
    response
}

fn document(call: &Call, found: &Document, content_type: &'static str) -> Response {
    let mut response = tagged(call, &format!("\"{}\"", found.hash), || {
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
