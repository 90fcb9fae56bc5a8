//! Queries for the source of each fork.

use base_ids::ClusterId;
use fleet_rpc::BackupPoint;

use super::statement::DbTransaction;
use super::{DbError, DbRow, FromDbRow, ManagerDb, sql};

/// The state in another cluster's backup from which a fork is created.
#[derive(Debug, Clone, Copy)]
pub struct ForkOrigin {
    pub source: ClusterId,
    pub state: BackupPoint,
    /// True if the operator requested the fork. Only then may it get more than the default quota.
    pub by_operator: bool,
    /// True if the claims whose volumes stay with the source get new ones.
    pub replace_lost_volumes: bool,
}

impl FromDbRow for ForkOrigin {
    fn read(row: &DbRow) -> Result<ForkOrigin, sqlx::Error> {
        let state = BackupPoint {
            generation: row.get::<i64>("generation")?.cast_unsigned(),
            revision: row.get::<i64>("revision")?.cast_unsigned(),
            unix_ms: row.get("changed_ms")?,
        };
        Ok(ForkOrigin {
            source: row.get("source_id")?,
            state,
            by_operator: row.get("by_operator")?,
            replace_lost_volumes: row.get("replace_lost_volumes")?,
        })
    }
}

impl ManagerDb {
    /// Returns the cluster's origin, or `None` if it is not a fork.
    pub async fn fork_origin(&self, id: ClusterId) -> Result<Option<ForkOrigin>, DbError> {
        let select = "SELECT source_id, generation, revision, changed_ms, by_operator, replace_lost_volumes
             FROM cluster_origins WHERE cluster_id = $1";
        self.one(sql(select).bind(id)).await
    }
}

pub(crate) async fn insert_origin(
    tx: &mut DbTransaction,
    id: ClusterId,
    origin: ForkOrigin,
) -> Result<(), DbError> {
    let insert = sql("INSERT INTO cluster_origins
             (cluster_id, source_id, generation, revision, changed_ms, by_operator, replace_lost_volumes)
         VALUES ($1, $2, $3, $4, $5, $6, $7)")
    .bind(id)
    .bind(origin.source)
    .bind(origin.state.generation.cast_signed())
    .bind(origin.state.revision.cast_signed())
    .bind(origin.state.unix_ms)
    .bind(origin.by_operator)
    .bind(origin.replace_lost_volumes);
    tx.run(insert).await.map(drop)
}
