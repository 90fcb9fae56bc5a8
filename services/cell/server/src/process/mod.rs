//! The resources of the cell's process, which all clusters share. Nothing here knows a running cluster.

pub(crate) mod connections;
pub(crate) mod counters;
pub(crate) mod faults;
pub(crate) mod memory;
pub(crate) mod names;
pub(crate) mod resources;
pub(crate) mod stagger;
