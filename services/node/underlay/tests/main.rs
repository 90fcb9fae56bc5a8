//! Tests of `node-underlay` against the real kernel. Without root they print a notice and are skipped.

mod pods;
mod relay;
