//! Chooses what a container has to itself: CPUs (KEP-3570), memory of NUMA nodes (KEP-1769) and devices (KEP-3573),
//! all from the same NUMA nodes where the policy says so (KEP-693).
//!
//! A [`Machine`] is a [`Topology`] under its owner's [`Settings`]. [`Room`] is what other pods have left of it, and
//! turns the [`Need`] of each container of one pod into a [`Grant`]; start reading there. Nothing but
//! [`Topology::read`] does I/O.
//!
//! Not here: remembering grants and telling the runtime (`node-kubelet`), talking to plug-ins (`node-devices`).

mod ids;
mod room;
mod settings;
#[cfg(test)]
mod tests;
mod topology;

pub use ids::Ids;
pub use room::{Devices, Grant, Need, Refusal, Room};
pub use settings::{Machine, Settings};
pub use topology::{HugePages, Topology};
