//! Functions on optional values.
//!
//! Not here: `or` and `orValue`, which evaluate their argument lazily.

use super::{FunctionImpl, no_overload};
use crate::eval::{CostMeter, EvalError, EvalResult, bool_value};
use crate::value::{ListValue, MAX_VALUE_DEPTH, Value, is_zero};

pub(super) const FUNCTIONS: &[(&str, FunctionImpl)] = &[
    ("optional.of", |_, call, args| match args {
        [value] => wrap_in_optional(value),
        _ => no_overload(call, args),
    }),
    ("optional.ofNonZeroValue", |_, call, args| match args {
        [value] if is_zero(value) => Ok(Value::Optional(None)),
        [value] => wrap_in_optional(value),
        _ => no_overload(call, args),
    }),
    ("optional.none", |_, _, _| Ok(Value::Optional(None))),
    ("value", |_, call, args| match args {
        [Value::Optional(Some(value))] => Ok((**value).clone()),
        [Value::Optional(None)] => Err(EvalError::failed("optional.none() dereference")),
        _ => no_overload(call, args),
    }),
    ("hasValue", |_, call, args| match args {
        [Value::Optional(value)] => bool_value(value.is_some()),
        _ => no_overload(call, args),
    }),
    ("first", |_, call, args| match args {
        [Value::List(list)] => optional_element_at(list, 0),
        _ => no_overload(call, args),
    }),
    ("last", |_, call, args| match args {
        [Value::List(list)] => match list.len().checked_sub(1) {
            Some(last) => optional_element_at(list, last),
            None => Ok(Value::Optional(None)),
        },
        _ => no_overload(call, args),
    }),
    ("optional.unwrap", |meter, _, args| unwrap_optionals(meter, args)),
    ("unwrapOpt", |meter, _, args| unwrap_optionals(meter, args)),
];

fn wrap_in_optional<'a>(value: &Value<'a>) -> EvalResult<'a> {
    if value.depth() >= MAX_VALUE_DEPTH {
        return Err(EvalError::failed("value is nested too deeply"));
    }
    Ok(Value::some(value.clone()))
}

fn optional_element_at<'a>(list: &ListValue<'a>, index: usize) -> EvalResult<'a> {
    match list.get(index) {
        Some(value) => wrap_in_optional(&value?),
        None => Ok(Value::Optional(None)),
    }
}

fn unwrap_optionals<'a>(meter: &mut CostMeter, args: &[Value<'a>]) -> EvalResult<'a> {
    let [Value::List(list)] = args else { return Err(EvalError::no_such_overload()) };
    meter.count_values(list.len())?;
    let mut values = Vec::new();
    for value in list.iter() {
        match value? {
            Value::Optional(Some(value)) => values.push((*value).clone()),
            Value::Optional(None) => {}
            other => return Err(EvalError::failed(format!("value {other} is not optional"))),
        }
    }
    Ok(Value::List(ListValue::new(values)?))
}
