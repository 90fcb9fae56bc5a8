//! Implementations of all CEL functions, grouped by library.
//!
//! Their signatures are declared in `overloads.txt`. Because types may be dynamic, each implementation still
//! checks its arguments and returns "no such overload", as cel-go does.

mod authz;
mod format;
mod lists;
mod named;
mod net;
mod optional;
mod quantity;
mod regexes;
mod semver;
mod standard;
mod strings;
pub(crate) mod time;
mod url;

pub(crate) use format::{FormatClause, FormatPart, parse_format, type_error_message};
pub use named::NamedFormat;
pub(crate) use regexes::{CompiledRegex, MAX_REGEX_STATES};
pub use semver::Semver;
pub(crate) use standard::{insert_unique, to_list_index};
pub use url::{Url, is_request_uri, url_parse_error};

use crate::eval::{CostMeter, EvalError, EvalResult};
use crate::plan::PlannedCall;
use crate::value::Value;

pub(crate) type FunctionImpl =
    for<'a, 'c> fn(&mut CostMeter, &'c PlannedCall, &[Value<'a>]) -> EvalResult<'a>;

/// Maximum length of a string that a function may produce. Some functions produce far more output than they
/// are charged for.
pub(crate) const MAX_TEXT_BYTES: usize = 16 * 1024 * 1024;

/// Returns the name of a function as a static string, and its implementation.
pub(crate) fn find_function(function: &str) -> Option<(&'static str, FunctionImpl)> {
    let tables: [&[(&'static str, FunctionImpl)]; 11] = [
        standard::FUNCTIONS,
        strings::FUNCTIONS,
        lists::FUNCTIONS,
        optional::FUNCTIONS,
        regexes::FUNCTIONS,
        time::FUNCTIONS,
        url::FUNCTIONS,
        net::FUNCTIONS,
        quantity::FUNCTIONS,
        semver::FUNCTIONS,
        named::FUNCTIONS,
    ];
    let tables = tables.into_iter().chain([authz::FUNCTIONS]);
    tables.flatten().find(|(name, _)| *name == function).copied()
}

/// Returns the error for arguments that match no overload of the function.
fn no_overload<'a>(call: &PlannedCall, args: &[Value<'a>]) -> EvalResult<'a> {
    let types: Vec<&str> = args.iter().map(Value::type_name).collect();
    Err(EvalError::failed(format!("no such overload: {}({})", call.function, types.join(", "))))
}
