//! The CEL standard library: arithmetic, comparison, membership and type conversion.

use std::cmp::Ordering;

use api_machinery::go;

use super::{FunctionImpl, no_overload, time};
use crate::ast::op;
use crate::eval::{CostMeter, EvalError, EvalResult, bool_value, text_value};
use crate::plan::PlannedCall;
use crate::value::{CelString, MapEntries, MapValue, OpaqueValue, Value, compare, equal, format_double};

pub(super) const FUNCTIONS: &[(&str, FunctionImpl)] = &[
    (op::NOT, |_, _, args| match args {
        [Value::Bool(value)] => bool_value(!value),
        _ => Err(EvalError::no_such_overload()),
    }),
    (op::NOT_STRICTLY_FALSE, |_, _, args| match args {
        [Value::Bool(value)] => bool_value(*value),
        _ => bool_value(true),
    }),
    (op::NEGATE, negate),
    (op::ADD, add),
    (op::SUBTRACT, subtract),
    (op::MULTIPLY, multiply),
    (op::DIVIDE, divide),
    (op::MODULO, modulo),
    (op::LESS, |_, call, args| compare_operands(call, args, |order| order == Ordering::Less)),
    (op::LESS_EQUALS, |_, call, args| compare_operands(call, args, |order| order != Ordering::Greater)),
    (op::GREATER, |_, call, args| compare_operands(call, args, |order| order == Ordering::Greater)),
    (op::GREATER_EQUALS, |_, call, args| compare_operands(call, args, |order| order != Ordering::Less)),
    (op::IN, in_operator),
    (op::MAP_INSERT, map_insert),
    ("size", |_, _, args| match args {
        [value @ (Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_))] => {
            Ok(Value::Int(i64::try_from(value.size()).unwrap_or(i64::MAX)))
        }
        _ => Err(EvalError::failed("no such overload: size")),
    }),
    ("type", |_, _, args| match args {
        [value] => Ok(Value::Type(CelString::Shared(value.type_name().into()))),
        _ => Err(EvalError::no_such_overload()),
    }),
    ("dyn", |_, _, args| args.first().cloned().ok_or_else(EvalError::no_such_overload)),
    ("bool", to_bool),
    ("bytes", |_, call, args| match args {
        [value @ Value::Bytes(_)] => Ok(value.clone()),
        [Value::String(text)] => Ok(Value::Bytes(text.as_bytes().into())),
        _ => no_overload(call, args),
    }),
    ("double", to_double),
    ("duration", |_, call, args| match args {
        [value @ Value::Duration(_)] => Ok(value.clone()),
        [Value::Int(nanos)] => Ok(Value::Duration(*nanos)),
        [Value::String(text)] => match go::parse_duration(text) {
            Ok(nanos) => Ok(Value::Duration(nanos)),
            Err(_) => conversion_error("string", "google.protobuf.Duration"),
        },
        _ => no_overload(call, args),
    }),
    ("int", to_int),
    ("string", to_string),
    ("timestamp", |_, call, args| match args {
        [value @ Value::Timestamp(_)] => Ok(value.clone()),
        [Value::Int(seconds)] => {
            time::from_unix(*seconds, 0, 0).map(Value::Timestamp).ok_or_else(timestamp_overflow)
        }
        [Value::String(text)] => match time::parse_rfc3339(text) {
            Some(time) => Ok(Value::Timestamp(time)),
            None => conversion_error("string", "google.protobuf.Timestamp"),
        },
        _ => no_overload(call, args),
    }),
    ("uint", to_uint),
    ("contains", |_, _, args| match args {
        [Value::String(text), Value::String(part)] => bool_value(text.contains(part.as_str())),
        _ => Err(EvalError::no_such_overload()),
    }),
    ("startsWith", |_, _, args| match args {
        [Value::String(text), Value::String(part)] => bool_value(text.starts_with(part.as_str())),
        _ => Err(EvalError::no_such_overload()),
    }),
    ("endsWith", |_, _, args| match args {
        [Value::String(text), Value::String(part)] => bool_value(text.ends_with(part.as_str())),
        _ => Err(EvalError::no_such_overload()),
    }),
];

/// Returns "no such overload". The message names the operator if the first operand's type does not support it
/// at all.
fn no_operator<'a>(
    call: &PlannedCall,
    args: &[Value<'a>],
    supports_operator: fn(&Value<'a>) -> bool,
) -> EvalResult<'a> {
    match args.first() {
        Some(first) if !supports_operator(first) => {
            Err(EvalError::failed(format!("no such overload: {}", call.function)))
        }
        _ => Err(EvalError::no_such_overload()),
    }
}

pub(super) fn int_overflow() -> EvalError {
    EvalError::failed("integer overflow")
}
fn uint_overflow() -> EvalError {
    EvalError::failed("unsigned integer overflow")
}
fn duration_overflow() -> EvalError {
    EvalError::failed("duration overflow")
}
fn timestamp_overflow() -> EvalError {
    EvalError::failed("timestamp overflow")
}

fn checked_int<'a>(value: Option<i64>) -> EvalResult<'a> {
    value.map(Value::Int).ok_or_else(int_overflow)
}
fn checked_uint<'a>(value: Option<u64>) -> EvalResult<'a> {
    value.map(Value::Uint).ok_or_else(uint_overflow)
}
fn checked_duration<'a>(value: Option<i64>) -> EvalResult<'a> {
    value.map(Value::Duration).ok_or_else(duration_overflow)
}

fn negate<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(value)] => checked_int(value.checked_neg()),
        [Value::Double(value)] => Ok(Value::Double(-value)),
        [Value::Duration(value)] => checked_duration(value.checked_neg()),
        _ => no_operator(call, args, |value| {
            matches!(value, Value::Int(_) | Value::Double(_) | Value::Duration(_))
        }),
    }
}

fn add<'a>(meter: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [
            Value::Null
            | Value::Bool(_)
            | Value::Map(_)
            | Value::Struct(_)
            | Value::Optional(_)
            | Value::Type(_),
            _,
        ] => no_operator(call, args, |_| false),
        [left, other] => sum(left, other, meter),
        _ => Err(EvalError::no_such_overload()),
    }
}

pub(super) fn sum<'a>(left: &Value<'a>, other: &Value<'a>, meter: &mut CostMeter) -> EvalResult<'a> {
    match (left, other) {
        (Value::Int(left), Value::Int(right)) => checked_int(left.checked_add(*right)),
        (Value::Uint(left), Value::Uint(right)) => checked_uint(left.checked_add(*right)),
        (Value::Double(left), Value::Double(right)) => Ok(Value::Double(left + right)),
        (Value::String(left), Value::String(right)) => {
            meter.count_output(left.len() + right.len())?;
            let mut text = String::with_capacity(left.len() + right.len());
            text.push_str(left);
            text.push_str(right);
            text_value(text)
        }
        (Value::Bytes(left), Value::Bytes(right)) => {
            meter.count_output(left.len() + right.len())?;
            Ok(Value::Bytes([&**left, &**right].concat().into()))
        }
        (Value::List(left), Value::List(right)) => left.add(right, meter).map(Value::List),
        (Value::Duration(left), Value::Duration(right)) => checked_duration(left.checked_add(*right)),
        (Value::Timestamp(timestamp), Value::Duration(delta))
        | (Value::Duration(delta), Value::Timestamp(timestamp)) => {
            time::shift(timestamp, i128::from(*delta)).map(Value::Timestamp).ok_or_else(timestamp_overflow)
        }
        _ => Err(EvalError::no_such_overload()),
    }
}

fn subtract<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(left), Value::Int(right)] => checked_int(left.checked_sub(*right)),
        [Value::Uint(left), Value::Uint(right)] => checked_uint(left.checked_sub(*right)),
        [Value::Double(left), Value::Double(right)] => Ok(Value::Double(left - right)),
        [Value::Duration(left), Value::Duration(right)] => checked_duration(left.checked_sub(*right)),
        [Value::Timestamp(timestamp), Value::Duration(delta)] => {
            time::shift(timestamp, -i128::from(*delta)).map(Value::Timestamp).ok_or_else(timestamp_overflow)
        }
        [Value::Timestamp(left), Value::Timestamp(right)] => {
            checked_duration(i64::try_from(time::unix_nanos(left) - time::unix_nanos(right)).ok())
        }
        _ => no_operator(call, args, |value| {
            matches!(
                value,
                Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Duration(_) | Value::Timestamp(_)
            )
        }),
    }
}

fn multiply<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(left), Value::Int(right)] => checked_int(left.checked_mul(*right)),
        [Value::Uint(left), Value::Uint(right)] => checked_uint(left.checked_mul(*right)),
        [Value::Double(left), Value::Double(right)] => Ok(Value::Double(left * right)),
        _ => no_operator(call, args, |value| {
            matches!(value, Value::Int(_) | Value::Uint(_) | Value::Double(_))
        }),
    }
}

fn divide<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err(EvalError::failed("division by zero"))
        }
        [Value::Int(left), Value::Int(right)] => checked_int(left.checked_div(*right)),
        [Value::Uint(left), Value::Uint(right)] => checked_uint(left.checked_div(*right)),
        [Value::Double(left), Value::Double(right)] => Ok(Value::Double(left / right)),
        _ => no_operator(call, args, |value| {
            matches!(value, Value::Int(_) | Value::Uint(_) | Value::Double(_))
        }),
    }
}

fn modulo<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::Int(_), Value::Int(0)] | [Value::Uint(_), Value::Uint(0)] => {
            Err(EvalError::failed("modulus by zero"))
        }
        [Value::Int(left), Value::Int(right)] => checked_int(left.checked_rem(*right)),
        [Value::Uint(left), Value::Uint(right)] => checked_uint(left.checked_rem(*right)),
        _ => no_operator(call, args, |value| matches!(value, Value::Int(_) | Value::Uint(_))),
    }
}

fn compare_operands<'a>(
    call: &PlannedCall,
    args: &[Value<'a>],
    predicate: fn(Ordering) -> bool,
) -> EvalResult<'a> {
    let [left, right] = args else { return Err(EvalError::no_such_overload()) };
    match compare(left, right) {
        Some(order) => bool_value(predicate(order)),
        None => {
            let is_nan = |value: &Value<'_>| matches!(value, Value::Double(double) if double.is_nan());
            let is_number =
                |value: &Value<'_>| matches!(value, Value::Int(_) | Value::Uint(_) | Value::Double(_));
            if (is_nan(left) || is_nan(right)) && is_number(left) && is_number(right) {
                return Err(EvalError::failed("NaN values cannot be ordered"));
            }
            no_operator(call, args, |value| compare(value, value).is_some())
        }
    }
}

fn in_operator<'a>(meter: &mut CostMeter, _: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [value, Value::List(list)] => {
            let mut first_error = None;
            for item in list.iter() {
                match item.and_then(|item| equal(&item, value, meter)) {
                    Ok(true) => return bool_value(true),
                    Ok(false) => {}
                    Err(err @ EvalError::Failed(_)) => first_error = first_error.or(Some(err)),
                    Err(err) => return Err(err),
                }
            }
            match first_error {
                Some(err) => Err(err),
                None => bool_value(false),
            }
        }
        [key, Value::Map(map)] => match map.get(key) {
            Some(Ok(_)) => bool_value(!map.uses_fallback(key)),
            Some(Err(err)) => Err(err),
            None => bool_value(false),
        },
        _ => Err(EvalError::no_such_overload()),
    }
}

/// Inserts an entry. Fails if the key already exists.
pub(crate) fn insert_unique<'a>(
    entries: &mut MapEntries<'a>,
    key: Value<'a>,
    value: Value<'a>,
) -> Result<(), EvalError> {
    if entries.contains(&key) {
        return Err(EvalError::failed(format!("insert failed: key {key} already exists")));
    }
    entries.set(key, value)
}

fn map_insert<'a>(meter: &mut CostMeter, _: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    let Some(Value::Map(map)) = args.first() else { return Err(EvalError::no_such_overload()) };
    meter.count_work(map.len() as u64)?;
    let mut entries = map.to_entries()?;
    match args {
        [_, Value::Map(additions)] => {
            for key in additions.keys() {
                if let Some(value) = additions.get(&key) {
                    insert_unique(&mut entries, key, value?)?;
                }
            }
        }
        [_, key, value] => insert_unique(&mut entries, key.clone(), value.clone())?,
        _ => return Err(EvalError::no_such_overload()),
    }
    Ok(Value::Map(MapValue::new(entries)))
}

/// Converts a value to a list index.
pub(crate) fn to_list_index(value: &Value<'_>) -> Result<i64, EvalError> {
    let unsupported = || EvalError::failed(format!("unsupported index value {value} in list"));
    match value {
        Value::Int(index) => Ok(*index),
        Value::Uint(index) => i64::try_from(*index).map_err(|_| unsupported()),
        Value::Double(index) if index.fract() == 0.0 && index.abs() < 9.2e18 => Ok(*index as i64),
        Value::Double(_) => Err(unsupported()),
        other => Err(EvalError::failed(format!("unsupported index type '{}' in list", other.type_name()))),
    }
}

fn conversion_error<'a>(from: &str, to: &str) -> EvalResult<'a> {
    Err(EvalError::failed(format!("type conversion error from '{from}' to '{to}'")))
}

fn to_bool<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [value @ Value::Bool(_)] => Ok(value.clone()),
        [Value::String(text)] => match text.as_str() {
            "1" | "t" | "T" | "TRUE" | "true" | "True" => bool_value(true),
            "0" | "f" | "F" | "FALSE" | "false" | "False" => bool_value(false),
            _ => conversion_error("string", "bool"),
        },
        _ => no_overload(call, args),
    }
}

fn to_double<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [value @ Value::Double(_)] => Ok(value.clone()),
        [Value::Int(value)] => Ok(Value::Double(*value as f64)),
        [Value::Uint(value)] => Ok(Value::Double(*value as f64)),
        [Value::String(text)] => match text.parse::<f64>() {
            // Go reports an out-of-range value as an error instead of returning infinity.
            Ok(value) if value.is_finite() || !text.contains(|c: char| c.is_ascii_digit()) => {
                Ok(Value::Double(value))
            }
            _ => conversion_error("string", "double"),
        },
        _ => no_overload(call, args),
    }
}

fn to_int<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [value @ Value::Int(_)] => Ok(value.clone()),
        [Value::Uint(value)] => checked_int(i64::try_from(*value).ok()),
        // The bounds are exclusive, because doubles near them are not exact.
        [Value::Double(value)] => {
            checked_int((value.abs() < 9_223_372_036_854_775_807.0).then_some(*value as i64))
        }
        [Value::String(text)] => match text.parse() {
            Ok(value) => Ok(Value::Int(value)),
            Err(_) => conversion_error("string", "int"),
        },
        [Value::Timestamp(time)] => Ok(Value::Int(time.seconds)),
        [Value::Duration(nanos)] => Ok(Value::Int(*nanos)),
        _ => no_overload(call, args),
    }
}

fn to_uint<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [value @ Value::Uint(_)] => Ok(value.clone()),
        [Value::Int(value)] => checked_uint(u64::try_from(*value).ok()),
        [Value::Double(value)] => {
            checked_uint((*value >= 0.0 && *value < 18_446_744_073_709_551_615.0).then_some(*value as u64))
        }
        [Value::String(text)] if !text.starts_with('+') => match text.parse() {
            Ok(value) => Ok(Value::Uint(value)),
            Err(_) => conversion_error("string", "uint"),
        },
        [Value::String(_)] => conversion_error("string", "uint"),
        _ => no_overload(call, args),
    }
}

fn to_string<'a>(_: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    let [value] = args else { return no_overload(call, args) };
    match as_text(value) {
        Some(text) => Ok(Value::String(text)),
        None if matches!(value, Value::Bytes(_)) => {
            Err(EvalError::failed("invalid UTF-8 in bytes, cannot convert to string"))
        }
        None => no_overload(call, args),
    }
}

/// Converts a value as `string()` does. Returns `None` if the value cannot be converted.
pub(super) fn as_text<'a>(value: &Value<'a>) -> Option<CelString<'a>> {
    let text = match value {
        Value::String(text) => return Some(text.clone()),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => format_double(*value),
        Value::Bytes(bytes) => std::str::from_utf8(bytes).ok()?.to_owned(),
        Value::Timestamp(timestamp) => time::format(timestamp),
        Value::Duration(nanos) => time::format_duration(*nanos),
        Value::Type(name) => return Some(name.clone()),
        Value::Opaque(value) => match &**value {
            OpaqueValue::Ip(ip) => ip.to_string(),
            OpaqueValue::Cidr(ip, bits) => format!("{ip}/{bits}"),
            _ => return None,
        },
        _ => return None,
    };
    Some(CelString::Shared(text.into()))
}
