//! Pod scheduling logic, as pure functions.
//!
//! [`schedule_pod`] takes a pod and the observed state in a [`SchedulerCache`]. It returns the best node, or
//! the reasons why no node fits, in upstream's wording. [`preempt`] selects victims whose removal would make
//! room. There is no I/O, no clock and no randomness except the caller's tie-breaking seed, so a decision can
//! be replayed from a bug report.
//!
//! Start reading at `schedule`. `plugins` has one file per plug-in, and `cluster` receives every cluster
//! event. Two modules make thousands of pods per second possible: `counts` maintains pod counts
//! incrementally, and `results` shares filter and score results between equivalent pods. `reference` is a
//! slow, simple model against which tests check all of this.
//!
//! Not here: queues, binding and everything else after the decision (`tenant-scheduler`).

mod change;
mod cluster;
mod configuration;
mod counts;
mod devices;
mod model;
mod owners;
mod plugins;
mod profile;
#[cfg(test)]
mod reference;
mod results;
mod schedule;
mod selector;
mod storage;
mod topology;

pub use change::ClusterEvent;
pub use cluster::{NodeUpdate, SchedulerCache};
pub use configuration::SchedulerConfiguration;
pub use devices::{
    ClaimReservation, DeviceCache, DeviceKind, ExtendedResourceClaim, ExtendedResourceRequest,
};
pub use model::{HostPort, Labels, NodeInfo, NodeProperties, PodInfo, PodRequirements};
pub use owners::OwnerSelectors;
pub use plugins::default_preemption::{DisruptionBudget, PreemptionCandidate, preempt};
pub use plugins::dynamic_resources::DeviceClaim;
pub use plugins::resources_fit::ResourceAmounts;
pub use plugins::taint_toleration::is_startup_taint;
pub use plugins::volume_binding::VolumeWrite;
pub use plugins::{PluginSet, SchedulerPlugin};
pub use profile::SchedulerProfile;
pub use schedule::{
    DaemonEligibility, FitError, ScheduleResult, check_daemon_eligibility, is_gated, rank_nodes, schedule_pod,
};
pub use storage::{StorageCache, StorageKind};
