//! Integration tests of `tenant-controllers`. They share one binary, because each binary is linked separately.

mod cluster;
mod memory;
mod more_workloads;
mod nodes;
mod policies;
mod real;
mod support;
mod volumes;
mod workloads;
