//! Queries for the shards of organizations, and for the moves of their clusters.
//!
//! A move changes three columns of a cluster in turn: `target_shard`, then `shard` together with `previous_shard`. The
//! first two changes are conditional on the generation that was read, and increment it.
//!
//! Not here: the replicas themselves (`replication`).

use std::collections::BTreeMap;

use base_ids::{ClusterId, OrgId, Slug};
use fleet_model::plan::BillingPlan;
use fleet_model::shard::{MovingCluster, ShardMovePhase, ShardName};

use super::clusters::ClusterRow;
use super::placement::request_check;
use super::{
    CountRow, DbError, DbRow, DbTransaction, Document, FromDbRow, ManagerDb, SqlStatement, from_row, sql,
};

/// An organization's shard.
#[derive(Debug, Clone, Default)]
pub struct OrganizationShardRow {
    pub shard: ShardName,
    /// True if the organization has ever been in another shard.
    pub has_moved: bool,
}

from_row!(OrganizationShardRow { shard, has_moved: "shard_generation" });

/// The numbers of the organizations and clusters in one shard.
#[derive(Debug, Clone, Copy, Default)]
pub struct ShardCounts {
    pub organizations: u64,
    pub clusters: u64,
    pub arriving_clusters: u64,
}

struct ShardCountRow(ShardName, u64);

from_row!(ShardCountRow("shard", "n"));

struct PlanRow {
    content: BillingPlan,
}

from_row!(PlanRow { content as json });

/// Selects `$columns` of the clusters whose move is not finished. It reads only the clusters of organizations that have
/// ever moved. A cluster that is being purged does not move.
macro_rules! select_moving {
    ($columns:literal, $rest:literal) => {
        sql(concat!(
            "SELECT ",
            $columns,
            " FROM clusters c JOIN organizations o ON o.id = c.organization_id
             WHERE c.organization_id IN (SELECT id FROM organizations WHERE shard_generation > 0)
               AND c.state <> 'deleting'
               AND (c.shard <> o.shard OR c.target_shard IS NOT NULL OR c.previous_shard IS NOT NULL) ",
            $rest
        ))
    };
}

impl FromDbRow for MovingCluster {
    fn read(row: &DbRow) -> Result<MovingCluster, sqlx::Error> {
        let is_set = |column: &str| row.get::<Option<String>>(column).map(|shard| shard.is_some());
        let phase = match (is_set("target_shard")?, is_set("previous_shard")?) {
            (true, _) => ShardMovePhase::Moving,
            (false, true) => ShardMovePhase::Verifying,
            (false, false) => ShardMovePhase::Copying,
        };
        Ok(MovingCluster {
            id: row.get("id")?,
            name: row.get("name")?,
            shard: row.get("shard")?,
            phase,
            problem: row.get("move_problem")?,
        })
    }
}

/// Returns the shard that the plan `name` chooses, if it chooses one.
pub(crate) async fn plan_shard(tx: &mut DbTransaction, name: &Slug) -> Result<Option<ShardName>, DbError> {
    let select = sql("SELECT content FROM documents WHERE kind = $1 AND owner = 'fleet' AND title = $2");
    let stored: Option<PlanRow> = tx.one(select.bind(BillingPlan::KIND).bind(name)).await?;
    Ok(stored.and_then(|row| row.content.shard))
}

/// Returns the statement that gives an organization another shard. Its clusters follow in the background.
pub(crate) fn change_shard(organization: OrgId, shard: &ShardName) -> SqlStatement {
    sql("UPDATE organizations SET shard = $2, shard_generation = shard_generation + 1
         WHERE id = $1 AND shard <> $2")
    .bind(organization)
    .bind(shard.as_str())
}

/// Locks the source of a new fork. Fails with `Constraint` unless its backup is in `shard` and stays there.
pub(crate) async fn lock_fork_source(
    tx: &mut DbTransaction,
    source: ClusterId,
    shard: &ShardName,
) -> Result<(), DbError> {
    tx.run(sql("UPDATE clusters SET generation = generation WHERE id = $1").bind(source)).await?;
    let moved =
        sql("SELECT COUNT(*) AS n FROM clusters WHERE id = $1 AND (shard <> $2 OR target_shard IS NOT NULL)");
    match tx.one(moved.bind(source).bind(shard.as_str())).await? {
        Some(CountRow(0)) => Ok(()),
        _ => Err(DbError::Constraint),
    }
}

impl ManagerDb {
    /// Returns the default shard for an organization that does not exist.
    pub async fn organization_shard(&self, organization: OrgId) -> Result<OrganizationShardRow, DbError> {
        let select = sql("SELECT shard, shard_generation FROM organizations WHERE id = $1");
        Ok(self.one(select.bind(organization)).await?.unwrap_or_default())
    }

    pub async fn set_organization_shard(
        &self,
        organization: OrgId,
        shard: &ShardName,
    ) -> Result<(), DbError> {
        self.run(change_shard(organization, shard)).await.map(drop)
    }

    /// Returns the counts of each shard that has an organization or a cluster. It reads all of them.
    pub async fn shard_counts(&self) -> Result<BTreeMap<ShardName, ShardCounts>, DbError> {
        let mut counts: BTreeMap<ShardName, ShardCounts> = BTreeMap::new();
        let organizations = sql("SELECT shard, COUNT(*) AS n FROM organizations GROUP BY shard");
        for ShardCountRow(shard, count) in self.all::<ShardCountRow>(organizations).await? {
            counts.entry(shard).or_default().organizations = count;
        }

        let clusters = sql("SELECT shard, COUNT(*) AS n FROM clusters GROUP BY shard");
        for ShardCountRow(shard, count) in self.all::<ShardCountRow>(clusters).await? {
            counts.entry(shard).or_default().clusters = count;
        }

        let arriving = select_moving!("o.shard AS shard, COUNT(*) AS n", "GROUP BY o.shard");
        for ShardCountRow(shard, count) in self.all::<ShardCountRow>(arriving).await? {
            counts.entry(shard).or_default().arriving_clusters = count;
        }
        Ok(counts)
    }

    /// Returns the clusters whose move is not finished, of one organization or of all.
    pub async fn moving_clusters(&self, organization: Option<OrgId>) -> Result<Vec<MovingCluster>, DbError> {
        let select = select_moving!(
            "c.id, COALESCE(c.deleted_name, c.name) AS name, c.shard, c.target_shard, c.previous_shard, c.move_problem",
            "AND ($1 IS NULL OR o.id = $1) ORDER BY c.id"
        );
        self.all(select.bind(organization)).await
    }

    /// Makes the cluster's replicas belong in `target`, or with `None` again in the shard of its backup. Returns false
    /// if the cluster has changed since `observed` was read, or if a fork is still being filled from its backup.
    pub async fn set_target_shard(
        &self,
        observed: &ClusterRow,
        target: Option<&ShardName>,
    ) -> Result<bool, DbError> {
        let id = observed.cluster.id;
        let mut tx = self.begin().await?;
        let claim = sql("UPDATE clusters SET target_shard = $3, generation = generation + 1
             WHERE id = $1 AND generation = $2 AND state = 'ready' AND previous_shard IS NULL");
        if tx.run(claim.bind(id).bind(observed.generation).bind(target.map(ShardName::as_str))).await? == 0 {
            return Ok(false);
        }

        let forks = sql("SELECT COUNT(*) AS n FROM cluster_origins o JOIN clusters c ON c.id = o.cluster_id
             WHERE o.source_id = $1 AND c.state = 'creating'");
        if target.is_some() && tx.one::<CountRow>(forks.bind(id)).await?.is_some_and(|count| count.0 > 0) {
            return Ok(false);
        }
        tx.run(request_check(id)).await?;
        tx.commit().await.map(|()| true)
    }

    /// Records that the cluster's backup continues in its target shard. Returns false if the cluster has changed since
    /// `observed` was read.
    pub async fn switch_shard(&self, observed: &ClusterRow) -> Result<bool, DbError> {
        let switch = sql("UPDATE clusters
             SET previous_shard = shard, shard = target_shard, target_shard = NULL, generation = generation + 1
             WHERE id = $1 AND generation = $2 AND state = 'ready' AND target_shard IS NOT NULL");
        Ok(self.run(switch.bind(observed.cluster.id).bind(observed.generation)).await? > 0)
    }

    /// Records that the cluster's backup in `previous` is deleted.
    pub async fn finish_shard_move(&self, id: ClusterId, previous: &ShardName) -> Result<(), DbError> {
        let finish = sql("UPDATE clusters SET previous_shard = NULL, move_problem = NULL
             WHERE id = $1 AND previous_shard = $2");
        self.run(finish.bind(id).bind(previous.as_str())).await.map(drop)
    }

    /// Records why the cluster's move does not advance. Returns false if the reason is unchanged.
    pub async fn set_move_problem(&self, id: ClusterId, problem: Option<&str>) -> Result<bool, DbError> {
        let update = sql("UPDATE clusters SET move_problem = $2
             WHERE id = $1 AND COALESCE(move_problem, '') <> COALESCE($2, '')");
        Ok(self.run(update.bind(id).bind(problem)).await? > 0)
    }
}
