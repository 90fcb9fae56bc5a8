//! Prints one OpenAPI document, for comparison with another server's. The argument is a path such as
//! `apis/apps/v1`, `v2` or `index`.

use std::io::Write;

use api_kinds::EmulationVersion;
use api_schema::V2Encoding;

fn main() {
    let path = std::env::args().nth(1).unwrap_or_default();
    let version = EmulationVersion::LATEST;
    let document = match &*path {
        "index" => Some(api_schema::v3_index(version, &[])),
        "v2.pb" => Some(api_schema::v2(version, V2Encoding::Protobuf).json()),
        "v2" => Some(api_schema::v2(version, V2Encoding::Json).json()),
        path => api_schema::v3(version, path).map(|document| document.json()),
    };
    match document {
        Some(document) => drop(std::io::stdout().write_all(&document)),
        None => eprintln!("no such document: {path}"),
    }
}
