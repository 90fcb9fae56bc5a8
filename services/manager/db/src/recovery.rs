//! Queries for clusters that are restored from their backups because all of their replicas are lost or damaged.
//!
//! Such a cluster has a `recovery_generation`. It first has no replicas, is then placed on new cells, and is an
//! ordinary cluster again once those have confirmed their assignment.

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId};
use fleet_model::recovery::RecoveringCluster;
use fleet_model::shard::ShardName;

use super::isolation::claim_cells;
use super::members::retire_cell;
use super::{CountRow, DbError, DbTransaction, ManagerDb, SqlStatement, from_row, sql};

/// Starts the recovery of the clusters that `$condition` selects. A restored cluster is a new Raft group, so its
/// epoch starts over. A positive `assigned_generation` keeps it from being treated as a new cluster.
macro_rules! start_recovery {
    ($condition:literal) => {
        sql(concat!(
            "UPDATE clusters SET state = 'ready', epoch = 0, changing = 0, rebalance_ms = NULL, recovery_error = NULL,
                 generation = generation + 1, recovery_generation = generation + 1,
                 assigned_generation = CASE WHEN assigned_generation = 0 THEN 1 ELSE assigned_generation END
             WHERE state <> 'deleting' AND ",
            $condition
        ))
    };
}

/// Ends the operations that were changing the lost replicas, in one cluster or in all.
fn fail_operations(cluster: Option<ClusterId>, now: Timestamp) -> SqlStatement {
    sql("UPDATE operations SET state = 'failed', message = 'the cluster is restored from its backup', finished_ms = $2
         WHERE state = 'running' AND kind IN ('cluster.create', 'cluster.resize', 'cluster.move')
             AND ($1 IS NULL OR cluster_id = $1)")
    .bind(cluster)
    .bind(now)
}

/// Ends a cluster's recovery if its cells have confirmed `generation`. The next assignment no longer allows them to
/// create it.
pub(crate) fn finish_recovery(id: ClusterId, generation: i64) -> SqlStatement {
    sql("UPDATE clusters SET recovery_generation = NULL, recovery_error = NULL, generation = generation + 1
         WHERE id = $1 AND recovery_generation <= $2")
    .bind(id)
    .bind(generation)
}

fn insert_replica(id: ClusterId, number: i64, cell: CellId) -> SqlStatement {
    let insert = sql("INSERT INTO cluster_replicas (cluster_id, number, cell_id) VALUES ($1, $2, $3)");
    insert.bind(id).bind(number).bind(cell)
}

/// A cell that was in service when the database was saved.
pub struct FormerCell {
    id: CellId,
    pub name: String,
    pub rpc_address: String,
}

from_row!(FormerCell { id, name, rpc_address });

/// Removes all cells from the fleet for good, and starts the recovery of every cluster. Returns the removed cells.
pub async fn lose_all_cells(tx: &mut DbTransaction, now: Timestamp) -> Result<Vec<FormerCell>, DbError> {
    let select =
        sql("SELECT id, name, rpc_address FROM cells WHERE id NOT IN (SELECT id FROM removed_members)");
    let cells: Vec<FormerCell> = tx.all(select).await?;
    for statement in [
        start_recovery!("1 = 1"),
        fail_operations(None, now),
        sql("DELETE FROM cluster_replicas
             WHERE cluster_id IN (SELECT id FROM clusters WHERE recovery_generation IS NOT NULL)"),
        sql("DELETE FROM stale_replicas"),
        sql("INSERT INTO removed_members (id)
             SELECT id FROM (SELECT id FROM cells UNION SELECT id FROM fleet_members WHERE role = 'cell') lost
             WHERE id NOT IN (SELECT id FROM removed_members)"),
        // This frees the names of the other members. One that has survived registers again with its next heartbeat.
        sql("DELETE FROM fleet_members"),
    ] {
        tx.run(statement).await?;
    }
    for cell in &cells {
        retire_cell(tx, cell.id, true).await?;
    }
    Ok(cells)
}

pub async fn cluster_count(tx: &mut DbTransaction) -> Result<i64, DbError> {
    let count: Option<CountRow> =
        tx.one(sql("SELECT COUNT(*) AS n FROM clusters WHERE state <> 'deleting'")).await?;
    Ok(count.map_or(0, |count| count.0))
}

struct UnplacedRow(ClusterId, ShardName, u8);

from_row!(UnplacedRow("id", "shard", "replicas"));

from_row!(RecoveringCluster { id, organization, name, shard, placed, error: "recovery_error" });

impl ManagerDb {
    /// Starts the recovery of one cluster. It is restored in place on `kept_cells`, which must no longer have its data,
    /// or else waits for new cells. Its other replicas become stale, so their cells delete them if they return.
    /// Returns false if the cluster has changed since `generation`.
    pub async fn start_cluster_recovery(
        &self,
        id: ClusterId,
        generation: i64,
        kept_cells: &[CellId],
        now: Timestamp,
    ) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        if tx.run(start_recovery!("id = $1 AND generation = $2").bind(id).bind(generation)).await? == 0 {
            return Ok(false);
        }
        let retire = sql("INSERT INTO stale_replicas (cluster_id, cell_id, generation)
             SELECT cluster_id, cell_id, $2 FROM cluster_replicas WHERE cluster_id = $1 ON CONFLICT DO NOTHING");
        tx.run(retire.bind(id).bind(generation)).await?;
        tx.run(sql("DELETE FROM cluster_replicas WHERE cluster_id = $1").bind(id)).await?;
        for (number, cell) in (1_i64..).zip(kept_cells) {
            let keep = sql("DELETE FROM stale_replicas WHERE cluster_id = $1 AND cell_id = $2");
            tx.run(keep.bind(id).bind(*cell)).await?;
            tx.run(insert_replica(id, number, *cell)).await?;
        }
        tx.run(fail_operations(Some(id), now)).await?;
        tx.commit().await.map(|()| true)
    }

    /// Returns the recovering clusters that wait for shared cells, with their shards and numbers of replicas.
    pub async fn unplaced_clusters(&self) -> Result<Vec<(ClusterId, ShardName, u8)>, DbError> {
        let select = sql("SELECT id, COALESCE(target_shard, shard) AS shard, replicas
             FROM clusters c WHERE recovery_generation IS NOT NULL AND state = 'ready'
             AND isolated = 0 AND NOT EXISTS (SELECT 1 FROM cluster_replicas r WHERE r.cluster_id = c.id)");
        let rows: Vec<UnplacedRow> = self.all(select).await?;
        Ok(rows.into_iter().map(|UnplacedRow(id, shard, replicas)| (id, shard, replicas)).collect())
    }

    /// Gives a recovering or new cluster its replicas. Does nothing if it has some already, if it now belongs in
    /// another shard than the cells, or if a dedicated cell was taken.
    pub async fn insert_first_replicas(&self, id: ClusterId, cells: &[CellId]) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        let claim = sql(
            "UPDATE clusters SET generation = generation + 1
             WHERE id = $1 AND (state = 'creating' OR (recovery_generation IS NOT NULL AND state = 'ready'))",
        );
        if tx.run(claim.bind(id)).await? == 0 || !claim_cells(&mut tx, cells).await? {
            return Ok(());
        }
        // A cell that was lost and has returned must first delete its old replica.
        for cell in cells {
            let obstacles = sql("SELECT (SELECT COUNT(*) FROM cluster_replicas WHERE cluster_id = $1)
                 + (SELECT COUNT(*) FROM stale_replicas WHERE cluster_id = $1 AND cell_id = $2)
                 + (SELECT COUNT(*) FROM clusters c JOIN cells ON cells.shard <> COALESCE(c.target_shard, c.shard)
                    WHERE c.id = $1 AND cells.id = $2) AS n");
            if tx.one::<CountRow>(obstacles.bind(id).bind(*cell)).await?.is_some_and(|count| count.0 > 0) {
                return Ok(());
            }
        }
        for (number, cell) in (1_i64..).zip(cells) {
            tx.run(insert_replica(id, number, *cell)).await?;
        }
        tx.commit().await
    }

    /// Deletes the rows of removed cells to which nothing refers any more.
    pub async fn delete_unused_removed_cells(&self) -> Result<(), DbError> {
        let delete = sql("DELETE FROM cells WHERE id IN (SELECT id FROM removed_members)
             AND NOT EXISTS (SELECT 1 FROM cluster_replicas WHERE cell_id = cells.id)
             AND NOT EXISTS (SELECT 1 FROM stale_replicas WHERE cell_id = cells.id)");
        self.run(delete).await.map(drop)
    }

    /// Records why a cluster's backup could not be read. Does nothing unless the cluster is recovering.
    pub async fn set_recovery_error(&self, id: ClusterId, error: &str) -> Result<(), DbError> {
        let update = sql("UPDATE clusters SET recovery_error = $2
             WHERE id = $1 AND recovery_generation IS NOT NULL AND COALESCE(recovery_error, '') <> $2");
        self.run(update.bind(id).bind(error)).await.map(drop)
    }

    /// Returns the number of recovering clusters, and up to `limit` of them, starting with the failed ones.
    pub async fn recovering_clusters(&self, limit: i64) -> Result<(i64, Vec<RecoveringCluster>), DbError> {
        let count = sql("SELECT COUNT(*) AS n FROM clusters WHERE recovery_generation IS NOT NULL");
        let count = self.one::<CountRow>(count).await?.map_or(0, |count| count.0);
        let select = sql("SELECT c.id, o.name AS organization, COALESCE(c.deleted_name, c.name) AS name,
                 c.shard, c.recovery_error,
                 (SELECT COUNT(*) FROM cluster_replicas r WHERE r.cluster_id = c.id) AS placed
             FROM clusters c JOIN organizations o ON o.id = c.organization_id
             WHERE c.recovery_generation IS NOT NULL ORDER BY c.recovery_error IS NULL, c.id LIMIT $1");
        Ok((count, self.all(select.bind(limit)).await?))
    }
}
