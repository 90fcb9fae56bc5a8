//! Fuzzes the parser of query parameters.

use crate::request::query;

pub(super) const SEEDS: &[&str] =
    &["watch=1&limit=5&dryRun=All&a=%41+b&c;d=e&%zz=1", "limit=-9223372036854775809"];

pub(super) fn run(text: &str) {
    let query = query::QueryParams::parse(Some(text));
    let _ = (query.get("a"), query.flag("watch"), query.int("limit"), query.all("dryRun").count());
    assert_eq!(query::decode(&query::encode(text)), text);
}
