//! Queries for node pools.

use base_clock::Timestamp;
use base_ids::{ClusterId, NodePoolId, OrgId};
use fleet_model::labels::Labels;
use fleet_model::{
    Machine, MachineRequest, MachineState, NodePool, NodePoolCondition, NodePoolConfig, NodePoolRef,
    NodePoolState, Operation, OperationKind, Taint, merge_patch,
};

use super::operations::{OperationRow, insert_operation};
use super::statement::DbTransaction;
use super::{DbError, DbRow, FromDbRow, ManagerDb, from_row, sql, to_json};

/// Maximum number of node pools per cluster. A pool represents one kind of machine, and few kinds are needed.
pub const MAX_POOLS: i64 = 64;

/// A pool as it is stored.
#[derive(Debug, Clone, PartialEq)]
pub struct PoolRow {
    pub id: NodePoolId,
    pub pool: PoolPlanState,
}

/// The desired and reported state of a node pool.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PoolPlanState {
    pub size: u32,
    pub machine_type: String,
    pub config: NodePoolConfig,
    /// `config` as it is stored, with the fields of newer releases.
    pub config_json: String,
    pub conditions: Vec<NodePoolCondition>,
    pub deleting: bool,
    /// True if the pool has reached its desired size at least once.
    pub settled: bool,
    pub machines: Vec<Machine>,
    pub message: String,
    pub refused: bool,
    /// Set from a change of the pool until its leader's next report. The quotas then also count its earlier settings.
    pub reserved: Option<String>,
}

impl PoolPlanState {
    pub fn ready_count(&self) -> u32 {
        count_in_state(&self.machines, MachineState::Joined)
    }

    pub fn outdated_count(&self) -> usize {
        self.machines.iter().filter(|machine| machine.outdated).count()
    }

    /// Returns the desired number of machines. For an autoscaled pool, it is the current number within the limits.
    pub fn desired_count(&self) -> u32 {
        let (min, max) = self.config.size_limits(self.size);
        u32::try_from(self.machines.len()).unwrap_or(max).clamp(min, max)
    }

    /// Returns true if the pool has exactly the desired number of machines, and all are up to date and Ready nodes.
    pub fn is_settled(&self) -> bool {
        let desired = self.desired_count();
        !self.deleting
            && self.ready_count() == desired
            && self.machines.len() == desired as usize
            && self.outdated_count() == 0
    }

    pub fn state(&self) -> NodePoolState {
        if self.deleting {
            return NodePoolState::Deleting;
        }
        if self.is_settled() {
            return NodePoolState::Ready;
        }
        if self.refused || count_in_state(&self.machines, MachineState::Failed) > 0 {
            return NodePoolState::Failed;
        }
        if self.outdated_count() > 0 || count_in_state(&self.machines, MachineState::Rebooting) > 0 {
            return NodePoolState::Updating;
        }
        if self.settled { NodePoolState::Resizing } else { NodePoolState::Provisioning }
    }

    /// Returns the most specific reason why the pool is not in its desired state.
    pub fn status_message(&self) -> Option<String> {
        // Prefer the message of a failed machine to that of a slow one, and that to the progress of a drain.
        let priority = [
            MachineState::Failed,
            MachineState::Running,
            MachineState::Deleting,
            MachineState::Rebooting,
            MachineState::Joined,
        ];
        let machine_message = priority.into_iter().find_map(|state| {
            let machine = self
                .machines
                .iter()
                .find(|candidate| candidate.state == state && candidate.message.is_some())?;
            Some(format!("machine {}: {}", machine.name, machine.message.as_deref()?))
        });
        let pool_message = (!self.message.is_empty()).then(|| self.message.clone());
        pool_message.or(machine_message)
    }
}

fn count_in_state(machines: &[Machine], state: MachineState) -> u32 {
    let count = machines.iter().filter(|machine| machine.state == state).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Selects node pools with their cluster's name and their running operation. `$rest` must be a literal.
macro_rules! select_pools {
    ($rest:literal) => {
        sql(concat!(
            "SELECT p.id, p.name, p.size, p.provider, p.machine_type, p.labels, p.taints, p.deleting, p.settled,
                 p.machines, p.message, p.refused, p.created_ms, p.config, p.conditions, p.reserved,
                 c.name AS cluster,
                 (SELECT MAX(running.id) FROM operations running
                  WHERE running.cluster_id = c.id AND running.state = 'running'
                      AND running.node_pool_id = p.id) AS operation
             FROM node_pools p JOIN clusters c ON c.id = p.cluster_id ",
            $rest
        ))
    };
}

from_row!(PoolPlanState {
    machine_type,
    config as json,
    config_json: "config",
    conditions as json,
    size,
    deleting,
    settled,
    machines as json,
    message,
    refused,
    reserved,
});

from_row!(PoolRow { id, pool as flatten });

impl FromDbRow for NodePool {
    fn read(row: &DbRow) -> Result<NodePool, sqlx::Error> {
        let pool = PoolPlanState::read(row)?;
        Ok(NodePool {
            id: row.get("id")?,
            cluster: row.get("cluster")?,
            name: row.get("name")?,
            size: pool.size,
            provider: row.get("provider")?,
            machine_type: row.get("machine_type")?,
            labels: row.json("labels")?,
            taints: row.json("taints")?,
            state: pool.state(),
            ready: pool.ready_count(),
            message: pool.status_message(),
            machines: pool.machines,
            config: pool.config,
            conditions: pool.conditions,
            created_at: row.get("created_ms")?,
            operation: row.get("operation")?,
        })
    }
}

/// A node pool in the form that is sent to cells, and one of its requests, if it has any.
struct DesiredPoolRow(fleet_rpc::NodePool, Option<MachineRequest>);

impl FromDbRow for DesiredPoolRow {
    fn read(row: &DbRow) -> Result<DesiredPoolRow, sqlx::Error> {
        let labels: Labels = row.json("labels")?;
        let taints: Vec<Taint> = row.json("taints")?;
        let taint = |taint: Taint| fleet_rpc::Taint {
            key: taint.key,
            value: taint.value,
            effect: taint.effect.as_str().to_owned(),
        };
        let pool = fleet_rpc::NodePool {
            id: row.get("id")?,
            name: row.get("name")?,
            size: row.get("size")?,
            machine_type: row.get("machine_type")?,
            labels: labels.into_iter().collect(),
            taints: taints.into_iter().map(taint).collect(),
            deleting: row.get("deleting")?,
            provider: row.get("provider")?,
            config_json: row.get("config")?,
            machine_requests_json: String::new(),
        };

        let action = row.get::<Option<OperationKind>>("kind")?.and_then(OperationKind::machine_action);
        let Some(action) = action else { return Ok(DesiredPoolRow(pool, None)) };
        let request = MachineRequest { id: row.get("operation")?, machine: row.get("target")?, action };
        Ok(DesiredPoolRow(pool, Some(request)))
    }
}

/// The result of changing a cluster's node pools.
#[derive(Debug)]
pub enum PoolChange {
    Done,
    /// The cluster is being deleted or no longer exists.
    NoCluster,
    /// This operation is deleting the pool.
    Deleting(Box<Operation>),
    /// The pool no longer exists.
    NoPool,
    TooMany,
    /// The pool was modified concurrently.
    Conflict,
}

impl ManagerDb {
    /// Lists a cluster's node pools by name, starting after `after`.
    pub async fn pools(&self, cluster: ClusterId, after: &str, limit: i64) -> Result<Vec<NodePool>, DbError> {
        self.all(
            select_pools!("WHERE p.cluster_id = $1 AND p.name > $2 ORDER BY p.name LIMIT $3")
                .bind(cluster)
                .bind(after)
                .bind(limit),
        )
        .await
    }

    /// Lists an organization's node pools, optionally of one cluster only.
    pub async fn organization_pools(
        &self,
        organization: OrgId,
        only_cluster: Option<ClusterId>,
        limit: i64,
    ) -> Result<Vec<NodePool>, DbError> {
        self.all(
            select_pools!(
                "WHERE c.organization_id = $1 AND ($2 IS NULL OR c.id = $2) AND c.deleted_ms IS NULL
                 ORDER BY c.name, p.name LIMIT $3"
            )
            .bind(organization)
            .bind(only_cluster)
            .bind(limit),
        )
        .await
    }

    pub async fn pool(&self, cluster: ClusterId, pool: &NodePoolRef) -> Result<Option<NodePool>, DbError> {
        match pool {
            NodePoolRef::Id(id) => {
                self.one(select_pools!("WHERE p.cluster_id = $1 AND p.id = $2").bind(cluster).bind(*id)).await
            }
            NodePoolRef::Name(name) => {
                self.one(select_pools!("WHERE p.cluster_id = $1 AND p.name = $2").bind(cluster).bind(name))
                    .await
            }
        }
    }

    /// Returns the planning state of each node pool of a cluster.
    pub async fn pool_rows(&self, cluster: ClusterId) -> Result<Vec<PoolRow>, DbError> {
        self.all(select_pools!("WHERE p.cluster_id = $1 ORDER BY p.id").bind(cluster)).await
    }

    pub async fn pool_row(&self, cluster: ClusterId, id: NodePoolId) -> Result<Option<PoolRow>, DbError> {
        self.one(select_pools!("WHERE p.cluster_id = $1 AND p.id = $2").bind(cluster).bind(id)).await
    }

    /// Returns a cluster's node pools as they appear in its assignment.
    pub async fn desired_pools(&self, cluster: ClusterId) -> Result<Vec<fleet_rpc::NodePool>, DbError> {
        // One statement reads both, so that a cell never gets a lowered size without the request to remove a machine.
        let select =
            sql("SELECT p.id, p.name, p.size, p.provider, p.machine_type, p.labels, p.taints, p.deleting,
                 p.config, x.id AS operation, x.kind, x.target
             FROM node_pools p LEFT JOIN operations x
                 ON x.cluster_id = p.cluster_id AND x.node_pool_id = p.id AND x.state = 'running'
                     AND x.kind LIKE 'machine.%'
             WHERE p.cluster_id = $1 ORDER BY p.id, x.id");
        let rows: Vec<DesiredPoolRow> = self.all(select.bind(cluster)).await?;

        let to_pool = |rows: &[DesiredPoolRow]| {
            let mut pool = rows[0].0.clone();
            let requests: Vec<&MachineRequest> = rows.iter().filter_map(|row| row.1.as_ref()).collect();
            if !requests.is_empty() {
                pool.machine_requests_json = to_json(&requests);
            }
            pool
        };
        Ok(rows.chunk_by(|left, right| left.0.id == right.0.id).map(to_pool).collect())
    }

    /// Inserts a node pool with its creation operation. Returns [`DbError::Constraint`] if the name is taken.
    pub async fn insert_pool(
        &self,
        cluster: ClusterId,
        pool: &NodePool,
        operation: &OperationRow,
    ) -> Result<PoolChange, DbError> {
        let mut tx = self.begin().await?;
        let guard = self.guard_cluster_quotas(&mut tx, cluster, None).await?;
        if !bump_generation(&mut tx, cluster).await? {
            return Ok(PoolChange::NoCluster);
        }

        let existing_pools: Vec<PoolRow> =
            tx.all(select_pools!("WHERE p.cluster_id = $1 LIMIT $2").bind(cluster).bind(MAX_POOLS)).await?;
        if i64::try_from(existing_pools.len()).unwrap_or(i64::MAX) >= MAX_POOLS {
            return Ok(PoolChange::TooMany);
        }

        insert_pool_row(&mut tx, cluster, pool).await?;
        self.check_quotas(&mut tx, guard).await?;
        insert_operation(&mut tx, operation).await?;
        tx.commit().await?;
        Ok(PoolChange::Done)
    }

    /// Stores the settings of `after` if the pool still has those of `before`. `operation` is started and supersedes
    /// the running operations on the whole pool. Returns [`DbError::Constraint`] if the name is taken.
    pub async fn update_pool(
        &self,
        cluster: ClusterId,
        before: &NodePool,
        after: &NodePool,
        operation: Option<&OperationRow>,
        now: Timestamp,
    ) -> Result<PoolChange, DbError> {
        let id = before.id;
        let mut tx = self.begin().await?;
        let guard = self.guard_cluster_quotas(&mut tx, cluster, None).await?;
        if !bump_generation(&mut tx, cluster).await? {
            return Ok(PoolChange::NoCluster);
        }

        let stored = read_pool(&mut tx, cluster, id).await?;
        let Some(mut stored) =
            stored.filter(|pool| pool.config == before.config && pool.machine_type == before.machine_type)
        else {
            drop(tx);
            return self.explain_no_match(cluster, id).await;
        };

        // The pool must not look finished before the next report says which machines are really outdated.
        if after.may_replace_machines_of(before) {
            stored.machines.iter_mut().for_each(|machine| machine.outdated = true);
        }

        super::quotas::reserve_machines(&mut tx, id).await?;

        // Clear `refused`, so that a request that the cloud provider rejected is retried after the change.
        let changed = tx
            .run(
                sql("UPDATE node_pools SET name = $6, size = $7, labels = $8, refused = 0,
                         taints = $10, machine_type = $11, config = $12, machines = $13
                     WHERE cluster_id = $1 AND id = $2 AND name = $3 AND size = $4 AND labels = $5
                         AND taints = $9 AND deleting = 0")
                .bind(cluster)
                .bind(id)
                .bind(&before.name)
                .bind(before.size)
                .bind(to_json(&before.labels))
                .bind(&after.name)
                .bind(after.size)
                .bind(to_json(&after.labels))
                .bind(to_json(&before.taints))
                .bind(to_json(&after.taints))
                .bind(&after.machine_type)
                .bind(merge_patch::replace_stored(&after.config, &stored.config_json))
                .bind(to_json(&stored.machines)),
            )
            .await?;
        if changed == 0 {
            drop(tx);
            return self.explain_no_match(cluster, id).await;
        }

        let (old_min, old_max) = before.config.size_limits(before.size);
        let (new_min, new_max) = after.config.size_limits(after.size);
        if new_min > old_min || new_max > old_max {
            self.check_pool_growth(&mut tx, guard).await?;
        } else {
            self.check_quotas(&mut tx, guard).await?;
        }

        if let Some(operation) = operation {
            let reason = match operation.operation.kind {
                OperationKind::NodePoolResize => format!("superseded by a resize to {}", after.size),
                _ => "superseded by a change of the node pool's settings".to_owned(),
            };
            cancel_running_operations(&mut tx, cluster, id, "nodepool.%", &reason, now).await?;
            insert_operation(&mut tx, operation).await?;
        }

        tx.commit().await?;
        Ok(PoolChange::Done)
    }

    /// Starts deleting a node pool and cancels its other running operations.
    pub async fn delete_pool(
        &self,
        cluster: ClusterId,
        id: NodePoolId,
        operation: &OperationRow,
        now: Timestamp,
    ) -> Result<PoolChange, DbError> {
        let mut tx = self.begin().await?;
        if !bump_generation(&mut tx, cluster).await? {
            return Ok(PoolChange::NoCluster);
        }
        let updated = tx
            .run(
                sql("UPDATE node_pools SET deleting = 1 WHERE cluster_id = $1 AND id = $2 AND deleting = 0")
                    .bind(cluster)
                    .bind(id),
            )
            .await?;
        if updated == 0 {
            drop(tx);
            return self.explain_no_match(cluster, id).await;
        }
        cancel_running_operations(&mut tx, cluster, id, "%", "the node pool is being deleted", now).await?;
        insert_operation(&mut tx, operation).await?;
        tx.commit().await?;
        Ok(PoolChange::Done)
    }

    /// Determines why a change to a pool matched no row.
    async fn explain_no_match(&self, cluster: ClusterId, id: NodePoolId) -> Result<PoolChange, DbError> {
        match self.pool_row(cluster, id).await? {
            None => Ok(PoolChange::NoPool),
            Some(row) if !row.pool.deleting => Ok(PoolChange::Conflict),
            Some(_) => {
                let running =
                    self.running_operation(cluster, Some(id), OperationKind::NodePoolDelete).await?;
                Ok(running.map_or(PoolChange::NoPool, |operation| PoolChange::Deleting(Box::new(operation))))
            }
        }
    }

    /// Stores the state reported by the cluster's leader. Returns false if the pool's desired state has
    /// changed since the report was evaluated.
    pub async fn report_pool(&self, id: NodePoolId, reported: &PoolPlanState) -> Result<bool, DbError> {
        let changed = self
            .run(
                sql("UPDATE node_pools SET machines = $2, message = $3, refused = $4, settled = $5, conditions = $8,
                         reserved = NULL
                     WHERE id = $1 AND size = $6 AND deleting = $7 AND machine_type = $9 AND config = $10
                         AND COALESCE(reserved, '') = $11")
                .bind(id)
                .bind(to_json(&reported.machines))
                .bind(&reported.message)
                .bind(reported.refused)
                .bind(reported.settled)
                .bind(reported.size)
                .bind(reported.deleting)
                .bind(to_json(&reported.conditions))
                .bind(&reported.machine_type)
                .bind(&reported.config_json)
                .bind(reported.reserved.as_deref().unwrap_or_default()),
            )
            .await?;
        Ok(changed > 0)
    }

    /// Removes a deleted pool that has no machines left, and completes its operation.
    pub async fn finish_pool_deletion(&self, id: NodePoolId, now: Timestamp) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        tx.run(
            sql("UPDATE clusters SET generation = generation + 1
                 WHERE id = (SELECT cluster_id FROM node_pools WHERE id = $1)")
            .bind(id),
        )
        .await?;
        let deleted = tx.run(sql("DELETE FROM node_pools WHERE id = $1 AND deleting = 1").bind(id)).await?;
        if deleted == 0 {
            return Ok(false);
        }
        tx.run(
            sql("UPDATE operations SET state = 'succeeded', progress = 100, message = 'deleted', finished_ms = $2
                 WHERE node_pool_id = $1 AND state = 'running'")
            .bind(id)
            .bind(now),
        )
        .await?;
        tx.commit().await?;
        Ok(true)
    }
}

pub(crate) async fn insert_pool_row(
    tx: &mut DbTransaction,
    cluster: ClusterId,
    pool: &NodePool,
) -> Result<(), DbError> {
    let insert = sql("INSERT INTO node_pools
             (id, cluster_id, name, size, provider, machine_type, labels, taints, created_ms, config)
         VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)")
    .bind(pool.id)
    .bind(cluster)
    .bind(&pool.name)
    .bind(pool.size)
    .bind(&pool.provider)
    .bind(&pool.machine_type)
    .bind(to_json(&pool.labels))
    .bind(to_json(&pool.taints))
    .bind(pool.created_at)
    .bind(merge_patch::replace_stored(&pool.config, "{}"));
    tx.run(insert).await.map(drop)
}

pub(crate) async fn read_pool(
    tx: &mut DbTransaction,
    cluster: ClusterId,
    id: NodePoolId,
) -> Result<Option<PoolPlanState>, DbError> {
    tx.one(select_pools!("WHERE p.cluster_id = $1 AND p.id = $2").bind(cluster).bind(id)).await
}

/// Bumps the cluster's generation, because pools are part of its assignment. Locking that row first also
/// serializes changes to the cluster's pools. Returns false if the cluster is being deleted or no longer
/// exists.
pub(crate) async fn bump_generation(tx: &mut DbTransaction, cluster: ClusterId) -> Result<bool, DbError> {
    let updated = tx
        .run(
            sql("UPDATE clusters SET generation = generation + 1
                 WHERE id = $1 AND state <> 'deleting' AND deleted_ms IS NULL")
            .bind(cluster),
        )
        .await?;
    Ok(updated > 0)
}

/// Cancels those of a pool's running operations whose kind matches the SQL pattern `kinds`.
async fn cancel_running_operations(
    tx: &mut DbTransaction,
    cluster: ClusterId,
    pool: NodePoolId,
    kinds: &str,
    reason: &str,
    now: Timestamp,
) -> Result<(), DbError> {
    tx.run(
        sql("UPDATE operations SET state = 'cancelled', message = $3, finished_ms = $4
             WHERE cluster_id = $1 AND node_pool_id = $2 AND state = 'running' AND kind LIKE $5")
        .bind(cluster)
        .bind(pool)
        .bind(reason)
        .bind(now)
        .bind(kinds),
    )
    .await?;
    Ok(())
}
