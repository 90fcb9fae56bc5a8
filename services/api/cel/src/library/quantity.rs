//! The quantity library. It also implements the comparison functions for semantic versions, which have the
//! same names.

use std::cmp::Ordering;

use api_machinery::{Quantity, QuantityError};

use super::{FunctionImpl, no_overload};
use crate::eval::{EvalError, EvalResult, bool_value};
use crate::plan::PlannedCall;
use crate::value::{OpaqueValue, Value};

pub(super) const FUNCTIONS: &[(&str, FunctionImpl)] = &[
    ("quantity", |_, call, args| match args {
        [Value::String(text)] => match parse(text) {
            Ok(quantity) => Ok(Value::opaque(OpaqueValue::Quantity(quantity))),
            Err(err) => Err(EvalError::failed(err)),
        },
        _ => no_overload(call, args),
    }),
    ("isQuantity", |_, call, args| match args {
        [Value::String(text)] => bool_value(parse(text).is_ok()),
        _ => no_overload(call, args),
    }),
    ("sign", |_, call, args| match as_quantity(args.first()) {
        Some(quantity) => Ok(Value::Int(match quantity.cmp(&Quantity::ZERO) {
            Ordering::Less => -1,
            Ordering::Equal => 0,
            Ordering::Greater => 1,
        })),
        None => no_overload(call, args),
    }),
    ("isGreaterThan", |_, call, args| match compare_args(args) {
        Some(order) => bool_value(order == Ordering::Greater),
        None => no_overload(call, args),
    }),
    ("isLessThan", |_, call, args| match compare_args(args) {
        Some(order) => bool_value(order == Ordering::Less),
        None => no_overload(call, args),
    }),
    ("compareTo", |_, call, args| match compare_args(args) {
        Some(order) => Ok(Value::Int(order as i64)),
        None => no_overload(call, args),
    }),
    ("asApproximateFloat", |_, call, args| match as_quantity(args.first()) {
        Some(quantity) => Ok(Value::Double(quantity.ratio(Quantity::whole(1)))),
        None => no_overload(call, args),
    }),
    ("asInteger", |_, call, args| match as_quantity(args.first()) {
        Some(quantity) if is_integer(quantity) => Ok(Value::Int(quantity.value())),
        Some(_) => Err(EvalError::failed("cannot convert value to integer")),
        None => no_overload(call, args),
    }),
    ("isInteger", |_, call, args| match as_quantity(args.first()) {
        Some(quantity) => bool_value(is_integer(quantity)),
        None => no_overload(call, args),
    }),
    ("add", |_, call, args| combine(call, args, Quantity::plus)),
    ("sub", |_, call, args| combine(call, args, Quantity::minus)),
];

fn parse(text: &str) -> Result<Quantity, String> {
    // Upstream rejects whitespace here, unlike elsewhere in Kubernetes. It reports a letter that occurs in no
    // suffix as a format error.
    let allowed = |c: char| c.is_ascii_digit() || "+-.eEinumkKMGTP".contains(c);
    if text.is_empty() || !text.chars().all(allowed) {
        return Err(QuantityError::InvalidFormat.to_string());
    }
    Quantity::parse(text).map_err(|err| err.to_string())
}

/// Upstream stores numbers with more than 18 digits in a different representation, which it never treats as
/// an integer. `i64::MAX` is excluded because larger values are clamped to it.
fn is_integer(quantity: &Quantity) -> bool {
    quantity.is_whole() && quantity.value() < i64::MAX && quantity.value() > -i64::MAX
}

fn as_quantity<'v>(value: Option<&'v Value<'_>>) -> Option<&'v Quantity> {
    match value {
        Some(Value::Opaque(value)) => match &**value {
            OpaqueValue::Quantity(quantity) => Some(quantity),
            _ => None,
        },
        _ => None,
    }
}

fn compare_args(args: &[Value<'_>]) -> Option<Ordering> {
    let [Value::Opaque(left), Value::Opaque(right)] = args else { return None };
    match (&**left, &**right) {
        (OpaqueValue::Quantity(left), OpaqueValue::Quantity(right)) => Some(left.cmp(right)),
        (OpaqueValue::Semver(left), OpaqueValue::Semver(right)) => Some(left.cmp(right)),
        _ => None,
    }
}

fn combine<'a>(
    call: &PlannedCall,
    args: &[Value<'a>],
    operation: fn(Quantity, Quantity) -> Quantity,
) -> EvalResult<'a> {
    let [left, right] = args else { return no_overload(call, args) };
    let other = match right {
        Value::Int(integer) => Some(Quantity::whole(*integer)),
        right => as_quantity(Some(right)).copied(),
    };
    match (as_quantity(Some(left)), other) {
        (Some(left), Some(other)) => Ok(Value::opaque(OpaqueValue::Quantity(operation(*left, other)))),
        _ => no_overload(call, args),
    }
}
