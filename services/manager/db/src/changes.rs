//! The change feed: the table `changes`, the triggers that append to it, and the queries that read it.
//!
//! Each backend has its own SQL here, because triggers have no common syntax. On both backends a change is
//! appended in the transaction that makes it, and revisions have no gaps and are in commit order.
//!
//! On PostgreSQL, the trigger takes an advisory lock. It is deferred and runs inside `COMMIT`, so the lock cannot cause
//! a deadlock, and a manager that is cut off cannot hold it. `pg_restore` creates the triggers after the data, so a
//! manager does not reload a database that lacks them.
//!
//! The lock makes the commits that append run one at a time, which PostgreSQL already enforces for those that `NOTIFY`.
//!
//! Not here: acting on changes (`changefeed`).

use std::collections::HashMap;
use std::sync::Arc;

use base_ids::{CellId, ClusterId, OrgId};
use sqlx::AssertSqlSafe;
use tokio::sync::{Mutex, Notify};

use super::call_limit::CallLimit;
use super::statement::DbPool;
use super::{ConfirmationScope, CountRow, DbError, DbRow, FromDbRow, ManagerDb, from_row, sql};

/// The channel on which PostgreSQL announces new changes.
const NOTIFY_CHANNEL: &str = "roadstead_changes";

/// One entry of the change feed. It names the rows to read again, and does not describe their contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeRow {
    pub revision: i64,
    /// One of the topics in the migration. A newer manager may write others.
    pub topic: String,
    pub organization: Option<OrgId>,
    pub cluster: Option<ClusterId>,
}

from_row!(ChangeRow { revision, topic, organization: "organization_id", cluster: "cluster_id" });

/// The number of replicas on each cell, and the revision up to which it is correct. `None` until the first count.
pub(crate) type ReplicaCountCache = Arc<Mutex<Option<(i64, HashMap<CellId, u32>)>>>;

struct ReplicaCountRow(CellId, u32);

from_row!(ReplicaCountRow("id", "n"));

/// The oldest and the newest stored revision. Both are 0 if the feed is empty.
#[derive(Default)]
struct RevisionRange(i64, i64);

impl FromDbRow for RevisionRange {
    fn read(row: &DbRow) -> Result<RevisionRange, sqlx::Error> {
        Ok(RevisionRange(
            row.get::<Option<i64>>("oldest")?.unwrap_or(0),
            row.get::<Option<i64>>("newest")?.unwrap_or(0),
        ))
    }
}

/// Returns the statements that create SQLite's triggers. They write nothing if the triggers exist, so they also
/// work on a full disk. SQLite has one writer at a time, and `MAX(revision) + 1` needs no lock.
fn sqlite_triggers() -> String {
    const OWNER: &str = "(SELECT organization_id FROM clusters WHERE id = ROW.cluster_id)";
    let mut statements = String::new();
    for (table, topic, organization, cluster, cell) in [
        ("cells", "cells", "NULL", "NULL", "ROW.id"),
        ("clusters", "cluster", "ROW.organization_id", "ROW.id", "NULL"),
        ("cluster_replicas", "cluster", OWNER, "ROW.cluster_id", "ROW.cell_id"),
        ("node_pools", "status", OWNER, "ROW.cluster_id", "NULL"),
        ("operations", "status", "ROW.organization_id", "ROW.cluster_id", "NULL"),
    ] {
        for (event, row) in [("insert", "NEW"), ("update", "NEW"), ("delete", "OLD")] {
            // Only operations that ended months ago are deleted.
            if (table, event) == ("operations", "delete") {
                continue;
            }
            let values = format!("'{topic}', {organization}, {cluster}, {cell}").replace("ROW", row);
            statements += &format!(
                "CREATE TRIGGER IF NOT EXISTS record_{table}_{event} AFTER {event} ON {table} BEGIN
                     INSERT INTO changes (revision, topic, organization_id, cluster_id, cell_id)
                     VALUES (COALESCE((SELECT MAX(revision) FROM changes), 0) + 1, {values});
                 END;"
            );
        }
    }
    statements
}

impl ManagerDb {
    /// Installs the triggers of the change feed, unless they exist.
    pub(crate) async fn install_triggers(&self) -> Result<(), DbError> {
        match &self.pool.current() {
            DbPool::Sqlite { writer, .. } => {
                sqlx::raw_sql(AssertSqlSafe(sqlite_triggers())).execute(writer).await?;
            }
            DbPool::Postgres(pool) => {
                let install = sqlx::Executor::execute(pool, include_str!("changes_postgres.sql"));
                CallLimit::new(Some(pool)).apply(Box::pin(async move { Ok(install.await?) })).await?;
            }
        }
        Ok(())
    }

    /// Returns true if other managers may use this database at the same time.
    pub fn is_shared(&self) -> bool {
        matches!(*self.pool, DbPool::Postgres(_))
    }

    /// Fails while a dump is being loaded into the database. `pg_restore` drops the triggers first and creates
    /// them last, and the tables may be empty or partly filled in between.
    pub async fn check_not_restoring(&self) -> Result<(), DbError> {
        if !self.is_shared() {
            return Ok(());
        }
        let count = sql("SELECT COUNT(*) AS n FROM pg_trigger WHERE tgname = 'record_change'
             AND tgrelid IN ('cells'::regclass, 'clusters'::regclass, 'cluster_replicas'::regclass)");
        match self.one(count).await? {
            Some(CountRow(3)) => Ok(()),
            _ => Err(DbError::Restoring),
        }
    }

    /// Appends a change that no trigger records.
    pub async fn append_change(&self, topic: &str) -> Result<(), DbError> {
        self.append_scoped_change(topic, ConfirmationScope::Fleet).await
    }

    /// Like [`ManagerDb::append_change`], for a change that names the cluster or the organization of `scope`.
    pub async fn append_scoped_change(&self, topic: &str, scope: ConfirmationScope) -> Result<(), DbError> {
        let (organization, cluster) = match scope {
            ConfirmationScope::Cluster(id) => (None, Some(id)),
            ConfirmationScope::Organization(id) => (Some(id), None),
            ConfirmationScope::Fleet => (None, None),
        };
        let statement = match self.is_shared() {
            true => sql("SELECT append_change($1, $2, $3, NULL)"),
            false => sql("INSERT INTO changes (revision, topic, organization_id, cluster_id)
                 VALUES (COALESCE((SELECT MAX(revision) FROM changes), 0) + 1, $1, $2, $3)"),
        };
        self.run(statement.bind(topic).bind(organization).bind(cluster)).await.map(drop)
    }

    /// Returns up to `limit` changes in order, starting with `revision` itself.
    pub async fn changes_from(&self, revision: i64, limit: i64) -> Result<Vec<ChangeRow>, DbError> {
        let statement = sql("SELECT revision, topic, organization_id, cluster_id FROM changes
             WHERE revision >= $1 ORDER BY revision LIMIT $2");
        self.all(statement.bind(revision).bind(limit)).await
    }

    pub async fn newest_change(&self) -> Result<Option<ChangeRow>, DbError> {
        self.one(sql("SELECT revision, topic, organization_id, cluster_id FROM changes
             ORDER BY revision DESC LIMIT 1"))
            .await
    }

    pub async fn delete_changes_before(&self, revision: i64) -> Result<(), DbError> {
        self.run(sql("DELETE FROM changes WHERE revision < $1").bind(revision)).await.map(drop)
    }

    /// Notifies `hint` when a transaction appends changes. Returns only on failure; on SQLite it never notifies.
    ///
    /// While it runs, the loss of the server ends all calls within seconds, and not only at their deadlines.
    pub async fn listen_for_changes(&self, hint: &Notify) -> Result<(), DbError> {
        let DbPool::Postgres(pool) = &*self.pool else { return std::future::pending().await };
        pool.listen(NOTIFY_CHANNEL, hint).await
    }

    /// Returns the number of replicas on each cell. It counts again only on cells that the feed names, because
    /// counting all replicas reads an index with three entries per cluster.
    pub(crate) async fn replica_counts(&self) -> Result<HashMap<CellId, u32>, DbError> {
        let range = sql("SELECT (SELECT MIN(revision) FROM changes) AS oldest,
             (SELECT MAX(revision) FROM changes) AS newest");
        let RevisionRange(oldest, newest) = self.one(range).await?.unwrap_or_default();
        let _priority = manager_shares::hold_shared_resource();
        let mut cache = self.replica_count_cache.lock().await;
        let statement = match &*cache {
            Some((counted, counts)) if *counted >= newest => return Ok(counts.clone()),
            Some((counted, _)) if *counted + 1 >= oldest => {
                sql("SELECT id, (SELECT COUNT(*) FROM cluster_replicas r WHERE r.cell_id = cells.id) AS n
                     FROM cells WHERE id IN (SELECT cell_id FROM changes WHERE revision > $1)")
                .bind(*counted)
            }
            _ => sql("SELECT id, (SELECT COUNT(*) FROM cluster_replicas r WHERE r.cell_id = cells.id) AS n
                 FROM cells"),
        };
        let rows: Vec<ReplicaCountRow> = self.all(statement).await?;
        let (counted, counts) = cache.get_or_insert_default();
        *counted = newest;
        counts.extend(rows.into_iter().map(|ReplicaCountRow(cell, count)| (cell, count)));
        Ok(counts.clone())
    }

    /// Discards the cached replica counts, after the feed was interrupted.
    pub async fn forget_replica_counts(&self) {
        *self.replica_count_cache.lock().await = None;
    }
}
