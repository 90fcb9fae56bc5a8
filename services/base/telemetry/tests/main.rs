//! Integration tests of `base-telemetry`. They share one binary, because each binary is linked separately.

mod collector;
mod default_filter;
mod no_collector;
