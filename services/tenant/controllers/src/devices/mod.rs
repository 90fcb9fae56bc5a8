//! Dynamic resource allocation (KEP-4381). Devices are given out by the scheduler; here is what comes before
//! and after.

pub(crate) mod claims;
pub(crate) mod eviction;

use api_machinery::Object;
use serde_json::Value;

fn list(object: &Object, path: &str) -> Vec<Value> {
    match object.field(path) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}
