//! Queries for the reports through which managers share what they observe. Each manager's health report is one row, so
//! the number of writes does not grow with the fleet's members.

use base_brake::DeletionPermit;
use base_ids::FleetMemberId;

use super::{DbError, ManagerDb, from_row, sql};

/// A manager's report as it is stored.
#[derive(Debug, Clone)]
pub struct ManagerReportRow {
    pub manager_id: FleetMemberId,
    pub renewals: i64,
    /// JSON.
    pub report: String,
}

from_row!(ManagerReportRow { manager_id, renewals, report });

impl ManagerDb {
    /// Stores the report of `manager`, and returns those of the other managers that are members of the fleet.
    pub async fn exchange_manager_reports(
        &self,
        manager: FleetMemberId,
        report: &str,
    ) -> Result<Vec<ManagerReportRow>, DbError> {
        let upsert = sql("INSERT INTO manager_reports (manager_id, renewals, report) VALUES ($1, 1, $2)
             ON CONFLICT (manager_id) DO UPDATE SET renewals = manager_reports.renewals + 1, report = excluded.report");
        self.run(upsert.bind(manager.to_string()).bind(report)).await?;

        let select = sql("SELECT manager_id, renewals, report FROM manager_reports
             WHERE manager_id <> $1 AND manager_id IN (SELECT id FROM fleet_members)");
        self.all(select.bind(manager.to_string())).await
    }

    /// Deletes the reports of managers that have left the fleet.
    pub async fn delete_orphaned_manager_reports(&self, _: &DeletionPermit<'_>) -> Result<(), DbError> {
        let delete =
            sql("DELETE FROM manager_reports WHERE manager_id NOT IN (SELECT id FROM fleet_members)");
        self.run(delete).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DatabaseUrl, dump};

    #[tokio::test]
    #[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
    async fn database_and_dump_from_before_this_table_are_usable() {
        let dir = tempfile::tempdir().unwrap();
        let mut postgres = dev_testkit::TestPostgres::start().unwrap();
        let forget_migration = || sql("DELETE FROM _sqlx_migrations WHERE version = 2");

        for url in [
            DatabaseUrl::Sqlite(dir.path().join("manager.db")),
            postgres.database().unwrap().parse().unwrap(),
        ] {
            let old = ManagerDb::open(&url).await.unwrap();
            old.run(sql("DROP TABLE manager_reports")).await.unwrap();
            old.run(forget_migration()).await.unwrap();
            let old_dump = old.dump().await.unwrap().bytes;
            old.close().await;

            let migrated = ManagerDb::open(&url).await.unwrap();
            let mut tx = migrated.begin().await.unwrap();
            assert_eq!(dump::load(&mut tx, &old_dump).await.unwrap(), Vec::<String>::new(), "{url}");
            tx.commit().await.unwrap();

            // `pg_restore --clean` of the old database forgets the migration, and keeps the table.
            migrated.run(forget_migration()).await.unwrap();
            migrated.close().await;
            let restored = ManagerDb::open(&url).await.unwrap();
            restored.exchange_manager_reports(FleetMemberId::generate(), "[]").await.unwrap();
            restored.close().await;
        }
    }
}
