//! Integration tests of `node-proxy`. They share one binary, because each binary is linked separately.

mod real;
mod rows;
