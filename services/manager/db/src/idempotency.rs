//! Stored responses to idempotent requests, by caller and idempotency key.

use base_clock::Timestamp;

use super::{CountRow, DbError, DbRow, FromDbRow, ManagerDb, sql};

/// The record of a request that had an idempotency key.
#[derive(Debug, Clone)]
pub struct IdempotencyRow {
    pub request_hash: String,
    pub resource_id: String,
    /// The status and the encrypted response, once the request has finished.
    pub response: Option<(u16, String)>,
    pub lease: Timestamp,
    pub created_at: Timestamp,
}

impl FromDbRow for IdempotencyRow {
    fn read(row: &DbRow) -> Result<IdempotencyRow, sqlx::Error> {
        let status = row.get::<Option<i64>>("status")?.and_then(|status| u16::try_from(status).ok());
        Ok(IdempotencyRow {
            request_hash: row.get("request_hash")?,
            resource_id: row.get("resource_id")?,
            response: status.zip(row.get("response")?),
            lease: row.get("lease_ms")?,
            created_at: row.get("created_ms")?,
        })
    }
}

/// The primary key of an idempotency record.
#[derive(Debug, Clone)]
pub struct IdempotencyRowKey {
    pub caller: String,
    pub key: String,
}

impl ManagerDb {
    /// Inserts the record. Returns false if the caller has used the key before.
    pub async fn insert_idempotency_key(
        &self,
        row_key: &IdempotencyRowKey,
        request_hash: &str,
        resource_id: &str,
        now: Timestamp,
        lease: Timestamp,
    ) -> Result<bool, DbError> {
        let inserted = self
            .run(
                sql("INSERT INTO idempotency
                         (caller, key, request_hash, resource_id, status, response, lease_ms, created_ms)
                     VALUES ($1, $2, $3, $4, NULL, NULL, $5, $6) ON CONFLICT (caller, key) DO NOTHING")
                .bind(&row_key.caller)
                .bind(&row_key.key)
                .bind(request_hash)
                .bind(resource_id)
                .bind(lease)
                .bind(now),
            )
            .await?;
        Ok(inserted > 0)
    }

    pub async fn idempotency_row(
        &self,
        row_key: &IdempotencyRowKey,
    ) -> Result<Option<IdempotencyRow>, DbError> {
        self.one(
            sql("SELECT request_hash, resource_id, status, response, lease_ms, created_ms FROM idempotency
                 WHERE caller = $1 AND key = $2")
            .bind(&row_key.caller)
            .bind(&row_key.key),
        )
        .await
    }

    /// Returns the number of keys stored for a caller.
    pub async fn count_idempotency_keys(&self, caller: &str) -> Result<i64, DbError> {
        let count: Option<CountRow> =
            self.one(sql("SELECT COUNT(*) AS n FROM idempotency WHERE caller = $1").bind(caller)).await?;
        Ok(count.map_or(0, |count| count.0))
    }

    /// Replaces the lease if it still has the `observed` value. Returns false if another request changed it
    /// or a response is stored.
    pub async fn take_lease(
        &self,
        row_key: &IdempotencyRowKey,
        observed: Timestamp,
        lease: Timestamp,
    ) -> Result<bool, DbError> {
        let updated = self
            .run(
                sql("UPDATE idempotency SET lease_ms = $4
                     WHERE caller = $1 AND key = $2 AND lease_ms = $3 AND status IS NULL")
                .bind(&row_key.caller)
                .bind(&row_key.key)
                .bind(observed)
                .bind(lease),
            )
            .await?;
        Ok(updated > 0)
    }

    pub async fn store_response(
        &self,
        row_key: &IdempotencyRowKey,
        status: u16,
        response: &str,
    ) -> Result<(), DbError> {
        self.run(
            sql("UPDATE idempotency SET status = $3, response = $4 WHERE caller = $1 AND key = $2")
                .bind(&row_key.caller)
                .bind(&row_key.key)
                .bind(u32::from(status))
                .bind(response),
        )
        .await?;
        Ok(())
    }

    /// Deletes the record, so that the key can be used again.
    pub async fn delete_idempotency_key(
        &self,
        row_key: &IdempotencyRowKey,
        created_at: Timestamp,
    ) -> Result<(), DbError> {
        self.run(
            sql("DELETE FROM idempotency WHERE caller = $1 AND key = $2 AND created_ms = $3")
                .bind(&row_key.caller)
                .bind(&row_key.key)
                .bind(created_at),
        )
        .await?;
        Ok(())
    }
}
