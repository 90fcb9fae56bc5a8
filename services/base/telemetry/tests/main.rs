//! Integration tests of `base-telemetry`. They share one binary, because each binary is linked separately.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

mod collector;
mod default_filter;
mod no_collector;
mod scope;
