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
}

impl Read for Origin {
    fn read(row: &Row) -> Result<Origin, sqlx::Error> {
        let state = ArchivedState {
            generation: row.number("generation")?.cast_unsigned(),
            revision: row.number("revision")?.cast_unsigned(),
            unix_ms: row.number("changed_ms")?,
        };
        Ok(Origin { source: row.parsed("source_id")?, state })
    }
}

impl Db {
    /// `None` for a cluster that is no fork.
    pub(crate) async fn origin(&self, id: TenantId) -> Result<Option<Origin>, DbError> {
        let select =
            "SELECT source_id, generation, revision, changed_ms FROM cluster_origins WHERE cluster_id = $1";
        self.one(sql(select).bind(id)).await
    }
}

pub(super) async fn insert_origin(tx: &mut Tx, id: TenantId, origin: Origin) -> Result<(), DbError> {
    let insert = sql("INSERT INTO cluster_origins (cluster_id, source_id, generation, revision, changed_ms)
         VALUES ($1, $2, $3, $4, $5)")
    .bind(id)
    .bind(origin.source)
    .bind(origin.state.generation.cast_signed())
    .bind(origin.state.revision.cast_signed())
    .bind(origin.state.unix_ms);
    tx.run(insert).await.map(drop)
}
