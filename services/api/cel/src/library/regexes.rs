//! Regular expression functions. The pattern syntax is implemented in `go_regex`.

use regex::Regex;

use super::{FunctionImpl, no_overload};
use crate::eval::{CostMeter, EvalError, EvalResult, bool_value, text_value};
use crate::go_regex;
use crate::plan::PlannedCall;
use crate::value::{ListValue, Value};

#[derive(Debug, Clone)]
pub(crate) struct CompiledRegex(Regex);

/// Maximum total number of states of all constant patterns in one expression. They stay in memory as long as
/// the program does.
pub(crate) const MAX_REGEX_STATES: u64 = 200_000;

impl CompiledRegex {
    pub fn new(pattern: &str) -> Result<CompiledRegex, EvalError> {
        go_regex::compile(pattern).map(CompiledRegex).map_err(EvalError::failed)
    }
}

pub(super) const FUNCTIONS: &[(&str, FunctionImpl)] =
    &[("matches", matches), ("find", find), ("findAll", find_all)];

/// Calls `apply` with the precompiled pattern, or compiles the pattern first.
fn with_regex<'a>(
    meter: &mut CostMeter,
    call: &PlannedCall,
    pattern: &str,
    apply: impl FnOnce(&Regex) -> EvalResult<'a>,
) -> EvalResult<'a> {
    if let Some(pattern) = &call.pattern {
        return apply(&pattern.0);
    }
    match meter.compile_regex(pattern) {
        Ok(pattern) => apply(&pattern.0),
        Err(err) if err.is_fatal() => Err(err),
        Err(err) if call.function == "matches" => Err(err),
        Err(err) => Err(EvalError::failed(format!("Illegal regex: {err}"))),
    }
}

fn matches<'a>(meter: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::String(text), Value::String(pattern)] => {
            with_regex(meter, call, pattern, |regex| bool_value(regex.is_match(text)))
        }
        _ => no_overload(call, args),
    }
}

fn find<'a>(meter: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    match args {
        [Value::String(text), Value::String(pattern)] => with_regex(meter, call, pattern, |regex| {
            text_value(regex.find(text).map_or("", |matched| matched.as_str()))
        }),
        _ => no_overload(call, args),
    }
}

fn find_all<'a>(meter: &mut CostMeter, call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    let (text, pattern, limit) = match args {
        [Value::String(text), Value::String(pattern)] => (text, pattern, -1),
        [Value::String(text), Value::String(pattern), Value::Int(limit)] => (text, pattern, *limit),
        _ => return no_overload(call, args),
    };
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut steps = 0;
    let matched = with_regex(meter, call, pattern, |regex| {
        let mut parts = Vec::new();
        let mut previous_end = None;
        for matched in regex.find_iter(text) {
            if parts.len() >= limit {
                break;
            }
            // Go ignores an empty match that directly follows another match.
            if matched.is_empty() && previous_end == Some(matched.start()) {
                continue;
            }
            previous_end = Some(matched.end());
            steps += 4 + matched.as_str().len() as u64 / 2;
            parts.push(matched.as_str().to_owned());
        }
        Ok(Value::List(ListValue::from_strings(parts)))
    });
    meter.count_work(steps)?;
    matched
}
