//! Tracks which clusters are idle or hibernated, as last reported by their cells. This is soft state for
//! display and may be a second old.
//!
//! Not here: manual hibernation, which is stored in the cluster's row (`http/hibernation`).

use std::collections::HashMap;

use base_ids::CellId;
use fleet_model::{ActivityState, Cluster};
use fleet_rpc::HealthResponse;
use parking_lot::RwLock;

/// The activity reports of the reachable cells.
#[derive(Debug, Default)]
pub(crate) struct ActivityTracker(RwLock<HashMap<CellId, ActivityReport>>);

/// One cell's cluster IDs, in the ascending order in which they were received.
#[derive(Debug)]
struct ActivityReport {
    idle: Vec<[u8; 16]>,
    hibernated: Vec<[u8; 16]>,
}

impl ActivityTracker {
    pub(crate) fn update(&self, cell: CellId, health: &HealthResponse) {
        let ids = |packed: &[u8]| packed.as_chunks().0.to_vec();
        self.0
            .write()
            .insert(cell, ActivityReport { idle: ids(&health.idle), hibernated: ids(&health.hibernated) });
    }

    /// Drops the report of an unreachable cell.
    pub(crate) fn forget(&self, cell: CellId) {
        self.0.write().remove(&cell);
    }

    /// Sets the activity state of `cluster`.
    pub(crate) fn with_activity(&self, mut cluster: Cluster) -> Cluster {
        if cluster.hibernation.is_none() {
            let (cells, id) = (self.0.read(), *cluster.id.as_uuid().as_bytes());
            let replicas = cluster.cells.iter().filter_map(|cell| cells.get(cell)).map(|report| {
                match (report.hibernated.binary_search(&id), report.idle.binary_search(&id)) {
                    (Ok(_), _) => ActivityState::Hibernated,
                    (_, Ok(_)) => ActivityState::Idle,
                    _ => ActivityState::Active,
                }
            });
            // Only a leader becomes idle, and replicas hibernate one at a time. Mixed states therefore count
            // as idle.
            let combine = |a, b| if a == b { a } else { ActivityState::Idle };
            cluster.activity = replicas.reduce(combine).unwrap_or_default();
        }
        cluster
    }
}
