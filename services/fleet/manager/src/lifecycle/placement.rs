//! Chooses the cells for a new cluster from their observed status.
//!
//! Not here: the placement rules (`fleet_model::placement`), and moving a running cluster (`replication`).

use base_ids::CellId;
use fleet_model::placement::{CandidateCell, PlacementError, place};
use fleet_model::replication::CellState;

use crate::db::DbError;
use crate::problem::ApiError;
use crate::{ManagerState, observe};

/// Chooses the cells for a new cluster, refreshing their status once if none has room.
pub(super) async fn place_cluster(state: &ManagerState, replicas: u8) -> Result<Vec<CellId>, ApiError> {
    let cells = match choose_cells(state, replicas).await? {
        Err(PlacementError::NoRoom { .. }) => {
            observe::refresh(state).await;
            choose_cells(state, replicas).await?
        }
        chosen => chosen,
    };
    cells.map_err(|error| match error {
        PlacementError::TooFewCells { .. } => ApiError::Conflict(error.to_string()),
        PlacementError::NoCells | PlacementError::NoRoom { .. } => ApiError::Unavailable(error.to_string()),
    })
}

/// Chooses cells from their cached status, which may be a second old.
async fn choose_cells(
    state: &ManagerState,
    replicas: u8,
) -> Result<Result<Vec<CellId>, PlacementError>, DbError> {
    let cells = state.db.cells().await?;
    let candidates: Vec<CandidateCell> = cells
        .into_iter()
        .map(|cell| CandidateCell {
            id: cell.id,
            reachable: state.observed.is_reachable(cell.id),
            clusters: cell.clusters,
            capacity: if cell.state == CellState::Active { state.observed.capacity(&cell) } else { 0 },
        })
        .collect();
    Ok(place(&candidates, replicas).map(|mut chosen| {
        // The first cell creates the Raft group and becomes its leader. Rotate the list to spread leaders
        // over equally loaded cells.
        let first = candidates.iter().find(|cell| Some(&cell.id) == chosen.first());
        let offset = first.map_or(0, |cell| cell.clusters as usize % chosen.len());
        chosen.rotate_left(offset);
        chosen
    }))
}
