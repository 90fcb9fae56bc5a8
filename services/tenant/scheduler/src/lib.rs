//! Binds pods to nodes.
//!
//! [`Scheduler::run`] is one task per cluster: it tells a [`Cluster`](api_placement::Cluster) of every event,
//! asks `api_placement::place` for one pod after the other, and binds through the API. A pod counts as
//! placed from the moment it was decided, so decisions run ahead of the watch. `waiting` says in which order
//! pods come and when one that did not fit comes again; `state` is what is known; `sources` what is watched,
//! `writes` and `claims` what is written; `scheduler` is the loop.
//!
//! Profiles, weights and arguments of plug-ins come from the ConfigMap `kube-scheduler` in `kube-system`, whose one
//! entry is a KubeSchedulerConfiguration: what a file is to a scheduler of one's own.
//!
//! Not here: the rules (`api-placement`).

mod claims;
mod configuration;
mod scheduler;
mod sources;
mod state;
mod waiting;
mod writes;

pub use scheduler::{Config, Scheduler};
