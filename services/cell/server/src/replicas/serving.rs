//! Decides from successive samples whether a replica can serve its clients.
//!
//! Durations are counted in samples and not by the clock, so that a pause of the whole process does not count.
//!
//! Not here: taking the samples (`maintenance::serving`).

use std::collections::BTreeMap;
use std::time::Duration;

use base_ids::ClusterId;
use fleet_rpc::replica_health::Obstacle;

/// Every sample shares its wake-up with a heartbeat.
pub(crate) const SAMPLE_INTERVAL: Duration = crate::peers::HEARTBEAT_INTERVAL.saturating_mul(2);

/// A replica is cut off after 1.5 s without a leader. An election, a transfer or a wake takes less.
const CUT_OFF_SAMPLES: u32 = 5;
/// A replica is behind if an entry is still not applied 3 s after it was known.
const BEHIND_SAMPLES: u32 = 10;

/// The replicas of a cell that cannot serve.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ServingReport {
    /// The replicas that their links or their Raft group keep from serving. Empty while the disk is stalled.
    pub(crate) obstacles: BTreeMap<ClusterId, Obstacle>,
    /// Those replicas and the ones that are closed or damaged, in order. All replicas while the disk is stalled.
    pub(crate) unserved: Vec<ClusterId>,
}

/// The state of a replica at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplicaSample {
    /// True if the replica reaches a leader that has a quorum.
    pub(crate) has_leader: bool,
    pub(crate) is_leader: bool,
    /// As in [`store_raft::ReplicaProgress`].
    pub(crate) applied: u64,
    pub(crate) pending: u64,
}

/// The recent history of a replica. The default is that of a healthy one, which needs no tracker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ServingTracker {
    samples_without_leader: u32,
    /// The position that the replica should reach next, and the number of samples since it was known.
    awaited: Option<(u64, u32)>,
}

impl ServingTracker {
    /// Adds a sample, and returns what keeps the replica from serving.
    pub(crate) fn observe(&mut self, sample: ReplicaSample) -> Obstacle {
        self.samples_without_leader = if sample.has_leader { 0 } else { self.samples_without_leader + 1 };
        self.awaited = match self.awaited {
            // A new leader may have dropped the awaited entry.
            Some((target, age)) if (sample.applied + 1..=sample.pending).contains(&target) => {
                Some((target, age + 1))
            }
            _ => (sample.applied < sample.pending).then_some((sample.pending, 0)),
        };

        let is_behind = self.awaited.is_some_and(|(_, age)| age >= BEHIND_SAMPLES);
        match (self.samples_without_leader > CUT_OFF_SAMPLES, is_behind) {
            (true, _) => Obstacle::CutOff,
            (false, true) if sample.is_leader => Obstacle::NotCommitting,
            (false, true) => Obstacle::Behind,
            (false, false) => Obstacle::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the obstacle that is first reported within ten seconds, and the time until then.
    fn first_obstacle(sample: impl Fn(u64) -> ReplicaSample) -> Option<(Obstacle, u128)> {
        let mut tracker = ServingTracker::default();
        let mut reports = (0..40).map(|tick| (tracker.observe(sample(tick.into())), SAMPLE_INTERVAL * tick));
        reports
            .find(|(obstacle, _)| *obstacle != Obstacle::None)
            .map(|(obstacle, time)| (obstacle, time.as_millis()))
    }

    fn follower(applied: u64, pending: u64) -> ReplicaSample {
        ReplicaSample { has_leader: true, is_leader: false, applied, pending }
    }

    #[test]
    fn only_lasting_conditions_are_obstacles() {
        type Sampler = fn(u64) -> ReplicaSample;
        let cases: [(&str, Sampler, _); 7] = [
            ("quiet", |_| follower(5, 5), None),
            (
                "an election every 2 s",
                |tick| ReplicaSample { has_leader: tick % 8 > 4, ..follower(5, 5) },
                None,
            ),
            ("always a second behind", |tick| follower(100 * tick, 100 * (tick + 4)), None),
            ("an entry that a new leader drops", |tick| follower(5, if tick < 8 { 9 } else { 5 }), None),
            ("no leader", |_| ReplicaSample::default(), Some((Obstacle::CutOff, 1500))),
            ("far behind, but moving", |tick| follower(tick, 1000), Some((Obstacle::Behind, 3000))),
            (
                "a leader whose write does not commit",
                |_| ReplicaSample { is_leader: true, ..follower(5, 6) },
                Some((Obstacle::NotCommitting, 3000)),
            ),
        ];
        for (case, sample, expected) in cases {
            assert_eq!(first_obstacle(sample), expected, "{case}");
        }
    }

    #[test]
    fn an_obstacle_ends_with_its_cause() {
        let mut tracker = ServingTracker::default();
        for _ in 0..100 {
            tracker.observe(ReplicaSample { has_leader: false, ..follower(5, 9) });
        }
        assert_eq!(tracker.observe(follower(8, 9)), Obstacle::Behind);
        assert_eq!(tracker.observe(follower(9, 9)), Obstacle::None);
        assert_eq!(tracker, ServingTracker::default());
    }
}
