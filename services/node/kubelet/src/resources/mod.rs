//! What requests and limits come to on this node: a pod's sums ([`amounts`]), their figures for the kernel
//! ([`qos`]), the [`cgroups`] that hold them, and how they change while a pod runs ([`resize`]).
//!
//! Not here: the static policies of the CPU and memory managers, huge pages, devices (`hardware`).

pub mod amounts;
pub mod cgroups;
pub mod qos;
pub mod resize;
