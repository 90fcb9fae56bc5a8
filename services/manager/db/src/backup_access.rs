//! Queries that decide which cell may have a cluster's backup key.
//!
//! Only rows that a manager has chosen count. Nothing that a cell reports is among them.

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId};

use super::{DbError, ManagerDb, from_row, sql};

/// The relation of one cell to one cluster's backup.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupAccess {
    /// The cell has a replica of the cluster, in any role.
    pub is_replica: bool,
    /// The cell fills a fork of the cluster, or stands in for the cluster's cells.
    pub is_reader: bool,
}

from_row!(BackupAccess { is_replica, is_reader });

impl ManagerDb {
    /// A cell outside the shard that has the backup gets no access, even if it has a replica.
    pub async fn backup_access(
        &self,
        cluster: ClusterId,
        cell: CellId,
        now: Timestamp,
    ) -> Result<BackupAccess, DbError> {
        let select = sql("SELECT
             (SELECT COUNT(*) FROM cluster_replicas WHERE cluster_id = $1 AND cell_id = $2) AS is_replica,
             (SELECT COUNT(*) FROM backup_readers WHERE cluster_id = $1 AND cell_id = $2 AND expires_ms > $3)
                 + (SELECT COUNT(*) FROM cluster_origins o JOIN clusters c ON c.id = o.cluster_id
                     JOIN cluster_replicas r ON r.cluster_id = o.cluster_id
                     WHERE o.source_id = $1 AND c.state = 'creating' AND r.cell_id = $2) AS is_reader
             FROM clusters backed_up JOIN cells ON cells.shard = backed_up.shard
             WHERE backed_up.id = $1 AND cells.id = $2");
        Ok(self.one(select.bind(cluster).bind(cell).bind(now)).await?.unwrap_or_default())
    }

    /// Lets `cell` stand in for the cluster's cells until `expires_at`, in place of any other cell.
    pub async fn put_backup_reader(
        &self,
        cluster: ClusterId,
        cell: CellId,
        expires_at: Timestamp,
    ) -> Result<(), DbError> {
        self.run(sql("DELETE FROM backup_readers WHERE cluster_id NOT IN (SELECT id FROM clusters)")).await?;
        let upsert = sql("INSERT INTO backup_readers (cluster_id, cell_id, expires_ms) VALUES ($1, $2, $3)
             ON CONFLICT (cluster_id) DO UPDATE SET cell_id = excluded.cell_id, expires_ms = excluded.expires_ms");
        self.run(upsert.bind(cluster).bind(cell).bind(expires_at)).await.map(drop)
    }
}
