//! Computes pod template hashes for object names and labels.

use serde_json::Value;

/// 32-bit FNV-1a.
struct FnvHasher(u32);

impl FnvHasher {
    fn new() -> FnvHasher {
        FnvHasher(0x811c_9dc5)
    }
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    }
}

/// Hashes a pod template. Field order and null fields do not affect the result. A `collision` count produces
/// a different hash.
pub(crate) fn template(template: &Value, collision: Option<i64>) -> String {
    let mut hash = FnvHasher::new();
    feed(&mut hash, template);
    if let Some(count) = collision {
        hash.write(count.to_string().as_bytes());
    }
    safe_encode(&hash.0.to_string())
}

fn feed(hash: &mut FnvHasher, value: &Value) {
    match value {
        Value::Object(map) => {
            let mut members: Vec<_> = map.iter().filter(|(_, value)| !value.is_null()).collect();
            members.sort_by_key(|(key, _)| key.as_str());
            hash.write(b"{");
            for (key, value) in members {
                hash.write(key.as_bytes());
                hash.write(b":");
                feed(hash, value);
                hash.write(b",");
            }
            hash.write(b"}");
        }
        Value::Array(items) => {
            hash.write(b"[");
            for item in items {
                feed(hash, item);
                hash.write(b",");
            }
            hash.write(b"]");
        }
        scalar => hash.write(scalar.to_string().as_bytes()),
    }
}

/// Encodes `text` in an alphabet without vowels, so that it cannot spell words.
pub(crate) fn safe_encode(text: &str) -> String {
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    text.bytes().map(|byte| char::from(LETTERS[usize::from(byte) % LETTERS.len()])).collect()
}

/// Compares two values, treating null and absent fields as equal.
pub(crate) fn semantically_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            a.iter().all(|(key, value)| semantically_equal(value, b.get(key).unwrap_or(&Value::Null)))
                && b.iter().all(|(key, value)| value.is_null() || a.contains_key(key))
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| semantically_equal(a, b))
        }
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fnv_matches_reference_values() {
        for (text, expected) in [("", 0x811c_9dc5), ("a", 0xe40c_292c), ("foobar", 0xbf9c_f968)] {
            let mut hash = FnvHasher::new();
            hash.write(text.as_bytes());
            assert_eq!(hash.0, expected, "{text:?}");
        }
    }

    #[test]
    fn hash_ignores_field_order_and_nulls() {
        let hash = |value: Value| template(&value, None);
        assert_eq!(hash(json!({"a": 1, "b": {"c": null}})), hash(json!({"b": {}, "a": 1})));
        assert_ne!(hash(json!({"a": [1, 2]})), hash(json!({"a": [2, 1]})));
        assert_ne!(template(&json!({}), None), template(&json!({}), Some(1)));
        assert!(hash(json!({})).bytes().all(|byte| b"bcdfghjklmnpqrstvwxz2456789".contains(&byte)));
    }

    #[test]
    fn null_is_absent() {
        for (a, b, expected) in [
            (json!({"a": null}), json!({}), true),
            (json!({"a": {"b": null}}), json!({"a": {}}), true),
            (json!({"a": [1]}), json!({"a": [1, 2]}), false),
            (json!({"a": 1}), json!({}), false),
        ] {
            assert_eq!(semantically_equal(&a, &b), expected, "{a} {b}");
        }
    }
}
