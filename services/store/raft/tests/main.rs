//! Integration tests of `store-raft`. They share one binary, because each binary is linked separately.

mod cells;
mod disk;
mod encryption;
mod kill;
mod memory;
mod replicas;
mod suite;
