//! Serves `/livez`, `/readyz` and `/healthz`, and their individual checks.
//!
//! A process that responds is alive. The cluster's store can fail, so readiness requires a linearizable read
//! within two seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use http::HeaderValue;
use http::header::X_CONTENT_TYPE_OPTIONS;

use crate::request::context::ApiRequest;
use crate::transport::body::{Response, plain_response};

/// A slower store is not ready. Without quorum, requests fail within 2 s (`docs/architecture.md`).
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum length of the client's text in a response. Anonymous clients can call these endpoints.
const MAX_REPEATED_BYTES: usize = 256;

const ROOTS: [(&str, &[&str]); 3] = [
    ("/healthz", &["ping", "log", "raft"]),
    ("/livez", &["ping", "log"]),
    ("/readyz", &["ping", "log", "raft", "informer-sync", "shutdown"]),
];

pub struct HealthEndpoint {
    root: &'static str,
    checks: &'static [&'static str],
    /// The single requested check, such as `raft` in `/readyz/raft`.
    selected: Option<&'static str>,
}

impl HealthEndpoint {
    pub fn from_path(path: &str) -> Option<HealthEndpoint> {
        ROOTS.iter().find_map(|&(root, checks)| {
            if path == root {
                return Some(HealthEndpoint { root, checks, selected: None });
            }
            let name = path.strip_prefix(root)?.strip_prefix('/')?;
            let check = checks.iter().find(|check| **check == name)?;
            Some(HealthEndpoint { root, checks, selected: Some(check) })
        })
    }
}

/// Returns the check paths for the index at `/`.
pub fn paths() -> impl Iterator<Item = String> {
    ROOTS.iter().flat_map(|&(root, checks)| checks.iter().map(move |check| format!("{root}/{check}")))
}

pub async fn handle(request: &ApiRequest, endpoint: &HealthEndpoint) -> Response {
    if let Some(name) = endpoint.selected {
        // A user who may read an individual check may also see why it failed.
        return match run_check(request, name).await {
            Ok(()) => plain_response(200, "text/plain; charset=utf-8", "ok"),
            Err(reason) => text_response(500, format!("internal server error: {reason}\n")),
        };
    }
    let excluded: BTreeSet<&str> = request.query.all("exclude").collect();
    let mut lines = String::new();
    let mut all_passed = true;
    for &name in endpoint.checks {
        if excluded.contains(name) {
            lines += &format!("[+]{name} excluded: ok\n");
            continue;
        }
        match run_check(request, name).await {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(reason) => {
                tracing::info!(tenant = %request.plane.tenant, check = name, reason, "health check failed");
                // As upstream, the response names the check, but only the log has the reason.
                lines += &format!("[-]{name} failed: reason withheld\n");
                all_passed = false;
            }
        }
    }
    let unknown = excluded.iter().filter(|excluded_name| !endpoint.checks.contains(excluded_name));
    let unknown: Vec<String> = unknown.map(|excluded_name| format!("{excluded_name:?}")).collect();
    if !unknown.is_empty() {
        let unknown = unknown.join(",");
        let unknown = api_machinery::truncate_text(&unknown, MAX_REPEATED_BYTES);
        lines += &format!("warn: some health checks cannot be excluded: no matches for {unknown}\n");
    }
    let name = endpoint.root.trim_start_matches('/');
    match (all_passed, request.query.get("verbose")) {
        (true, None) => text_response(200, "ok".to_owned()),
        (true, Some(_)) => text_response(200, format!("{lines}{name} check passed\n")),
        (false, _) => text_response(500, format!("{lines}{name} check failed\n")),
    }
}

fn text_response(code: u16, body: String) -> Response {
    let mut response = plain_response(code, "text/plain; charset=utf-8", body);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

async fn run_check(request: &ApiRequest, name: &str) -> Result<(), String> {
    match name {
        "raft" => {
            match tokio::time::timeout(STORE_TIMEOUT, request.plane.registry().group().read_index()).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(cause)) => Err(cause.to_string()),
                Err(_) => Err(format!("no response within {} s", STORE_TIMEOUT.as_secs())),
            }
        }
        "shutdown" if request.plane.tasks.stopping().is_cancelled() => {
            Err("process is shutting down".to_owned())
        }
        // The other checks pass if the server responds. No informer can lag, because reads use the store
        // directly.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_have_paths_of_their_own() {
        for (path, expected) in [
            ("/readyz", Some(None)),
            ("/readyz/", None),
            ("/readyz/raft", Some(Some("raft"))),
            ("/livez/raft", None),
            ("/readyzraft", None),
            ("/ready", None),
        ] {
            assert_eq!(HealthEndpoint::from_path(path).map(|check| check.selected), expected, "{path}");
        }
    }
}
