//! postStart and preStop hooks, and the graceful stop that follows the latter. All of it runs beside the worker.

use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::watch;

use super::field;
use crate::events::Kind;
use crate::lifecycle::memory::Hook;
use crate::lifecycle::observed::{Observed, Seen};
use crate::lifecycle::plan::LEAST_GRACE_S;
use crate::lifecycle::probing::{self, Question, Whom};
use crate::lifecycle::worker::Worker;
use crate::pod::PodExt;

/// Hooks have no time limit but their container's life; the runtime wants a number.
const HOOK_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// After a stop that the runtime refused.
const STOP_AGAIN_AFTER: Duration = Duration::from_secs(1);

pub fn post_start(worker: &mut Worker, pod: &Arc<Pod>, seen: &Observed, container: &Container, id: String) {
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
    let Some(question) = hook.and_then(Question::of_hook) else { return };
    worker.memory.lock().hooks.insert(id.clone(), Hook::Running);
    let whom = Whom::new(&worker.shared, pod, seen, container, &id);
    let (shared, memory, pod) = (worker.shared.clone(), worker.memory.clone(), pod.clone());
    worker.beside(async move {
        let outcome = match probing::run_hook(&whom, &question, HOOK_TIMEOUT).await {
            Ok(()) => Hook::Done,
            Err(reason) => {
                // What the hook said is for the pod's status alone: it may hold secrets, and more people read events.
                let about = field(&pod, &whom.container.name);
                shared.events.pod(&pod, about, Kind::Warning, "FailedPostStartHook", "PostStartHook failed");
                Hook::Failed(hook_failed(&pod, &whom.container.name, &question, &reason))
            }
        };
        memory.lock().hooks.insert(id, outcome);
    });
}

/// Begins the container's preStop hook, unless that was done. The receiver is closed when there is none to wait for.
pub fn pre_stop(worker: &mut Worker, pod: &Arc<Pod>, seen: &Observed, one: &Seen) -> watch::Receiver<()> {
    if let Some(begun) = worker.memory.lock().pre_stops.get(&one.id) {
        return begun.clone();
    }
    let (running, ended) = watch::channel(());
    worker.memory.lock().pre_stops.insert(one.id.clone(), ended.clone());
    let Some((_, container)) = pod.containers().find(|(_, container)| container.name == one.name) else {
        return ended;
    };
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    let Some(question) = hook.and_then(Question::of_hook) else { return ended };
    let whom = Whom::new(&worker.shared, pod, seen, container, &one.id);
    let (shared, pod) = (worker.shared.clone(), pod.clone());
    worker.beside(async move {
        tokio::select! {
            () = running.closed() => {}
            outcome = probing::run_hook(&whom, &question, HOOK_TIMEOUT) => {
                if outcome.is_err() {
                    let about = field(&pod, &whom.container.name);
                    shared.events.pod(&pod, about, Kind::Warning, "FailedPreStopHook", "PreStopHook failed");
                }
            }
        }
    });
    ended
}

/// The hook, the stop signal and the kill, all within `grace_s`.
pub fn stop(worker: &mut Worker, pod: &Arc<Pod>, seen: &Observed, one: &Seen, grace_s: i64, why: &str) {
    let (shared, memory, id) = (worker.shared.clone(), worker.memory.clone(), one.id.clone());
    let gone_by = shared.config.clock.now() + SignedDuration::from_secs(grace_s);
    if memory.lock().stopping.insert(id.clone(), gone_by).is_none() {
        shared.events.pod(pod, field(pod, &one.name), Kind::Normal, "Killing", why);
    }
    let hook = (grace_s > 0).then(|| pre_stop(worker, pod, seen, one));
    worker.beside(async move {
        let started = shared.config.clock.monotonic();
        if let Some(mut hook) = hook {
            // Through or not: the stop goes on.
            let _ = tokio::time::timeout(Duration::from_secs(grace_s.unsigned_abs()), hook.changed()).await;
        }
        let used_s = i64::try_from((shared.config.clock.monotonic() - started).as_secs()).unwrap_or(grace_s);
        if let Err(error) =
            shared.cri.stop_container(&id, (grace_s - used_s).max(LEAST_GRACE_S.min(grace_s))).await
        {
            tracing::warn!(id, %error, "failed to stop container; retrying");
            tokio::time::sleep(STOP_AGAIN_AFTER).await;
            memory.lock().stopping.remove(&id);
        }
    });
}

/// Upstream's words for a container's status.
fn hook_failed(pod: &Pod, container: &str, question: &Question, reason: &str) -> String {
    let (kind, what) = match question {
        Question::Exec(exec) => ("Exec", format!("[{}]", exec.command.clone().unwrap_or_default().join(" "))),
        Question::Http(http) => ("HTTP", http.path.clone().unwrap_or_default()),
        Question::Sleep(pause) => ("Sleep", pause.as_secs().to_string()),
        Question::Tcp(_) => ("TCP", String::new()),
        Question::Grpc(_) => ("gRPC", String::new()),
    };
    format!(
        "{kind} lifecycle hook ({what}) for Container \"{container}\" in Pod \"{}_{}({})\" failed - error: {}",
        pod.name(),
        pod.namespace(),
        pod.uid(),
        reason.trim_end(),
    )
}
