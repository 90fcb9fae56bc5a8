//! Queries for the ID of the fleet that owns this database.

use base_ids::FleetId;

use super::{DbError, DbRow, FromDbRow, ManagerDb, sql};

struct IdRow(FleetId);

impl FromDbRow for IdRow {
    fn read(row: &DbRow) -> Result<IdRow, sqlx::Error> {
        Ok(IdRow(row.parsed("id")?))
    }
}

impl ManagerDb {
    pub(crate) async fn fleet_id(&self) -> Result<Option<FleetId>, DbError> {
        let row: Option<IdRow> = self.one(sql("SELECT id FROM fleet")).await?;
        Ok(row.map(|row| row.0))
    }

    /// Records `candidate` as the owner unless there already is one. Returns the resulting owner.
    pub(crate) async fn claim_fleet(&self, candidate: FleetId) -> Result<FleetId, DbError> {
        let insert = sql("INSERT INTO fleet (slot, id) VALUES (1, $1) ON CONFLICT (slot) DO NOTHING");
        self.run(insert.bind(candidate)).await?;
        self.fleet_id().await?.ok_or(DbError::Constraint)
    }
}
