//! Queries for operations: their start, progress and outcome.

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use base_ids::{ClusterId, NodePoolId, OperationId, OrgId};
use base_telemetry::TraceParent;
use fleet_model::{Isolation, Operation, OperationKind, OperationState};

use super::statement::DbTransaction;
use super::{DbError, DbRow, FromDbRow, ManagerDb, from_row, sql};

/// A running operation as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningOperation {
    pub id: OperationId,
    pub kind: OperationKind,
    pub node_pool: Option<NodePoolId>,
    pub target: String,
    pub progress: u8,
    pub message: String,
}

/// The state and progress of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationProgress {
    pub state: OperationState,
    pub percent: u8,
    pub message: String,
}

impl OperationProgress {
    pub fn running(percent: u8, message: impl Into<String>) -> OperationProgress {
        OperationProgress {
            state: OperationState::Running,
            percent: percent.min(99),
            message: message.into(),
        }
    }
    pub fn done(message: impl Into<String>) -> OperationProgress {
        OperationProgress { state: OperationState::Succeeded, percent: 100, message: message.into() }
    }
}

/// An operation with the columns that the API does not expose.
#[derive(Debug, Clone)]
pub struct OperationRow {
    pub operation: Operation,
    pub organization_id: OrgId,
    pub cluster_id: ClusterId,
    pub node_pool: Option<NodePoolId>,
    pub size_before: Option<u32>,
    /// Set only by a resize that changes the isolation.
    pub isolation_before: Option<Isolation>,
}

/// Selects operations with their organization's name. `$rest` must be a literal.
macro_rules! select_operations {
    ($rest:literal) => {
        sql(concat!(
            "SELECT x.id, x.kind, x.cluster_id, x.node_pool_id, x.target, x.state, x.progress, x.message,
                 x.actor, x.size_before, x.isolation_before, x.created_ms, x.finished_ms, x.organization_id,
                 o.name AS organization
             FROM operations x JOIN organizations o ON o.id = x.organization_id ",
            $rest
        ))
    };
}

impl FromDbRow for Operation {
    fn read(row: &DbRow) -> Result<Operation, sqlx::Error> {
        Ok(Operation {
            id: row.get("id")?,
            kind: row.get("kind")?,
            organization: row.get("organization")?,
            cluster: row.get("cluster_id")?,
            target: row.get("target")?,
            actor: row.get::<Option<String>>("actor")?.and_then(|json| serde_json::from_str(&json).ok()),
            state: row.get("state")?,
            progress: row.get("progress")?,
            message: row.get("message")?,
            created_at: row.get("created_ms")?,
            finished_at: row.get("finished_ms")?,
        })
    }
}

from_row!(OperationRow {
    operation as flatten,
    organization_id,
    cluster_id,
    node_pool: "node_pool_id",
    size_before,
    isolation_before,
});

struct RunningRow(RunningOperation, ClusterId);

from_row!(RunningOperation { id, kind, node_pool: "node_pool_id", target, progress, message });

impl FromDbRow for RunningRow {
    fn read(row: &DbRow) -> Result<RunningRow, sqlx::Error> {
        Ok(RunningRow(RunningOperation::read(row)?, row.get("cluster_id")?))
    }
}

struct TraceRow {
    traceparent: Option<String>,
}

from_row!(TraceRow { traceparent });

/// Stores an operation with the caller's trace.
pub(crate) async fn insert_operation(tx: &mut DbTransaction, row: &OperationRow) -> Result<(), DbError> {
    let operation = &row.operation;
    tx.run(
        sql("INSERT INTO operations (id, organization_id, cluster_id, node_pool_id, kind, target, state,
                 progress, message, size_before, created_ms, actor, traceparent, isolation_before)
             VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)")
        .bind(operation.id)
        .bind(row.organization_id)
        .bind(row.cluster_id)
        .bind(row.node_pool)
        .bind(operation.kind.as_str())
        .bind(&operation.target)
        .bind(operation.state.as_str())
        .bind(u32::from(operation.progress))
        .bind(&operation.message)
        .bind(row.size_before)
        .bind(operation.created_at)
        .bind(operation.actor.as_ref().map(super::to_json))
        .bind(TraceParent::current().map(|parent| parent.to_string()))
        .bind(row.isolation_before.map(|isolation| isolation.as_str().to_owned())),
    )
    .await?;
    Ok(())
}

impl ManagerDb {
    /// Lists an organization's operations, newest first, starting before the ID `before` (empty for the first
    /// page). Optionally filters by cluster and state.
    pub async fn operations(
        &self,
        organization: OrgId,
        only_cluster: Option<ClusterId>,
        state: Option<OperationState>,
        before: &str,
        limit: i64,
    ) -> Result<Vec<Operation>, DbError> {
        self.all(
            select_operations!(
                "WHERE x.organization_id = $1 AND ($2 IS NULL OR x.cluster_id = $2)
                     AND ($3 IS NULL OR x.state = $3) AND ($4 = '' OR x.id < $4)
                 ORDER BY x.id DESC LIMIT $5"
            )
            .bind(organization)
            .bind(only_cluster)
            .bind(state.map(OperationState::as_str))
            .bind(before)
            .bind(limit),
        )
        .await
    }

    pub async fn operation(
        &self,
        organization: OrgId,
        id: OperationId,
    ) -> Result<Option<OperationRow>, DbError> {
        self.one(select_operations!("WHERE x.organization_id = $1 AND x.id = $2").bind(organization).bind(id))
            .await
    }

    /// Returns the newest running operation of `kind` on a cluster or on one of its node pools.
    pub async fn running_operation(
        &self,
        cluster: ClusterId,
        pool: Option<NodePoolId>,
        kind: OperationKind,
    ) -> Result<Option<Operation>, DbError> {
        self.one(
            select_operations!(
                "WHERE x.cluster_id = $1 AND ($2 IS NULL OR x.node_pool_id = $2) AND x.kind = $3
                     AND x.state = 'running' ORDER BY x.id DESC LIMIT 1"
            )
            .bind(cluster)
            .bind(pool)
            .bind(kind.as_str()),
        )
        .await
    }

    /// Returns the trace of the request that started a running operation of `cluster`: that of `id`, or else the newest.
    pub async fn operation_trace(
        &self,
        cluster: ClusterId,
        id: Option<OperationId>,
    ) -> Result<Option<TraceParent>, DbError> {
        let select = sql("SELECT traceparent FROM operations
             WHERE cluster_id = $1 AND state = 'running' AND ($2 IS NULL OR id = $2) ORDER BY id DESC LIMIT 1");
        let row: Option<TraceRow> = self.one(select.bind(cluster).bind(id)).await?;
        Ok(row.and_then(|row| TraceParent::parse(&row.traceparent?)))
    }

    /// Returns the running node pool operations with their clusters.
    pub async fn running_pool_operations(&self) -> Result<Vec<(RunningOperation, ClusterId)>, DbError> {
        let rows: Vec<RunningRow> = self
            .all(sql("SELECT id, kind, cluster_id, node_pool_id, target, progress, message FROM operations
                 WHERE state = 'running' AND node_pool_id IS NOT NULL ORDER BY id"))
            .await?;
        // Only the version that started an operation knows when it has ended.
        let known = rows.into_iter().filter(|row| row.0.kind != OperationKind::Unknown);
        Ok(known.map(|RunningRow(running, cluster)| (running, cluster)).collect())
    }

    /// Returns the running operations `cluster.fork` of the whole fleet.
    pub async fn running_fork_operations(&self) -> Result<Vec<OperationRow>, DbError> {
        self.all(select_operations!("WHERE x.state = 'running' AND x.kind = 'cluster.fork'")).await
    }

    /// Returns the first operations that created the cluster, its volumes or one of its node pools, oldest first. They
    /// include all that a fork was inserted with.
    pub async fn creation_operations(&self, cluster: ClusterId) -> Result<Vec<Operation>, DbError> {
        let select = select_operations!(
            "WHERE x.cluster_id = $1
                 AND x.kind IN ('cluster.create', 'cluster.fork', 'volumes.copy', 'nodepool.create')
             ORDER BY x.created_ms, x.id LIMIT $2"
        );
        self.all(select.bind(cluster).bind(super::MAX_POOLS + 3)).await
    }

    /// Updates an operation's progress and state. Returns false if it has already finished.
    pub async fn update_operation(
        &self,
        id: OperationId,
        progress: &OperationProgress,
        now: Timestamp,
    ) -> Result<bool, DbError> {
        let finished_at = (progress.state != OperationState::Running).then_some(now);
        let updated = self
            .run(
                sql("UPDATE operations SET state = $2, progress = $3, message = $4, finished_ms = $5
                     WHERE id = $1 AND state = 'running'")
                .bind(id)
                .bind(progress.state.as_str())
                .bind(u32::from(progress.percent))
                .bind(&progress.message)
                .bind(finished_at),
            )
            .await?;
        Ok(updated > 0)
    }

    /// Marks an operation as canceled. If the cancellation has already ended it, updates the message to name
    /// the requester.
    pub async fn mark_canceled(
        &self,
        id: OperationId,
        progress: &OperationProgress,
        now: Timestamp,
    ) -> Result<(), DbError> {
        self.run(
            sql("UPDATE operations SET state = 'cancelled', progress = $2, message = $3, finished_ms = $4
                 WHERE id = $1 AND state IN ('running', 'cancelled')")
            .bind(id)
            .bind(u32::from(progress.percent))
            .bind(&progress.message)
            .bind(now),
        )
        .await?;
        Ok(())
    }

    /// Updates the progress of a cluster's running operation of `kind`.
    pub async fn update_cluster_operation(
        &self,
        cluster: ClusterId,
        kind: OperationKind,
        progress: &OperationProgress,
    ) -> Result<(), DbError> {
        self.run(
            sql("UPDATE operations SET progress = $3, message = $4
                 WHERE cluster_id = $1 AND kind = $2 AND state = 'running' AND (progress <> $3 OR message <> $4)")
            .bind(cluster)
            .bind(kind.as_str())
            .bind(u32::from(progress.percent))
            .bind(&progress.message),
        )
        .await?;
        Ok(())
    }

    /// Deletes the operations that finished before `before`.
    pub async fn delete_old_operations(
        &self,
        before: Timestamp,
        _: &DeletionPermit<'_>,
    ) -> Result<(), DbError> {
        self.run(sql("DELETE FROM operations WHERE state <> 'running' AND finished_ms < $1").bind(before))
            .await?;
        Ok(())
    }
}
