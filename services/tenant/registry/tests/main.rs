//! Integration tests of `tenant-registry`. They share one binary, because each binary is linked separately.

mod memory;
mod registry;
