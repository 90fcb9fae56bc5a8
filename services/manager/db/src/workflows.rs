//! Queries for workflows, which are the operations that `lifecycle::workflows` advances.

use base_ids::OperationId;
use serde::Serialize;
use serde_json::Value;

use super::operations::{OperationRow, insert_operation};
use super::{DbError, ManagerDb, from_row, sql, to_json};

/// A running workflow.
pub struct WorkflowRow {
    pub id: OperationId,
    /// The text of its `OperationKind`, which a newer release may have written.
    pub kind: String,
    pub cluster: base_ids::ClusterId,
    pub data: Value,
}

from_row!(WorkflowRow { id, kind, cluster: "cluster_id", data: "workflow" as json });

/// The result of [`ManagerDb::insert_workflow`].
pub enum WorkflowStart {
    Started,
    /// The cluster is being created, is deleted, or was hibernated manually.
    NotServing,
    /// This other workflow is running on the cluster.
    Busy(WorkflowRow),
}

impl ManagerDb {
    /// Inserts an operation as its cluster's only running workflow.
    pub async fn insert_workflow(
        &self,
        operation: &OperationRow,
        data: &Value,
    ) -> Result<WorkflowStart, DbError> {
        let cluster = operation.cluster_id;
        let mut tx = self.begin().await?;
        let lock = sql("UPDATE clusters SET generation = generation
             WHERE id = $1 AND state = 'ready' AND deleted_ms IS NULL AND hibernation_reason IS NULL");
        if tx.run(lock.bind(cluster)).await? == 0 {
            return Ok(WorkflowStart::NotServing);
        }
        let running = sql("SELECT id, kind, cluster_id, workflow FROM operations
             WHERE cluster_id = $1 AND state = 'running' AND workflow IS NOT NULL");
        if let Some(other) = tx.one::<WorkflowRow>(running.bind(cluster)).await? {
            return Ok(WorkflowStart::Busy(other));
        }
        insert_operation(&mut tx, operation).await?;
        let mark = sql("UPDATE operations SET workflow = $2 WHERE id = $1");
        tx.run(mark.bind(operation.operation.id).bind(to_json(data))).await?;
        tx.commit().await.map(|()| WorkflowStart::Started)
    }

    /// Returns all running workflows, or only the one with the ID `only`.
    pub async fn running_workflows(&self, only: Option<OperationId>) -> Result<Vec<WorkflowRow>, DbError> {
        let select = sql("SELECT id, kind, cluster_id, workflow FROM operations
             WHERE state = 'running' AND workflow IS NOT NULL AND ($1 IS NULL OR id = $1)");
        self.all(select.bind(only)).await
    }

    /// Returns the data of a workflow, also after it has ended.
    pub async fn workflow_data(&self, id: OperationId) -> Result<Option<Value>, DbError> {
        let select = sql(
            "SELECT id, kind, cluster_id, workflow FROM operations WHERE id = $1 AND workflow IS NOT NULL",
        );
        Ok(self.one::<WorkflowRow>(select.bind(id)).await?.map(|row| row.data))
    }

    /// Replaces the data of a running workflow. Returns false if it has ended.
    pub async fn set_workflow_data(&self, id: OperationId, data: &impl Serialize) -> Result<bool, DbError> {
        let update = sql("UPDATE operations SET workflow = $2 WHERE id = $1 AND state = 'running'");
        Ok(self.run(update.bind(id).bind(to_json(data))).await? > 0)
    }
}
