//! The scheduler's pure rules.
//!
//! [`place`] takes a pod and the [`Cluster`] as last observed and returns the best node, or why none will do, in
//! upstream's words; [`preempt`] says who could make room. No I/O, no clock, no randomness but the tie-breaking
//! number the caller gives: a placement can be replayed from a bug report.
//!
//! Start at `place`. `plugins` has the rules, a file each; `cluster` is told of every event; `counts` and
//! `results` are what makes thousands of pods a second possible: numbers kept up to date instead of counted, and
//! answers shared by pods of one kind. `reference` is the slow model that tests hold all of that against.
//!
//! Not here: queues, binding, what happens after a decision (`tenant-scheduler`).

mod change;
mod cluster;
mod configuration;
mod counts;
mod devices;
mod model;
mod owners;
mod place;
mod plugins;
mod profile;
#[cfg(test)]
mod reference;
mod results;
mod selector;
mod storage;
mod topology;

pub use change::Change;
pub use cluster::{Cluster, Seen};
pub use configuration::Configuration;
pub use devices::{DeviceKind, Devices, Reservation};
pub use model::{Labels, Needs, NodeFacts, NodeInfo, PodInfo, Port};
pub use owners::Owners;
pub use place::{Admission, Placement, Unschedulable, admits, is_gated, place};
pub use plugins::default_preemption::{Budget, Preemption, preempt};
pub use plugins::dynamic_resources::DeviceClaim;
pub use plugins::resources_fit::Resources;
pub use plugins::volume_binding::VolumeWrite;
pub use plugins::{Plugin, Plugins};
pub use profile::Profile;
pub use storage::{Storage, Stored};
