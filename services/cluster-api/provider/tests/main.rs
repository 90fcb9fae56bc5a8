//! Tests of the Cluster API provider.

mod lifecycle;
mod manifests;
mod plans;
mod support;
mod upstream;
