//! The state that a pod's worker keeps between syncs, in addition to the state of the runtime.
//!
//! A kubelet restart loses backoffs and running hooks. The rest is recovered from the pod's status
//! ([`super::recovery`]).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, ResourceRequirements, Secret};
use tokio::sync::watch;

use crate::lifecycle::backoff::RetryBackoff;
use crate::lifecycle::observed::ObservedPod;
use crate::resources::amounts::pod_level;
use crate::resources::resize::{PendingResize, ResizeInProgress};

/// A wall clock that drifts this far from the monotonic clock between two syncs is considered to have been
/// set.
const CLOCK_JUMP_THRESHOLD: SignedDuration = SignedDuration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub struct WorkerState {
    /// Restart backoffs, by container name.
    pub restarts: BTreeMap<String, RetryBackoff>,
    /// The restart backoff of a container that has not failed yet.
    pub initial_restart_backoff: RetryBackoff,
    /// State of image pulls, by container name.
    pub images: BTreeMap<String, ImageState>,
    /// Starts that failed, by container name.
    pub failed_starts: BTreeMap<String, RetryableFailure>,
    /// The objects last used for environment variables, by name. `None` means that the object did not exist.
    pub config_maps: BTreeMap<String, Option<Arc<ConfigMap>>>,
    pub secrets: BTreeMap<String, Option<Arc<Secret>>>,
    /// Probe results, by container id.
    pub probes: HashMap<String, ProbeResults>,
    /// State of postStart hooks, by container ID. A failure is kept after the container has exited.
    pub hooks: HashMap<String, HookState>,
    /// The resources applied to running containers, by container ID. A container without an entry is assumed
    /// to be up to date.
    pub applied_resources: HashMap<String, ResourceRequirements>,
    /// The pod-level resources that have been applied.
    pub applied_pod_resources: Option<ResourceRequirements>,
    /// The pod-level resources with which this kubelet started each running container, by container ID. They
    /// can be newer than `applied_pod_resources` while a resize fails.
    pub pod_resources_at_start: HashMap<String, ResourceRequirements>,
    pub resize_pending: Option<PendingResize>,
    pub resize_in_progress: Option<ResizeInProgress>,
    /// Started preStop hooks, by container ID. Each receiver is closed when its hook finishes.
    pub pre_stops: HashMap<String, watch::Receiver<()>>,
    /// Ids of containers that were stopped in order to be started again.
    pub replaced: HashSet<String>,
    /// IDs of sandboxes whose network is known to be released.
    pub stopped_sandboxes: HashSet<String>,
    /// Kill deadlines of containers that are being stopped, by container ID.
    pub stopping: HashMap<String, Timestamp>,
    /// State of the pod's volumes.
    pub volumes: VolumesState,
    pub sandbox_failure: Option<RetryableFailure>,
    /// True if the current sandbox has a user namespace, until the first attempt to start a container in it. A fault
    /// of the namespace usually shows only then, so a failure counts in the metric.
    pub counts_user_namespace_error: bool,
    /// Set if the node rejected or terminated the pod.
    pub termination: Option<PodTermination>,
    /// The time at which the pod began terminating.
    pub terminating_since: Option<Timestamp>,
    /// True once the sandbox is stopped and the volumes are removed.
    pub released: bool,
    /// Wall clock and monotonic time of the last sync.
    pub last_sync: Option<(Timestamp, Duration)>,
}

impl WorkerState {
    /// Returns true if the container has no postStart hook, or the hook succeeded.
    pub fn is_post_start_done(&self, id: &str) -> bool {
        self.hooks.get(id).is_none_or(|hook| *hook == HookState::Done)
    }

    /// Records that the container `id` was created. `previous_exit_at` is the exit time of the previous
    /// attempt.
    pub fn record_created(
        &mut self,
        id: &str,
        pod: &Pod,
        container: &Container,
        previous_exit_at: Option<Timestamp>,
    ) {
        self.failed_starts.remove(&container.name);
        self.images.remove(&container.name);
        self.applied_resources.insert(id.to_owned(), container.resources.clone().unwrap_or_default());
        self.pod_resources_at_start
            .extend(pod_level(pod).map(|resources| (id.to_owned(), resources.clone())));
        if let Some(failed_at) = previous_exit_at {
            let backoff = self.restarts.entry(container.name.clone()).or_insert(self.initial_restart_backoff);
            *backoff = backoff.after_failure(failed_at);
        }
    }

    /// Records that the node terminates the pod. A later request keeps the first reason, but can shorten the grace
    /// period.
    pub fn terminate(&mut self, termination: PodTermination) {
        let requested_s = termination.grace_s;
        let current = self.termination.get_or_insert(termination);
        current.grace_s = current.grace_s.into_iter().chain(requested_s).min();
    }

    /// Makes the next sync refresh the volumes.
    pub fn refresh_volumes(&mut self) {
        match &mut self.volumes {
            VolumesState::Ready { refresh_at: Some(refresh_time) } => *refresh_time = Timestamp::UNIX_EPOCH,
            VolumesState::Failed { failure, .. } => failure.retry_at = Timestamp::UNIX_EPOCH,
            _ => {}
        }
    }

    /// Detects a jump of the wall clock, shifts grace periods by it, and clears all retry delays. Otherwise a
    /// short delay would last until the clock caught up again.
    pub fn handle_clock_jump(&mut self, now: Timestamp, monotonic: Duration) {
        let Some((last_wall_time, last_monotonic)) = self.last_sync.replace((now, monotonic)) else { return };
        let jump = now.duration_since(last_wall_time + monotonic.saturating_sub(last_monotonic));
        if jump.abs() < CLOCK_JUMP_THRESHOLD {
            return;
        }
        self.stopping.values_mut().chain(&mut self.terminating_since).for_each(|time| *time += jump);
        self.restarts.clear();
        self.failed_starts.clear();
        self.images.retain(|_, image| !matches!(image, ImageState::Failed { .. }));
        self.sandbox_failure = None;
        if let Some(resize) = &mut self.resize_in_progress {
            resize.failure = None;
        }
        self.refresh_volumes();
    }

    /// Drops the state of containers and sandboxes that have exited or been removed.
    pub fn prune(&mut self, observed: &ObservedPod) {
        let find = |id: &String| observed.containers.iter().find(|item| item.id == *id);
        let may_run = |id: &String| find(id).is_some_and(|item| item.exit().is_none());
        self.probes.retain(|id, _| may_run(id));
        self.pre_stops.retain(|id, _| may_run(id));
        self.stopping.retain(|id, _| may_run(id));
        self.applied_resources.retain(|id, _| may_run(id));
        self.pod_resources_at_start.retain(|id, _| may_run(id));
        self.hooks.retain(|id, _| find(id).is_some());
        self.replaced.retain(|id| find(id).is_some());
        self.stopped_sandboxes.retain(|id| observed.sandboxes.iter().any(|item| item.id == *id));
    }
}

/// A failed operation and the time at which to retry it.
#[derive(Debug, Clone, PartialEq)]
pub struct RetryableFailure {
    pub reason: String,
    pub message: String,
    pub failed_at: Timestamp,
    pub retry_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
pub enum ImageState {
    Pulling,
    /// These images were pulled for the next start.
    Pulled {
        images: Vec<String>,
    },
    Failed {
        failure: RetryableFailure,
        backoff: RetryBackoff,
    },
}

#[derive(Debug, Clone, PartialEq, Default)]
pub enum VolumesState {
    #[default]
    Missing,
    /// `refresh_at` is the time of the next content refresh, if the content can change.
    Ready {
        refresh_at: Option<Timestamp>,
    },
    Failed {
        failure: RetryableFailure,
        backoff: RetryBackoff,
    },
}

/// The latest probe results of one container. `None` means no result yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProbeResults {
    pub startup: Option<bool>,
    pub liveness: Option<bool>,
    pub readiness: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookState {
    Running,
    Done,
    Failed(String),
}

/// The reason the node rejected or terminated a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodTermination {
    pub reason: String,
    pub message: String,
    /// Maximum seconds between the stop signal and SIGKILL. `None` uses the pod's own grace period.
    pub grace_s: Option<i64>,
    /// True if the pod was not at fault. It then gets the `DisruptionTarget` condition.
    pub disruption: bool,
}

impl PodTermination {
    /// Creates a termination that uses the pod's own grace period and is not a disruption.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> PodTermination {
        PodTermination { reason: reason.into(), message: message.into(), grace_s: None, disruption: false }
    }
}
