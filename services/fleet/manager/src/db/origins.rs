//! What forks are made from.

use base_ids::TenantId;
use fleet_rpc::ArchivedState;

use super::statement::Tx;
use super::{Db, DbError, Read, Row, sql};

/// One state in the archive of another cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) source: TenantId,
    pub(crate) state: ArchivedState,
    /// Whether the provider asked for the fork: nobody else may grant it more than the default quota.
    pub(crate) by_provider: bool,
}

impl Read for Origin {
    fn read(row: &Row) -> Result<Origin, sqlx::Error> {
        let state = ArchivedState {
            generation: row.number("generation")?.cast_unsigned(),
            revision: row.number("revision")?.cast_unsigned(),
            unix_ms: row.number("changed_ms")?,
        };
        Ok(Origin { source: row.parsed("source_id")?, state, by_provider: row.flag("by_provider")? })
    }
}

impl Db {
    /// `None` for a cluster that is no fork.
    pub(crate) async fn origin(&self, id: TenantId) -> Result<Option<Origin>, DbError> {
        let select = "SELECT source_id, generation, revision, changed_ms, by_provider
             FROM cluster_origins WHERE cluster_id = $1";
        self.one(sql(select).bind(id)).await
    }
}

pub(super) async fn insert_origin(tx: &mut Tx, id: TenantId, origin: Origin) -> Result<(), DbError> {
    let insert = sql(
        "INSERT INTO cluster_origins (cluster_id, source_id, generation, revision, changed_ms, by_provider)
         VALUES ($1, $2, $3, $4, $5, $6)",
    )
    .bind(id)
    .bind(origin.source)
    .bind(origin.state.generation.cast_signed())
    .bind(origin.state.revision.cast_signed())
    .bind(origin.state.unix_ms)
    .bind(origin.by_provider);
    tx.run(insert).await.map(drop)
}
