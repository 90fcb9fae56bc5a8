//! Integration tests of `store-mvcc`. They share one binary, because each binary is linked separately.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

mod history;
mod model;
mod space;
