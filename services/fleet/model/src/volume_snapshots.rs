//! The validation of a cluster's snapshot schedule, and the query with which the manager follows a fork's copies.

use serde::{Deserialize, Serialize};

use crate::{FieldProblem, VolumeCopy, VolumeSnapshotSettings};

/// Clouds limit the rate of snapshots per volume, and a large one takes minutes.
const MIN_INTERVAL_SECONDS: u32 = 300;
/// A shorter time would end before anyone has noticed a mistake.
const MIN_RETENTION_SECONDS: u32 = 3600;
/// Allows a yearly schedule.
const MAX_SECONDS: u32 = 366 * 86_400;
/// Allows a week of hourly snapshots. A cluster can have 500 in all.
const MAX_SNAPSHOTS_PER_VOLUME: u64 = 200;

/// Returns one problem per invalid field, with pointers that start at the cluster's settings.
pub(crate) fn validate(settings: &VolumeSnapshotSettings) -> Vec<FieldProblem> {
    let mut problems = Vec::new();
    for (name, value, min) in [
        ("interval_seconds", settings.interval_seconds, MIN_INTERVAL_SECONDS),
        ("retention_seconds", settings.retention_seconds, MIN_RETENTION_SECONDS),
    ] {
        if value.is_some_and(|seconds| !(min..=MAX_SECONDS).contains(&seconds)) {
            let detail = format!("must be from {min} to {MAX_SECONDS}");
            problems.push(FieldProblem::new(format!("/volume_snapshots/{name}"), detail));
        }
    }
    problems
}

/// Returns the reason why a schedule would keep too many snapshots, if it does.
pub fn check_snapshot_count(settings: &VolumeSnapshotSettings) -> Result<(), String> {
    let interval = settings.interval_seconds.map(u64::from);
    match interval.and_then(|interval| settings.retention().as_secs().checked_div(interval)) {
        Some(count) if count > MAX_SNAPSHOTS_PER_VOLUME => Err(format!(
            "would keep {count} snapshots of each volume, and the limit is {MAX_SNAPSHOTS_PER_VOLUME}; choose a \
             longer interval or a shorter retention"
        )),
        _ => Ok(()),
    }
}

/// Asks the source or the fork how far these copies have come. It wakes the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumeCopyQuery {
    pub copies: Vec<VolumeCopy>,
}

impl crate::ClusterQuery for VolumeCopyQuery {
    const NAME: &'static str = "volume_copies";
    /// One item for each copy, in their order.
    type Response = Vec<CopyProgress>;
}

/// The part that one cluster has played in a [`VolumeCopy`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyProgress {
    /// The cluster works on it. `problem` is the last failure, which is retried.
    Pending { problem: Option<String> },
    /// The source has the snapshot, and all others of its set.
    SnapshotReady {
        id: String,
        /// False if a cell of release 0.2.0 has taken or reports the snapshot.
        #[serde(default)]
        is_in_set: bool,
    },
    /// The source has given up on a set from one moment, and the copy does not allow another. `reason` has the remedy.
    NotFromOneMoment { reason: String },
    /// The source has neither the snapshot nor the volume.
    VolumeGone,
    /// The fork's claim has its volume, or no longer needs one.
    Finished,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_has_limits() {
        for (interval_seconds, retention_seconds, expected) in [
            (None, None, true),
            (Some(3600), None, true),
            (Some(300), Some(3600), true),
            (Some(299), Some(3600), false),
            (Some(0), None, false),
            (Some(300), None, false),
            (None, Some(3599), false),
            (None, Some(u32::MAX), false),
        ] {
            let settings = VolumeSnapshotSettings {
                interval_seconds,
                retention_seconds,
                before_deletion: true,
                pause_writes: None,
            };
            let is_valid = validate(&settings).is_empty() && check_snapshot_count(&settings).is_ok();
            assert_eq!(is_valid, expected, "{settings:?}");
        }
    }
}
