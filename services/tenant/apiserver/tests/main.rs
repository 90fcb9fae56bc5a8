//! Integration tests of `tenant-apiserver`. They share one binary, because each binary is linked separately.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

mod admission;
mod aggregated;
mod audit;
mod authorization;
mod bad_input;
mod budget;
mod certificates;
mod custom;
mod emulation;
mod flows;
mod hostile;
mod lists;
mod monitoring;
mod nodes;
mod rbac_reconciliation;
mod revocation;
mod support;
mod version_37;
