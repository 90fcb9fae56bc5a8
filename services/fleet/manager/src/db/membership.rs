//! Which cells join and leave which clusters.
//!
//! Every write is conditional on the generation that was read, and raises it: cells have to hear of it, and of two
//! who decided on the same rows only one gets through.

use base_clock::Timestamp;
use base_ids::{CellId, Slug, TenantId};
use fleet_model::membership::{CellState, Change, Replicas};

use super::operations::{OperationRow, insert_operation};
use super::{Db, DbError, Read, Row, Statement, sql, undecodable};

/// A ready cluster's replicas as they are stored.
#[derive(Debug, Clone)]
pub(crate) struct Placement {
    pub(crate) cluster: TenantId,
    pub(crate) generation: i64,
    pub(crate) epoch: u32,
    pub(crate) changing: bool,
    pub(crate) provider: String,
    pub(crate) replicas: Replicas,
}

/// A copy that its cell has yet to delete.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StaleReplica {
    pub(crate) cluster: TenantId,
    pub(crate) cell: CellId,
    pub(crate) generation: i64,
}

/// `$rest` is a literal.
macro_rules! select_placements {
    ($rest:literal) => {
        sql(concat!(
            "SELECT c.id, c.generation, c.epoch, c.changing, c.provider, c.replicas,
                 (SELECT string_agg(cell_id, ' ') FROM cluster_replicas WHERE cluster_id = c.id AND role = 'member') AS members,
                 (SELECT string_agg(cell_id, ' ') FROM cluster_replicas WHERE cluster_id = c.id AND role = 'joining') AS joining,
                 (SELECT string_agg(cell_id, ' ') FROM cluster_replicas WHERE cluster_id = c.id AND role = 'leaving') AS leaving,
                 (SELECT string_agg(cell_id, ' ') FROM stale_replicas WHERE cluster_id = c.id) AS stale
             FROM clusters c WHERE c.state = 'ready' AND ",
            $rest
        ))
    };
}

/// A column of ids with spaces between them.
pub(super) fn cells(row: &Row, column: &str) -> Result<Vec<CellId>, sqlx::Error> {
    let ids = row.maybe_text(column)?.unwrap_or_default();
    ids.split_whitespace().map(|id| id.parse().map_err(|error| undecodable(column, error))).collect()
}

pub(super) fn wanted(row: &Row) -> Result<u8, sqlx::Error> {
    u8::try_from(row.count("replicas")?).map_err(|error| undecodable("replicas", error))
}

impl Read for Placement {
    fn read(row: &Row) -> Result<Placement, sqlx::Error> {
        Ok(Placement {
            cluster: row.parsed("id")?,
            generation: row.number("generation")?,
            epoch: row.count("epoch")?,
            changing: row.flag("changing")?,
            provider: row.text("provider")?,
            replicas: Replicas {
                wanted: wanted(row)?,
                members: cells(row, "members")?,
                joining: cells(row, "joining")?,
                leaving: cells(row, "leaving")?,
                barred: cells(row, "stale")?,
                unreadable: Vec::new(),
                leader: None,
            },
        })
    }
}

impl Read for StaleReplica {
    fn read(row: &Row) -> Result<StaleReplica, sqlx::Error> {
        Ok(StaleReplica {
            cluster: row.parsed("cluster_id")?,
            cell: row.parsed("cell_id")?,
            generation: row.number("generation")?,
        })
    }
}

impl Db {
    pub(crate) async fn placement(&self, cluster: TenantId) -> Result<Option<Placement>, DbError> {
        self.one(select_placements!("c.id = $1").bind(cluster)).await
    }

    /// Clusters that are being changed, and those that a recovery has left too small.
    pub(crate) async fn unsettled_placements(&self) -> Result<Vec<Placement>, DbError> {
        self.all(select_placements!(
            "(c.changing = 1 OR (c.epoch > 0
                 AND c.replicas <> (SELECT COUNT(*) FROM cluster_replicas WHERE cluster_id = c.id)))"
        ))
        .await
    }

    pub(crate) async fn placements_on(&self, cell: CellId) -> Result<Vec<Placement>, DbError> {
        self.all(
            select_placements!("c.id IN (SELECT cluster_id FROM cluster_replicas WHERE cell_id = $1)")
                .bind(cell),
        )
        .await
    }

    /// Clusters that have a choice of leaders.
    pub(crate) async fn replicated_placements(&self) -> Result<Vec<Placement>, DbError> {
        self.all(select_placements!("c.replicas > 1 AND c.changing = 0")).await
    }

    /// Begins a change with its operation, or adds to the one under way. False when the rows are not as `seen`.
    pub(crate) async fn change_replicas(
        &self,
        seen: &Placement,
        change: &Change,
        operation: Option<&OperationRow>,
    ) -> Result<bool, DbError> {
        let id = seen.cluster;
        let join = change.join.iter().map(|cell| {
            sql("INSERT INTO cluster_replicas (cluster_id, number, cell_id, role)
                 SELECT $1, MAX(number) + 1, $2, 'joining' FROM cluster_replicas WHERE cluster_id = $1")
            .bind(id)
            .bind(*cell)
        });
        let statements = join.chain(change.leave.iter().map(|cell| set_role(id, *cell, "leaving"))).collect();
        self.rearrange(seen, statements, operation).await
    }

    /// Turns a change round: who was joining leaves, who was leaving stays.
    pub(crate) async fn reverse_change(&self, seen: &Placement) -> Result<bool, DbError> {
        let leave = seen.replicas.joining.iter().map(|cell| set_role(seen.cluster, *cell, "leaving"));
        let stay = seen.replicas.leaving.iter().map(|cell| set_role(seen.cluster, *cell, "member"));
        self.rearrange(seen, leave.chain(stay).collect(), None).await
    }

    /// The group's voters are those that stay: clients go to them, and the others' copies may be deleted.
    pub(crate) async fn voters_changed(&self, seen: &Placement) -> Result<bool, DbError> {
        let joined = seen.replicas.joining.iter().map(|cell| set_role(seen.cluster, *cell, "member"));
        let left = seen.replicas.leaving.iter().flat_map(|cell| retire(seen.cluster, *cell));
        self.rearrange(seen, joined.chain(left).collect(), None).await
    }

    /// The group was forced anew on `survivor`: all other copies are stale, and whatever was being changed has failed.
    pub(crate) async fn recovered(
        &self,
        seen: &Placement,
        survivor: CellId,
        epoch: u32,
        now: Timestamp,
    ) -> Result<bool, DbError> {
        let id = seen.cluster;
        let all = seen.replicas.staying().into_iter().chain(seen.replicas.leaving.iter().copied());
        let mut statements: Vec<Statement> =
            all.filter(|cell| *cell != survivor).flat_map(|cell| retire(id, cell)).collect();
        statements.extend([
            set_role(id, survivor, "member"),
            sql("UPDATE clusters SET epoch = $2 WHERE id = $1").bind(id).bind(epoch),
            end_operation(id, "failed", "the cluster was recovered from one replica", now),
        ]);
        self.rearrange(seen, statements, None).await
    }

    /// Ends the change and its operation; another may begin.
    pub(crate) async fn change_ended(&self, seen: &Placement, now: Timestamp) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let end = sql("UPDATE clusters SET changing = 0 WHERE id = $1 AND generation = $2");
        if tx.run(end.bind(seen.cluster).bind(seen.generation)).await? == 0 {
            return Ok(false);
        }
        tx.run(end_operation(seen.cluster, "succeeded", "the replicas are in place", now)).await?;
        tx.commit().await.map(|()| true)
    }

    /// A deletion goes on without this cell, which deletes its copy if it ever returns.
    pub(crate) async fn write_off(&self, cluster: TenantId, cell: CellId) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        for statement in retire(cluster, cell) {
            tx.run(statement).await?;
        }
        tx.commit().await
    }

    /// Of one cluster, or of all that are not being changed.
    pub(crate) async fn stale_replicas(&self, of: Option<TenantId>) -> Result<Vec<StaleReplica>, DbError> {
        self.all(match of {
            Some(cluster) => sql("SELECT * FROM stale_replicas WHERE cluster_id = $1").bind(cluster),
            None => sql("SELECT * FROM stale_replicas s
                 WHERE NOT EXISTS (SELECT 1 FROM clusters c WHERE c.id = s.cluster_id AND c.changing = 1)"),
        })
        .await
    }

    pub(crate) async fn forget_stale(&self, stale: StaleReplica) -> Result<(), DbError> {
        let forget =
            sql("DELETE FROM stale_replicas WHERE cluster_id = $1 AND cell_id = $2 AND generation = $3");
        self.run(forget.bind(stale.cluster).bind(stale.cell).bind(stale.generation)).await.map(drop)
    }

    pub(crate) async fn set_cell_state(&self, name: &Slug, state: CellState) -> Result<(), DbError> {
        self.run(sql("UPDATE cells SET state = $2 WHERE name = $1").bind(name).bind(state.as_str()))
            .await
            .map(drop)
    }

    async fn rearrange(
        &self,
        seen: &Placement,
        statements: Vec<Statement>,
        operation: Option<&OperationRow>,
    ) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let claim = sql("UPDATE clusters SET changing = 1, replicas = $3, generation = generation + 1
             WHERE id = $1 AND generation = $2 AND state = 'ready'");
        if tx
            .run(claim.bind(seen.cluster).bind(seen.generation).bind(u32::from(seen.replicas.wanted)))
            .await?
            == 0
        {
            return Ok(false);
        }
        for statement in statements {
            tx.run(statement).await?;
        }
        if let Some(operation) = operation {
            insert_operation(&mut tx, operation).await?;
        }
        tx.commit().await.map(|()| true)
    }
}

fn set_role(cluster: TenantId, cell: CellId, role: &str) -> Statement {
    sql("UPDATE cluster_replicas SET role = $3 WHERE cluster_id = $1 AND cell_id = $2")
        .bind(cluster)
        .bind(cell)
        .bind(role)
}

fn retire(cluster: TenantId, cell: CellId) -> [Statement; 2] {
    [
        sql("INSERT INTO stale_replicas (cluster_id, cell_id, generation)
             SELECT id, $2, generation FROM clusters WHERE id = $1 ON CONFLICT DO NOTHING"),
        sql("DELETE FROM cluster_replicas WHERE cluster_id = $1 AND cell_id = $2"),
    ]
    .map(|statement| statement.bind(cluster).bind(cell))
}

fn end_operation(cluster: TenantId, state: &str, message: &str, now: Timestamp) -> Statement {
    sql("UPDATE operations SET state = $2, progress = 100, message = $3, finished_ms = $4
         WHERE cluster_id = $1 AND state = 'running' AND kind IN ('cluster.resize', 'cluster.move')")
    .bind(cluster)
    .bind(state)
    .bind(message)
    .bind(now)
}
