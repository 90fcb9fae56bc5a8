//! Validates a value against its schema, with upstream's error messages.
//!
//! `validate` traverses the value and the schema together. Numbers are checked in `number`, and string
//! formats in `formats`.
//!
//! Upstream: `k8s.io/kube-openapi/pkg/validation/validate`. Ratcheting and the conversion to field errors
//! follow `apiserver/validation` in `k8s.io/apiextensions-apiserver`.
//!
//! Not here: duplicate list items (`lists`), embedded metadata (`metadata`) and CEL (`rules`).

mod number;

use api_machinery::{FieldError, FieldErrorKind, FieldPath, truncate_text};
use serde_json::Value;

use crate::bounds::{self, MAX_ERROR_BYTES, MAX_ERRORS, StepBudget};
use crate::correlate::CorrelatedValue;
use crate::formats;
use crate::schema::SchemaNode;

/// Returns the errors for `value`, with field paths that start with `base`. Errors in values that
/// `correlated` shows to be unchanged are ignored.
pub(crate) fn validate(
    base: &FieldPath,
    value: &Value,
    schema: &SchemaNode,
    correlated: Option<CorrelatedValue<'_>>,
    work: &StepBudget,
) -> Vec<FieldError> {
    let mut found = node(value, schema, &LazyPath::Root, correlated, work);
    if work.is_exhausted() {
        found.add(SchemaViolation::general("validation against the schema takes too long".to_owned()), work);
    }
    found.violations.into_iter().map(|violation| violation.into_error(base)).collect()
}

/// Maximum length of a path. Long keys are truncated, because every error contains its path twice.
const MAX_PATH_BYTES: usize = 4096;

/// The path to a value. It is formatted only when there is an error.
enum LazyPath<'a> {
    Root,
    Property(&'a LazyPath<'a>, &'a str),
    /// A key matched by `additionalProperties`. It is preceded by a dot, even at the root.
    AdditionalProperty(&'a LazyPath<'a>, &'a str),
    Index(&'a LazyPath<'a>, usize),
}

impl LazyPath<'_> {
    fn path(&self) -> String {
        let mut path = match self {
            LazyPath::Root => return String::new(),
            LazyPath::Property(parent, _)
            | LazyPath::AdditionalProperty(parent, _)
            | LazyPath::Index(parent, _) => parent.path(),
        };
        let remaining = MAX_PATH_BYTES.saturating_sub(path.len());
        if remaining == 0 {
            return path;
        }
        match self {
            LazyPath::Index(_, index) => path.push_str(&format!("[{index}]")),
            LazyPath::Root | LazyPath::Property(LazyPath::Root, _) => {}
            LazyPath::Property(..) | LazyPath::AdditionalProperty(..) => path.push('.'),
        }
        if let LazyPath::Property(_, key) | LazyPath::AdditionalProperty(_, key) = self {
            path.push_str(&truncate_text(key, remaining));
        }
        path
    }
}

struct SchemaViolation {
    /// Used to detect duplicates. For most error kinds it is also the message that the user sees.
    message: String,
    error: FieldError,
}

impl SchemaViolation {
    /// Creates a violation for the field at `path`. The message includes the path.
    fn at(path: &str, kind: FieldErrorKind, value: Value, message: String) -> SchemaViolation {
        let field = path.strip_prefix('.').unwrap_or(path).to_owned();
        let message = bounds::text_shown(&message);
        SchemaViolation {
            error: FieldError { kind, field, value: bounds::truncate_value(&value), detail: message.clone() },
            message,
        }
    }
    fn invalid(path: &str, value: Value, message: String) -> SchemaViolation {
        SchemaViolation::at(path, FieldErrorKind::Invalid, value, message)
    }
    /// Creates a violation without a field. Upstream reports these at the root of the validated value.
    fn general(message: String) -> SchemaViolation {
        SchemaViolation::at("", FieldErrorKind::Invalid, Value::from(""), message)
    }
    fn wrong_type(path: &str, expected: &str, found: &str) -> SchemaViolation {
        let message = format!("{path} in body must be of type {expected}: {found:?}");
        SchemaViolation::at(path, FieldErrorKind::TypeInvalid, Value::from(found), message)
    }

    fn into_error(self, base: &FieldPath) -> FieldError {
        let mut error = self.error;
        error.field = match (base.as_str(), error.field.as_str()) {
            // Go prints a nil path as `<nil>`.
            ("", "") => "<nil>".to_owned(),
            (_, "") => base.as_str().to_owned(),
            (_, field) => base.child(field).as_str().to_owned(),
        };
        error
    }
}

#[derive(Default)]
struct CheckResult {
    violations: Vec<SchemaViolation>,
    /// Total size of the violations.
    bytes: usize,
    /// Number of checks performed. If all alternatives fail, the one with the most checks is reported.
    checks: usize,
}

impl CheckResult {
    /// Adds a violation, unless it is a duplicate or a limit is reached. The first violation is always kept.
    fn add(&mut self, violation: SchemaViolation, work: &StepBudget) {
        let bytes = violation.message.len() + bounds::error_size(&violation.error);
        work.consume(bytes / 16);
        let full = self.violations.len() >= MAX_ERRORS || self.bytes + bytes > MAX_ERROR_BYTES;
        if self.violations.is_empty()
            || !(full || self.violations.iter().any(|known| known.message == violation.message))
        {
            self.bytes += bytes;
            self.violations.push(violation);
        }
    }
    fn merge(&mut self, other: CheckResult, work: &StepBudget) {
        other.violations.into_iter().for_each(|violation| self.add(violation, work));
        self.checks += other.checks;
    }
    fn is_valid(&self) -> bool {
        self.violations.is_empty()
    }
}

fn node(
    value: &Value,
    schema: &SchemaNode,
    at: &LazyPath<'_>,
    correlated: Option<CorrelatedValue<'_>>,
    work: &StepBudget,
) -> CheckResult {
    // Each of these lists is scanned for every value.
    let each = schema.enumeration.len() + schema.required.len() + schema.properties.len();
    if !work.consume(1 + each) {
        return CheckResult::default();
    }
    let mut found = check_node(value, schema, at, correlated, work);
    if !found.is_valid() && correlated.is_some_and(CorrelatedValue::is_unchanged) {
        found.violations.clear();
    }
    found
}

fn check_node(
    value: &Value,
    schema: &SchemaNode,
    at: &LazyPath<'_>,
    correlated: Option<CorrelatedValue<'_>>,
    work: &StepBudget,
) -> CheckResult {
    let mut found = CheckResult::default();
    let format = effective_format(schema);
    if value.is_null() {
        check_type(value, schema, format, at, &mut found, work);
        enumeration(value, schema, at, &mut found, work);
        return found;
    }
    if !types(schema).is_empty() || !format.is_empty() {
        check_type(value, schema, format, at, &mut found, work);
        found.checks += 1;
    }
    junctors(value, schema, at, &mut found, work);
    found.checks += 1;
    match value {
        Value::String(text) => {
            string(text, schema, at, &mut found, work);
            found.checks += 1;
            if let Some(check) = formats::check(format) {
                if !check(text) {
                    let path = at.path();
                    found.add(SchemaViolation::wrong_type(&path, format, text), work);
                }
                found.checks += 1;
            }
        }
        Value::Number(number) => {
            number::validate(number, schema, format, at, &mut found, work);
            found.checks += 2;
        }
        Value::Array(items) => {
            list(items, schema, at, correlated, &mut found, work);
            found.checks += 2;
        }
        _ => {}
    }
    enumeration(value, schema, at, &mut found, work);
    found.checks += 1;
    if let Value::Object(members) = value {
        object(members, schema, at, correlated, &mut found, work);
        found.checks += 1;
    }
    found.checks += 1;
    found
}

fn types(schema: &SchemaNode) -> &'static [&'static str] {
    if schema.int_or_string {
        return &["integer", "string"];
    }
    match schema.kind.as_str() {
        "object" => &["object"],
        "array" => &["array"],
        "string" => &["string"],
        "integer" => &["integer"],
        "number" => &["number"],
        "boolean" => &["boolean"],
        _ => &[],
    }
}

/// Returns the schema's format, or an empty string if the format is unknown or does not apply to the type.
pub(crate) fn effective_format(schema: &SchemaNode) -> &str {
    let format = schema.format.as_str();
    if format.is_empty() {
        return "";
    }
    let known = match types(schema) {
        [] | ["string"] | [_, _] => formats::check(format).is_some(),
        ["integer"] => matches!(format, "int32" | "int64"),
        ["number"] => matches!(format, "float" | "double"),
        _ => false,
    };
    if known { format } else { "" }
}

fn check_type(
    value: &Value,
    schema: &SchemaNode,
    format: &str,
    at: &LazyPath<'_>,
    found: &mut CheckResult,
    work: &StepBudget,
) {
    let types = types(schema);
    let type_violation = |path: &str, kind: &str| SchemaViolation::wrong_type(path, &types.join(","), kind);
    let (kind, own_format) = match value {
        Value::Null => {
            if !types.is_empty() && !schema.nullable {
                found.add(type_violation(&at.path(), "null"), work);
            } else {
                found.checks += 1;
            }
            return;
        }
        Value::Bool(_) => ("boolean", ""),
        Value::String(_) => ("string", ""),
        Value::Number(number) if number.is_i64() => ("integer", "int64"),
        Value::Number(_) => ("number", "float64"),
        Value::Array(_) => ("array", ""),
        Value::Object(_) => ("object", ""),
    };
    let whole =
        kind == "number" && value.as_f64().is_some_and(number::is_whole) && types.contains(&"integer");
    let fits = types.contains(&kind) || whole || (kind == "integer" && types.contains(&"number"));
    let is_text = matches!(value, Value::String(_) | Value::Array(_));
    let numeric = types.contains(&"number") || types.contains(&"integer");
    if !is_text && !format.is_empty() && !fits && own_format != format {
        found.add(SchemaViolation::wrong_type(&at.path(), format, own_format), work);
    } else if fits || (!numeric && !format.is_empty() && is_text) {
        // A string or list with a format passes here, because only its format is checked.
        found.checks += 1;
    } else {
        found.add(type_violation(&at.path(), kind), work);
    }
}

fn string(text: &str, schema: &SchemaNode, at: &LazyPath<'_>, found: &mut CheckResult, work: &StepBudget) {
    if schema.max_length.is_some() || schema.min_length.is_some() || schema.pattern.is_some() {
        work.consume(text.len() / 16);
    }
    let length = || i64::try_from(text.chars().count()).unwrap_or(i64::MAX);
    if let Some(max) = schema.max_length
        && length() > max
    {
        let path = at.path();
        let message = format!("{path} in body should be at most {max} chars long");
        let mut violation = SchemaViolation::at(&path, FieldErrorKind::TooLong, Value::Null, message);
        violation.error.detail =
            FieldPath::default().too_long(usize::try_from(max).unwrap_or_default()).detail;
        return found.add(violation, work);
    }
    if let Some(min) = schema.min_length
        && length() < min
    {
        let path = at.path();
        let message = format!("{path} in body should be at least {min} chars long");
        return found.add(SchemaViolation::invalid(&path, Value::from(text), message), work);
    }
    let Some(pattern) = &schema.pattern else { return };
    if !pattern.is_compiled() && !work.consume(pattern.steps_to_compile()) {
        return;
    }
    let shown = match pattern.compiled() {
        Ok(compiled) if compiled.is_match(text) => return,
        Ok(_) => pattern.as_str().to_owned(),
        Err(reason) => format!("{}, but pattern is invalid: {reason}", pattern.as_str()),
    };
    let path = at.path();
    found.add(
        SchemaViolation::invalid(&path, Value::from(text), format!("{path} in body should match '{shown}'")),
        work,
    );
}

fn list(
    items: &[Value],
    schema: &SchemaNode,
    at: &LazyPath<'_>,
    correlated: Option<CorrelatedValue<'_>>,
    found: &mut CheckResult,
    work: &StepBudget,
) {
    if let Some(below) = schema.items() {
        let correlated_items = correlated.map(CorrelatedValue::items).unwrap_or_default();
        for (index, item) in items.iter().enumerate() {
            let correlated = correlated_items.get(index).copied().flatten();
            found.merge(node(item, below, &LazyPath::Index(at, index), correlated, work), work);
        }
    }
    let size = i64::try_from(items.len()).unwrap_or(i64::MAX);
    if let Some(min) = schema.min_items
        && size < min
    {
        let path = at.path();
        let message = format!("{path} in body should have at least {min} items");
        found.add(SchemaViolation::invalid(&path, Value::from(size), message), work);
    }
    if let Some(max) = schema.max_items
        && size > max
    {
        let path = at.path();
        let message = format!("{path} in body should have at most {max} items");
        found.add(too_many(&path, size, max, message), work);
    }
    if schema.unique_items {
        let mut unique = std::collections::HashSet::new();
        if !items.iter().all(|item| unique.insert(item.to_string())) {
            let path = at.path();
            let message = format!("{path} in body shouldn't contain duplicates");
            found.add(SchemaViolation::invalid(&path, Value::from(""), message), work);
        }
    }
}

fn too_many(path: &str, size: i64, max: i64, message: String) -> SchemaViolation {
    let mut violation = SchemaViolation::at(path, FieldErrorKind::TooMany, Value::from(size), message);
    let count = |number: i64| usize::try_from(number).unwrap_or_default();
    violation.error.detail = FieldPath::default().too_many(count(size), count(max)).detail;
    violation
}

fn object(
    members: &serde_json::Map<String, Value>,
    schema: &SchemaNode,
    at: &LazyPath<'_>,
    correlated: Option<CorrelatedValue<'_>>,
    found: &mut CheckResult,
    work: &StepBudget,
) {
    let size = i64::try_from(members.len()).unwrap_or(i64::MAX);
    if let Some(min) = schema.min_properties
        && size < min
    {
        let path = at.path();
        let message = format!("{path} in body should have at least {min} properties");
        found.add(SchemaViolation::invalid(&path, Value::from(size), message), work);
    }
    if let Some(max) = schema.max_properties
        && size > max
    {
        let path = at.path();
        let message = format!("{path} in body should have at most {max} properties");
        found.add(too_many(&path, size, max, message), work);
    }
    // The old and new objects always have the same version, so a change of these fields cannot be detected.
    let correlated_field = |key: &str| match at {
        LazyPath::Root if key == "apiVersion" || key == "kind" => None,
        _ => correlated.and_then(|correlated| correlated.key(key)),
    };
    if let Some(additional) = &schema.additional {
        for (key, value) in members.iter().filter(|(key, _)| schema.property(key).is_none()) {
            if let Some(below) = additional.schema.as_deref() {
                found.merge(
                    node(value, below, &LazyPath::AdditionalProperty(at, key), correlated_field(key), work),
                    work,
                );
            } else if !additional.allows {
                let path = at.path();
                let message = format!("{path}.{key} in body is a forbidden property");
                found.add(SchemaViolation::invalid(&path, Value::from(key.as_str()), message), work);
            }
        }
    }
    for (key, property) in &schema.properties {
        if let Some(value) = members.get(key) {
            found.merge(
                node(value, property, &LazyPath::Property(at, key), correlated_field(key), work),
                work,
            );
        }
    }
    for key in schema.required.iter().filter(|key| !members.contains_key(*key)) {
        let path = format!("{}.{key}", at.path());
        let message = format!("{path} in body is required");
        let mut violation = SchemaViolation::at(&path, FieldErrorKind::Required, Value::Null, message);
        violation.error.detail.clear();
        found.add(violation, work);
    }
}

fn enumeration(
    value: &Value,
    schema: &SchemaNode,
    at: &LazyPath<'_>,
    found: &mut CheckResult,
    work: &StepBudget,
) {
    if schema.enumeration.is_empty() || schema.enumeration.iter().any(|one| is_same(value, one)) {
        return;
    }
    let mut supported: Vec<String> = Vec::new();
    let mut bytes = 0;
    for one in &schema.enumeration {
        let one = one.as_str().map_or_else(|| bounds::text_shown(&one.to_string()), bounds::text_shown);
        bytes += one.len();
        supported.push(one);
        // Further values would be truncated anyway.
        if bytes > bounds::MAX_DISPLAY_BYTES {
            break;
        }
    }
    let path = at.path();
    let message = format!("{path} in body should be one of {supported:?}");
    let supported: Vec<&str> = supported.iter().map(String::as_str).collect();
    let mut violation = SchemaViolation::at(&path, FieldErrorKind::NotSupported, value.clone(), message);
    let detail = FieldPath::default().not_supported(Value::Null, &supported).detail;
    violation.error.detail = bounds::text_shown(&detail);
    found.add(violation, work);
}

/// Compares a value with an enum entry. Go converts a number to the type of the entry first.
fn is_same(value: &Value, one: &Value) -> bool {
    match (value, one) {
        (Value::Null, _) => false,
        (Value::Number(value), Value::Number(one)) => match one.as_i64() {
            Some(one) => {
                value.as_i64() == Some(one) || value.as_f64().is_some_and(|value| value as i64 == one)
            }
            None => value.as_f64() == one.as_f64(),
        },
        _ => value == one,
    }
}

fn junctors(
    value: &Value,
    schema: &SchemaNode,
    at: &LazyPath<'_>,
    found: &mut CheckResult,
    work: &StepBudget,
) {
    // Ratcheting does not apply inside junctors.
    let alternative = |schema: &SchemaNode| node(value, schema, at, None, work);
    if !schema.any_of.is_empty() {
        let mut best: Option<CheckResult> = None;
        let mut valid = None;
        for one in &schema.any_of {
            let result = alternative(one);
            if result.is_valid() {
                valid = Some(result);
                break;
            }
            if best.as_ref().is_none_or(|best| result.checks > best.checks) {
                best = Some(result);
            }
        }
        match (valid, best) {
            (Some(valid), _) => found.merge(valid, work),
            (None, best) => {
                let path = at.path();
                found.add(
                    SchemaViolation::general(format!("{path:?} must validate at least one schema (anyOf)")),
                    work,
                );
                best.into_iter().for_each(|best| found.merge(best, work));
            }
        }
    }
    if !schema.one_of.is_empty() {
        let mut best: Option<CheckResult> = None;
        let mut first = None;
        let mut valid = 0;
        for one in &schema.one_of {
            let result = alternative(one);
            if result.is_valid() {
                valid += 1;
                best = None;
                first.get_or_insert(result);
            } else if valid == 0 && best.as_ref().is_none_or(|best| result.checks > best.checks) {
                best = Some(result);
            }
        }
        if valid == 1 {
            first.into_iter().for_each(|first| found.merge(first, work));
        } else {
            let path = at.path();
            let count = match valid {
                0 => "Found none valid".to_owned(),
                _ => format!("Found {valid} valid alternatives"),
            };
            found.add(
                SchemaViolation::general(format!(
                    "{path:?} must validate one and only one schema (oneOf). {count}"
                )),
                work,
            );
            best.into_iter().for_each(|best| found.merge(best, work));
        }
    }
    if !schema.all_of.is_empty() {
        let mut valid = 0;
        for one in &schema.all_of {
            let result = alternative(one);
            valid += usize::from(result.is_valid());
            found.merge(result, work);
        }
        if valid != schema.all_of.len() {
            let path = at.path();
            let none = if valid == 0 { ". None validated" } else { "" };
            found.add(
                SchemaViolation::general(format!("{path:?} must validate all the schemas (allOf){none}")),
                work,
            );
        }
    }
    if let Some(not) = &schema.not
        && alternative(not).is_valid()
    {
        let path = at.path();
        found.add(SchemaViolation::general(format!("{path:?} must not validate the schema (not)")), work);
    }
    found.checks += 1;
}

#[cfg(test)]
mod tests;
