//! Handlers for non-resource URLs: version, health, metrics, discovery, OpenAPI and service account issuer
//! keys.

use api_kinds::FeatureGate;
use api_machinery::Status;
use http::header::X_CONTENT_TYPE_OPTIONS;
use http::{HeaderValue, Method};
use serde_json::{Value, json};
use tenant_registry::EmulationVersion;

use crate::aggregation::MergedDiscovery;
use crate::codec::encode;
use crate::codec::negotiate::SupportedFormats;
use crate::handlers::{discovery, health, openapi, resource_metrics, scrape, zpages};
use crate::request::context::ApiRequest;
use crate::transport::body::{Response, plain_response};

/// Paths that `/` lists in addition to those of API groups and health checks.
const INDEX_PATHS: [&str; 17] = [
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/apis",
    "/apis/",
    "/flagz",
    "/healthz",
    "/livez",
    "/metrics",
    "/metrics/slis",
    "/openapi/v2",
    "/openapi/v3",
    "/openapi/v3/",
    "/openid/v1/jwks",
    "/readyz",
    "/statusz",
    "/version",
];

pub async fn handle(request: &ApiRequest) -> Result<Response, Status> {
    let path = request.info.path.as_str();
    let emulated = request.plane.registry().emulation_version();
    let is_allowed = request.method == Method::GET || accepts_any_method(path);
    if !is_allowed && !path.starts_with("/api") {
        return Err(Status::method_not_allowed());
    }

    match path {
        "/" | "/index.html" => {
            return Ok(index(request, MergedDiscovery::current(&request.plane).await.as_deref()));
        }
        "/version" | "/version/" => {
            request.accept.check_routable(SupportedFormats::JSON)?;
            return Ok(json_response(request, &version(emulated)));
        }
        "/metrics" => return Ok(scrape::metrics(request).await),
        "/metrics/slis" => return Ok(scrape::health_metrics(request).await),
        "/statusz" if emulated.has(FeatureGate::ComponentStatusz) => return zpages::statusz(request),
        "/flagz" if emulated.has(FeatureGate::ComponentStatusz) => return zpages::flagz(request),
        "/.well-known/openid-configuration" => {
            let document = request.plane.pki().issuer().discovery().to_string();
            return Ok(plain_response(200, "application/json", document));
        }
        "/openid/v1/jwks" => {
            let keys = request.plane.pki().issuer().jwks().to_string();
            return Ok(plain_response(200, "application/jwk-set+json", keys));
        }
        _ => {}
    }

    if let Some(check) = health::HealthEndpoint::from_path(path) {
        return Ok(health::handle(request, &check).await);
    }

    let result = match path.strip_prefix("/openapi/") {
        Some(document) => openapi::handle(request, document).await,
        None => {
            // Fetch the discovery documents of aggregated API servers only for paths that include them.
            let merged =
                if path.starts_with("/apis") { MergedDiscovery::current(&request.plane).await } else { None };
            discovery::handle(request, merged.as_deref())
        }
    };

    let missing = result.as_ref().is_none_or(|result| result.as_ref().is_err_and(Status::is_not_found));
    if missing && !is_under_served_group(request) {
        return Ok(page_not_found());
    }
    // A path that does not exist returns 404 rather than 405.
    if !missing && !is_allowed {
        return Err(Status::method_not_allowed());
    }
    result.unwrap_or_else(|| Err(Status::no_route()))
}

/// Returns the plain-text 404 response for a path that has no handler.
pub fn page_not_found() -> Response {
    let mut response = plain_response(404, "text/plain; charset=utf-8", "404 page not found\n");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns true if the path accepts every HTTP method. As in upstream, only the version, some discovery
/// documents and the service account issuer documents are restricted to GET.
fn accepts_any_method(path: &str) -> bool {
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

/// Returns true if the path is under a served API group. A 404 is then a `Status` instead of plain text.
pub fn is_under_served_group(request: &ApiRequest) -> bool {
    let mut parts = request.info.path.split('/').skip(1);
    match (parts.next(), parts.next()) {
        (Some("api"), _) | (Some("apis"), Some(resource_metrics::GROUP)) => true,
        (Some("apis"), Some(group)) => {
            let catalog = request.plane.registry().crd_catalog();
            let built_in = request.plane.registry().emulation_version().served_resources();
            built_in.iter().any(|resource| resource.gvr.group == group)
                || catalog.served().iter().any(|resource| *resource.info().gvr.group == *group)
        }
        _ => false,
    }
}

fn index(request: &ApiRequest, merged: Option<&MergedDiscovery>) -> Response {
    let mut paths: Vec<String> = INDEX_PATHS.iter().map(|&path| path.to_owned()).collect();
    let emulated = request.plane.registry().emulation_version();
    paths.retain(|path| {
        emulated.has(FeatureGate::ComponentStatusz) || !matches!(path.as_str(), "/flagz" | "/statusz")
    });
    paths.extend(discovery::group_paths(&request.plane.registry().crd_catalog(), emulated));
    paths.extend(merged.map(MergedDiscovery::paths).unwrap_or_default());
    paths.extend(health::paths());
    paths.sort();
    paths.dedup();
    json_response(request, &json!({"paths": paths}))
}

/// Returns `/version`. `minor` and `gitVersion` are the cluster's version, because Helm and kubectl read them.
/// With `--emulated-version`, upstream gives the binary's version there.
pub fn version(emulated: EmulationVersion) -> Value {
    let major = "1";
    let minor = emulated.minor().to_string();
    json!({
        "major": major,
        "minor": minor,
        "emulationMajor": major,
        "emulationMinor": minor,
        "minCompatibilityMajor": major,
        "minCompatibilityMinor": (emulated.minor() - 1).to_string(),
        "gitVersion": emulated.git_version(),
        "gitCommit": env!("CARGO_PKG_VERSION"),
        "gitTreeState": "clean",
        "buildDate": "2026-11-30T00:00:00Z",
        // Clients print these fields. `compiler` shows that this is not a Go program.
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("linux/{}", match std::env::consts::ARCH { "x86_64" => "amd64", "aarch64" => "arm64", other => other }),
    })
}

fn json_response(request: &ApiRequest, value: &Value) -> Response {
    let bytes = serde_json::to_vec_pretty(value).unwrap_or_default();
    encode::bytes(request.gzip, 200, "application/json", bytes)
}
