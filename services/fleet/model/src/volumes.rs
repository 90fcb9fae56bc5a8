//! A cluster's cloud volumes and snapshots as its ledger has them, and the handover of a volume.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ClusterQuery;

/// The kind of a receipt's line for a volume that was handed over. Such a volume is neither metered nor retained.
pub const HANDED_OVER_KIND: &str = "handed-over-volume";

/// A cloud volume or a snapshot of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterVolume {
    /// The provider's ID. Empty until the provider has created the resource.
    pub id: String,
    /// `volume` or `snapshot`.
    pub kind: String,
    pub provider: String,
    /// `creating`, `ready`, `deleting` or `handed_over`. The claim has a condition if its volume or snapshot fails.
    pub state: String,
    /// `namespace/name` of the claim that has or had the data. Empty if that is not known.
    pub claim: String,
    pub size_bytes: u64,
    /// The zone of a volume, or of the volume of a snapshot. Empty if that is not known.
    pub zone: String,
    /// True if the resource outlives its cluster, as with the policy `Retain`.
    pub retain: bool,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
    /// The reason for a snapshot: `requested`, `scheduled`, `before_deletion` or `fork`. Absent if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The ID of the volume of a snapshot. Absent if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_volume: Option<String>,
    /// The ID of the set of snapshots that are taken and deleted together. Only scheduled snapshots and those for forks
    /// have one, since release 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// The state of the set: `one_moment`, `separate` if a pod may have written between its snapshots, `pending` while
    /// that is not known, or `incomplete` if it has lost a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<String>,
}

impl ClusterVolume {
    pub fn is_volume(&self, id: &str) -> bool {
        self.kind == "volume" && self.id == id && !id.is_empty()
    }

    pub fn is_handed_over(&self) -> bool {
        self.state == "handed_over"
    }
}

/// Asks the leader for the cluster's volumes and snapshots, oldest first. It wakes the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct VolumesQuery {}

impl ClusterQuery for VolumesQuery {
    const NAME: &'static str = "volumes";
    type Response = Vec<ClusterVolume>;
}

/// Tells the leader that the provider has handed over a volume. The leader closes the volume's ledger entry, and marks
/// its PersistentVolume.
#[derive(Debug, Serialize, Deserialize)]
pub struct FinishHandoverQuery {
    pub volume_id: String,
}

impl ClusterQuery for FinishHandoverQuery {
    const NAME: &'static str = "finish_handover";
    type Response = ();
}

/// Tells the leader to delete an automatic snapshot. The response is false if the cluster has no such snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeleteSnapshotQuery {
    pub id: String,
}

impl ClusterQuery for DeleteSnapshotQuery {
    const NAME: &'static str = "delete_snapshot";
    type Response = bool;
}
