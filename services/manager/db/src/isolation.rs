//! Queries for quarantines, and for the admission of clusters to dedicated cells.
//!
//! A cluster's own fault is in its row, so descriptors carry it. The table `quarantines` counts the faults of each
//! organization. The quarantine of a whole organization follows from that count.
//!
//! Not here: the replicas themselves (`replication`).

use std::collections::HashMap;

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId, OrgId, Slug};
use fleet_model::Quarantine;

use super::clusters::{ClusterRow, IdRow};
use super::operations::{OperationRow, insert_operation};
use super::placement::request_check;
use super::{CountRow, DbError, DbTransaction, ManagerDb, from_row, sql, to_json};

struct MessageRow(ClusterId, String);

from_row!(MessageRow("cluster_id", "message"));

struct NameRow(Slug);

from_row!(NameRow("name"));

impl ManagerDb {
    /// Quarantines a cluster for a fault at the assignment's `generation`, and records the finished `operation`.
    /// Returns false if the cluster is already quarantined, or was released since.
    pub async fn quarantine_cluster(
        &self,
        quarantine: &Quarantine,
        generation: i64,
        operation: &OperationRow,
    ) -> Result<bool, DbError> {
        let id = operation.cluster_id;
        let mut tx = self.begin().await?;
        let claim = sql("UPDATE clusters SET quarantine = $2, generation = generation + 1
             WHERE id = $1 AND quarantine IS NULL AND released_generation <= $3");
        if tx.run(claim.bind(id).bind(to_json(quarantine)).bind(generation)).await? == 0 {
            return Ok(false);
        }
        count_quarantine(&mut tx, id, quarantine.since).await?;
        insert_operation(&mut tx, operation).await?;
        let finish =
            sql("UPDATE operations SET state = 'succeeded', progress = 100, finished_ms = created_ms
             WHERE id = $1");
        tx.run(finish.bind(operation.operation.id)).await?;
        tx.commit().await.map(|()| true)
    }

    /// Ends a cluster's quarantine and stops counting it. The cluster may have been purged.
    pub async fn release_cluster(&self, id: ClusterId) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        let release = sql("UPDATE clusters
             SET quarantine = NULL, generation = generation + 1, released_generation = generation + 1
             WHERE id = $1 AND quarantine IS NOT NULL");
        tx.run(release.bind(id)).await?;
        tx.run(sql("DELETE FROM quarantines WHERE cluster_id = $1").bind(id)).await?;
        tx.commit().await
    }

    /// Returns the organization's quarantined clusters that are deleted or purged.
    pub async fn deleted_quarantined_clusters(&self, organization: OrgId) -> Result<Vec<ClusterId>, DbError> {
        let select = sql("SELECT cluster_id AS id FROM quarantines q WHERE organization_id = $1 AND NOT EXISTS
             (SELECT 1 FROM clusters c WHERE c.id = q.cluster_id AND c.deleted_ms IS NULL AND c.state <> 'deleting')");
        Ok(self.all::<IdRow>(select.bind(organization)).await?.into_iter().map(|row| row.0).collect())
    }

    /// Returns up to `limit` organizations that would not be quarantined without their deleted or purged clusters.
    pub async fn organizations_quarantined_by_deleted_clusters(
        &self,
        limit: i64,
    ) -> Result<Vec<Slug>, DbError> {
        let select = sql("SELECT o.name AS name FROM quarantines q JOIN organizations o ON o.id = q.organization_id
                 LEFT JOIN clusters c ON c.id = q.cluster_id AND c.deleted_ms IS NULL AND c.state <> 'deleting'
             GROUP BY o.name HAVING COUNT(*) > 1 AND COUNT(c.id) < 2 ORDER BY o.name LIMIT $1");
        Ok(self.all::<NameRow>(select.bind(limit)).await?.into_iter().map(|row| row.0).collect())
    }

    /// Returns true if two or more quarantines count against the organization.
    pub async fn is_organization_quarantined(&self, organization: OrgId) -> Result<bool, DbError> {
        let count = sql("SELECT COUNT(*) AS n FROM quarantines WHERE organization_id = $1");
        Ok(self.one::<CountRow>(count.bind(organization)).await?.is_some_and(|count| count.0 > 1))
    }

    /// Makes shared cells refuse, or serve again, all clusters of the organization. A cluster that is already deleted
    /// is not marked: it has no clients, and a marked cluster cannot hibernate.
    pub async fn set_organization_quarantined(
        &self,
        organization: OrgId,
        quarantined: bool,
    ) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        // Lock the organization before its clusters, as revocations do.
        tx.run(sql("UPDATE organizations SET name = name WHERE id = $1").bind(organization)).await?;
        let update =
            sql("UPDATE clusters SET quarantined_with_organization = $2, generation = generation + 1
             WHERE organization_id = $1 AND quarantined_with_organization <> $2 AND state <> 'deleting'
                 AND (quarantined_with_organization = 1 OR deleted_ms IS NULL)");
        tx.run(update.bind(organization).bind(quarantined)).await?;
        tx.commit().await
    }

    /// Returns the number of dedicated cells that the organization's clusters other than `except` have requested.
    pub async fn requested_dedicated_cells(
        &self,
        organization: OrgId,
        except: ClusterId,
    ) -> Result<i64, DbError> {
        let sum = sql("SELECT CAST(COALESCE(SUM(replicas), 0) AS BIGINT) AS n FROM clusters
             WHERE organization_id = $1 AND id <> $2 AND isolation = 'dedicated' AND state <> 'deleting'
                 AND deleted_ms IS NULL");
        Ok(self.one::<CountRow>(sum.bind(organization).bind(except)).await?.map_or(0, |sum| sum.0))
    }

    /// Admits a cluster to dedicated cells, or sends it back to shared cells.
    pub async fn set_isolated(&self, id: ClusterId, isolated: bool) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        let update = sql("UPDATE clusters SET isolated = $2, generation = generation + 1 WHERE id = $1");
        tx.run(update.bind(id).bind(isolated)).await?;
        tx.run(request_check(id)).await?;
        tx.commit().await
    }

    /// Inserts the operation of a move that cannot start yet, unless the cluster has changed since `observed`.
    pub async fn insert_waiting_operation(
        &self,
        observed: &ClusterRow,
        operation: &OperationRow,
    ) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        let lock = sql("UPDATE clusters SET changing = 0
             WHERE id = $1 AND generation = $2 AND state = 'ready' AND changing = 0");
        if tx.run(lock.bind(observed.cluster.id).bind(observed.generation)).await? > 0 {
            insert_operation(&mut tx, operation).await?;
        }
        tx.commit().await
    }

    /// Returns the message of every running creation, resize and move.
    pub async fn waiting_messages(&self) -> Result<HashMap<ClusterId, String>, DbError> {
        let select = sql("SELECT cluster_id, message FROM operations
             WHERE state = 'running' AND kind IN ('cluster.create', 'cluster.resize', 'cluster.move')");
        let rows: Vec<MessageRow> = self.all(select).await?;
        Ok(rows.into_iter().map(|MessageRow(id, message)| (id, message)).collect())
    }

    /// Shows on a cluster's creation, resize or move why it waits. An unchanged message is not written.
    pub async fn set_waiting_message(&self, id: ClusterId, message: &str) -> Result<(), DbError> {
        let update = sql("UPDATE operations SET message = $2, progress = 0
             WHERE cluster_id = $1 AND state = 'running' AND message <> $2
                 AND kind IN ('cluster.create', 'cluster.resize', 'cluster.move')");
        self.run(update.bind(id).bind(message)).await.map(drop)
    }

    /// Completes a resize or move that no longer waits, unless the cluster has changed since `observed`.
    pub async fn finish_waiting_operation(
        &self,
        observed: &ClusterRow,
        now: Timestamp,
    ) -> Result<(), DbError> {
        let finish = sql("UPDATE operations
             SET state = 'succeeded', progress = 100, message = 'the replicas are in place', finished_ms = $3
             WHERE cluster_id = $1 AND state = 'running' AND kind IN ('cluster.resize', 'cluster.move') AND EXISTS
                 (SELECT 1 FROM clusters c WHERE c.id = $1 AND c.generation = $2 AND c.changing = 0)");
        self.run(finish.bind(observed.cluster.id).bind(observed.generation).bind(now)).await.map(drop)
    }
}

/// Makes the organization's count agree with the cluster's row.
pub(crate) async fn count_quarantine(
    tx: &mut DbTransaction,
    id: ClusterId,
    since: Timestamp,
) -> Result<(), DbError> {
    let insert = sql("INSERT INTO quarantines (cluster_id, organization_id, since_ms)
         SELECT id, organization_id, $2 FROM clusters WHERE id = $1 AND quarantine IS NOT NULL
         ON CONFLICT DO NOTHING");
    tx.run(insert.bind(id).bind(since)).await?;
    let delete = sql("DELETE FROM quarantines
         WHERE cluster_id IN (SELECT id FROM clusters WHERE id = $1 AND quarantine IS NULL)");
    tx.run(delete.bind(id)).await.map(drop)
}

/// Locks the dedicated cells among `cells`. Returns false if one of them has a replica, or has not deleted one yet.
pub(crate) async fn claim_cells(tx: &mut DbTransaction, cells: &[CellId]) -> Result<bool, DbError> {
    // A fixed order rules out deadlocks between two claims.
    let mut cells = cells.to_vec();
    cells.sort_unstable();
    for cell in cells {
        let lock = sql("UPDATE cells SET dedicated = 1 WHERE id = $1 AND dedicated = 1");
        let replicas = sql("SELECT (SELECT COUNT(*) FROM cluster_replicas WHERE cell_id = $1)
             + (SELECT COUNT(*) FROM stale_replicas WHERE cell_id = $1) AS n");
        if tx.run(lock.bind(cell)).await? > 0
            && tx.one::<CountRow>(replicas.bind(cell)).await?.is_some_and(|count| count.0 > 0)
        {
            return Ok(false);
        }
    }
    Ok(true)
}
