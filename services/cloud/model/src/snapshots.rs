//! Automatic snapshots of cloud volumes, and the copies that a fork makes from them.

use std::time::Duration;

use base_ids::ClusterId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::pool::whole_number;

/// The default retention of backups, so that each restore point has a snapshot.
const DEFAULT_RETENTION_SECONDS: u32 = 7 * 86_400;

/// The automatic snapshots of a cluster's cloud volumes. They are billed, and scheduled ones count toward the quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VolumeSnapshotSettings {
    /// Seconds between two snapshots of each bound volume, at least 300. By default, none are scheduled.
    #[serde(deserialize_with = "whole_number")]
    #[schema(minimum = 300, maximum = 31_622_400)]
    pub interval_seconds: Option<u32>,
    /// Seconds for which an automatic snapshot is kept, at least 3,600. The default is 7 days, and for a last snapshot
    /// the time for which a deletion can be undone.
    #[serde(deserialize_with = "whole_number")]
    #[schema(minimum = 3600, maximum = 31_622_400)]
    pub retention_seconds: Option<u32>,
    /// True if the volume of a deleted claim is deleted only after a last snapshot, from which an undo brings the data
    /// back. The default is true, except in forks and in clusters from before release 0.3.0.
    #[schema(value_type = Option<bool>)]
    pub before_deletion: bool,
    /// True if a pod with several volumes may be paused for up to 15 seconds, so that their snapshots are from one
    /// moment. That happens only where the provider cannot snapshot them together. The default is true. Setting all of
    /// `volume_snapshots` to null keeps this value.
    pub pause_writes: Option<bool>,
}

impl VolumeSnapshotSettings {
    /// Returns the retention that is in effect.
    pub fn retention(&self) -> Duration {
        Duration::from_secs(self.retention_seconds.unwrap_or(DEFAULT_RETENTION_SECONDS).into())
    }

    /// Returns the value of `pause_writes` that is in effect.
    pub fn may_pause_writes(&self) -> bool {
        self.pause_writes.unwrap_or(true)
    }
}

/// The copy of one claim's volume from a cluster to its fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCopy {
    pub source: ClusterId,
    /// `namespace/name`, in both clusters.
    pub claim: String,
    /// The ID of the source's volume.
    pub volume_id: String,
    pub provider: String,
    /// The zone in which the fork asks for its volume.
    pub zone: String,
    pub size_bytes: u64,
    pub is_block: bool,
    /// The client token of the snapshot that the source takes for this copy. `None` if an earlier one is used.
    pub snapshot_token: Option<String>,
    /// The ID of the snapshot, once it is ready. The fork may then create a volume from it.
    pub snapshot_id: Option<String>,
    /// The reason why the snapshot is not ready, if it has failed.
    pub problem: Option<String>,
    /// True if the user accepts snapshots of one pod's volumes that are not from one moment.
    #[serde(default)]
    pub allow_inconsistent: bool,
}

/// The unfinished copies in which a cluster takes part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeCopies {
    /// The cluster takes or keeps a snapshot for each of these, until it leaves the list.
    pub outgoing: Vec<VolumeCopy>,
    /// The cluster is the fork of these.
    pub incoming: Vec<VolumeCopy>,
}
