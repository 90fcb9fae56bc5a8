//! What requests and limits come to on this node: QoS classes, cgroups and their figures.

pub mod cgroups;
pub mod qos;
