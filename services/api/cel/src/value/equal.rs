//! Equality and ordering.
//!
//! Numbers compare across types. Lists and maps compare element by element, and lists of type `set` or `map`
//! ignore order. Comparisons count as work, because values with shared parts can be exponentially larger than
//! their size in memory.

use std::cmp::Ordering;

use serde_json::Value as Json;

use super::{ListValue, MapValue, OpaqueValue, Value};
use crate::decl::{DeclShape, ListKind};
use crate::escape::escape;
use crate::eval::{CostMeter, EvalError};

/// Evaluates `one == other`.
pub(crate) fn equal(one: &Value<'_>, other: &Value<'_>, meter: &mut CostMeter) -> Result<bool, EvalError> {
    meter.count_work(1)?;
    match (one, other) {
        (Value::String(one), Value::String(two)) => Ok(one.as_str() == two.as_str()),
        _ => crate::stack::ensure_stack(|| equal_inner(one, other, meter)),
    }
}

fn equal_inner(one: &Value<'_>, other: &Value<'_>, meter: &mut CostMeter) -> Result<bool, EvalError> {
    Ok(match (one, other) {
        (Value::Null, Value::Null) => true,
        (Value::Bool(one), Value::Bool(two)) => one == two,
        (
            Value::Int(_) | Value::Uint(_) | Value::Double(_),
            Value::Int(_) | Value::Uint(_) | Value::Double(_),
        ) => compare_numbers(one, other) == Some(Ordering::Equal),
        (Value::String(one), Value::String(two)) => one.as_str() == two.as_str(),
        (Value::Bytes(one), Value::Bytes(two)) => one == two,
        (Value::Timestamp(one), Value::Timestamp(two)) => {
            (one.seconds, one.nanos) == (two.seconds, two.nanos)
        }
        (Value::Duration(one), Value::Duration(two)) => one == two,
        (Value::List(one), Value::List(two)) => lists_equal(one, two, meter)?,
        (Value::List(list), other) if list.is_declared() && !matches!(other, Value::Null) => {
            return Err(EvalError::no_such_overload());
        }
        (Value::Map(one), Value::Map(two)) => maps_equal(one, two, meter)?,
        (Value::Map(map), other) if map.as_json().is_some_and(|(_, decl)| decl.is_some()) => {
            return if matches!(other, Value::Null) { Ok(false) } else { Err(EvalError::no_such_overload()) };
        }
        (Value::Struct(one), Value::Struct(two)) => {
            if one.name != two.name || one.fields.len() != two.fields.len() {
                return Ok(false);
            }
            for (name, value) in &one.fields {
                match two.get(name) {
                    Some(other) if equal(value, other, meter)? => {}
                    _ => return Ok(false),
                }
            }
            true
        }
        (Value::Optional(None), Value::Optional(None)) => true,
        (Value::Optional(Some(one)), Value::Optional(Some(two))) => equal(one, two, meter)?,
        (Value::Type(one), Value::Type(two)) => one.as_str() == two.as_str(),
        (Value::Opaque(one), Value::Opaque(two)) => match (&**one, &**two) {
            (OpaqueValue::Url(one), OpaqueValue::Url(two)) => one.text == two.text,
            (OpaqueValue::Ip(one), OpaqueValue::Ip(two)) => one == two,
            (OpaqueValue::Cidr(one, bits), OpaqueValue::Cidr(two, other)) => one == two && bits == other,
            (OpaqueValue::Quantity(one), OpaqueValue::Quantity(two)) => one == two,
            (OpaqueValue::Semver(one), OpaqueValue::Semver(two)) => one.cmp(two) == Ordering::Equal,
            (OpaqueValue::Format(one), OpaqueValue::Format(two)) => std::ptr::eq(*one, *two),
            (OpaqueValue::Authorizer(one), OpaqueValue::Authorizer(two)) => one.equals(two),
            _ => false,
        },
        _ => false,
    })
}

fn lists_equal(one: &ListValue<'_>, two: &ListValue<'_>, meter: &mut CostMeter) -> Result<bool, EvalError> {
    if one.len() != two.len() {
        return Ok(false);
    }
    if let Some(list_kind) = one.list_kind().or(two.list_kind()) {
        return unordered_lists_equal(one, two, list_kind, meter);
    }
    for (one, two) in one.iter().zip(two.iter()) {
        if !equal(&one?, &two?, meter)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn unordered_lists_equal(
    one: &ListValue<'_>,
    two: &ListValue<'_>,
    list_kind: &ListKind,
    meter: &mut CostMeter,
) -> Result<bool, EvalError> {
    let known: Vec<Value<'_>> = one.iter().collect::<Result<_, _>>()?;
    for (at, value) in two.iter().enumerate() {
        let value = value?;
        // Most lists have the same order, so the search starts at the same index.
        let mut same = false;
        for candidate in known.iter().cycle().skip(at).take(known.len()) {
            if same_element(candidate, &value, list_kind, meter)? {
                same = match list_kind {
                    ListKind::Map(_) => equal(candidate, &value, meter)?,
                    _ => true,
                };
                break;
            }
        }
        if !same {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if both values identify the same element of a `set` or `map` list.
pub(super) fn same_element(
    one: &Value<'_>,
    two: &Value<'_>,
    list_kind: &ListKind,
    meter: &mut CostMeter,
) -> Result<bool, EvalError> {
    let ListKind::Map(keys) = list_kind else { return equal(one, two, meter) };
    let (Value::Map(one), Value::Map(two)) = (one, two) else { return Ok(false) };
    for key in keys {
        let ident = escape(key).unwrap_or_else(|| key.clone());
        let same = match (one.field(&ident, Some(key)), two.field(&ident, Some(key))) {
            (None, None) => true,
            (Some(one), Some(two)) => equal(&one?, &two?, meter)?,
            _ => false,
        };
        if !same {
            return Ok(false);
        }
    }
    Ok(true)
}

fn maps_equal(one: &MapValue<'_>, two: &MapValue<'_>, meter: &mut CostMeter) -> Result<bool, EvalError> {
    if one.len() != two.len() {
        return Ok(false);
    }
    for key in one.keys() {
        let same = match (one.get(&key), two.get(&key)) {
            (None, None) => true,
            (Some(one), Some(two)) => equal(&one?, &two?, meter)?,
            _ => false,
        };
        if !same {
            return Ok(false);
        }
    }
    // Undeclared fields also count, and are compared as plain JSON.
    if let (Some((one, Some(decl))), Some((two, _))) = (one.as_json(), two.as_json())
        && let DeclShape::Object(ty) = &decl.shape
    {
        for (name, value) in one.iter().filter(|(name, _)| !ty.fields.contains_key(*name)) {
            if let Some(other) = two.get(name) {
                meter.count_work(json_nodes(value, 64))?;
                if value != other {
                    return Ok(false);
                }
            }
        }
    }
    Ok(true)
}

/// Estimates the work of comparing `json`, by counting its nodes down to `levels` levels.
fn json_nodes(json: &Json, levels: u32) -> u64 {
    match json {
        _ if levels == 0 => 1,
        Json::Array(items) => 1 + items.iter().map(|item| json_nodes(item, levels - 1)).sum::<u64>(),
        Json::Object(object) => 1 + object.values().map(|value| json_nodes(value, levels - 1)).sum::<u64>(),
        _ => 1,
    }
}

/// Compares two numbers of any numeric type. Returns `None` if either is NaN or not a number.
fn compare_numbers(one: &Value<'_>, two: &Value<'_>) -> Option<Ordering> {
    match (one, two) {
        (Value::Int(one), Value::Int(two)) => Some(one.cmp(two)),
        (Value::Uint(one), Value::Uint(two)) => Some(one.cmp(two)),
        (Value::Double(one), Value::Double(two)) => one.partial_cmp(two),
        (Value::Int(one), Value::Uint(two)) => Some(i128::from(*one).cmp(&i128::from(*two))),
        (Value::Uint(one), Value::Int(two)) => Some(i128::from(*one).cmp(&i128::from(*two))),
        (Value::Int(one), Value::Double(two)) => compare_int_with_double(i128::from(*one), *two),
        (Value::Uint(one), Value::Double(two)) => compare_int_with_double(i128::from(*one), *two),
        (Value::Double(one), Value::Int(two)) => {
            compare_int_with_double(i128::from(*two), *one).map(Ordering::reverse)
        }
        (Value::Double(one), Value::Uint(two)) => {
            compare_int_with_double(i128::from(*two), *one).map(Ordering::reverse)
        }
        _ => None,
    }
}

fn compare_int_with_double(whole: i128, double: f64) -> Option<Ordering> {
    if double.is_nan() {
        return None;
    }
    // A double outside the 64-bit range is ordered by its sign. Otherwise its integer part fits exactly in an
    // `i128`.
    if double.abs() >= 1e20 {
        return Some(if double > 0.0 { Ordering::Less } else { Ordering::Greater });
    }
    let floor = double.floor();
    Some(whole.cmp(&(floor as i128)).then(if double > floor { Ordering::Less } else { Ordering::Equal }))
}

/// Compares two values for `<` and the other relational operators. Returns `None` if they have no order.
pub(crate) fn compare(one: &Value<'_>, other: &Value<'_>) -> Option<Ordering> {
    match (one, other) {
        (Value::Bool(one), Value::Bool(two)) => Some(one.cmp(two)),
        (Value::String(one), Value::String(two)) => Some(one.as_str().cmp(two.as_str())),
        (Value::Bytes(one), Value::Bytes(two)) => Some(one.cmp(two)),
        (Value::Timestamp(one), Value::Timestamp(two)) => {
            Some((one.seconds, one.nanos).cmp(&(two.seconds, two.nanos)))
        }
        (Value::Duration(one), Value::Duration(two)) => Some(one.cmp(two)),
        _ => compare_numbers(one, other),
    }
}

/// Returns true for the zero values, which `optional.ofNonZeroValue` treats as absent.
pub(crate) fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Int(value) => *value == 0,
        Value::Uint(value) => *value == 0,
        Value::Double(value) => *value == 0.0,
        Value::String(text) => text.is_empty(),
        Value::Bytes(bytes) => bytes.is_empty(),
        Value::Timestamp(time) => (time.seconds, time.nanos) == (crate::library::time::MIN_SECONDS, 0),
        Value::Duration(nanos) => *nanos == 0,
        Value::List(list) => list.is_empty(),
        Value::Map(map) => map.is_empty(),
        Value::Struct(value) => value.fields.is_empty(),
        Value::Optional(value) => value.is_none(),
        Value::Type(_) | Value::Opaque(_) => false,
    }
}
