//! Integration tests of `tenant-controllers`. They share one binary, because each binary is linked separately.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

mod cluster;
mod memory;
mod more_workloads;
mod nodes;
mod policies;
mod real;
mod support;
mod volumes;
mod workloads;
