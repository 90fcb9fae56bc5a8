//! Fuzzes table conversion. Line 1 is the JSONPath of a column, and line 2 is an object.

use api_machinery::Object;
use api_wire::table::{self, CustomColumns};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::input;

const PATHS: &[&str] = &[
    ".",
    ".spec.a\\.b[0]['c'][*].d[-1]",
    ".status.conditions[?(@.type==\"Ready\")].status",
    "$.spec[?(@.a[?(@.b!=1)].c=='d')]",
];

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let lines = |(at, (byte, object)): (usize, (u8, Value))| {
        [&[byte], PATHS[at % PATHS.len()].as_bytes(), b"\n", object.to_string().as_bytes()].concat()
    };
    input::objects().into_iter().enumerate().map(lines).collect()
}

pub(super) fn run(data: &[u8]) {
    let Some((gvk, message, rest)) = input::kind(data) else { return };
    let mut lines = rest.splitn(2, |byte| *byte == b'\n');
    let path = String::from_utf8_lossy(lines.next().unwrap_or_default());
    let value = input::values(lines.next().unwrap_or_default()).into_iter().next();
    let Some(document) = value.and_then(|value| input::object(&gvk, message, value)) else { return };
    let Ok(object) = Object::from_document(&document) else { return };
    let now = Timestamp::UNIX_EPOCH;
    if let Some(resource) = api_kinds::kinds().by_kind(&gvk) {
        assert_eq!(table::cells(resource, &object, now).len(), table::columns(resource).len());
        assert!(table::row_template(resource, &object, now).bytes.starts_with(b"{\"cells\":["));
    }
    for typ in ["string", "integer", "number", "boolean", "date"] {
        let columns = CustomColumns::parse(&[json!({"name": "C", "type": typ, "jsonPath": path})]);
        assert_eq!(columns.cells(&object, now).len(), columns.columns().len());
    }
}
