//! Queries for the queue of placement checks, the state of the rebalancer, and stalled creations.
//!
//! Not here: the replicas themselves (`replication`).

use base_ids::ClusterId;
use fleet_model::placement::rebalance::RebalanceStatus;

use super::clusters::IdRow;
use super::{DbError, DbRow, FromDbRow, ManagerDb, SqlStatement, sql, to_json};

impl FromDbRow for RebalanceStatus {
    fn read(row: &DbRow) -> Result<RebalanceStatus, sqlx::Error> {
        Ok(RebalanceStatus { paused: row.get("paused")?, ..row.json("status")? })
    }
}

/// Returns the statement that queues a check of the cluster's placement.
pub(crate) fn request_check(cluster: ClusterId) -> SqlStatement {
    // The update locks an existing row, so that it is not taken from the queue before this transaction commits.
    sql("INSERT INTO placement_checks (cluster_id) VALUES ($1)
         ON CONFLICT (cluster_id) DO UPDATE SET cluster_id = excluded.cluster_id")
    .bind(cluster)
}

impl ManagerDb {
    /// Removes up to `limit` clusters from the queue of placement checks and returns them.
    pub async fn take_placement_checks(&self, limit: i64) -> Result<Vec<ClusterId>, DbError> {
        if self.one::<IdRow>(sql("SELECT cluster_id AS id FROM placement_checks LIMIT 1")).await?.is_none() {
            return Ok(Vec::new());
        }
        let take = sql("DELETE FROM placement_checks
             WHERE cluster_id IN (SELECT cluster_id FROM placement_checks LIMIT $1) RETURNING cluster_id AS id");
        let mut tx = self.begin().await?;
        let rows: Vec<IdRow> = tx.all(take.bind(limit)).await?;
        tx.commit().await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    pub async fn rebalance_status(&self) -> Result<RebalanceStatus, DbError> {
        Ok(self.one(sql("SELECT paused, status FROM rebalance")).await?.unwrap_or_default())
    }

    /// Stores all of `status` except `paused`.
    pub async fn set_rebalance_status(&self, status: &RebalanceStatus) -> Result<(), DbError> {
        self.run(sql("UPDATE rebalance SET status = $1").bind(to_json(status))).await.map(drop)
    }

    pub async fn set_rebalance_paused(&self, paused: bool) -> Result<(), DbError> {
        self.run(sql("UPDATE rebalance SET paused = $1").bind(paused)).await.map(drop)
    }

    /// Returns the clusters that are being created.
    pub async fn creating_clusters(&self) -> Result<Vec<ClusterId>, DbError> {
        // The first condition selects the partial index.
        let select = sql("SELECT id FROM clusters WHERE state <> 'ready' AND state = 'creating'");
        Ok(self.all::<IdRow>(select).await?.into_iter().map(|row| row.0).collect())
    }
}
