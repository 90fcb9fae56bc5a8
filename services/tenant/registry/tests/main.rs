//! Integration tests of `tenant-registry`. They share one binary, because each binary is linked separately.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

mod memory;
mod registry;
