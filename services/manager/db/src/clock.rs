//! Reads the database's clock, and stores the fleet's confirmed time.

use base_clock::Timestamp;

use super::{DbError, ManagerDb, from_row, sql};

/// The times that the database knows.
#[derive(Debug, Clone, Copy)]
pub struct ClockRow {
    /// The server's clock. `None` for SQLite, which has the manager's.
    pub server_time: Option<Timestamp>,
    /// `None` until a manager has stored one.
    pub confirmed: Option<Timestamp>,
    /// The number of times that the operator has confirmed the clock.
    pub confirmations: i64,
}

from_row!(ClockRow { server_time: "server_ms", confirmed: "confirmed_ms", confirmations });

impl ManagerDb {
    pub async fn clock(&self) -> Result<ClockRow, DbError> {
        let select = match self.is_shared() {
            true => {
                "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint AS server_ms,
                     MAX(confirmed_ms) AS confirmed_ms, COALESCE(MAX(confirmations), 0) AS confirmations FROM fleet_clock"
            }
            false => {
                "SELECT CAST(NULL AS BIGINT) AS server_ms,
                     MAX(confirmed_ms) AS confirmed_ms, COALESCE(MAX(confirmations), 0) AS confirmations FROM fleet_clock"
            }
        };
        Ok(self.one(sql(select)).await?.ok_or(sqlx::Error::RowNotFound)?)
    }

    /// Stores the confirmed time, unless the database has more than `confirmations`.
    pub async fn store_confirmed_time(&self, time: Timestamp, confirmations: i64) -> Result<(), DbError> {
        let upsert = sql("INSERT INTO fleet_clock (id, confirmed_ms, confirmations) VALUES (1, $1, $2)
             ON CONFLICT (id) DO UPDATE SET confirmed_ms = excluded.confirmed_ms, confirmations = excluded.confirmations
             WHERE fleet_clock.confirmations <= excluded.confirmations");
        self.run(upsert.bind(time).bind(confirmations)).await.map(drop)
    }
}
