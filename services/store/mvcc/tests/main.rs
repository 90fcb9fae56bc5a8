//! Integration tests of `store-mvcc`. They share one binary, because each binary is linked separately.

mod history;
mod model;
mod space;
