#![no_main]
//! Fuzzes the parser of query parameters.

#[allow(dead_code)]
#[path = "../../../tenant/apiserver/src/request/query.rs"]
mod query;

use libfuzzer_sys::fuzz_target;

const SEEDS: &[&str] = &["watch=1&limit=5&dryRun=All&a=%41+b&c;d=e&%zz=1", "limit=-9223372036854775809"];

fuzz_target!(init: dev_fuzz::write_seeds(SEEDS), |text: &str| {
    let query = query::QueryParams::parse(Some(text));
    let _ = (query.get("a"), query.flag("watch"), query.int("limit"), query.all("dryRun").count());
    assert_eq!(query::decode(&query::encode(text)), text);
});
