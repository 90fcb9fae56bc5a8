//! Checks which fleet a database belongs to. This must happen before a manager starts on the database,
//! because a manager acts on the rows that it finds.
//!
//! Not here: handling a mismatch, which is up to the code that manages the fleet's directories.

use base_ids::{CellId, FleetId};
use futures::future::BoxFuture;
use manager_db::{DatabaseUrl, DbError, ManagerDb};

/// The fleet and the cells recorded in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseOwner {
    /// `None` if the database is unclaimed.
    pub fleet: Option<FleetId>,
    /// The registered cells.
    pub cells: Vec<CellId>,
}

/// Reads the database's owner. It applies pending migrations but changes nothing else.
///
/// # Errors
/// Fails if the database cannot be opened or migrated.
pub fn database_owner(url: &DatabaseUrl) -> BoxFuture<'_, Result<DatabaseOwner, DbError>> {
    Box::pin(async move {
        let db = ManagerDb::open(url).await?;
        let owner = async {
            let cells = db.cells().await?.into_iter().map(|cell| cell.id).collect();
            Ok(DatabaseOwner { fleet: db.fleet_id().await?, cells })
        };
        let owner = owner.await;
        db.close().await;
        owner
    })
}

/// Records `fleet` as the database's owner unless it already has one. Returns the resulting owner.
pub fn claim_database(url: &DatabaseUrl, fleet: FleetId) -> BoxFuture<'_, Result<FleetId, DbError>> {
    Box::pin(async move {
        let db = ManagerDb::open(url).await?;
        let owner = db.claim_fleet(fleet).await;
        db.close().await;
        owner
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_claim_wins() {
        let dir = tempfile::tempdir().unwrap();
        let url = DatabaseUrl::Sqlite(dir.path().join("manager.db"));
        let unclaimed = DatabaseOwner { fleet: None, cells: Vec::new() };
        assert_eq!(database_owner(&url).await.unwrap(), unclaimed);
        let first = FleetId::generate();
        let second = FleetId::generate();
        assert_eq!(claim_database(&url, first).await.unwrap(), first);
        assert_eq!(claim_database(&url, second).await.unwrap(), first);
        assert_eq!(database_owner(&url).await.unwrap().fleet, Some(first));
    }
}
