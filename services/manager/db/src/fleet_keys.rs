//! Queries for a rotation of the fleet key: the keys that managers have, and the rows that depend on a key.
//!
//! Each replacement is a compare-and-swap, so it never undoes a concurrent change.

use base_ids::{ClusterId, FleetMemberId};

use super::clusters::IdRow;
use super::{AuthorityRow, CountRow, DbError, ManagerDb, from_row, sql, to_json};

/// The IDs of the fleet keys that a manager has loaded. Both are empty until it has reported them.
#[derive(Debug, Clone)]
pub struct ManagerFleetKeys {
    /// The manager's name.
    pub name: String,
    /// Oldest first.
    pub key_ids: Vec<String>,
    pub active_key: String,
}

from_row!(ManagerFleetKeys { name, key_ids as json, active_key });

/// A document of any kind, as it is stored.
#[derive(Debug, Clone, Default)]
pub struct RawDocument {
    pub kind: String,
    /// The owner's ID, or `fleet`.
    pub owner: String,
    pub title: String,
    pub content: String,
}

from_row!(RawDocument { kind, owner, title, content });

struct ManagerKeyRow(String, String);

from_row!(ManagerKeyRow("name", "pem"));

impl ManagerDb {
    /// Records the keys of a manager. An unchanged row is not written, so this works on a full disk.
    pub async fn put_manager_fleet_keys(
        &self,
        manager: FleetMemberId,
        key_ids: &[String],
        active_key: &str,
    ) -> Result<(), DbError> {
        let upsert = sql("INSERT INTO manager_fleet_keys (manager_id, key_ids, active_key) VALUES ($1, $2, $3)
             ON CONFLICT (manager_id) DO UPDATE SET key_ids = excluded.key_ids, active_key = excluded.active_key
             WHERE manager_fleet_keys.key_ids <> excluded.key_ids
                 OR manager_fleet_keys.active_key <> excluded.active_key");
        self.run(upsert.bind(manager.to_string()).bind(to_json(&key_ids)).bind(active_key)).await.map(drop)
    }

    /// Returns the keys of every manager that is a member of the fleet, whether or not it is running.
    pub async fn manager_fleet_keys(&self) -> Result<Vec<ManagerFleetKeys>, DbError> {
        self.all(sql(
            "SELECT m.name, COALESCE(k.key_ids, '[]') AS key_ids, COALESCE(k.active_key, '') AS active_key
             FROM fleet_members m LEFT JOIN manager_fleet_keys k ON k.manager_id = m.id
             WHERE m.role = 'manager' ORDER BY m.name",
        ))
        .await
    }

    /// Lists the documents of all kinds that follow `after`.
    pub async fn raw_documents(&self, after: &RawDocument, limit: i64) -> Result<Vec<RawDocument>, DbError> {
        let select = sql("SELECT kind, owner, title, content FROM documents
             WHERE (kind, owner, title) > ($1, $2, $3) ORDER BY kind, owner, title LIMIT $4");
        self.all(select.bind(&after.kind).bind(&after.owner).bind(&after.title).bind(limit)).await
    }

    /// Replaces a document's content, unless it has changed since `read`.
    pub async fn swap_raw_document(&self, read: &RawDocument, content: &str) -> Result<(), DbError> {
        let update = "UPDATE documents SET content = $5 WHERE kind = $1 AND owner = $2 AND title = $3 AND content = $4";
        let update = sql(update).bind(&read.kind).bind(&read.owner).bind(&read.title).bind(&read.content);
        self.run(update.bind(content)).await.map(drop)
    }

    /// Returns the name and the stored form of each key that managers share.
    pub async fn manager_keys(&self) -> Result<Vec<(String, String)>, DbError> {
        let rows: Vec<ManagerKeyRow> = self.all(sql("SELECT name, pem FROM manager_keys")).await?;
        Ok(rows.into_iter().map(|ManagerKeyRow(name, stored)| (name, stored)).collect())
    }

    /// Replaces the stored form of the key `name`, unless it has changed since `read`.
    pub async fn swap_manager_key(&self, name: &str, read: &str, stored: &str) -> Result<(), DbError> {
        let update = sql("UPDATE manager_keys SET pem = $3 WHERE name = $1 AND pem = $2");
        self.run(update.bind(name).bind(read).bind(stored)).await.map(drop)
    }

    /// Replaces the wrapped keys of the fleet's CAs with those of `next`, unless they have changed since `read`.
    pub async fn swap_authority_keys(&self, read: &AuthorityRow, next: &AuthorityRow) -> Result<(), DbError> {
        let update = sql("UPDATE fleet_authority SET signing_key = $3, other_key = $4
             WHERE signing_key = $1 AND other_key = $2")
        .bind(&read.signing.wrapped_key)
        .bind(&read.other.wrapped_key)
        .bind(&next.signing.wrapped_key)
        .bind(&next.other.wrapped_key);
        self.run(update).await.map(drop)
    }

    /// Returns the clusters that are not being purged.
    pub async fn clusters_to_resign(&self) -> Result<Vec<ClusterId>, DbError> {
        let rows: Vec<IdRow> = self.all(sql("SELECT id FROM clusters WHERE state <> 'deleting'")).await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Sends the cluster's assignment again, which has a newly signed descriptor.
    pub async fn resign_descriptor(&self, id: ClusterId) -> Result<(), DbError> {
        let bump =
            sql("UPDATE clusters SET generation = generation + 1, resigned_generation = generation + 1
             WHERE id = $1 AND state <> 'deleting'");
        self.run(bump.bind(id)).await.map(drop)
    }

    /// Returns the number of clusters whose cells have not all confirmed that assignment. A cluster whose cells are all
    /// lost does not count.
    pub async fn count_old_descriptors(&self) -> Result<i64, DbError> {
        let count = sql("SELECT COUNT(*) AS n FROM clusters c
             WHERE c.state <> 'deleting' AND c.assigned_generation < c.resigned_generation
                 AND EXISTS (SELECT 1 FROM cluster_replicas r JOIN cells ON cells.id = r.cell_id
                     WHERE r.cluster_id = c.id AND cells.state <> 'lost')");
        Ok(self.one::<CountRow>(count).await?.map_or(0, |count| count.0))
    }
}
