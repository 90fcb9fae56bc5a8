#![no_main]
//! Fuzzes the `Accept` and `Content-Type` headers. Negotiation must pick an offered media type or return an
//! error.

#[allow(dead_code)]
#[path = "../../../tenant/apiserver/src/negotiate.rs"]
mod negotiate;
#[allow(dead_code)]
#[path = "../../../tenant/apiserver/src/query.rs"]
mod query;

use libfuzzer_sys::fuzz_target;
use negotiate::{Accept, ContentType, Offer};
use query::Query;

const FIRST: &[&str] = &[
    "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;q=0.5,*/*;q=0",
    "application/vnd.kubernetes.protobuf;stream=watch, application/yaml;pretty=1",
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/*",
];

fuzz_target!(init: dev_fuzz::begin_with(FIRST), |header: &str| {
    let accept = Accept::parse(Some(header), &Query::default(), None);
    for offer in [Offer::OBJECTS, Offer::PLAIN, Offer::JSON, Offer { schemaless: true, ..Offer::OBJECTS }] {
        if let Ok(chosen) = accept.choose(offer) {
            assert!(offer.media.contains(&chosen.media));
        }
        let _ = accept.choose_stream(offer);
    }
    let _ = (accept.choose_for_error(), accept.discovery(), ContentType::parse(Some(header)).media());
});
