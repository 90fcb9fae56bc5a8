//! Everything that is no resource: version, health, metrics, discovery, OpenAPI, token keys.

use api_kinds::kinds;
use api_machinery::Status;
use http::header::X_CONTENT_TYPE_OPTIONS;
use http::{HeaderValue, Method};
use serde_json::{Value, json};

use crate::aggregate::{self, Merged};
use crate::body::{Response, full};
use crate::negotiate::Offer;
use crate::pipeline::Call;
use crate::{VERSION, discovery, encode, health, openapi, resource_metrics};

/// Paths that `/` lists beside those of API groups.
const LISTED: [&str; 14] = [
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/apis",
    "/apis/",
    "/healthz",
    "/livez",
    "/metrics",
    "/openapi/v2",
    "/openapi/v3",
    "/openapi/v3/",
    "/openid/v1/jwks",
    "/readyz",
    "/version",
];

pub async fn answer(call: &Call) -> Result<Response, Status> {
    let path = call.info.path.as_str();
    let is_allowed = call.method == Method::GET || is_for_all_methods(path);
    if !is_allowed && !path.starts_with("/api") {
        return Err(Status::method_not_allowed());
    }
    match path {
        "/" | "/index.html" => return Ok(index(call, Merged::of(&call.plane).await.as_deref())),
        "/version" | "/version/" => {
            call.accept.route(Offer::JSON)?;
            return Ok(json_answer(call, &version()));
        }
        "/metrics" => return Ok(metrics(call)),
        "/.well-known/openid-configuration" => {
            let document = call.plane.pki().issuer().discovery().to_string();
            return Ok(plain(200, "application/json", document));
        }
        "/openid/v1/jwks" => {
            let keys = call.plane.pki().issuer().jwks().to_string();
            return Ok(plain(200, "application/jwk-set+json", keys));
        }
        _ => {}
    }
    if let Some(check) = health::Check::of(path) {
        return Ok(health::answer(call, &check).await);
    }
    let found = match path.strip_prefix("/openapi/") {
        Some(document) => openapi::answer(call, document).await,
        None => {
            // What other servers have is asked for only where it is shown.
            let merged = if path.starts_with("/apis") { Merged::of(&call.plane).await } else { None };
            discovery::answer(call, merged.as_deref())
        }
    };
    let missing = found.as_ref().is_none_or(|found| found.as_ref().is_err_and(Status::is_not_found));
    if missing && !is_below_api(call) {
        return Ok(nothing());
    }
    // Only what is there can refuse to be written to.
    if !missing && !is_allowed {
        return Err(Status::method_not_allowed());
    }
    found.unwrap_or_else(|| Err(Status::no_route()))
}

/// Where nobody serves anything.
pub fn nothing() -> Response {
    let mut response = plain(404, "text/plain; charset=utf-8", "404 page not found\n");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// As upstream has it: documents of a version and of tokens are there to be got, all else answers whatever the method.
fn is_for_all_methods(path: &str) -> bool {
    let parts: Vec<&str> = path.trim_end_matches('/').split('/').skip(1).collect();
    !matches!(
        parts[..],
        ["version" | "api"]
            | ["api", _]
            | ["apis", "apiregistration.k8s.io"]
            | ["apis", _, _]
            | [".well-known", "openid-configuration"]
            | ["openid", "v1", "jwks"]
    )
}

/// Whether somebody serves this path's group, and so says in a `Status` that it lacks what is asked for.
pub fn is_below_api(call: &Call) -> bool {
    let mut parts = call.info.path.split('/').skip(1);
    match (parts.next(), parts.next()) {
        (Some("api"), _) | (Some("apis"), Some(resource_metrics::GROUP)) => true,
        (Some("apis"), Some(group)) => {
            let catalogue = call.plane.registry().catalogue();
            kinds().groups().iter().any(|(known, _)| *known == group)
                || catalogue.served().iter().any(|one| *one.info().gvr.group == *group)
        }
        _ => false,
    }
}

fn index(call: &Call, merged: Option<&Merged>) -> Response {
    let mut paths: Vec<String> = LISTED.iter().map(|&path| path.to_owned()).collect();
    paths.extend(discovery::group_paths(&call.plane.registry().catalogue()));
    paths.extend(merged.map(Merged::paths).unwrap_or_default());
    paths.extend(health::paths());
    paths.sort();
    paths.dedup();
    json_answer(call, &json!({"paths": paths}))
}

pub fn version() -> Value {
    let (major, minor) = VERSION[1..].split_once('.').unwrap_or(("1", "0"));
    let minor = minor.split('.').next().unwrap_or_default();
    json!({
        "major": major,
        "minor": minor,
        "emulationMajor": major,
        "emulationMinor": minor,
        "minCompatibilityMajor": major,
        "minCompatibilityMinor": "35",
        "gitVersion": VERSION,
        "gitCommit": env!("CARGO_PKG_VERSION"),
        "gitTreeState": "clean",
        "buildDate": "2026-11-30T00:00:00Z",
        // Clients print these; `compiler` says honestly that this is no Go program.
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("linux/{}", match std::env::consts::ARCH { "x86_64" => "amd64", "aarch64" => "arm64", other => other }),
    })
}

fn metrics(call: &Call) -> Response {
    let registered = aggregate::registered(&call.plane);
    let aggregated = registered.elsewhere.iter().map(|one| (one.name.as_str(), one.available));
    let text = call.plane.metrics.expose(&call.plane.flow, call.plane.registry(), aggregated);
    encode::bytes(call.gzip, 200, "text/plain; version=0.0.4; charset=utf-8; escaping=underscores", text)
}

fn json_answer(call: &Call, value: &Value) -> Response {
    let bytes = serde_json::to_vec_pretty(value).unwrap_or_default();
    encode::bytes(call.gzip, 200, "application/json", bytes)
}

pub fn plain(code: u16, content_type: &'static str, body: impl Into<bytes::Bytes>) -> Response {
    let mut response = Response::new(full(body.into()));
    *response.status_mut() =
        http::StatusCode::from_u16(code).unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(content_type));
    response
}
