//! Queries for lease rows. Every write is conditional, so at most one of several managers succeeds.

use super::{DbError, ManagerDb, from_row, sql};

/// A lease as it is stored. The default stands for a missing row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseRow {
    /// Empty if no manager holds the lease.
    pub holder: String,
    pub renewals: i64,
    pub reachable_cells: u32,
}

from_row!(LeaseRow { holder, renewals, reachable_cells });

impl ManagerDb {
    pub async fn lease(&self, name: &str) -> Result<LeaseRow, DbError> {
        let statement = sql("SELECT holder, renewals, reachable_cells FROM leases WHERE name = $1");
        Ok(self.one(statement.bind(name)).await?.unwrap_or_default())
    }

    /// Takes or renews a lease. Returns false if it has changed since `observed` was read.
    pub async fn claim_lease(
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
    pub async fn release_lease(&self, name: &str, holder: &str) -> Result<(), DbError> {
        let statement =
            sql("UPDATE leases SET holder = '', renewals = renewals + 1 WHERE name = $1 AND holder = $2");
        self.run(statement.bind(name).bind(holder)).await.map(drop)
    }
}
