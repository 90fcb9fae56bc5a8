//! Encodes OpenAPI v2 as protobuf (`openapi.v2.Document`), for clients that accept no other encoding.
//!
//! The encoder is handwritten, because the format is frozen and only the fields that our documents use are
//! needed. It encodes one part at a time from its JSON. Parts can be appended in any order, because protobuf
//! merges repeated occurrences of a message.

use api_machinery::json::items;
use serde_json::{Map, Value};

use crate::document::V2Part;

/// Appends one part of a document.
pub(crate) fn append(out: &mut Vec<u8>, part: &V2Part<'_>, value: &Value) {
    match part {
        V2Part::Head => write_head(out, value),
        V2Part::Path(url) => {
            write_message(out, 8, |out| write_named(out, 2, url, |out| write_path_item(out, value)))
        }
        V2Part::Definition(name) => {
            write_message(out, 9, |out| write_named(out, 1, name, |out| write_schema(out, value)))
        }
        V2Part::Parameter(name) => {
            write_message(out, 10, |out| write_named(out, 1, name, |out| write_parameter(out, value)))
        }
    }
}

fn write_head(out: &mut Vec<u8>, value: &Value) {
    write_string(out, 1, &value["swagger"]);
    write_message(out, 2, |out| {
        write_string(out, 1, &value["info"]["title"]);
        write_string(out, 2, &value["info"]["version"]);
    });
    for requirement in items(&value["security"]) {
        for (name, scopes) in members(requirement) {
            write_message(out, 12, |out| write_named(out, 1, name, |out| write_strings(out, 1, scopes)));
        }
    }
    for (name, key) in members(&value["securityDefinitions"]) {
        write_message(out, 13, |out| {
            write_named(out, 1, name, |out| {
                write_message(out, 2, |out| {
                    for (number, member) in [(1, "type"), (2, "name"), (3, "in"), (4, "description")] {
                        write_string(out, number, &key[member]);
                    }
                });
            });
        });
    }
}

fn write_path_item(out: &mut Vec<u8>, value: &Value) {
    let methods =
        [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (6, "options"), (7, "head"), (8, "patch")];
    for (number, method) in methods {
        if value[method].is_object() {
            write_message(out, number, |out| write_operation(out, &value[method]));
        }
    }
    for item in items(&value["parameters"]) {
        write_message(out, 9, |out| write_parameter_or_reference(out, item));
    }
}

fn write_operation(out: &mut Vec<u8>, value: &Value) {
    write_strings(out, 1, &value["tags"]);
    write_string(out, 3, &value["description"]);
    write_string(out, 5, &value["operationId"]);
    write_strings(out, 6, &value["produces"]);
    write_strings(out, 7, &value["consumes"]);
    for item in items(&value["parameters"]) {
        write_message(out, 8, |out| write_parameter_or_reference(out, item));
    }
    write_message(out, 9, |out| {
        for (code, response) in members(&value["responses"]) {
            write_named(out, 1, code, |out| {
                write_message(out, 1, |out| {
                    write_string(out, 1, &response["description"]);
                    if response["schema"].is_object() {
                        write_message(out, 2, |out| {
                            write_message(out, 1, |out| write_schema(out, &response["schema"]))
                        });
                    }
                });
            });
        }
    });
    write_strings(out, 10, &value["schemes"]);
    write_extensions(out, 13, value);
}

fn write_parameter_or_reference(out: &mut Vec<u8>, value: &Value) {
    match value["$ref"].is_string() {
        true => write_message(out, 2, |out| write_string(out, 1, &value["$ref"])),
        false => write_message(out, 1, |out| write_parameter(out, value)),
    }
}

fn write_parameter(out: &mut Vec<u8>, value: &Value) {
    if value["in"] == "body" {
        return write_message(out, 1, |out| {
            write_string(out, 1, &value["description"]);
            write_string(out, 2, &value["name"]);
            write_string(out, 3, &value["in"]);
            write_bool(out, 4, &value["required"]);
            write_message(out, 5, |out| write_schema(out, &value["schema"]));
        });
    }
    // Query parameters have one extra field, which shifts the later field numbers by one.
    let (kind, shift) = if value["in"] == "path" { (4, 0) } else { (3, 1) };
    write_message(out, 2, |out| {
        write_message(out, kind, |out| {
            write_bool(out, 1, &value["required"]);
            write_string(out, 2, &value["in"]);
            write_string(out, 3, &value["description"]);
            write_string(out, 4, &value["name"]);
            write_string(out, 5 + shift, &value["type"]);
            write_bool(out, 19 + shift, &value["uniqueItems"]);
        });
    });
}

fn write_schema(out: &mut Vec<u8>, value: &Value) {
    let string_fields = [(1, "$ref"), (2, "format"), (3, "title"), (4, "description"), (13, "pattern")];
    for (number, key) in string_fields {
        write_string(out, number, &value[key]);
    }
    if !value["default"].is_null() {
        write_message(out, 5, |out| write_any(out, &value["default"]));
    }

    for (number, key) in [(6, "multipleOf"), (7, "maximum"), (9, "minimum")] {
        if let Some(bound) = value[key].as_f64() {
            write_varint(out, number << 3 | 1);
            out.extend_from_slice(&bound.to_le_bytes());
        }
    }

    let flags = [(8, "exclusiveMaximum"), (10, "exclusiveMinimum"), (16, "uniqueItems")];
    for (number, key) in flags {
        write_bool(out, number, &value[key]);
    }

    let bounds = [
        (11, "maxLength"),
        (12, "minLength"),
        (14, "maxItems"),
        (15, "minItems"),
        (17, "maxProperties"),
        (18, "minProperties"),
    ];
    for (number, key) in bounds {
        if let Some(bound) = value[key].as_u64() {
            write_varint(out, number << 3);
            write_varint(out, bound);
        }
    }

    write_strings(out, 19, &value["required"]);
    for item in items(&value["enum"]) {
        write_message(out, 20, |out| write_any(out, item));
    }

    match &value["additionalProperties"] {
        Value::Bool(allowed) => write_message(out, 21, |out| {
            // This field is part of a `oneof`, so `false` must be written too.
            write_varint(out, 2 << 3);
            write_varint(out, u64::from(*allowed));
        }),
        Value::Object(_) => {
            write_message(out, 21, |out| {
                write_message(out, 1, |out| write_schema(out, &value["additionalProperties"]))
            });
        }
        _ => {}
    }

    match &value["type"] {
        Value::String(_) => write_message(out, 22, |out| write_string(out, 1, &value["type"])),
        types @ Value::Array(_) => write_message(out, 22, |out| write_strings(out, 1, types)),
        _ => {}
    }
    match &value["items"] {
        items @ Value::Object(_) => {
            write_message(out, 23, |out| write_message(out, 1, |out| write_schema(out, items)))
        }
        Value::Array(items) => write_message(out, 23, |out| {
            items.iter().for_each(|item| write_message(out, 1, |out| write_schema(out, item)));
        }),
        _ => {}
    }

    for item in items(&value["allOf"]) {
        write_message(out, 24, |out| write_schema(out, item));
    }
    if value["properties"].is_object() {
        write_message(out, 25, |out| {
            for (name, property) in members(&value["properties"]) {
                write_named(out, 1, name, |out| write_schema(out, property));
            }
        });
    }
    write_extensions(out, 31, value);
}

/// Encodes the vendor extensions (keys that start with `x-`). Their values are encoded as YAML.
fn write_extensions(out: &mut Vec<u8>, number: u64, value: &Value) {
    for (name, extension) in members(value).filter(|(name, _)| name.starts_with("x-")) {
        write_message(out, number, |out| write_named_fields(out, name, |out| write_any(out, extension)));
    }
}

fn write_any(out: &mut Vec<u8>, value: &Value) {
    write_bytes(out, 2, api_wire::yaml::from_json(value).as_bytes());
}

// Wire format helpers.

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flat_map(Map::iter)
}

fn write_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn write_bytes(out: &mut Vec<u8>, number: u64, value: &[u8]) {
    write_varint(out, number << 3 | 2);
    write_varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

fn write_string(out: &mut Vec<u8>, number: u64, value: &Value) {
    if let Some(text) = value.as_str().filter(|text| !text.is_empty()) {
        write_bytes(out, number, text.as_bytes());
    }
}

fn write_strings(out: &mut Vec<u8>, number: u64, values: &Value) {
    for text in items(values).iter().filter_map(Value::as_str) {
        write_bytes(out, number, text.as_bytes());
    }
}

fn write_bool(out: &mut Vec<u8>, number: u64, value: &Value) {
    if value == true {
        write_varint(out, number << 3);
        out.push(1);
    }
}

fn write_message(out: &mut Vec<u8>, number: u64, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut inner = Vec::new();
    fill(&mut inner);
    write_bytes(out, number, &inner);
}

/// Encodes `NamedX { name = 1; value = 2 }` as field `number`.
fn write_named(out: &mut Vec<u8>, number: u64, name: &str, fill: impl FnOnce(&mut Vec<u8>)) {
    write_message(out, number, |out| write_named_fields(out, name, fill));
}

fn write_named_fields(out: &mut Vec<u8>, name: &str, fill: impl FnOnce(&mut Vec<u8>)) {
    write_bytes(out, 1, name.as_bytes());
    write_message(out, 2, fill);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn field_numbers_match_gnostic() {
        let schema_of = |value: Value| {
            let mut out = Vec::new();
            write_schema(&mut out, &value);
            out
        };
        for (value, expected) in [
            (json!({"$ref": "#/a"}), &b"\x0a\x03#/a"[..]),
            (json!({"type": "string"}), &b"\xb2\x01\x08\x0a\x06string"[..]),
            (json!({"required": ["a", "b"]}), &b"\x9a\x01\x01a\x9a\x01\x01b"[..]),
            (json!({"additionalProperties": false}), &b"\xaa\x01\x02\x10\x00"[..]),
            (json!({"maximum": 1}), &b"\x39\x00\x00\x00\x00\x00\x00\xf0\x3f"[..]),
            (json!({"x-y": "z"}), &b"\xfa\x01\x0b\x0a\x03x-y\x12\x04\x12\x02z\n"[..]),
        ] {
            assert_eq!(schema_of(value.clone()), expected, "{value}");
        }
    }
}
