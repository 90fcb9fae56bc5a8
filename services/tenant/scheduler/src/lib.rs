//! The pod scheduler: binds pods to nodes.
//!
//! [`Scheduler::run`] is one task per cluster. It applies every watch event to a
//! [`SchedulerCache`](api_scheduling::SchedulerCache), calls `api_scheduling::schedule_pod` for one pod at a
//! time, and binds through the API. A pod is assumed to be on its node as soon as the decision is made, so
//! decisions do not wait for the watch.
//!
//! `queue` orders pending pods and decides when to retry them. `state` holds the observed and assumed state,
//! and `informers` the watches. `writes` and `claims` make the API writes, and `scheduler` is the main loop.
//!
//! Profiles, weights and plug-in arguments come from the ConfigMap `kube-scheduler` in `kube-system`. Its
//! single entry is a KubeSchedulerConfiguration, which replaces the configuration file of a self-hosted
//! scheduler.
//!
//! Not here: the filter and score logic (`api-scheduling`).

mod claims;
mod decode;
mod informers;
mod queue;
mod scheduler;
mod state;
mod writes;

pub use scheduler::{Scheduler, SchedulerOptions};
