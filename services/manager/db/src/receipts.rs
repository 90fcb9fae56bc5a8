//! Queries for deletion receipts, and for the keys that managers share, such as the one that signs receipts.
//!
//! Not here: inserting a receipt, which happens atomically with deleting its cluster
//! (`ManagerDb::finish_cluster_deletion`).

use base_ids::{ClusterId, OrgId};
use fleet_model::Receipt;

use super::{DbError, DbRow, FromDbRow, ManagerDb, from_row, sql};

struct ReceiptRow(Receipt);

impl FromDbRow for ReceiptRow {
    fn read(row: &DbRow) -> Result<ReceiptRow, sqlx::Error> {
        Ok(ReceiptRow(row.json("document")?))
    }
}

struct PemRow(String);

from_row!(PemRow("pem"));

impl ManagerDb {
    /// Lists receipts by cluster ID, starting after `after`.
    pub async fn receipts(
        &self,
        organization: OrgId,
        only_cluster: Option<ClusterId>,
        after: &str,
        limit: i64,
    ) -> Result<Vec<Receipt>, DbError> {
        let rows: Vec<ReceiptRow> = self
            .all(
                sql("SELECT document FROM receipts
                     WHERE organization_id = $1 AND ($2 IS NULL OR cluster_id = $2) AND cluster_id > $3
                     ORDER BY cluster_id LIMIT $4")
                .bind(organization)
                .bind(only_cluster)
                .bind(after)
                .bind(limit),
            )
            .await?;
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    /// Returns the manager's key `name` in PEM format, storing `candidate_pem` first if there is none.
    pub async fn get_or_insert_key(&self, name: &str, candidate_pem: &str) -> Result<String, DbError> {
        self.run(
            sql("INSERT INTO manager_keys (name, pem) VALUES ($1, $2) ON CONFLICT (name) DO NOTHING")
                .bind(name)
                .bind(candidate_pem),
        )
        .await?;
        // Never sign with a key that is not stored, because the signature could not be verified later.
        self.manager_key(name).await?.ok_or(DbError::Constraint)
    }

    pub async fn manager_key(&self, name: &str) -> Result<Option<String>, DbError> {
        let stored: Option<PemRow> =
            self.one(sql("SELECT pem FROM manager_keys WHERE name = $1").bind(name)).await?;
        Ok(stored.map(|row| row.0))
    }

    /// Stores the key `name`, replacing any previous value.
    pub async fn put_manager_key(&self, name: &str, value: &str) -> Result<(), DbError> {
        let upsert = sql("INSERT INTO manager_keys (name, pem) VALUES ($1, $2)
             ON CONFLICT (name) DO UPDATE SET pem = excluded.pem");
        self.run(upsert.bind(name).bind(value)).await.map(drop)
    }

    pub async fn delete_manager_key(&self, name: &str) -> Result<(), DbError> {
        self.run(sql("DELETE FROM manager_keys WHERE name = $1").bind(name)).await.map(drop)
    }
}
