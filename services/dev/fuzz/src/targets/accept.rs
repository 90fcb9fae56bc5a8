//! Fuzzes the `Accept` and `Content-Type` headers. Negotiation must pick an offered media type or return an
//! error.

use crate::negotiate::{Accept, ContentType, SupportedFormats};
use crate::request::query::QueryParams;

pub(super) const SEEDS: &[&str] = &[
    "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;q=0.5,*/*;q=0",
    "application/vnd.kubernetes.protobuf;stream=watch, application/yaml;pretty=1",
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/*",
];

pub(super) fn run(header: &str) {
    let accept = Accept::parse(Some(header), &QueryParams::default(), None);
    for offer in [
        SupportedFormats::OBJECTS,
        SupportedFormats::PLAIN,
        SupportedFormats::JSON,
        SupportedFormats { schemaless: true, ..SupportedFormats::OBJECTS },
    ] {
        if let Ok(chosen) = accept.choose(offer) {
            assert!(offer.media.contains(&chosen.media));
        }
        let _ = accept.choose_stream(offer);
    }
    let _ = (accept.choose_for_error(), accept.discovery(), ContentType::parse(Some(header)).media());
}
