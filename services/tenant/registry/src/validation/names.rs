//! Validates the names of objects, keys and ports. Each check returns upstream's error messages, and an empty
//! list means valid. The checks that all metadata needs are in `api_machinery::validation`.
//!
//! Upstream: `apimachinery/pkg/util/validation/validation.go`.

use super::addresses;
use super::cursor::{ErrorList, FieldCursor};
use crate::strategy::NameRule;

const CONFIG_KEY: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";
const ENV_NAME: &str =
    "a valid environment variable name must consist only of printable ASCII characters other than '='";

pub(crate) use api_machinery::validation::{
    Violations, dns_1035_label, dns_label, dns_subdomain, is_dns_subdomain, label_value, path_segment,
    qualified_name, too_long,
};

/// Validates a name against `rule`. If `prefix` is set, the name is a `generateName` and a suffix will
/// follow.
pub(crate) fn check(rule: NameRule, name: &str, prefix: bool) -> Violations {
    // A prefix may end in a dash. Replace it with a letter before checking, as upstream does.
    let swapped;
    let name = if prefix && name.ends_with('-') {
        swapped = format!("{}a", &name[..name.len() - 1]);
        &swapped
    } else {
        name
    };
    match rule {
        NameRule::DnsSubdomain => dns_subdomain(name),
        NameRule::DnsLabel => dns_label(name),
        NameRule::PathSegment => path_segment(name, prefix),
        NameRule::IpAddress => addresses::canonical_ip(name),
    }
}

/// Validates a ConfigMap or Secret key, which is also used as a file name.
pub(crate) fn config_key(key: &str) -> Violations {
    let mut reasons = Vec::new();
    if key.len() > 253 {
        reasons.push(too_long(253));
    }
    let is_key_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    if key.is_empty() || !key.bytes().all(is_key_byte) {
        reasons.push(CONFIG_KEY.to_owned());
    }
    match key {
        "." => reasons.push("must not be '.'".to_owned()),
        ".." => reasons.push("must not be '..'".to_owned()),
        _ if key.starts_with("..") => reasons.push("must not start with '..'".to_owned()),
        _ => {}
    }
    reasons
}

pub(crate) fn env_name(name: &str) -> Violations {
    let printable = |b: u8| (0x20..0x7f).contains(&b) && b != b'=';
    if !name.is_empty() && name.bytes().all(printable) { Vec::new() } else { vec![ENV_NAME.to_owned()] }
}

/// Validates a port name: at most 15 lowercase letters, digits and dashes, with at least one letter.
pub(crate) fn port_name(name: &str) -> Violations {
    let mut reasons = Vec::new();
    if name.len() > 15 {
        reasons.push(too_long(15));
    }
    let bytes = name.as_bytes();
    if !bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-') {
        reasons.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned());
    }
    if !bytes.iter().any(u8::is_ascii_lowercase) {
        reasons.push("must contain at least one letter (a-z)".to_owned());
    }
    if name.contains("--") {
        reasons.push("must not contain consecutive hyphens".to_owned());
    }
    if bytes.first() == Some(&b'-') || bytes.last() == Some(&b'-') {
        reasons.push("must not begin or end with a hyphen".to_owned());
    }
    reasons
}

pub(crate) fn port_number(port: i64) -> Violations {
    if (1..=65535).contains(&port) {
        Vec::new()
    } else {
        vec!["must be between 1 and 65535, inclusive".to_owned()]
    }
}

/// Validates a name of the form `example.com/path`, as used for controllers.
pub(crate) fn domain_prefixed_path(cursor: &FieldCursor<'_>, errors: &mut ErrorList) {
    const PATH: &str = "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
    if !cursor.require(errors) {
        return;
    }
    let halves = cursor.text().split_once('/').filter(|(host, path)| !host.is_empty() && !path.is_empty());
    let Some((host, path)) = halves else {
        errors.push(cursor.invalid("must be a domain-prefixed path (such as \"acme.io/foo\")"));
        return;
    };
    errors.extend(dns_subdomain(host).into_iter().map(|detail| cursor.field.invalid(host, detail)));
    let valid = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b);
    if !path.bytes().all(valid) {
        errors.push(cursor.field.invalid(path, PATH));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_against_their_rule() {
        let long_label = "a".repeat(64);
        for (rule, name, prefix, valid) in [
            (NameRule::DnsSubdomain, "a.b-c.d", false, true),
            (NameRule::DnsSubdomain, "A", false, false),
            (NameRule::DnsSubdomain, "a..b", false, false),
            (NameRule::DnsSubdomain, "-a", false, false),
            (NameRule::DnsSubdomain, "web-", true, true),
            (NameRule::DnsSubdomain, "web-", false, false),
            (NameRule::DnsLabel, "a.b", false, false),
            (NameRule::DnsLabel, &long_label, false, false),
            (NameRule::DnsLabel, "1a", false, true),
            (NameRule::PathSegment, "system:node:X", false, true),
            (NameRule::PathSegment, "a/b", false, false),
            (NameRule::PathSegment, "..", false, false),
        ] {
            assert_eq!(check(rule, name, prefix).is_empty(), valid, "{rule:?} {name:?}");
        }
    }
}
