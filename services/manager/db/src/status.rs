//! Queries for the fleet's status.

use std::collections::BTreeMap;

use base_ids::{CellId, ClusterId};

use super::{DbError, ManagerDb, from_row, sql};

struct StateCountRow(String, u32);

from_row!(StateCountRow("state", "clusters"));

struct ClusterIdRow(ClusterId);

from_row!(ClusterIdRow("id"));

struct ReplicaRow(ClusterId, CellId);

from_row!(ReplicaRow("cluster_id", "cell_id"));

impl ManagerDb {
    /// Returns the number of clusters in each state. The state `ready` is always present.
    pub async fn cluster_counts(&self) -> Result<BTreeMap<String, u64>, DbError> {
        let rows: Vec<StateCountRow> =
            self.all(sql("SELECT CASE WHEN state = 'ready' AND deleted_ms IS NOT NULL THEN 'deleted'
                 WHEN state = 'ready' AND recovery_generation IS NOT NULL THEN 'recovering' ELSE state END AS state,
                 COUNT(*) AS clusters FROM clusters GROUP BY 1")).await?;
        let counts = rows.into_iter().map(|StateCountRow(state, count)| (state, count.into()));
        Ok([("ready".to_owned(), 0)].into_iter().chain(counts).collect())
    }

    /// Returns the clusters that [`ManagerDb::cluster_counts`] counts as `recovering`.
    pub async fn recovering_cluster_ids(&self) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT id FROM clusters
             WHERE recovery_generation IS NOT NULL AND state = 'ready' AND deleted_ms IS NULL ORDER BY id");
        let rows: Vec<ClusterIdRow> = self.all(select).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Returns the ready clusters that have fewer replicas than they should. Joining replicas count, so a cluster that
    /// is being resized or moved lacks none.
    pub async fn cluster_ids_lacking_replicas(&self) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT c.id FROM clusters c
             WHERE c.state = 'ready' AND c.deleted_ms IS NULL AND c.recovery_generation IS NULL
                 AND c.replicas > (SELECT COUNT(*) FROM cluster_replicas r WHERE r.cluster_id = c.id)");
        let rows: Vec<ClusterIdRow> = self.all(select).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Returns the voting replicas of each ready cluster that has a replica on `cell` and is not recovering.
    pub async fn replica_sets_with(&self, cell: CellId) -> Result<BTreeMap<ClusterId, Vec<CellId>>, DbError> {
        let statement = sql("SELECT peer.cluster_id, peer.cell_id
             FROM cluster_replicas r
                 JOIN clusters c ON c.id = r.cluster_id
                 JOIN cluster_replicas peer ON peer.cluster_id = r.cluster_id
             WHERE r.cell_id = $1 AND c.state = 'ready' AND c.deleted_ms IS NULL AND peer.role <> 'joining'
                 AND c.recovery_generation IS NULL");
        let mut sets: BTreeMap<ClusterId, Vec<CellId>> = BTreeMap::new();
        for ReplicaRow(cluster, cell) in self.all(statement.bind(cell)).await? {
            sets.entry(cluster).or_default().push(cell);
        }
        Ok(sets)
    }
}
