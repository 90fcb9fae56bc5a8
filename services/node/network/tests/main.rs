//! Integration tests of `node-network`. They share one binary, because each binary is linked separately.

mod isolate;
mod real;
