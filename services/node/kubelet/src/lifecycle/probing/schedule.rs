//! When probes are asked, and what their answers come to. What follows from a verdict is the plan's business.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Probe};

use super::{Question, Refusal, Whom, ask};
use crate::events::Kind;
use crate::lifecycle::execute::field;
use crate::lifecycle::observed::{Observed, State};
use crate::lifecycle::plan::{is_ending, is_started};
use crate::lifecycle::worker::Worker;
use crate::pod::PodExt;

/// The first pause between the extra questions to a container that is coming up; it doubles.
const EAGER_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

/// Starts and ends probers, so that exactly those containers are asked whose answer matters.
pub fn keep_probing(worker: &mut Worker, pod: &Arc<Pod>, seen: &Observed) {
    let mut wanted = Vec::new();
    let memory = worker.memory.lock();
    let ending = is_ending(pod, seen, &memory);
    for (_, container) in pod.containers() {
        let Some(one) = seen.latest(&container.name) else { continue };
        let State::Running { started: since } = one.state else { continue };
        let stays = !ending && !memory.stopping.contains_key(&one.id);
        let started = is_started(container, one, &memory);
        for (kind, probe, due) in [
            (ProbeKind::Startup, &container.startup_probe, stays && !started && memory.is_past_hook(&one.id)),
            (ProbeKind::Liveness, &container.liveness_probe, stays && started),
            (ProbeKind::Readiness, &container.readiness_probe, started),
        ] {
            wanted.extend(
                probe.as_ref().filter(|_| due).map(|probe| ((one.id.clone(), kind), container, probe, since)),
            );
        }
    }
    drop(memory);
    for (_, prober) in worker.probers.extract_if(|key, _| wanted.iter().all(|(one, ..)| one != key)) {
        prober.abort();
    }
    wanted.retain(|(key, ..)| !worker.probers.contains_key(key));
    for (key, container, probe, since) in wanted {
        let (id, kind) = key.clone();
        let whom = Whom::new(&worker.shared, pod, seen, container, &id);
        // At least: the start is known to the second only.
        let age_s = worker.shared.config.clock.now().duration_since(since).as_secs() - 1;
        let delay_s = i64::from(probe.initial_delay_seconds.unwrap_or(0)) - age_s.max(0);
        let (memory, nudge) = (worker.memory.clone(), worker.nudge.clone());
        let tell = move |verdict: bool| {
            let mut memory = memory.lock();
            let probed = memory.probes.entry(id.clone()).or_default();
            let known = match kind {
                ProbeKind::Startup => &mut probed.startup,
                ProbeKind::Liveness => &mut probed.liveness,
                ProbeKind::Readiness => &mut probed.readiness,
            };
            if known.replace(verdict) != Some(verdict) {
                nudge.notify_one();
            }
        };
        let (events, pod, about) = (worker.shared.events.clone(), pod.clone(), field(pod, &container.name));
        let warn = move |what: String| {
            events.pod(&pod, about.clone(), Kind::Warning, "Unhealthy", format!("{kind:?} probe {what}"))
        };
        let delay = Duration::from_secs(u64::try_from(delay_s).unwrap_or(0));
        let prober = worker.beside(run(whom, kind, probe.clone(), delay, tell, warn));
        worker.probers.insert(key, prober);
    }
}

/// Asks as often as `probe` says; `tell` hears every verdict, `warn` every single failure.
async fn run(
    whom: Whom,
    kind: ProbeKind,
    probe: Probe,
    delay: Duration,
    tell: impl Fn(bool),
    warn: impl Fn(String),
) {
    let Some(question) = Question::of_probe(&probe, &whom.container) else { return };
    let or = |value: Option<i32>, default: u32| {
        value.filter(|value| *value > 0).map_or(default, i32::unsigned_abs)
    };
    let [timeout, period] =
        [or(probe.timeout_seconds, 1), or(probe.period_seconds, 10)].map(|s| Duration::from_secs(s.into()));
    let (successes, failures) = (or(probe.success_threshold, 1), or(probe.failure_threshold, 3));
    tokio::time::sleep(delay).await;
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // The first question comes within milliseconds of the start, when few programs listen yet. So the first period is
    // one of grace: a no does not count, and where a yes is awaited it is asked for at short intervals.
    if delay.is_zero() && successes == 1 {
        ticks.reset();
        let mut pause = EAGER_PAUSE;
        while kind != ProbeKind::Liveness && pause < period {
            if Box::pin(ask(&whom, &question, timeout)).await.is_ok() {
                tell(true);
                break;
            }
            tokio::time::sleep(pause / 2).await;
            pause *= 2;
        }
    }
    let mut tally = Tally::default();
    loop {
        ticks.tick().await;
        let answer = Box::pin(ask(&whom, &question, timeout)).await;
        match &answer {
            Ok(()) => {}
            Err(Refusal::No(reason)) => warn(format!("failed: {reason}")),
            Err(Refusal::NotAsked(reason)) => {
                warn(format!("errored and resulted in unknown state: {reason}"));
                continue;
            }
        }
        let Some(verdict) = tally.count(answer.is_ok(), successes, failures) else { continue };
        tell(verdict);
        if !verdict && kind != ProbeKind::Readiness {
            return;
        }
    }
}

/// Counts answers up to the thresholds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Tally {
    last: Option<bool>,
    row: u32,
}

impl Tally {
    /// Takes one answer; gives the verdict once there have been enough of its kind in a row.
    fn count(&mut self, fine: bool, successes: u32, failures: u32) -> Option<bool> {
        self.row = if self.last == Some(fine) { self.row.saturating_add(1) } else { 1 };
        self.last = Some(fine);
        let enough = if fine { successes.max(1) } else { failures.max(1) };
        (self.row >= enough).then_some(fine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_need_enough_answers_in_a_row() {
        for (successes, failures, answers, verdicts) in [
            (1, 3, "fff", "--f"),
            (1, 3, "ffsff", "--s--"),
            (2, 1, "sfss", "-f-s"),
            (1, 1, "sf", "sf"),
            (0, 0, "fs", "fs"),
        ] {
            let mut tally = Tally::default();
            let found: String = answers
                .chars()
                .map(|answer| match tally.count(answer == 's', successes, failures) {
                    Some(true) => 's',
                    Some(false) => 'f',
                    None => '-',
                })
                .collect();
            assert_eq!(found, verdicts, "{answers}");
        }
    }
}
