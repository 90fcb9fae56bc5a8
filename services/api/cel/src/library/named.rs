//! Named formats, such as `format.dns1123Label().validate(x)`.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/library/format.go` and the validators that it calls.

use std::sync::OnceLock;

use api_machinery::validation::{dns_1035_label, dns_label, dns_subdomain, label_value, qualified_name};
use base64::Engine;
use regex::Regex;

use super::url::Url;
use super::{FunctionImpl, no_overload, time};
use crate::eval::EvalResult;
use crate::value::{ListValue, OpaqueValue, Value};

#[derive(Debug)]
pub struct NamedFormat {
    /// The name that `format.named` accepts.
    pub name: &'static str,
    /// Length of an equivalent regular expression, used to compute costs.
    pub(crate) pattern_size: u64,
    check: fn(&str) -> Vec<String>,
}

const FORMATS: &[NamedFormat] = &[
    NamedFormat { name: "dns1123Label", pattern_size: 30, check: dns_label },
    NamedFormat { name: "dns1123Subdomain", pattern_size: 60, check: dns_subdomain },
    NamedFormat { name: "dns1035Label", pattern_size: 30, check: dns_1035_label },
    NamedFormat { name: "qualifiedName", pattern_size: 60, check: qualified_name },
    NamedFormat {
        name: "dns1123LabelPrefix",
        pattern_size: 30,
        check: |text| dns_label(&mask_trailing_dash(text)),
    },
    NamedFormat {
        name: "dns1123SubdomainPrefix",
        pattern_size: 60,
        check: |text| dns_subdomain(&mask_trailing_dash(text)),
    },
    NamedFormat {
        name: "dns1035LabelPrefix",
        pattern_size: 30,
        check: |text| dns_1035_label(&mask_trailing_dash(text)),
    },
    NamedFormat { name: "labelValue", pattern_size: 40, check: label_value },
    NamedFormat {
        name: "uri",
        pattern_size: 1103,
        check: |text| Url::parse_request_uri(text).err().into_iter().collect(),
    },
    NamedFormat {
        name: "uuid",
        pattern_size: 70,
        check: |text| error_if(!is_uuid(text), "does not match the UUID format"),
    },
    NamedFormat {
        name: "byte",
        pattern_size: 84,
        check: |text| {
            let is_invalid =
                text.is_empty() || base64::engine::general_purpose::STANDARD.decode(text).is_err();
            error_if(is_invalid, "invalid base64")
        },
    },
    NamedFormat {
        name: "date",
        pattern_size: 71,
        check: |text| error_if(time::parse_date(text).is_none(), "invalid date"),
    },
    NamedFormat {
        name: "datetime",
        pattern_size: 71,
        check: |text| {
            let is_invalid = text.is_empty() || time::parse_open_api_date_time(text).is_none();
            error_if(is_invalid, "invalid datetime")
        },
    },
];

pub(super) const FUNCTIONS: &[(&str, FunctionImpl)] = &[
    ("format.named", |_, call, args| match args {
        [Value::String(name)] => Ok(match find_format(name) {
            Some(format) => Value::some(Value::opaque(OpaqueValue::Format(format))),
            None => Value::Optional(None),
        }),
        _ => no_overload(call, args),
    }),
    ("validate", |_, call, args| match args {
        [Value::Opaque(value), Value::String(text)] => match &**value {
            OpaqueValue::Format(format) => {
                let errors = (format.check)(text);
                Ok(match errors.is_empty() {
                    true => Value::Optional(None),
                    false => Value::some(Value::List(ListValue::from_strings(errors))),
                })
            }
            _ => no_overload(call, args),
        },
        _ => no_overload(call, args),
    }),
    ("format.dns1123Label", |_, call, _| format_for_call(call)),
    ("format.dns1123Subdomain", |_, call, _| format_for_call(call)),
    ("format.dns1035Label", |_, call, _| format_for_call(call)),
    ("format.qualifiedName", |_, call, _| format_for_call(call)),
    ("format.dns1123LabelPrefix", |_, call, _| format_for_call(call)),
    ("format.dns1123SubdomainPrefix", |_, call, _| format_for_call(call)),
    ("format.dns1035LabelPrefix", |_, call, _| format_for_call(call)),
    ("format.labelValue", |_, call, _| format_for_call(call)),
    ("format.uri", |_, call, _| format_for_call(call)),
    ("format.uuid", |_, call, _| format_for_call(call)),
    ("format.byte", |_, call, _| format_for_call(call)),
    ("format.date", |_, call, _| format_for_call(call)),
    ("format.datetime", |_, call, _| format_for_call(call)),
];

fn find_format(name: &str) -> Option<&'static NamedFormat> {
    FORMATS.iter().find(|format| format.name == name)
}

fn format_for_call<'a>(call: &crate::plan::PlannedCall) -> EvalResult<'a> {
    match call.function.strip_prefix("format.").and_then(find_format) {
        Some(format) => Ok(Value::opaque(OpaqueValue::Format(format))),
        None => no_overload(call, &[]),
    }
}

fn error_if(is_invalid: bool, message: &str) -> Vec<String> {
    if is_invalid { vec![message.to_owned()] } else { Vec::new() }
}

/// Replaces the trailing dash of a name prefix, which is valid because a suffix will follow.
fn mask_trailing_dash(text: &str) -> String {
    match text.strip_suffix('-') {
        Some(head) if text.len() > 1 => format!("{head}a"),
        _ => text.to_owned(),
    }
}

fn is_uuid(text: &str) -> bool {
    static UUID: OnceLock<Option<Regex>> = OnceLock::new();
    UUID.get_or_init(|| {
        Regex::new("(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$").ok()
    })
    .as_ref()
    .is_some_and(|regex| regex.is_match(text))
}
