//! Queries for deletion receipts and their signing key.
//!
//! Not here: inserting a receipt, which happens atomically with deleting its cluster
//! (`ManagerDb::finish_cluster_deletion`).

use base_ids::{ClusterId, OrgId};
use fleet_model::Receipt;

use super::{DbError, DbRow, FromDbRow, ManagerDb, sql};

struct ReceiptRow(Receipt);

impl FromDbRow for ReceiptRow {
    fn read(row: &DbRow) -> Result<ReceiptRow, sqlx::Error> {
        Ok(ReceiptRow(row.json("document")?))
    }
}

struct PemRow(String);

impl FromDbRow for PemRow {
    fn read(row: &DbRow) -> Result<PemRow, sqlx::Error> {
        Ok(PemRow(row.text("pem")?))
    }
}

impl ManagerDb {
    /// Lists receipts by cluster ID, starting after `after`.
    pub(crate) async fn receipts(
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
    pub(crate) async fn get_or_insert_key(&self, name: &str, candidate_pem: &str) -> Result<String, DbError> {
        self.run(
            sql("INSERT INTO manager_keys (name, pem) VALUES ($1, $2) ON CONFLICT (name) DO NOTHING")
                .bind(name)
                .bind(candidate_pem),
        )
        .await?;
        let stored: Option<PemRow> =
            self.one(sql("SELECT pem FROM manager_keys WHERE name = $1").bind(name)).await?;
        // Never sign with a key that is not stored, because the signature could not be verified later.
        Ok(stored.ok_or(DbError::Constraint)?.0)
    }
}
