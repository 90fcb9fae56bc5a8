//! Controllers for dynamic resource allocation (KEP-4381).
//!
//! Not here: device allocation itself, which the scheduler does.

pub(crate) mod claims;
pub(crate) mod eviction;

use api_machinery::Object;
use serde_json::Value;

fn array_field(object: &Object, path: &str) -> Vec<Value> {
    match object.field(path) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}
