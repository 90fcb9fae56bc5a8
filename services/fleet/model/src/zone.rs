//! Draining a whole zone, and the forecast of its effects ([`forecast_drain`]).
//!
//! Not here: the moves themselves, which are those of a draining cell (`replication`).

use base_ids::{CellId, Slug};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::placement::ObservedCells;
use crate::replication::{CellState, ClusterReplicas, plan};

/// The cells of a zone, and what a drain has left to do there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneInfo {
    pub name: String,
    #[schema(value_type = Vec<String>)]
    pub active_cells: Vec<Slug>,
    #[schema(value_type = Vec<String>)]
    pub draining_cells: Vec<Slug>,
    /// The number of clusters with several replicas that the zone's cells lead.
    pub leaders: u32,
    pub drain: DrainForecast,
}

/// The effects of draining all cells of a zone, if the other cells stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainForecast {
    /// Replicas that move to other zones.
    pub moving_replicas: u32,
    /// Replicas that no other cell can take, or whose cluster has no quorum.
    pub staying_replicas: u32,
    /// Clusters that keep half or more of their replicas in the zone, and are unavailable while it is stopped.
    pub dependent_clusters: u32,
}

/// The state that an operator can give to all cells of a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ZoneState {
    Active,
    Draining,
}

/// Request to drain or resume the cells of a zone. Cells that are marked as lost stay so.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateZone {
    pub state: ZoneState,
}

/// Plans the moves of `clusters` as the manager would if all cells of `zone` were draining, and counts the outcome.
pub fn forecast_drain(zone: &str, clusters: &[ClusterReplicas], mut fleet: ObservedCells) -> DrainForecast {
    let mut zone_cells = Vec::new();
    for (id, cell) in fleet.iter_mut().filter(|(_, cell)| cell.zone == zone) {
        zone_cells.push(*id);
        if cell.state == CellState::Active {
            cell.state = CellState::Draining;
        }
    }
    let count_in_zone =
        |cells: &[CellId]| cells.iter().map(|cell| u32::from(zone_cells.contains(cell))).sum::<u32>();

    let mut forecast = DrainForecast::default();
    for replicas in clusters {
        let change = plan(replicas, &fleet).unwrap_or_default();
        for cell in &change.join {
            fleet.entry(*cell).and_modify(|cell| cell.replicas += 1);
        }

        let mut cells_after = replicas.staying();
        cells_after.retain(|cell| !change.leave.contains(cell));
        cells_after.extend(&change.join);
        let staying = count_in_zone(&cells_after);
        forecast.moving_replicas += count_in_zone(&change.leave) + count_in_zone(&replicas.leaving);
        forecast.staying_replicas += staying;
        forecast.dependent_clusters += u32::from(staying > 0 && staying as usize * 2 >= cells_after.len());
    }
    forecast
}
