//! Queries for the ID of the fleet that owns this database.

use base_ids::FleetId;

use super::{DbError, ManagerDb, from_row, sql};

struct IdRow(FleetId);

from_row!(IdRow("id"));

impl ManagerDb {
    pub async fn fleet_id(&self) -> Result<Option<FleetId>, DbError> {
        let row: Option<IdRow> = self.one(sql("SELECT id FROM fleet")).await?;
        Ok(row.map(|row| row.0))
    }

    /// Records `candidate` as the owner unless there already is one. Returns the resulting owner.
    pub async fn claim_fleet(&self, candidate: FleetId) -> Result<FleetId, DbError> {
        let insert = sql("INSERT INTO fleet (slot, id) VALUES (1, $1) ON CONFLICT (slot) DO NOTHING");
        self.run(insert.bind(candidate)).await?;
        self.fleet_id().await?.ok_or(DbError::Constraint)
    }
}
