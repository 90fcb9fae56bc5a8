//! Recovers state from a pod's status: the state of an earlier kubelet ([`adopt`]), and containers that the
//! runtime has lost ([`recover_lost_containers`]).
//!
//! A runtime loses its containers if its directory is emptied or the machine comes back without them. The
//! pod's status is then the only record that they ran. Without it, a pod that must run once would run twice,
//! and restart counts would start from zero. [`recover_lost_containers`] adds such containers to the observed
//! state as exited, and `plan` and `status` treat them like any other exit.
//!
//! Upstream's counterpart is `convertToAPIContainerStatuses` in `pkg/kubelet/kubelet_pods.go`.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodStatus};

use crate::lifecycle::observed::{ContainerExit, ObservedContainer, ObservedPod, ObservedState};
use crate::lifecycle::status::conditions::is_disruption;
use crate::lifecycle::worker_state::{PodTermination, WorkerState};
use crate::pod::{PodExt, container_statuses};
use crate::resources::amounts::pod_level;
use crate::resources::resize::ResizeInProgress;

/// Upstream's reason, message and exit code for a container whose exit was not observed.
pub const UNKNOWN_REASON: &str = "ContainerStatusUnknown";
pub const UNKNOWN_MESSAGE: &str = "The container could not be located when the pod was terminated";
pub const UNKNOWN_CODE: i32 = 137;

/// The scheme of container ids in a status.
pub const CONTAINER_ID_PREFIX: &str = "containerd://";

/// Initializes a new worker's state from the pod's status. A pod must not become unready only because it has
/// not been probed yet, or resume running in the middle of an eviction.
pub fn adopt(pod: &Pod, observed: &ObservedPod, worker_state: &mut WorkerState) {
    worker_state.applied_pod_resources = pod_level(pod).cloned();
    for (_, container) in pod.containers() {
        if let Some(entry) = observed.latest(&container.name) {
            worker_state
                .applied_resources
                .insert(entry.id.clone(), container.resources.clone().unwrap_or_default());
        }
    }

    let Some(status) = &pod.status else { return };
    for entry in container_statuses(status) {
        let Some(id) = entry.container_id.as_deref().and_then(|id| id.strip_prefix(CONTAINER_ID_PREFIX))
        else {
            continue;
        };
        let probe_results = worker_state.probes.entry(id.to_owned()).or_default();
        probe_results.startup = entry.started.filter(|started| *started);
        probe_results.readiness = entry.ready.then_some(true);
    }

    let conditions = status.conditions.as_deref().unwrap_or_default();
    let resize = conditions.iter().find(|entry| entry.type_ == "PodResizeInProgress");
    worker_state.resize_in_progress =
        resize.map(|entry| ResizeInProgress { generation: entry.observed_generation, failure: None });

    let disruption = conditions.iter().any(is_disruption);
    if let Some(reason) = status.reason.as_ref().filter(|reason| disruption || *reason == "Evicted") {
        worker_state.termination.get_or_insert(PodTermination {
            disruption,
            ..PodTermination::new(reason, status.message.clone().unwrap_or_default())
        });
    }
}

/// Returns the IDs of the containers in `reported` that the runtime does not list.
pub fn unlisted_containers<'a>(observed: &ObservedPod, reported: &'a PodStatus) -> Vec<&'a str> {
    let ids = container_statuses(reported)
        .filter_map(|status| status.container_id.as_deref()?.strip_prefix(CONTAINER_ID_PREFIX));
    ids.filter(|id| observed.containers.iter().all(|container| container.id != *id)).collect()
}

/// Adds an exited container to `observed` for each container that is in `reported` but missing from the
/// runtime.
pub fn recover_lost_containers(observed: &mut ObservedPod, reported: &PodStatus, now: Timestamp) {
    for status in container_statuses(reported) {
        if observed.latest(&status.name).is_none()
            && let Some(exited) = exited_from_status(status, now)
        {
            observed.containers.push(exited);
        }
    }
}

/// Converts a reported status to an exited container. Returns `None` if it never ran.
fn exited_from_status(status: &ContainerStatus, now: Timestamp) -> Option<ObservedContainer> {
    let id = status.container_id.as_deref()?.strip_prefix(CONTAINER_ID_PREFIX)?.to_owned();
    let state = status.state.clone().unwrap_or_default();
    let exit = match (state.terminated, state.running) {
        (Some(terminated), _) => exit_from_terminated(terminated, now),
        (None, Some(running)) => ContainerExit {
            started: running.started_at.map(|time| time.0),
            finished: now,
            code: UNKNOWN_CODE,
            reason: UNKNOWN_REASON.to_owned(),
            message: UNKNOWN_MESSAGE.to_owned(),
        },
        // The container is waiting for a restart.
        (None, None) => exit_from_terminated(status.last_state.clone()?.terminated?, now),
    };

    Some(ObservedContainer {
        id,
        name: status.name.clone(),
        // It belongs to no usable sandbox.
        sandbox: String::new(),
        attempt: u32::try_from(status.restart_count).unwrap_or(0),
        run: 0,
        spec_hash: String::new(),
        image: status.image.clone(),
        image_ref: status.image_id.clone(),
        user: None,
        created_ns: 0,
        state: ObservedState::Exited(exit),
    })
}

fn exit_from_terminated(terminated: ContainerStateTerminated, now: Timestamp) -> ContainerExit {
    ContainerExit {
        started: terminated.started_at.map(|time| time.0),
        finished: terminated.finished_at.map_or(now, |time| time.0),
        code: terminated.exit_code,
        reason: terminated.reason.unwrap_or_default(),
        message: terminated.message.unwrap_or_default(),
    }
}
