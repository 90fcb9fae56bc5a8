//! Parsing of URL query parameters, and percent-encoding.

use std::borrow::Cow;
use std::num::{IntErrorKind, ParseIntError};

use api_machinery::Status;

/// The decoded query parameters of one request, in order. Their size is bounded by hyper's limit on the
/// request line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryParams(Vec<(String, String)>);

impl QueryParams {
    /// Parses the part of a URL after `?`. As in Go, a pair with an invalid escape or a semicolon is dropped.
    /// Invalid UTF-8 is converted lossily, so it matches nothing.
    pub fn parse(raw: Option<&str>) -> QueryParams {
        let pairs = raw.unwrap_or_default().split('&');
        let valid_pairs =
            pairs.filter(|pair| !pair.is_empty() && !pair.contains(';') && !has_invalid_escape(pair));
        QueryParams(
            valid_pairs
                .map(|pair| {
                    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                    (
                        decode(&key.replace('+', " ")).into_owned(),
                        decode(&value.replace('+', " ")).into_owned(),
                    )
                })
                .collect(),
        )
    }

    /// Returns the first value of `name`. An empty parameter is `Some("")`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
    /// Returns the first value of `name` unless it is empty, which upstream treats as absent.
    pub fn non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> + 'a {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }
    /// Parses a boolean as upstream does: absent, `0` and `false` (in any case) are false, and everything
    /// else is true.
    pub fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !(value.eq_ignore_ascii_case("false") || value == "0"))
    }
    /// Parses an integer parameter, if present. Returns `BadRequest` (400) if the value is invalid.
    pub fn int(&self, name: &str) -> Result<Option<i64>, Status> {
        let Some(text) = self.get(name) else { return Ok(None) };
        text.parse().map(Some).map_err(|cause: ParseIntError| {
            let reason = match cause.kind() {
                IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
                _ => "invalid syntax",
            };
            Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: {reason}"))
        })
    }
}

/// Returns true if a `%` is not followed by two hexadecimal digits.
pub fn has_invalid_escape(text: &str) -> bool {
    let mut parts = text.split('%').skip(1);
    parts.any(|part| !part.as_bytes().get(..2).is_some_and(|pair| pair.iter().all(u8::is_ascii_hexdigit)))
}

/// Percent-decodes `text`. A `%` that does not start a valid escape is kept.
pub fn decode(text: &str) -> Cow<'_, str> {
    if !text.contains('%') {
        return Cow::Borrowed(text);
    }
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while index < bytes.len() {
        let escape = bytes
            .get(index + 1..index + 3)
            .and_then(|pair| Some(hex_digit_value(pair[0])? << 4 | hex_digit_value(pair[1])?));
        match escape {
            Some(byte) if bytes[index] == b'%' => {
                out.push(byte);
                index += 3;
            }
            _ => {
                out.push(bytes[index]);
                index += 1;
            }
        }
    }
    Cow::Owned(String::from_utf8_lossy(&out).into_owned())
}

/// Percent-encodes all but unreserved characters. The result is safe in a path segment and in a query value.
pub fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~') {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

fn hex_digit_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|value| u8::try_from(value).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded() {
        for (raw, name, expected) in [
            ("a=b", "a", Some("b")),
            ("labelSelector=app%3Dweb%2Ctier", "labelSelector", Some("app=web,tier")),
            ("x=1+2", "x", Some("1 2")),
            ("x", "x", Some("")),
            ("x=%zz", "x", None),
            ("x=%4&x=%41", "x", Some("A")),
            ("x=1;y=2", "x", None),
            ("y=1", "x", None),
            ("command=a&command=b", "command", Some("a")),
        ] {
            assert_eq!(QueryParams::parse(Some(raw)).get(name), expected, "{raw}");
        }
    }

    #[test]
    fn boolean_parameters_match_upstream() {
        for (raw, expected) in [
            ("w=true", true),
            ("w=1", true),
            ("w", true),
            ("w=false", false),
            ("w=0", false),
            ("w=False", false),
            ("", false),
        ] {
            assert_eq!(QueryParams::parse(Some(raw)).flag("w"), expected, "{raw}");
        }
    }
}
