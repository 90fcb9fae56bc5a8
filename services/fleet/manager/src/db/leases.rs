//! Queries for lease rows. Every write is conditional, so at most one of several managers succeeds.

use super::{DbError, DbRow, FromDbRow, ManagerDb, sql};

/// A lease as it is stored. The default stands for a missing row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LeaseRow {
    /// Empty if no manager holds the lease.
    pub(crate) holder: String,
    pub(crate) renewals: i64,
    pub(crate) reachable_cells: u32,
}

impl FromDbRow for LeaseRow {
    fn read(row: &DbRow) -> Result<LeaseRow, sqlx::Error> {
        Ok(LeaseRow {
            holder: row.text("holder")?,
            renewals: row.number("renewals")?,
            reachable_cells: row.count("reachable_cells")?,
        })
    }
}

impl ManagerDb {
    pub(crate) async fn lease(&self, name: &str) -> Result<LeaseRow, DbError> {
        let statement = sql("SELECT holder, renewals, reachable_cells FROM leases WHERE name = $1");
        Ok(self.one(statement.bind(name)).await?.unwrap_or_default())
    }

    /// Takes or renews a lease. Returns false if it has changed since `observed` was read.
    pub(crate) async fn claim_lease(
        &self,
        name: &str,
        observed: &LeaseRow,
        holder: &str,
        reachable_cells: u32,
    ) -> Result<bool, DbError> {
        let statement =
            sql("INSERT INTO leases (name, holder, renewals, reachable_cells) VALUES ($1, $2, 1, $3)
             ON CONFLICT (name) DO UPDATE SET holder = excluded.holder, renewals = leases.renewals + 1,
                 reachable_cells = excluded.reachable_cells
             WHERE leases.renewals = $4");
        Ok(self.run(statement.bind(name).bind(holder).bind(reachable_cells).bind(observed.renewals)).await?
            > 0)
    }

    /// Releases a lease if `holder` has it.
    pub(crate) async fn release_lease(&self, name: &str, holder: &str) -> Result<(), DbError> {
        let statement =
            sql("UPDATE leases SET holder = '', renewals = renewals + 1 WHERE name = $1 AND holder = $2");
        self.run(statement.bind(name).bind(holder)).await.map(drop)
    }
}
