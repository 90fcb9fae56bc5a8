#![no_main]
//! Fuzzes request URLs. Percent-encoding the path must not change the attributes that authorization checks.

#[allow(dead_code)]
#[path = "../../../tenant/apiserver/src/request"]
mod request {
    pub mod info;
    pub mod query;
}

use http::Method;
use libfuzzer_sys::fuzz_target;
use request::info::RequestInfo;
use request::query::{QueryParams, decode, encode};

const SEEDS: &[&str] = &[
    "/api/v1/namespaces/b/pods/a/log?watch=1",
    "/apis/apps/v1/watch/namespaces/b/deployments?fieldSelector=metadata.name%3Da",
    "/%61pi/v1/namespaces/b/services/http:a:80/proxy/x/%2e%2e/y/",
    "/api/v1/namespaces/b/finalize",
];

fuzz_target!(init: dev_fuzz::write_seeds(SEEDS), |url: &str| {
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
});
