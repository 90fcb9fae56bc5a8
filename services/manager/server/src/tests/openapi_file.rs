//! Compares the served OpenAPI document with `docs/reference/openapi.json`, from which the console's API
//! types are generated.
//!
//! `EXPECTORATE=overwrite cargo nextest run -p manager-server openapi_file` regenerates the file.

use std::path::Path;

use manager_http::rest::openapi;

const FILE: &str = "docs/reference/openapi.json";

#[test]
fn committed_document_matches_the_served_one() {
    let mut document = serde_json::to_value(openapi::document()).unwrap();
    // Otherwise the order depends on whether another crate enables serde_json's `preserve_order` feature.
    document.sort_all_objects();
    let served = format!("{document:#}\n");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(FILE);
    expectorate::assert_contents(file, &served);
}

#[test]
fn the_schema_of_every_patch_forbids_unknown_fields() {
    let document = serde_json::to_value(openapi::document()).unwrap();
    let paths = document["paths"].as_object().unwrap();
    let bodies = paths.values().map(|item| &item["patch"]["requestBody"]["content"]);
    let references: Vec<&str> =
        bodies.filter_map(|body| body["application/merge-patch+json"]["schema"]["$ref"].as_str()).collect();

    assert!(!references.is_empty());
    for reference in references {
        let schema = document.pointer(reference.trim_start_matches('#')).unwrap();
        assert_eq!(schema["additionalProperties"], false, "add {reference} to STRICT_SCHEMAS");
    }
}
