//! Runs probes periodically and applies their thresholds. The plan decides how to act on a result.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Probe};

use super::{ProbeError, ProbeHandler, ProbeTarget, run_handler};
use crate::events::EventType;
use crate::lifecycle::execute::container_field_path;
use crate::lifecycle::observed::{ObservedPod, ObservedState};
use crate::lifecycle::plan::{is_started, is_terminating};
use crate::lifecycle::worker::PodWorker;
use crate::metrics;
use crate::pod::PodExt;

/// Initial interval of the extra probes of a starting container. It doubles after each attempt.
const INITIAL_FAST_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A probe that cannot be run is tried this often before its period is skipped. Matches upstream.
const MAX_PROBE_ATTEMPTS: u32 = 3;

/// A success with an optional warning, or a failure.
type ProbeOutcome = Result<Option<String>, ProbeError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

/// Starts and stops prober tasks, so that exactly the probes whose results are needed are running.
pub fn sync_probers(worker: &mut PodWorker, pod: &Arc<Pod>, observed: &ObservedPod) {
    let mut desired = Vec::new();
    let worker_state = worker.state.lock();
    let terminating = is_terminating(pod, observed, &worker_state);
    for (_, container) in pod.containers() {
        let Some(instance) = observed.latest(&container.name) else { continue };
        let ObservedState::Running { started: started_at } = instance.state else { continue };
        let keeps_running = !terminating && !worker_state.stopping.contains_key(&instance.id);
        let started = is_started(container, instance, &worker_state);

        for (kind, probe, is_needed) in [
            (
                ProbeKind::Startup,
                &container.startup_probe,
                keeps_running && !started && worker_state.is_post_start_done(&instance.id),
            ),
            (ProbeKind::Liveness, &container.liveness_probe, keeps_running && started),
            (ProbeKind::Readiness, &container.readiness_probe, started),
        ] {
            desired.extend(
                probe
                    .as_ref()
                    .filter(|_| is_needed)
                    .map(|probe| ((instance.id.clone(), kind), container, probe, started_at)),
            );
        }
    }

    drop(worker_state);
    for (_, prober) in
        worker.probers.extract_if(|key, _| desired.iter().all(|(instance, ..)| instance != key))
    {
        prober.abort();
    }

    desired.retain(|(key, ..)| !worker.probers.contains_key(key));
    for (key, container, probe, started_at) in desired {
        let (id, kind) = key.clone();
        let target = ProbeTarget::new(&worker.kubelet, pod, observed, container, &id);
        // A lower bound, because the start time has a precision of one second.
        let age_s = worker.kubelet.config.clock.now().duration_since(started_at).as_secs() - 1;
        let delay_s = i64::from(probe.initial_delay_seconds.unwrap_or(0)) - age_s.max(0);

        let worker_state = worker.state.clone();
        let wake = worker.wake.clone();
        let on_result = move |success: bool| {
            let mut worker_state = worker_state.lock();
            let probe_results = worker_state.probes.entry(id.clone()).or_default();
            let last_result = match kind {
                ProbeKind::Startup => &mut probe_results.startup,
                ProbeKind::Liveness => &mut probe_results.liveness,
                ProbeKind::Readiness => &mut probe_results.readiness,
            };
            if last_result.replace(success) != Some(success) {
                wake.notify_one();
            }
        };

        let (events, pod, field_path) =
            (worker.kubelet.events.clone(), pod.clone(), container_field_path(pod, &container.name));
        let name = container.name.clone();
        let on_attempt = move |outcome: &ProbeOutcome, duration: Duration| {
            let (result, event) = match outcome {
                Ok(warning) => {
                    ("successful", warning.as_ref().map(|text| ("ProbeWarning", format!("warning: {text}"))))
                }
                Err(ProbeError::Failed(reason)) => {
                    ("failed", Some(("Unhealthy", format!("failed: {reason}"))))
                }
                Err(ProbeError::Unknown(reason)) => (
                    "unknown",
                    Some(("Unhealthy", format!("errored and resulted in unknown state: {reason}"))),
                ),
            };
            metrics::record_probe(&pod, &name, &format!("{kind:?}"), result, duration);
            if let Some((reason, message)) = event {
                events.pod(
                    &pod,
                    field_path.clone(),
                    EventType::Warning,
                    reason,
                    format!("{kind:?} probe {message}"),
                );
            }
        };

        let delay = Duration::from_secs(u64::try_from(delay_s).unwrap_or(0));
        let prober =
            worker.spawn_background(run_prober(target, kind, probe.clone(), delay, on_result, on_attempt));
        worker.probers.insert(key, prober);
    }
}

/// Runs `probe` periodically. Calls `on_result` whenever a threshold is reached, and `on_attempt`
/// with the outcome and duration of every probe that counts.
async fn run_prober(
    target: ProbeTarget,
    kind: ProbeKind,
    probe: Probe,
    delay: Duration,
    on_result: impl Fn(bool),
    on_attempt: impl Fn(&ProbeOutcome, Duration),
) {
    let Some(handler) = ProbeHandler::from_probe(&probe) else { return };
    let positive_or = |value: Option<i32>, default: u32| {
        value.filter(|value| *value > 0).map_or(default, i32::unsigned_abs)
    };
    let [timeout, period] = [positive_or(probe.timeout_seconds, 1), positive_or(probe.period_seconds, 10)]
        .map(|s| Duration::from_secs(s.into()));
    let success_threshold = positive_or(probe.success_threshold, 1);
    let failure_threshold = positive_or(probe.failure_threshold, 3);

    tokio::time::sleep(delay).await;
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    // The first probe runs within milliseconds of the start, when few programs are listening yet. Failures in
    // the first period therefore do not count, and startup and readiness probes are repeated at short
    // intervals.
    if delay.is_zero() && success_threshold == 1 {
        ticks.reset();
        let mut interval = INITIAL_FAST_PROBE_INTERVAL;
        while kind != ProbeKind::Liveness && interval < period {
            let (outcome, duration) = run_probe(&target, &handler, timeout).await;
            if outcome.is_ok() {
                on_attempt(&outcome, duration);
                on_result(true);
                break;
            }
            tokio::time::sleep(interval / 2).await;
            interval *= 2;
        }
    }

    let mut counter = ThresholdCounter::default();
    loop {
        ticks.tick().await;
        let (result, duration) = run_probe(&target, &handler, timeout).await;
        on_attempt(&result, duration);
        if matches!(result, Err(ProbeError::Unknown(_))) {
            continue;
        }

        let Some(verdict) = counter.record(result.is_ok(), success_threshold, failure_threshold) else {
            continue;
        };
        on_result(verdict);
        if !verdict && kind != ProbeKind::Readiness {
            return;
        }
    }
}

/// Runs a probe once, at a time at which its pod is not paused.
async fn run_probe(
    target: &ProbeTarget,
    handler: &ProbeHandler,
    timeout: Duration,
) -> (ProbeOutcome, Duration) {
    target.holds.run(&target.pod_uid, move || run_timed(target, handler, timeout)).await
}

async fn run_timed(
    target: &ProbeTarget,
    handler: &ProbeHandler,
    timeout: Duration,
) -> (ProbeOutcome, Duration) {
    let started = tokio::time::Instant::now();
    let mut attempt = 1;
    loop {
        let outcome = Box::pin(run_handler(target, handler, timeout)).await;
        if attempt == MAX_PROBE_ATTEMPTS || !matches!(outcome, Err(ProbeError::Unknown(_))) {
            return (outcome, started.elapsed());
        }
        attempt += 1;
    }
}

/// Counts consecutive probe results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ThresholdCounter {
    last: Option<bool>,
    consecutive: u32,
}

impl ThresholdCounter {
    /// Records one result, and returns it once its threshold of consecutive results is reached.
    fn record(&mut self, success: bool, success_threshold: u32, failure_threshold: u32) -> Option<bool> {
        self.consecutive = if self.last == Some(success) { self.consecutive.saturating_add(1) } else { 1 };
        self.last = Some(success);
        let threshold = if success { success_threshold.max(1) } else { failure_threshold.max(1) };
        (self.consecutive >= threshold).then_some(success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_requires_enough_consecutive_outcomes() {
        for (successes, failures, outcomes, verdicts) in [
            (1, 3, "fff", "--f"),
            (1, 3, "ffsff", "--s--"),
            (2, 1, "sfss", "-f-s"),
            (1, 1, "sf", "sf"),
            (0, 0, "fs", "fs"),
        ] {
            let mut counter = ThresholdCounter::default();
            let actual: String = outcomes
                .chars()
                .map(|outcome| match counter.record(outcome == 's', successes, failures) {
                    Some(true) => 's',
                    Some(false) => 'f',
                    None => '-',
                })
                .collect();
            assert_eq!(actual, verdicts, "{outcomes}");
        }
    }
}
