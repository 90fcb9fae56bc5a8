//! Examines and rewrites a JSON text in one pass, without parsing it.

use std::borrow::Cow;

/// The first node of a `serde_json::Map`. It also exceeds the size of our structs.
const OBJECT_BYTES: usize = 640;

/// A `Value` in a vector that has doubled, or a member in a node that is half full.
const ELEMENT_BYTES: usize = 112;

/// Returns an upper bound for the memory that `json` takes as a `Value`. It can be a hundred times the text's length.
pub fn estimate_parsed_bytes(json: &[u8]) -> usize {
    let cost = |(_, byte)| match byte {
        b'{' => OBJECT_BYTES,
        b'[' => 2 * ELEMENT_BYTES,
        b',' => ELEMENT_BYTES,
        _ => 0,
    };
    json.len() + outside_strings(json).map(cost).sum::<usize>()
}

/// Rewrites whole numbers such as `3.0` and `1e3` as `3` and `1000`. JSON Schema counts them as integers, and serde
/// does not.
pub fn normalize_integers(json: &[u8]) -> Cow<'_, [u8]> {
    let is_number_byte = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    let mut rewritten = Vec::new();
    let mut copied_until = 0;
    let mut number_end = 0;
    for (start, byte) in outside_strings(json) {
        if start < number_end || !(byte.is_ascii_digit() || byte == b'-') {
            continue;
        }
        number_end = start + json[start..].iter().take_while(is_number_byte).count();
        if let Some(integer) = as_integer(&json[start..number_end]) {
            rewritten.extend_from_slice(&json[copied_until..start]);
            rewritten.extend_from_slice(integer.as_bytes());
            copied_until = number_end;
        }
    }

    if copied_until == 0 {
        return Cow::Borrowed(json);
    }
    rewritten.extend_from_slice(&json[copied_until..]);
    Cow::Owned(rewritten)
}

/// Returns the digits of a whole number that has a fraction or an exponent, if it has at most 64 bits.
fn as_integer(token: &[u8]) -> Option<String> {
    let number: serde_json::Number = serde_json::from_slice(token).ok()?;
    let float = number.as_f64().filter(|_| number.is_f64())?;
    // Adding zero removes the sign of -0.
    (float.fract() == 0.0 && float.abs() < 2f64.powi(64)).then(|| format!("{:.0}", float + 0.0))
}

/// Yields the bytes that are not part of a string, with their positions.
fn outside_strings(json: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    json.iter().copied().enumerate().filter(move |(_, byte)| {
        let was_in_string = is_in_string;
        if *byte == b'"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = is_in_string && *byte == b'\\' && !is_escaped;
        !was_in_string && !is_in_string
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_numbers_outside_strings_are_rewritten() {
        for (input, expected) in [
            (r#"{"a":815345.0,"b":[1e3,-2.00,-0.0,7]}"#, r#"{"a":815345,"b":[1000,-2,0,7]}"#),
            (r#"["1.0","\"2.0","\\",3.0]"#, r#"["1.0","\"2.0","\\",3]"#),
            ("[1.5,1e-1,1e30,18446744073709551615,true]", "[1.5,1e-1,1e30,18446744073709551615,true]"),
            ("[1.,01.0,1.0.0,-]", "[1.,01.0,1.0.0,-]"),
        ] {
            assert_eq!(normalize_integers(input.as_bytes()), expected.as_bytes(), "{input}");
        }
    }

    #[test]
    fn the_estimate_counts_structure_and_not_quoted_punctuation() {
        assert_eq!(estimate_parsed_bytes(br#""{[,\"{""#), 8);
        assert_eq!(estimate_parsed_bytes(b"[{},{}]"), 7 + 3 * ELEMENT_BYTES + 2 * OBJECT_BYTES);
    }
}
