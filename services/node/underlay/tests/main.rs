//! Tests of `node-underlay` against the real kernel.

mod pods;
mod relay;
