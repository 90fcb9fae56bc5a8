//! Describes a zone for the operator who drains it.

use std::collections::BTreeMap;

use fleet_model::replication::CellState;
use fleet_model::zone::{ZoneInfo, forecast_drain};
use futures::future::BoxFuture;
use manager_db::{CellRow, DbError};
use manager_lifecycle::LifecycleState;
use manager_lifecycle::replication::{observed_cells, observed_replicas};

/// Returns `None` if no cell is in the zone. It reads every cluster that has a replica there.
pub fn describe<'a>(
    state: &'a LifecycleState,
    zone: &'a str,
) -> BoxFuture<'a, Result<Option<ZoneInfo>, DbError>> {
    Box::pin(async move {
        let all_cells = state.db.cells().await?;
        let cells: Vec<&CellRow> = all_cells.iter().filter(|cell| cell.zone == zone).collect();
        if cells.is_empty() {
            return Ok(None);
        }

        let fleet = observed_cells(state, &all_cells);
        let mut clusters = BTreeMap::new();
        for cell in &cells {
            for placement in state.db.placements_on(cell.id).await? {
                clusters.insert(placement.cluster, observed_replicas(state, &placement, &fleet));
            }
        }
        let clusters: Vec<_> = clusters.into_values().collect();

        let names = |desired: CellState| {
            cells.iter().filter(|cell| cell.state == desired).map(|cell| cell.name.clone()).collect()
        };
        Ok(Some(ZoneInfo {
            name: zone.to_owned(),
            active_cells: names(CellState::Active),
            draining_cells: names(CellState::Draining),
            leaders: cells.iter().map(|cell| state.observed.leaders_on(cell.id)).sum(),
            drain: forecast_drain(zone, &clusters, fleet),
        }))
    })
}
