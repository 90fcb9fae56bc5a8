//! What a pod's worker remembers between two looks, beside what the runtime can tell.
//!
//! Losing it (a restart of the kubelet) costs back-offs and hooks under way; the rest is in the pod's status
//! ([`super::recall`]).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Container, ResourceRequirements, Secret};
use tokio::sync::watch;

use crate::lifecycle::backoff::Backoff;
use crate::lifecycle::observed::Observed;
use crate::resources::resize::{InProgress, Pending};

/// A wall clock that moves this much against the monotonic one between two looks was set.
const JUMP: SignedDuration = SignedDuration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub struct Memory {
    /// Restarts, by container name.
    pub restarts: BTreeMap<String, Backoff>,
    /// Images that are on their way or failed to come, by container name.
    pub images: BTreeMap<String, ImageState>,
    /// Starts that failed, by container name.
    pub failed_starts: BTreeMap<String, Trouble>,
    /// What variables were last taken from, by name; `None`: it did not exist.
    pub config_maps: BTreeMap<String, Option<Arc<ConfigMap>>>,
    pub secrets: BTreeMap<String, Option<Arc<Secret>>>,
    /// Probe results, by container id.
    pub probes: HashMap<String, Probed>,
    /// postStart hooks, by container id; one that failed is remembered beyond its container's end.
    pub hooks: HashMap<String, Hook>,
    /// The resources that running containers were given, by container id; what is not here is taken for right.
    pub given: HashMap<String, ResourceRequirements>,
    /// The same for pod-level resources.
    pub given_to_pod: Option<ResourceRequirements>,
    pub resize_pending: Option<Pending>,
    pub resize_in_progress: Option<InProgress>,
    /// preStop hooks that were begun, by container id; each is closed at its end.
    pub pre_stops: HashMap<String, watch::Receiver<()>>,
    /// Ids of containers that were stopped in order to be started again.
    pub replaced: HashSet<String>,
    /// Ids of sandboxes whose network is known to be given back.
    pub stopped_sandboxes: HashSet<String>,
    /// Containers being stopped: id and by when they are gone.
    pub stopping: HashMap<String, Timestamp>,
    /// The pod's volumes stand.
    pub volumes: VolumesState,
    pub sandbox_trouble: Option<Trouble>,
    /// The pod is over for a reason of the node's.
    pub end: Option<End>,
    /// When the pod's end began.
    pub ending_since: Option<Timestamp>,
    /// The sandbox is down and the volumes are gone: nothing is left but the document.
    pub released: bool,
    /// Wall clock and monotonic clock at the last look.
    pub looked: Option<(Timestamp, Duration)>,
}

impl Memory {
    /// The container has no postStart hook, or it went well.
    pub fn is_past_hook(&self, id: &str) -> bool {
        self.hooks.get(id).is_none_or(|hook| *hook == Hook::Done)
    }

    /// The runtime has made the container `id`, whose predecessor ended at `after`.
    pub fn created(&mut self, id: &str, container: &Container, after: Option<Timestamp>) {
        self.failed_starts.remove(&container.name);
        self.images.remove(&container.name);
        self.given.insert(id.to_owned(), container.resources.clone().unwrap_or_default());
        if let Some(failed) = after {
            let backoff = self.restarts.entry(container.name.clone()).or_default();
            *backoff = backoff.next(failed);
        }
    }

    /// Has the content of volumes looked at now.
    pub fn refresh_volumes(&mut self) {
        match &mut self.volumes {
            VolumesState::Ready { refresh_at: Some(at) } => *at = Timestamp::UNIX_EPOCH,
            VolumesState::Failed { trouble, .. } => trouble.until = Timestamp::UNIX_EPOCH,
            _ => {}
        }
    }

    /// When the wall clock was set, grace periods move with it and all waiting is over: else a pause of seconds
    /// would last until the clock is where it was.
    pub fn follow_clock(&mut self, now: Timestamp, monotonic: Duration) {
        let Some((then, monotonic_then)) = self.looked.replace((now, monotonic)) else { return };
        let jump = now.duration_since(then + monotonic.saturating_sub(monotonic_then));
        if jump.abs() < JUMP {
            return;
        }
        self.stopping.values_mut().chain(&mut self.ending_since).for_each(|at| *at += jump);
        self.restarts.clear();
        self.failed_starts.clear();
        self.images.retain(|_, image| !matches!(image, ImageState::Failed { .. }));
        self.sandbox_trouble = None;
        if let Some(resize) = &mut self.resize_in_progress {
            resize.trouble = None;
        }
        self.refresh_volumes();
    }

    /// Memory of containers ends with them.
    pub fn forget_gone(&mut self, seen: &Observed) {
        let find = |id: &String| seen.containers.iter().find(|one| one.id == *id);
        let may_run = |id: &String| find(id).is_some_and(|one| one.exit().is_none());
        self.probes.retain(|id, _| may_run(id));
        self.pre_stops.retain(|id, _| may_run(id));
        self.stopping.retain(|id, _| may_run(id));
        self.given.retain(|id, _| may_run(id));
        self.hooks.retain(|id, _| find(id).is_some());
        self.replaced.retain(|id| find(id).is_some());
        self.stopped_sandboxes.retain(|id| seen.sandboxes.iter().any(|one| one.id == *id));
    }
}

/// Something that did not work, and when to try again.
#[derive(Debug, Clone, PartialEq)]
pub struct Trouble {
    pub reason: String,
    pub message: String,
    pub at: Timestamp,
    pub until: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
pub enum ImageState {
    Pulling,
    /// These came, for the next start.
    Pulled {
        images: Vec<String>,
    },
    Failed {
        trouble: Trouble,
        backoff: Backoff,
    },
}

#[derive(Debug, Clone, PartialEq, Default)]
pub enum VolumesState {
    #[default]
    Missing,
    /// When their content should be looked at again, if it can change.
    Ready {
        refresh_at: Option<Timestamp>,
    },
    Failed {
        trouble: Trouble,
        backoff: Backoff,
    },
}

/// What the probes of one container last said; `None`: nothing yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Probed {
    pub startup: Option<bool>,
    pub liveness: Option<bool>,
    pub readiness: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hook {
    Running,
    Done,
    Failed(String),
}

/// Why the node ended a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    pub reason: String,
    pub message: String,
    /// The most that containers get between the stop signal and the kill; `None`: what the pod asks for.
    pub grace_s: Option<i64>,
    /// The pod was in no way at fault: it gets the condition `DisruptionTarget`.
    pub disruption: bool,
}

impl End {
    /// An end with the pod's own grace period, which is no disruption.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> End {
        End { reason: reason.into(), message: message.into(), grace_s: None, disruption: false }
    }
}
