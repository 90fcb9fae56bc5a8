//! Gives running containers and their pod's cgroup the resources that were allocated.

use k8s_openapi::api::core::v1::Pod;

use super::{RETRY_S, trouble};
use crate::events::Kind;
use crate::hardware;
use crate::lifecycle::observed::Observed;
use crate::lifecycle::worker::Worker;
use crate::pod::PodExt;
use crate::resources::amounts::{self, pod_level};
use crate::resources::qos;

pub async fn resize(worker: &Worker, pod: &Pod, seen: &Observed) {
    let outcome = actuate(worker, pod, seen).await;
    let (shared, mut memory) = (&worker.shared, worker.memory.lock());
    match outcome {
        Ok(()) => {
            shared.events.pod(pod, None, Kind::Normal, "ResizeCompleted", "Pod resize completed");
            memory.resize_in_progress = None;
            memory.given_to_pod = pod_level(pod).cloned();
        }
        Err(message) => {
            shared.events.pod(
                pod,
                None,
                Kind::Warning,
                "ResizeError",
                format!("Pod resize error: {message}"),
            );
            memory.resize_in_progress.get_or_insert_default().trouble =
                Some(trouble("Error", message, shared.config.clock.now(), RETRY_S));
        }
    }
}

/// At no moment may a container's limit be above its pod's. Each step may be repeated.
async fn actuate(worker: &Worker, pod: &Pod, seen: &Observed) -> Result<(), String> {
    let (shared, cgroups) = (&worker.shared, &worker.shared.cgroups);
    cgroups.widen(pod).map_err(|error| error.to_string())?;
    // A limit below what is in use would call the OOM killer.
    let has_room = |whose: &str, id: &str, limit: i64| match cgroups.memory_in_use(pod, id) {
        Some(used) if (1..used).contains(&limit) => Err(format!(
            "cannot decrease memory limits: attempting to set {whose} memory limit ({limit}) below current usage"
        )),
        _ => Ok(()),
    };
    has_room("pod", "", amounts::pod_limits(pod).get("memory").map_or(0, |limit| limit.value()))?;
    let containers: Vec<_> = pod.containers().collect();
    for (_, container) in containers {
        let Some(one) = seen.latest(&container.name).filter(|one| one.is_running()) else { continue };
        let mut wanted = qos::container_resources(pod, container, shared.host(pod));
        if shared.hardware.has_own_cpus(pod.uid(), &container.name) {
            wanted.cpu_quota = hardware::NO_QUOTA;
        }
        has_room(&format!("container \"{}\"", one.name), &one.id, wanted.memory_limit_in_bytes)?;
        shared.cri.update_container_resources(&one.id, wanted).await.map_err(|error| error.message)?;
        worker.memory.lock().given.insert(one.id.clone(), container.resources.clone().unwrap_or_default());
    }
    cgroups
        .hold(pod)
        .and_then(|()| hardware::hold_pod(shared, pod))
        .and_then(|()| shared.weigh_classes())
        .map_err(|error| error.to_string())
}
