//! Fuzzes request URLs. Percent-encoding the path must not change the attributes that authorization checks.

use http::Method;

use crate::request::info::RequestInfo;
use crate::request::query::{QueryParams, decode, encode};

pub(super) const SEEDS: &[&str] = &[
    "/api/v1/namespaces/b/pods/a/log?watch=1",
    "/apis/apps/v1/watch/namespaces/b/deployments?fieldSelector=metadata.name%3Da",
    "/%61pi/v1/namespaces/b/services/http:a:80/proxy/x/%2e%2e/y/",
    "/api/v1/namespaces/b/finalize",
];

/// Returns a long path, and one with many segments.
pub(super) fn hostile_seeds() -> [String; 2] {
    ["%61", "namespaces/a/"].map(|part| format!("/api/v1/{}", part.repeat(4000)))
}

pub(super) fn run(url: &str) {
    let (path, query) = url.split_once('?').map_or((url, None), |(path, query)| (path, Some(query)));
    let query = QueryParams::parse(query);
    for method in [Method::GET, Method::POST, Method::DELETE, Method::OPTIONS] {
        let info = RequestInfo::parse(&method, path, &query);
        let _ = (info.is_long_running(), info.scope());
        if info.resource.is_some() {
            let escaped: Vec<String> = path.split('/').map(|part| encode(&decode(part))).collect();
            let again = RequestInfo::parse(&method, &escaped.join("/"), &query);
            assert_eq!(again.authorization_attributes(), info.authorization_attributes(), "{method}");
        }
    }
}
