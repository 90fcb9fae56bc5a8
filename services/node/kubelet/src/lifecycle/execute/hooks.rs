//! postStart and preStop hooks, and the graceful stop that follows preStop. These run in background tasks of
//! the worker.

use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::watch;

use super::container_field_path;
use super::watchdog::StopWatchdog;
use crate::events::EventType;
use crate::lifecycle::observed::{ObservedContainer, ObservedPod};
use crate::lifecycle::plan::MIN_GRACE_PERIOD_S;
use crate::lifecycle::probing::{self, ProbeHandler, ProbeTarget};
use crate::lifecycle::worker::PodWorker;
use crate::lifecycle::worker_state::HookState;
use crate::pod::PodExt;

/// Hooks are limited only by their container's lifetime, so this is never reached in practice.
const HOOK_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Time between the stop signal and SIGKILL if the grace period is zero. It leaves the runtime the rest of a second to
/// end the container, whose replacement may already be starting.
const FORCED_KILL_DELAY: Duration = Duration::from_millis(500);

/// Delay before a failed stop is retried.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(1);

pub fn post_start(
    worker: &mut PodWorker,
    pod: &Arc<Pod>,
    observed: &ObservedPod,
    container: &Container,
    id: String,
) {
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
    let Some(handler) = hook.and_then(ProbeHandler::from_hook) else { return };

    worker.state.lock().hooks.insert(id.clone(), HookState::Running);
    let target = ProbeTarget::new(&worker.kubelet, pod, observed, container, &id);
    let kubelet = worker.kubelet.clone();
    let worker_state = worker.state.clone();
    let pod = pod.clone();
    worker.spawn_background(async move {
        let outcome = match probing::run_hook(&target, &handler, HOOK_TIMEOUT).await {
            Ok(()) => HookState::Done,
            Err(reason) => {
                // The hook's output appears only in the pod's status. It may contain secrets, and Events are
                // more widely readable.
                let field_path = container_field_path(&pod, &target.container.name);
                kubelet.events.pod(
                    &pod,
                    field_path,
                    EventType::Warning,
                    "FailedPostStartHook",
                    "PostStartHook failed",
                );
                HookState::Failed(hook_failure_message(&pod, &target.container.name, &handler, &reason))
            }
        };
        worker_state.lock().hooks.insert(id, outcome);
    });
}

/// Starts the container's preStop hook unless it has already been started. The receiver is closed when the
/// hook has finished, or if there is none.
pub fn pre_stop(
    worker: &mut PodWorker,
    pod: &Arc<Pod>,
    observed: &ObservedPod,
    instance: &ObservedContainer,
) -> watch::Receiver<()> {
    if let Some(existing) = worker.state.lock().pre_stops.get(&instance.id) {
        return existing.clone();
    }

    let (finished_tx, finished_rx) = watch::channel(());
    worker.state.lock().pre_stops.insert(instance.id.clone(), finished_rx.clone());

    let Some((_, container)) = pod.containers().find(|(_, container)| container.name == instance.name) else {
        return finished_rx;
    };
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    let Some(handler) = hook.and_then(ProbeHandler::from_hook) else { return finished_rx };

    let target = ProbeTarget::new(&worker.kubelet, pod, observed, container, &instance.id);
    let kubelet = worker.kubelet.clone();
    let pod = pod.clone();
    worker.spawn_background(async move {
        tokio::select! {
            () = finished_tx.closed() => {}
            outcome = probing::run_hook(&target, &handler, HOOK_TIMEOUT) => {
                if outcome.is_err() {
                    let field_path = container_field_path(&pod, &target.container.name);
                    kubelet.events.pod(&pod, field_path, EventType::Warning, "FailedPreStopHook", "PreStopHook failed");
                }
            }
        }
    });
    finished_rx
}

/// Runs the preStop hook, sends the stop signal and then SIGKILL, all within `grace_s`. With no time left, the container
/// still gets the stop signal and up to two seconds.
pub fn stop(
    worker: &mut PodWorker,
    pod: &Arc<Pod>,
    observed: &ObservedPod,
    instance: &ObservedContainer,
    grace_s: i64,
    reason: &str,
) {
    let kubelet = worker.kubelet.clone();
    let worker_state = worker.state.clone();
    let id = instance.id.clone();

    let deadline = kubelet.config.clock.now() + SignedDuration::from_secs(grace_s);
    if worker_state.lock().stopping.insert(id.clone(), deadline).is_none() {
        kubelet.events.pod(
            pod,
            container_field_path(pod, &instance.name),
            EventType::Normal,
            "Killing",
            reason,
        );
    }

    // A sidecar's hook starts with the pod's termination, and gets no more time once the pod's grace period is over.
    let is_overdue = {
        let state = worker_state.lock();
        let elapsed_s =
            state.terminating_since.map(|since| kubelet.config.clock.now().duration_since(since).as_secs());
        state.pre_stops.contains_key(&id) && elapsed_s >= Some(pod.grace_s())
    };
    let hook = (grace_s > 0 && !is_overdue).then(|| pre_stop(worker, pod, observed, instance));
    let pod = pod.clone();
    let sandbox = instance.sandbox.clone();
    worker.spawn_background(async move {
        let started = kubelet.config.clock.monotonic();
        if let Some(mut hook) = hook {
            // Stop the container even if the hook has not finished.
            let _ = tokio::time::timeout(Duration::from_secs(grace_s.unsigned_abs()), hook.changed()).await;
        }

        let used_s = i64::try_from((kubelet.config.clock.monotonic() - started).as_secs()).unwrap_or(grace_s);
        let timeout_s = (grace_s - used_s).max(grace_s.clamp(1, MIN_GRACE_PERIOD_S));

        // The runtime's timeout has a precision of one second, and with zero it sends no stop signal.
        let stop = async { tokio::select! {
            stopped = kubelet.cri.stop_container(&id, timeout_s) => stopped,
            () = tokio::time::sleep(FORCED_KILL_DELAY), if grace_s == 0 => kubelet.cri.stop_container(&id, 0).await,
        }};
        let watchdog = StopWatchdog { kubelet: &kubelet, pod: &pod, sandbox: &sandbox, container: Some(&id) };
        if let Err(error) = watchdog.guard(Duration::from_secs(timeout_s.unsigned_abs()), Box::pin(stop)).await {
            tracing::warn!(id, error = %base_error::chain(&error), "failed to stop container; retrying");
            tokio::time::sleep(STOP_RETRY_DELAY).await;
            worker_state.lock().stopping.remove(&id);
        }
    });
}

/// Returns upstream's message for a failed hook, for the container's status.
fn hook_failure_message(pod: &Pod, container: &str, handler: &ProbeHandler, reason: &str) -> String {
    let (kind, detail) = match handler {
        ProbeHandler::Exec(exec) => {
            ("Exec", format!("[{}]", exec.command.clone().unwrap_or_default().join(" ")))
        }
        ProbeHandler::Http(http) => ("HTTP", http.path.clone().unwrap_or_default()),
        ProbeHandler::Sleep(duration) => ("Sleep", duration.as_secs().to_string()),
        ProbeHandler::Tcp(_) => ("TCP", String::new()),
        ProbeHandler::Grpc(_) => ("gRPC", String::new()),
    };
    format!(
        "{kind} lifecycle hook ({detail}) for Container \"{container}\" in Pod \"{}_{}({})\" failed - error: {}",
        pod.name(),
        pod.namespace(),
        pod.uid(),
        reason.trim_end(),
    )
}
