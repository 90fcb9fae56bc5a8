//! The URL library. Parses like Go's `net/url`, and accepts only absolute URLs and absolute paths.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use super::{FunctionImpl, no_overload};
use crate::eval::{EvalError, EvalResult, bool_value, text_value};
use crate::plan::PlannedCall;
use crate::value::{ListValue, MapValue, OpaqueValue, Value, quote_go};

#[derive(Debug, Default)]
pub struct Url {
    /// The original text. URLs are compared by this field.
    pub(crate) text: String,
    scheme: String,
    host: String,
    path: String,
    query: String,
}

/// Returns the error message of Go's `url.Parse`, or `None` if `text` is valid. Relative URLs are valid.
pub fn url_parse_error(text: &str) -> Option<String> {
    Url::parse_reference(text).err()
}

/// Returns true if Go's `url.ParseRequestURI` accepts `text`, which must be an absolute URL or an absolute path.
pub fn is_request_uri(text: &str) -> bool {
    Url::parse_request_uri(text).is_ok()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlSyntax {
    /// The target of an HTTP request. It has no fragment, and a host only after a scheme.
    RequestUri,
    /// An absolute or a relative URL.
    Reference,
}

pub(super) const FUNCTIONS: &[(&str, FunctionImpl)] = &[
    ("url", |_, call, args| match args {
        [Value::String(text)] => match Url::parse(text) {
            Ok(url) => Ok(Value::opaque(OpaqueValue::Url(url))),
            Err(reason) => {
                Err(EvalError::failed(format!("URL parse error during conversion from string: {reason}")))
            }
        },
        _ => no_overload(call, args),
    }),
    ("isURL", |_, call, args| match args {
        [Value::String(text)] => bool_value(is_request_uri(text)),
        _ => no_overload(call, args),
    }),
    ("getScheme", |_, call, args| url_part(call, args, |url| url.scheme.clone())),
    ("getHost", |_, call, args| url_part(call, args, |url| url.host.clone())),
    ("getHostname", |_, call, args| url_part(call, args, |url| url.host_and_port().0.to_owned())),
    ("getPort", |_, call, args| url_part(call, args, |url| url.host_and_port().1.to_owned())),
    ("getEscapedPath", |_, call, args| url_part(call, args, |url| url.path.clone())),
    ("getQuery", |meter, call, args| {
        let Some(url) = url_of(args) else { return no_overload(call, args) };
        // Each parameter can become a map entry with a list of its own.
        meter.count_values(8 * url.query.split('&').count())?;
        meter.count_output(url.query.len())?;
        let parts =
            url.query().into_iter().map(|(key, values)| (key, Value::List(ListValue::from_strings(values))));
        MapValue::with_string_keys(parts).map(Value::Map)
    }),
];

fn url_of<'v>(args: &'v [Value<'_>]) -> Option<&'v Url> {
    match args {
        [Value::Opaque(value)] => match &**value {
            OpaqueValue::Url(url) => Some(url),
            _ => None,
        },
        _ => None,
    }
}

fn url_part<'a>(call: &PlannedCall, args: &[Value<'a>], part: fn(&Url) -> String) -> EvalResult<'a> {
    match url_of(args) {
        Some(url) => text_value(part(url)),
        None => no_overload(call, args),
    }
}

impl Url {
    /// Parses the argument of `url()`, which must be valid in both syntaxes. Errors have Go's wording.
    pub(crate) fn parse(text: &str) -> Result<Url, String> {
        Url::parse_request_uri(text)?;
        Url::parse_reference(text)
    }

    pub(super) fn parse_request_uri(text: &str) -> Result<Url, String> {
        Url::split(text, UrlSyntax::RequestUri).map_err(|reason| parse_error(text, &reason))
    }

    fn parse_reference(text: &str) -> Result<Url, String> {
        let (start, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = Url::split(start, UrlSyntax::Reference).map_err(|reason| parse_error(start, &reason))?;
        check_escapes(fragment, |_| true).map_err(|reason| parse_error(text, &reason))?;
        Ok(Url { text: if fragment.is_empty() { start } else { text }.to_owned(), ..url })
    }

    fn split(text: &str, syntax: UrlSyntax) -> Result<Url, String> {
        if text.bytes().any(|byte| byte.is_ascii_control()) {
            return Err("net/url: invalid control character in URL".to_owned());
        }

        let (scheme, rest) = split_scheme(text)?;
        let (mut path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Url { scheme: scheme.to_ascii_lowercase(), query: query.to_owned(), ..Url::default() };

        if !path.starts_with('/') && text != "*" {
            match syntax {
                // An opaque URL such as `mailto:x` has no host or path.
                _ if !scheme.is_empty() => return Ok(url),
                UrlSyntax::RequestUri if text.is_empty() => return Err("empty url".to_owned()),
                UrlSyntax::RequestUri => return Err("invalid URI for request".to_owned()),
                UrlSyntax::Reference if path.split('/').next().is_some_and(|first| first.contains(':')) => {
                    return Err("first path segment in URL cannot contain colon".to_owned());
                }
                UrlSyntax::Reference => {}
            }
        }

        let may_have_host =
            !scheme.is_empty() || (syntax == UrlSyntax::Reference && !path.starts_with("///"));
        if let Some(after) = path.strip_prefix("//").filter(|_| may_have_host) {
            let (authority, rest) = after.split_at(after.find('/').unwrap_or(after.len()));
            let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
            check_host(&url.scheme, host)?;
            check_user(user)?;
            url.host = unescape(host).unwrap_or_default();
            path = rest;
        }

        check_escapes(path, |_| true)?;
        Ok(Url { path: escape_path(path), ..url })
    }

    fn host_and_port(&self) -> (&str, &str) {
        let host = self.host.as_str();
        let (name, port) = match host.rfind(':') {
            Some(pos) if check_port(&host[pos..]).is_ok() => (&host[..pos], &host[pos + 1..]),
            _ => (host, ""),
        };
        let name = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
        (name, port)
    }

    fn query(&self) -> BTreeMap<String, Vec<String>> {
        let mut params: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for part in self.query.split('&').filter(|part| !part.is_empty() && !part.contains(';')) {
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            if let (Some(key), Some(value)) =
                (unescape(&key.replace('+', " ")), unescape(&value.replace('+', " ")))
            {
                params.entry(key).or_default().push(value);
            }
        }
        params
    }
}

fn split_scheme(text: &str) -> Result<(&str, &str), &'static str> {
    for (pos, c) in text.char_indices() {
        match c {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if pos > 0 => {}
            ':' if pos == 0 => return Err("missing protocol scheme"),
            ':' => return Ok((&text[..pos], &text[pos + 1..])),
            _ => return Ok(("", text)),
        }
    }
    Ok(("", text))
}

fn parse_error(text: &str, reason: &str) -> String {
    format!("parse {}: {reason}", quote_go(text))
}

fn check_user(user: &str) -> Result<(), String> {
    if !user.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&byte)) {
        return Err("net/url: invalid userinfo".to_owned());
    }
    check_escapes(user, |_| true)
}

fn check_host(scheme: &str, host: &str) -> Result<(), String> {
    let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:[]<>\"%".contains(&byte);
    if host.rfind('[').is_some_and(|position| position > 0) {
        return Err("invalid IP-literal".to_owned());
    }

    if let Some(inner) = host.strip_prefix('[') {
        let (literal, port) = inner.rsplit_once(']').ok_or("missing ']' in host")?;
        check_port(port)?;
        let (address, zone) = literal.split_at(literal.find("%25").unwrap_or(literal.len()));
        check_escapes(zone, |byte| byte == b' ' || is_host_byte(byte))?;
        if zone == "%25" || address.parse::<Ipv6Addr>().is_err() {
            return Err("invalid IP-literal".to_owned());
        }
    } else {
        // Other schemes, such as those of databases, may list several hosts with their ports.
        let colon = if matches!(scheme, "http" | "https") { host.find(':') } else { host.rfind(':') };
        check_port(colon.map_or("", |position| &host[position..]))?;
        check_escapes(host, |byte| byte == b'%' || !byte.is_ascii())?;
    }

    match host.bytes().find(|byte| byte.is_ascii() && !is_host_byte(*byte)) {
        Some(byte) => {
            Err(format!("invalid character {} in host name", quote_go(&char::from(byte).to_string())))
        }
        None => Ok(()),
    }
}

/// Accepts an empty string, or a colon with any number of digits.
fn check_port(port: &str) -> Result<(), String> {
    let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    if port.is_empty() || port.strip_prefix(':').is_some_and(is_number) {
        return Ok(());
    }
    Err(format!("invalid port {} after host", quote_go(port)))
}

/// Checks that each `%` starts the escape of a byte that `is_allowed`.
fn check_escapes(text: &str, is_allowed: impl Fn(u8) -> bool) -> Result<(), String> {
    let mut escapes = text.match_indices('%').map(|(position, _)| &text[position..]);
    match escapes.find(|escape| !decode_percent_escape(escape.as_bytes()).is_some_and(&is_allowed)) {
        Some(escape) => {
            Err(format!("invalid URL escape {}", quote_go(&escape.chars().take(3).collect::<String>())))
        }
        None => Ok(()),
    }
}

fn decode_percent_escape(text: &[u8]) -> Option<u8> {
    let digits = text.get(1..3)?;
    let digits = std::str::from_utf8(digits).ok()?;
    digits.bytes().all(|digit| digit.is_ascii_hexdigit()).then(|| u8::from_str_radix(digits, 16).ok())?
}

fn unescape(text: &str) -> Option<String> {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut pos = 0;
    while let Some(byte) = bytes.get(pos) {
        if *byte == b'%' {
            out.push(decode_percent_escape(&bytes[pos..])?);
            pos += 3;
        } else {
            out.push(*byte);
            pos += 1;
        }
    }
    Some(String::from_utf8_lossy(&out).into_owned())
}

/// Works like Go's `EscapedPath`: keeps a path that is validly encoded, and encodes any other path.
fn escape_path(path: &str) -> String {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@!'()*[]%".contains(&byte);
    if path.bytes().all(is_valid_byte) {
        return path.to_owned();
    }
    let mut out = String::new();
    for byte in unescape(path).unwrap_or_else(|| path.to_owned()).bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}
