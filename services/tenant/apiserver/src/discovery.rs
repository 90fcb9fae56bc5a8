//! Discovery and OpenAPI: what the server says it can do.
//!
//! Clients ask for it with `If-None-Match` and mostly hear 304. Documents are made when first asked for. Clusters
//! without custom resources share theirs, made once per process; a cluster that has some keeps documents of its
//! own with its catalogue, and so for as long as its definitions stay as they are.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use api_kinds::discovery::{self, Root};
use api_kinds::{ResourceInfo, kinds};
use api_machinery::{Gvk, Status};
use api_schema::Document;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY};
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use tenant_registry::Catalogue;

use crate::aggregate::Merged;
use crate::body::{Response, empty};
use crate::encode;
use crate::negotiate::{Chosen, Discovery, Offer};
use crate::pipeline::Call;
use crate::resource_metrics;

/// A document and what names its content.
#[derive(Clone)]
struct Fixed {
    body: Bytes,
    etag: String,
}

impl Fixed {
    fn new(value: &Value) -> Fixed {
        let mut body = value.to_string().into_bytes();
        body.push(b'\n');
        let etag = encode::etag(&body);
        Fixed { body: body.into(), etag }
    }
}

/// Documents by path and form. Bounded: only known paths get in.
#[derive(Default)]
pub struct Documents {
    /// Custom resources, as discovery shows them.
    custom: Vec<ResourceInfo>,
    fixed: Mutex<HashMap<String, Arc<Fixed>>>,
    pub openapi: Mutex<HashMap<String, Document>>,
}

/// Everything below `/api` or `/apis`.
const ALL_IN_ONE: Gvk = Gvk::new("apidiscovery.k8s.io", "v2", "APIGroupDiscoveryList");

/// What discovery has said since there was any.
const fn said(kind: &'static str) -> Gvk {
    Gvk::new("", "v1", kind)
}

static SHARED: LazyLock<Documents> = LazyLock::new(Documents::default);

impl Documents {
    pub fn new(catalogue: &Catalogue) -> Documents {
        Documents {
            custom: catalogue.served().iter().map(|one| one.shown()).collect(),
            ..Documents::default()
        }
    }

    /// Those of a cluster with these custom resources.
    pub fn of(catalogue: &Catalogue) -> &Documents {
        if catalogue.is_empty() {
            return &SHARED;
        }
        catalogue.memo().get_or_init(|| Documents::new(catalogue))
    }

    fn fixed(&self, key: &str, make: impl FnOnce(&[&ResourceInfo]) -> Option<Value>) -> Option<Arc<Fixed>> {
        if let Some(found) = self.fixed.lock().get(key) {
            return Some(found.clone());
        }
        // Made outside the lock: two callers may both make it, and one result is kept.
        let made = Arc::new(Fixed::new(&make(&self.resources())?));
        Some(self.fixed.lock().entry(key.to_owned()).or_insert(made).clone())
    }

    /// All resources, built-in ones first.
    fn resources(&self) -> Vec<&ResourceInfo> {
        kinds().resources().iter().chain(&self.custom).chain(&*resource_metrics::RESOURCES).collect()
    }
}

/// `None` for a path that is no discovery document.
///
/// `merged` is what is served here and elsewhere, in a cluster where anything is.
pub fn answer(call: &Call, merged: Option<&Merged>) -> Option<Result<Response, Status>> {
    let path = call.info.path.trim_end_matches('/');
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    match parts[..] {
        ["api"] => Some(root(call, Root::Api, merged)),
        ["apis"] => Some(root(call, Root::Apis, merged)),
        ["api", version] => Some(resource_list(call, "", version)),
        ["apis", group] => Some(one_group(call, group, merged)),
        ["apis", group, version] => Some(resource_list(call, group, version)),
        _ => None,
    }
}

/// `/api` and `/apis`, plain or with everything below them in one document.
fn root(call: &Call, root: Root, merged: Option<&Merged>) -> Result<Response, Status> {
    let catalogue = call.plane.registry().catalogue();
    let merged = merged.filter(|_| root == Root::Apis);
    let documents = merged.map_or_else(|| Documents::of(&catalogue), |merged| &merged.documents);
    let mut response = match call.accept.discovery() {
        // `/apis/` is another one's, who has only heard of the plain form.
        Discovery::Aggregated(chosen) if call.info.path != "/apis/" => {
            let key = if root == Root::Api { "/api in one" } else { "/apis in one" };
            let fixed = documents.fixed(key, |all| {
                let own = discovery::aggregated(all, root);
                Some(match merged {
                    Some(merged) => merged.aggregated(own),
                    None => own,
                })
            });
            let fixed = fixed.ok_or_else(Status::no_route)?;
            let mut response = send(call, &fixed, &ALL_IN_ONE, chosen)?;
            if let Some(content_type) = response.headers_mut().get_mut(CONTENT_TYPE) {
                let of = chosen.media.content_type();
                let Gvk { group, version, kind } = &ALL_IN_ONE;
                let full = format!("{of};g={group};v={version};as={kind}");
                *content_type = HeaderValue::from_str(&full).unwrap_or(HeaderValue::from_static(of));
            }
            response
        }
        _ if root == Root::Api => {
            let chosen = call.accept.choose(Offer::PLAIN)?;
            // Names the address the client used, so it is the client's own document.
            let host = call.uri.authority().map(http::uri::Authority::as_str).or(call.header("host"));
            let fixed = Fixed::new(&discovery::api_versions(host.unwrap_or_default()));
            send(call, &fixed, &said("APIVersions"), chosen)?
        }
        _ => {
            let chosen = call.accept.negotiate(Offer::PLAIN)?;
            let fixed = documents.fixed("/apis", |all| {
                let own = discovery::group_list(all);
                Some(match merged {
                    Some(merged) => merged.group_list(own),
                    None => own,
                })
            });
            send(call, &*fixed.ok_or_else(Status::no_route)?, &said("APIGroupList"), chosen)?
        }
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

fn one_group(call: &Call, group: &str, merged: Option<&Merged>) -> Result<Response, Status> {
    let catalogue = call.plane.registry().catalogue();
    let documents = merged.map_or_else(|| Documents::of(&catalogue), |merged| &merged.documents);
    let fixed = documents.fixed(call.info.path.trim_end_matches('/'), |all| match merged {
        Some(merged) => merged.group(discovery::group_list(all), group),
        None => discovery::group(all, group),
    });
    let fixed = fixed.ok_or_else(Status::no_route)?;
    // Upstream's aggregator answers for all groups but its own.
    let chosen = choose(call, group == "apiregistration.k8s.io")?;
    send(call, &fixed, &said("APIGroup"), chosen)
}

fn resource_list(call: &Call, group: &str, version: &str) -> Result<Response, Status> {
    let catalogue = call.plane.registry().catalogue();
    let fixed = Documents::of(&catalogue)
        .fixed(call.info.path.trim_end_matches('/'), |all| discovery::resource_list(all, group, version));
    let fixed = fixed.ok_or_else(Status::no_route)?;
    // Upstream serves custom resources, and what is said of them, beside its router.
    let is_custom = catalogue.served().iter().any(|one| *one.info().gvr.group == *group);
    send(call, &fixed, &said("APIResourceList"), choose(call, !is_custom)?)
}

fn choose(call: &Call, is_routed: bool) -> Result<Chosen, Status> {
    if is_routed { call.accept.choose(Offer::PLAIN) } else { call.accept.negotiate(Offer::PLAIN) }
}

/// The document in the encoding that was asked for; the usual one is there already.
fn send(call: &Call, fixed: &Fixed, kind: &Gvk, chosen: Chosen) -> Result<Response, Status> {
    let content_type = chosen.media.content_type();
    if chosen == Chosen::JSON {
        return Ok(tagged(call, &fixed.etag, || {
            encode::bytes(call.gzip, 200, content_type, fixed.body.clone())
        }));
    }
    let json = fixed.body.trim_ascii_end().to_vec();
    let body = encode::body(chosen, json, kind)?;
    Ok(tagged(call, &encode::etag(&body), || encode::bytes(call.gzip, 200, content_type, body)))
}

/// 304 if the client has it, else what `make` makes, tagged.
pub fn tagged(call: &Call, etag: &str, make: impl FnOnce() -> Response) -> Response {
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

/// For the list of paths at `/`.
pub fn group_paths(catalogue: &Catalogue) -> Vec<String> {
    let mut paths = Vec::new();
    for (group, versions) in discovery::groups(&Documents::of(catalogue).resources()) {
        if group.is_empty() {
            continue;
        }
        paths.push(format!("/apis/{group}"));
        paths.extend(versions.iter().map(|version| format!("/apis/{group}/{version}")));
    }
    paths
}
