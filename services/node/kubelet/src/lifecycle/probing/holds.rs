//! Holds back the probes of pods that are paused, and so cannot respond.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Time after a pause in which a pod can work off its backlog before it is probed.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

/// The time until which each pod is not probed, by UID. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct ProbeHolds(watch::Sender<HashMap<String, Instant>>);

impl ProbeHolds {
    /// Holds back the probes of pods whose pause ends at `end`. It replaces an earlier time.
    pub fn hold_until(&self, uids: &[String], end: Instant) {
        self.0.send_modify(|holds| {
            holds.retain(|_, until| *until > Instant::now());
            holds.extend(uids.iter().map(|uid| (uid.clone(), end + RECOVERY_TIME)));
        });
    }

    /// Runs `probe` while the pod is not paused. If a pause begins meanwhile, cancels it and repeats it afterward.
    pub async fn run<F: Future>(&self, uid: &str, probe: impl Fn() -> F) -> F::Output {
        let mut holds = self.0.subscribe();
        loop {
            let until = held_until(&holds.borrow_and_update(), uid);
            if let Some(until) = until {
                let _ = tokio::time::timeout_at(until, holds.changed()).await;
                continue;
            }

            let pause_begins = async {
                // `self` holds the sender, so this never fails.
                let _ = holds.wait_for(|holds| held_until(holds, uid).is_some()).await;
            };
            tokio::select! {
                biased;
                () = pause_begins => {}
                outcome = probe() => return outcome,
            }
        }
    }
}

fn held_until(holds: &HashMap<String, Instant>, uid: &str) -> Option<Instant> {
    holds.get(uid).copied().filter(|until| *until > Instant::now())
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_probe_outside_the_pause_counts() {
        let seconds = Duration::from_secs;
        // The pod `db` is paused at 10 s, for at most 15 s. A probe takes 2 s.
        for (uid, due_s, pause_s, expected_start_s) in [
            ("db", 7, Some(3), 7),
            ("db", 9, Some(3), 14),
            ("db", 11, Some(3), 14),
            ("db", 15, Some(3), 15),
            ("db", 11, None, 26),
            ("web", 9, Some(3), 9),
        ] {
            let holds = ProbeHolds::default();
            let origin = Instant::now();
            let pause = async {
                let uids = ["db".to_owned()];
                sleep(seconds(10)).await;
                holds.hold_until(&uids, Instant::now() + seconds(15));
                if let Some(pause_s) = pause_s {
                    sleep(seconds(pause_s)).await;
                    holds.hold_until(&uids, Instant::now());
                }
            };
            let probe = || async move {
                let start_s = origin.elapsed().as_secs();
                sleep(Duration::from_secs(2)).await;
                start_s
            };
            let prober = async {
                sleep(seconds(due_s)).await;
                holds.run(uid, probe).await
            };

            let ((), actual) = tokio::join!(pause, prober);
            assert_eq!(actual, expected_start_s, "{uid} is due at {due_s} s");
        }
    }
}
