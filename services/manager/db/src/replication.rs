//! Queries for changes to a cluster's set of replicas.
//!
//! Every write is conditional on the generation that was read, and increments it. That triggers a new
//! assignment, and lets only one of two concurrent decisions succeed.

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId, Slug};
use fleet_model::Isolation;
use fleet_model::replication::{CellState, ClusterReplicas, MembershipChange};

use super::isolation::claim_cells;
use super::operations::{OperationRow, insert_operation};
use super::placement::request_check;
use super::{CountRow, DbError, DbRow, FromDbRow, ManagerDb, SqlStatement, from_row, sql};

/// The stored replicas of a ready cluster.
#[derive(Debug, Clone)]
pub struct ReplicaPlacement {
    pub cluster: ClusterId,
    pub generation: i64,
    pub epoch: u32,
    pub changing: bool,
    /// Set while the current change is an optional move. Writing a change stores this field.
    pub rebalance_started: Option<Timestamp>,
    pub provider: String,
    pub replicas: ClusterReplicas,
}

/// A removed replica that its cell has not deleted yet.
#[derive(Debug, Clone, Copy)]
pub struct StaleReplica {
    pub cluster: ClusterId,
    pub cell: CellId,
    pub generation: i64,
}

/// Selects replica placements. `$rest` must be a literal.
macro_rules! select_placements {
    ($rest:literal) => {
        sql(concat!(
            "SELECT c.id, c.generation, c.epoch, c.changing, c.rebalance_ms, c.provider, c.replicas, c.isolated,
                 COALESCE(c.target_shard, c.shard) AS shard,
                 (SELECT string_agg(cell_id, ' ') FROM cluster_replicas WHERE cluster_id = c.id AND role = 'member') AS members,
                 (SELECT string_agg(cell_id, ' ') FROM cluster_replicas WHERE cluster_id = c.id AND role = 'joining') AS joining,
                 (SELECT string_agg(cell_id, ' ') FROM cluster_replicas WHERE cluster_id = c.id AND role = 'leaving') AS leaving,
                 (SELECT string_agg(cell_id, ' ') FROM stale_replicas WHERE cluster_id = c.id) AS stale
             FROM clusters c WHERE c.state = 'ready' AND c.recovery_generation IS NULL AND ",
            $rest
        ))
    };
}

impl FromDbRow for ReplicaPlacement {
    fn read(row: &DbRow) -> Result<ReplicaPlacement, sqlx::Error> {
        Ok(ReplicaPlacement {
            cluster: row.get("id")?,
            generation: row.get("generation")?,
            epoch: row.get("epoch")?,
            changing: row.get("changing")?,
            rebalance_started: row.get("rebalance_ms")?,
            provider: row.get("provider")?,
            replicas: ClusterReplicas {
                desired: row.get("replicas")?,
                shard: row.get("shard")?,
                isolation: Isolation::dedicated_if(row.get("isolated")?),
                members: row.get("members")?,
                joining: row.get("joining")?,
                leaving: row.get("leaving")?,
                excluded: row.get("stale")?,
                unreadable: Vec::new(),
                leader: None,
            },
        })
    }
}

from_row!(StaleReplica { cluster: "cluster_id", cell: "cell_id", generation });

impl ManagerDb {
    pub async fn placement(&self, cluster: ClusterId) -> Result<Option<ReplicaPlacement>, DbError> {
        self.one(select_placements!("c.id = $1").bind(cluster)).await
    }

    /// Returns the clusters with a change in progress.
    pub async fn changing_placements(&self) -> Result<Vec<ReplicaPlacement>, DbError> {
        self.all(select_placements!("c.changing = 1")).await
    }

    /// Returns a page of all clusters, ordered by ID.
    pub async fn placements_after(
        &self,
        after: Option<ClusterId>,
        limit: i64,
    ) -> Result<Vec<ReplicaPlacement>, DbError> {
        let after = after.map(|cluster| cluster.to_string()).unwrap_or_default();
        self.all(select_placements!("c.id > $1 ORDER BY c.id LIMIT $2").bind(after).bind(limit)).await
    }

    pub async fn placements_on(&self, cell: CellId) -> Result<Vec<ReplicaPlacement>, DbError> {
        self.all(
            select_placements!("c.id IN (SELECT cluster_id FROM cluster_replicas WHERE cell_id = $1)")
                .bind(cell),
        )
        .await
    }

    /// Starts a change with its operation, or extends the current one. Returns false if the rows have changed
    /// since `observed` was read, or if a dedicated cell was taken.
    pub async fn change_replicas(
        &self,
        observed: &ReplicaPlacement,
        change: &MembershipChange,
        operation: Option<&OperationRow>,
    ) -> Result<bool, DbError> {
        self.change_replicas_and_isolation(observed, change, None, operation).await
    }

    /// Like [`ManagerDb::change_replicas`]. It also stores the `requested` isolation, and that of `observed` as the one
    /// to which the cluster is admitted.
    pub async fn change_replicas_and_isolation(
        &self,
        observed: &ReplicaPlacement,
        change: &MembershipChange,
        requested: Option<Isolation>,
        operation: Option<&OperationRow>,
    ) -> Result<bool, DbError> {
        let id = observed.cluster;
        let join = change.join.iter().map(|cell| {
            sql("INSERT INTO cluster_replicas (cluster_id, number, cell_id, role)
                 SELECT $1, MAX(number) + 1, $2, 'joining' FROM cluster_replicas WHERE cluster_id = $1")
            .bind(id)
            .bind(*cell)
        });
        let leave = change.leave.iter().map(|cell| set_role(id, *cell, "leaving"));
        let statements = join.chain(leave).chain(set_isolation(observed, requested)).collect();
        self.update_replicas(observed, &change.join, statements, operation).await
    }

    /// Reverses a change: joining replicas leave, and leaving replicas stay. It stores the `requested` isolation as
    /// [`ManagerDb::change_replicas_and_isolation`] does.
    pub async fn reverse_change(
        &self,
        observed: &ReplicaPlacement,
        requested: Option<Isolation>,
    ) -> Result<bool, DbError> {
        self.reverse_with(observed, set_isolation(observed, requested)).await
    }

    /// Reverses an optional move and cancels its operation.
    pub async fn abandon_move(&self, observed: &ReplicaPlacement, now: Timestamp) -> Result<bool, DbError> {
        let cancel = end_operation(observed.cluster, "cancelled", "the move is postponed", now);
        self.reverse_with(observed, vec![cancel]).await
    }

    async fn reverse_with(
        &self,
        observed: &ReplicaPlacement,
        also: Vec<SqlStatement>,
    ) -> Result<bool, DbError> {
        let leave = observed.replicas.joining.iter().map(|cell| set_role(observed.cluster, *cell, "leaving"));
        let stay = observed.replicas.leaving.iter().map(|cell| set_role(observed.cluster, *cell, "member"));
        // The reversal is not optional, or it could be reversed in turn.
        let reversed = ReplicaPlacement { rebalance_started: None, ..observed.clone() };
        self.update_replicas(&reversed, &[], leave.chain(stay).chain(also).collect(), None).await
    }

    /// Records that the group's voters are now the remaining replicas. Clients are routed to those, and the
    /// others may be deleted.
    pub async fn voters_changed(&self, observed: &ReplicaPlacement) -> Result<bool, DbError> {
        let joined = observed.replicas.joining.iter().map(|cell| set_role(observed.cluster, *cell, "member"));
        let retired =
            observed.replicas.leaving.iter().flat_map(|cell| retire_replica(observed.cluster, *cell));
        self.update_replicas(observed, &[], joined.chain(retired).collect(), None).await
    }

    /// Records a forced recovery on `survivor`. The replicas on `rejoining` join again, all others become stale, and any
    /// change in progress fails.
    pub async fn record_recovery(
        &self,
        observed: &ReplicaPlacement,
        survivor: CellId,
        rejoining: &[CellId],
        epoch: u32,
        now: Timestamp,
    ) -> Result<bool, DbError> {
        let id = observed.cluster;
        let all_cells =
            observed.replicas.staying().into_iter().chain(observed.replicas.leaving.iter().copied());
        let mut statements = Vec::new();
        for cell in all_cells.filter(|cell| *cell != survivor) {
            // A cell with a copy does not delete a stale replica, and could get no new one until it has.
            if rejoining.contains(&cell) && !observed.replicas.leaving.contains(&cell) {
                statements.push(set_role(id, cell, "joining"));
            } else {
                statements.extend(retire_replica(id, cell));
            }
        }
        statements.extend([
            set_role(id, survivor, "member"),
            sql("UPDATE clusters SET epoch = $2 WHERE id = $1").bind(id).bind(epoch),
            end_operation(id, "failed", "the cluster was recovered from one replica", now),
        ]);
        self.update_replicas(observed, &[], statements, None).await
    }

    /// Completes the change and its operation, so that another can start.
    pub async fn finish_change(&self, observed: &ReplicaPlacement, now: Timestamp) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let statement =
            sql("UPDATE clusters SET changing = 0, rebalance_ms = NULL WHERE id = $1 AND generation = $2");
        if tx.run(statement.bind(observed.cluster).bind(observed.generation)).await? == 0 {
            return Ok(false);
        }
        // An isolated cluster may wait for more cells. `finish_waiting_operation` ends its operation.
        if observed.replicas.isolation.is_shared() {
            tx.run(end_operation(observed.cluster, "succeeded", "the replicas are in place", now)).await?;
        }
        tx.run(request_check(observed.cluster)).await?;
        tx.commit().await.map(|()| true)
    }

    /// Lets a deletion continue without this cell. The cell deletes its replica if it ever returns.
    pub async fn mark_replica_stale(&self, cluster: ClusterId, cell: CellId) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        for statement in retire_replica(cluster, cell) {
            tx.run(statement).await?;
        }
        tx.commit().await
    }

    /// Returns the stale replicas of one cluster, or all that can be deleted now: their cluster has no change in
    /// progress, and their cell was not removed.
    pub async fn stale_replicas(
        &self,
        only_cluster: Option<ClusterId>,
    ) -> Result<Vec<StaleReplica>, DbError> {
        self.all(match only_cluster {
            Some(cluster) => sql("SELECT * FROM stale_replicas WHERE cluster_id = $1").bind(cluster),
            None => sql("SELECT * FROM stale_replicas s
                 WHERE NOT EXISTS (SELECT 1 FROM clusters c WHERE c.id = s.cluster_id AND c.changing = 1)
                     AND s.cell_id NOT IN (SELECT id FROM removed_members)"),
        })
        .await
    }

    /// Returns the stale replicas of all clusters that run elsewhere, including those on removed cells.
    pub async fn replaced_replicas(&self) -> Result<Vec<StaleReplica>, DbError> {
        self.all(sql("SELECT s.* FROM stale_replicas s JOIN clusters c ON c.id = s.cluster_id
             WHERE c.state = 'ready' AND c.recovery_generation IS NULL"))
            .await
    }

    pub async fn count_stale_replicas_on(&self, cell: CellId) -> Result<u32, DbError> {
        let select = sql("SELECT COUNT(*) AS n FROM stale_replicas WHERE cell_id = $1");
        let count: Option<CountRow> = self.one(select.bind(cell)).await?;
        Ok(count.map_or(0, |count| u32::try_from(count.0).unwrap_or(u32::MAX)))
    }

    pub async fn delete_stale_replica(&self, stale: StaleReplica) -> Result<(), DbError> {
        let statement =
            sql("DELETE FROM stale_replicas WHERE cluster_id = $1 AND cell_id = $2 AND generation = $3");
        let mut tx = self.begin().await?;
        tx.run(statement.bind(stale.cluster).bind(stale.cell).bind(stale.generation)).await?;
        // The cell may take a missing replica now.
        tx.run(request_check(stale.cluster)).await?;
        tx.commit().await
    }

    pub async fn set_cell_state(&self, name: &Slug, state: CellState) -> Result<(), DbError> {
        self.run(sql("UPDATE cells SET state = $2 WHERE name = $1").bind(name).bind(state.as_str()))
            .await
            .map(drop)
    }

    /// Sets the state of all cells of a zone, except those that are marked as lost.
    pub async fn set_zone_state(&self, zone: &str, state: CellState) -> Result<(), DbError> {
        let update = sql("UPDATE cells SET state = $2 WHERE zone = $1 AND state <> 'lost'");
        self.run(update.bind(zone).bind(state.as_str())).await.map(drop)
    }

    async fn update_replicas(
        &self,
        observed: &ReplicaPlacement,
        new_cells: &[CellId],
        statements: Vec<SqlStatement>,
        operation: Option<&OperationRow>,
    ) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let guard =
            self.guard_cluster_quotas(&mut tx, observed.cluster, Some(observed.replicas.desired)).await?;

        let claim = sql(
            "UPDATE clusters SET changing = 1, replicas = $3, rebalance_ms = $4, generation = generation + 1
             WHERE id = $1 AND generation = $2 AND state = 'ready'",
        );
        if tx
            .run(
                claim
                    .bind(observed.cluster)
                    .bind(observed.generation)
                    .bind(u32::from(observed.replicas.desired))
                    .bind(observed.rebalance_started),
            )
            .await?
            == 0
            || !claim_cells(&mut tx, new_cells).await?
        {
            return Ok(false);
        }
        self.check_quotas(&mut tx, guard).await?;

        for statement in statements {
            tx.run(statement).await?;
        }
        if let Some(operation) = operation {
            insert_operation(&mut tx, operation).await?;
        }
        tx.commit().await.map(|()| true)
    }
}

fn set_isolation(observed: &ReplicaPlacement, requested: Option<Isolation>) -> Vec<SqlStatement> {
    let Some(requested) = requested else { return Vec::new() };
    let id = observed.cluster;
    let update = sql("UPDATE clusters SET isolation = $2, isolated = $3 WHERE id = $1");
    let is_admitted = observed.replicas.isolation.is_dedicated();
    vec![update.bind(id).bind(requested.as_str()).bind(is_admitted), request_check(id)]
}

fn set_role(cluster: ClusterId, cell: CellId, role: &str) -> SqlStatement {
    sql("UPDATE cluster_replicas SET role = $3 WHERE cluster_id = $1 AND cell_id = $2")
        .bind(cluster)
        .bind(cell)
        .bind(role)
}

fn retire_replica(cluster: ClusterId, cell: CellId) -> [SqlStatement; 2] {
    [
        sql("INSERT INTO stale_replicas (cluster_id, cell_id, generation)
             SELECT id, $2, generation FROM clusters WHERE id = $1 ON CONFLICT DO NOTHING"),
        sql("DELETE FROM cluster_replicas WHERE cluster_id = $1 AND cell_id = $2"),
    ]
    .map(|statement| statement.bind(cluster).bind(cell))
}

fn end_operation(cluster: ClusterId, state: &str, message: &str, now: Timestamp) -> SqlStatement {
    sql("UPDATE operations SET state = $2, progress = 100, message = $3, finished_ms = $4
         WHERE cluster_id = $1 AND state = 'running' AND kind IN ('cluster.resize', 'cluster.move')")
    .bind(cluster)
    .bind(state)
    .bind(message)
    .bind(now)
}
