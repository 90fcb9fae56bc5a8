//! Records issued kubeconfigs and their revocations.
//!
//! A kubeconfig is recorded before it is issued, and both recording and revoking take the organization's
//! lock. So either the revocation covers the kubeconfig, or the issuing request sees that its caller has lost
//! access. Join tokens and the proxy's tokens are recorded as kubeconfigs too, because the same revocations end them.
//!
//! A revocation also covers records that seem to have expired, because the clock may be ahead.

use base_clock::Timestamp;
use base_ids::{OrgId, UserId};
use fleet_model::sso::ServiceAccount;

use super::documents::Document;
use super::organization_members::lock_organization;
use super::schema::{Record, number, text};
use super::tokens::{TokenIdRow, delete_derived};
use super::{CountRow, DbError, DbTransaction, ManagerDb, from_row, sql};

/// Maximum number of revocations per organization, because cells hold them in memory. Beyond it, the older
/// half is merged into one revocation for all users. They then need new kubeconfigs, which is safer than
/// missing a revocation.
const MAX_REVOCATIONS: i64 = 500;

/// Longer than any kubeconfig is valid.
const UNKNOWN_KUBECONFIG_LIFETIME_MS: i64 = 366 * 24 * 3600 * 1000;

/// Revokes the credentials issued to `user` up to `before_ms`. An empty `user` applies to all users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevocationRow {
    pub user: String,
    pub before_ms: i64,
    /// All of those credentials have expired by this time.
    pub expires_ms: i64,
}

from_row!(RevocationRow { user: "user_name", before_ms, expires_ms });

impl ManagerDb {
    /// Records that `user` is about to receive a kubeconfig, and returns the issue time to put in it. That
    /// time is later than all of the user's revocations, and is stored so that the next revocation covers it.
    pub async fn record_kubeconfig(
        &self,
        organization: OrgId,
        user: &str,
        now: Timestamp,
        expires_at: Timestamp,
    ) -> Result<Timestamp, DbError> {
        let mut tx = self.begin().await?;
        lock_organization(&mut tx, organization).await?;

        let revoked: Vec<RevocationRow> = tx
            .all(
                sql("SELECT user_name, before_ms, expires_ms FROM revocations
                     WHERE organization_id = $1 AND (user_name = $2 OR user_name = '')")
                .bind(organization)
                .bind(user),
            )
            .await?;
        let issued_at = issue_time(now, revoked.iter().map(|row| row.before_ms).max());

        tx.run(
            sql("INSERT INTO kubeconfigs (organization_id, user_name, issued_ms, expires_ms)
                 VALUES ($1, $2, $3, $4) ON CONFLICT (organization_id, user_name) DO UPDATE SET
                     issued_ms = CASE WHEN excluded.issued_ms > kubeconfigs.issued_ms
                         THEN excluded.issued_ms ELSE kubeconfigs.issued_ms END,
                     expires_ms = CASE WHEN excluded.expires_ms > kubeconfigs.expires_ms
                         THEN excluded.expires_ms ELSE kubeconfigs.expires_ms END")
            .bind(organization)
            .bind(user)
            .bind(issued_at)
            .bind(expires_at),
        )
        .await?;

        tx.commit().await?;
        Ok(issued_at)
    }

    /// Revokes the credentials that were issued under the name `user` for the clusters of `organization`.
    pub async fn revoke_holder(
        &self,
        organization: OrgId,
        user: &str,
        now: Timestamp,
    ) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        lock_organization(&mut tx, organization).await?;
        let insert = sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms)
             SELECT k.organization_id, k.user_name,
                 CASE WHEN k.issued_ms > $3 THEN k.issued_ms ELSE $3 END, k.expires_ms
             FROM kubeconfigs k WHERE k.organization_id = $1 AND k.user_name = $2
             ON CONFLICT (organization_id, user_name)
                 DO UPDATE SET before_ms = excluded.before_ms, expires_ms = excluded.expires_ms");
        if tx.run(insert.bind(organization).bind(user).bind(now)).await? > 0 {
            propagate_revocations(&mut tx, organization).await?;
        }
        tx.commit().await
    }

    /// Returns the revocations that apply to the clusters of `organization`.
    pub async fn revocations(&self, organization: OrgId) -> Result<Vec<RevocationRow>, DbError> {
        self.all(
            sql("SELECT user_name, before_ms, expires_ms FROM revocations
                 WHERE organization_id = $1 ORDER BY user_name")
            .bind(organization),
        )
        .await
    }

    /// Treats the organization's revocations as if their requests were lost in a restore. For tests.
    pub async fn withdraw_revoked(&self, organization: OrgId, now: Timestamp) -> Result<(), DbError> {
        let revocations = self.revocations(organization).await?;
        let mut tx = self.begin().await?;
        for revocation in &revocations {
            withdraw_access(&mut tx, organization, revocation, now).await?;
        }
        tx.commit().await
    }

    /// Deletes the kubeconfig records and revocations that have expired by `now`.
    pub(crate) async fn delete_expired_kubeconfigs(&self, now: Timestamp) -> Result<u64, DbError> {
        let deleted = self.run(sql("DELETE FROM kubeconfigs WHERE expires_ms <= $1").bind(now)).await?;
        Ok(deleted + self.run(sql("DELETE FROM revocations WHERE expires_ms <= $1").bind(now)).await?)
    }
}

/// Returns the issue time for a new credential. Certificates have a resolution of one second, so one issued
/// in the same second as a revocation uses the next second.
fn issue_time(now: Timestamp, revoked_until_ms: Option<i64>) -> Timestamp {
    match revoked_until_ms {
        Some(until_ms) if now.as_second() * 1000 <= until_ms => {
            Timestamp::from_second(until_ms.div_euclid(1000) + 1).unwrap_or(now)
        }
        _ => now,
    }
}

/// Records that the database was restored, so anyone may hold a kubeconfig that it has no record of. The record is
/// a row without a user name, in one organization or in all.
pub(crate) async fn mark_kubeconfigs_unknown(
    tx: &mut DbTransaction,
    organization: Option<OrgId>,
    now: Timestamp,
) -> Result<(), DbError> {
    // All IDs are below 'g'. Unlike `$1 IS NULL OR …`, a range uses the index.
    let upsert = sql("INSERT INTO kubeconfigs (organization_id, user_name, issued_ms, expires_ms)
         SELECT id, '', $2, $3 FROM organizations WHERE id BETWEEN COALESCE($1, '') AND COALESCE($1, 'g')
         ON CONFLICT (organization_id, user_name)
             DO UPDATE SET issued_ms = excluded.issued_ms, expires_ms = excluded.expires_ms");
    let expires_ms = now.as_millisecond() + UNKNOWN_KUBECONFIG_LIFETIME_MS;
    tx.run(upsert.bind(organization).bind(now).bind(expires_ms)).await.map(drop)
}

/// Records a kubeconfig for each `name` that `$holders` selects, if the organization `$1` is marked by
/// [`mark_kubeconfigs_unknown`] and the holder is older than that mark.
macro_rules! assume_kubeconfigs {
    ($holders:literal) => {
        sql(concat!(
            "INSERT INTO kubeconfigs (organization_id, user_name, issued_ms, expires_ms)
             SELECT mark.organization_id, holder.name, mark.issued_ms, mark.expires_ms FROM kubeconfigs mark, (",
            $holders,
            ") holder
             WHERE mark.organization_id = $1 AND mark.user_name = '' AND holder.created_ms <= mark.issued_ms
             ON CONFLICT (organization_id, user_name) DO UPDATE SET expires_ms = excluded.expires_ms
                 WHERE excluded.expires_ms > kubeconfigs.expires_ms"
        ))
    };
}

/// Adds the revocations that the organization lacks, from rows that were saved before a restore. Returns the added
/// ones.
pub(crate) async fn merge_revocations(
    tx: &mut DbTransaction,
    organization: OrgId,
    saved: &[Record],
    now: Timestamp,
) -> Result<Vec<RevocationRow>, DbError> {
    let mut added = Vec::new();
    for record in saved.iter().filter(|record| number(record, "expires_ms") > now.as_millisecond()) {
        let revocation = RevocationRow {
            user: text(record, "user_name").to_owned(),
            before_ms: number(record, "before_ms"),
            expires_ms: number(record, "expires_ms"),
        };
        let upsert = sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms)
             SELECT $1, $2, $3, $4 WHERE NOT EXISTS (SELECT 1 FROM revocations
                 WHERE organization_id = $1 AND user_name IN ($2, '') AND before_ms >= $3 AND expires_ms >= $4)
             ON CONFLICT (organization_id, user_name) DO UPDATE SET
                 before_ms = CASE WHEN excluded.before_ms > revocations.before_ms
                     THEN excluded.before_ms ELSE revocations.before_ms END,
                 expires_ms = CASE WHEN excluded.expires_ms > revocations.expires_ms
                     THEN excluded.expires_ms ELSE revocations.expires_ms END");
        let upsert = upsert.bind(organization).bind(&revocation.user);
        if tx.run(upsert.bind(revocation.before_ms).bind(revocation.expires_ms)).await? > 0 {
            added.push(revocation);
        }
    }
    if !added.is_empty() {
        propagate_revocations(tx, organization).await?;
    }
    Ok(added)
}

/// Deletes the tokens, the membership or the service account that a revocation names, unless they are newer. It is used
/// when the request behind the revocation was lost. That request may have been only a demotion, but this is the safe
/// assumption.
pub(crate) async fn withdraw_access(
    tx: &mut DbTransaction,
    organization: OrgId,
    revocation: &RevocationRow,
    now: Timestamp,
) -> Result<(), DbError> {
    let delete =
        sql("DELETE FROM api_tokens WHERE ('token:' || id = $2 OR principal = $2) AND created_ms <= $3
         AND (organization_id = $1 OR organization_id IS NULL) RETURNING id");
    let tokens: Vec<TokenIdRow> =
        tx.all(delete.bind(organization).bind(&revocation.user).bind(revocation.before_ms)).await?;

    // Its trust rules would issue new tokens. A token that remains is newer, and shows that the account was kept.
    let delete =
        sql("DELETE FROM documents WHERE kind = $3 AND owner = $1 AND 'service-account:' || title = $2
         AND NOT EXISTS (SELECT 1 FROM api_tokens WHERE organization_id = $1 AND principal = $2)");
    let mut deleted =
        tx.run(delete.bind(organization).bind(&revocation.user).bind(ServiceAccount::KIND)).await?;

    for statement in [
        "DELETE FROM api_tokens WHERE organization_id = $1 AND created_ms <= $3
             AND created_by IN (SELECT id FROM users WHERE email = $2)",
        "DELETE FROM invitations WHERE organization_id = $1 AND created_by IN (SELECT m.user_id
             FROM members m JOIN users u ON u.id = m.user_id
             WHERE m.organization_id = $1 AND u.email = $2 AND m.created_ms <= $3)",
        "DELETE FROM members WHERE organization_id = $1 AND created_ms <= $3
             AND user_id IN (SELECT id FROM users WHERE email = $2)",
    ] {
        deleted += tx
            .run(sql(statement).bind(organization).bind(&revocation.user).bind(revocation.before_ms))
            .await?;
    }

    for TokenIdRow(token) in &tokens {
        delete_derived(tx, token, now).await?;
    }

    if deleted > 0 || !tokens.is_empty() {
        tracing::warn!(%organization, user = revocation.user, "removed access that was revoked before the restore");
    }
    Ok(())
}

/// Revokes the kubeconfigs of a user and of the tokens that the user created in this organization. The caller
/// holds the organization's lock.
pub(crate) async fn revoke_user(
    tx: &mut DbTransaction,
    organization: OrgId,
    user: UserId,
    now: Timestamp,
) -> Result<(), DbError> {
    let assume = assume_kubeconfigs!(
        "SELECT email AS name, 0 AS created_ms FROM users WHERE id = $2
         UNION SELECT 'token:' || id, created_ms FROM api_tokens WHERE organization_id = $1 AND created_by = $2"
    );
    tx.run(assume.bind(organization).bind(user)).await?;
    let revoked = tx
        .run(
            sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms)
                 SELECT k.organization_id, k.user_name,
                     CASE WHEN k.issued_ms > $3 THEN k.issued_ms ELSE $3 END, k.expires_ms
                 FROM kubeconfigs k WHERE k.organization_id = $1 AND (
                     k.user_name IN (SELECT email FROM users WHERE id = $2)
                     OR k.user_name IN (SELECT 'token:' || t.id FROM api_tokens t
                         WHERE t.organization_id = $1 AND t.created_by = $2))
                 ON CONFLICT (organization_id, user_name)
                     DO UPDATE SET before_ms = excluded.before_ms, expires_ms = excluded.expires_ms")
            .bind(organization)
            .bind(user)
            .bind(now),
        )
        .await?;
    if revoked > 0 { propagate_revocations(tx, organization).await } else { Ok(()) }
}

/// Revokes an API token's kubeconfigs in this organization. For a token with a principal, these are all kubeconfigs of
/// that principal. The caller holds the organization's lock.
pub(crate) async fn revoke_token(
    tx: &mut DbTransaction,
    organization: OrgId,
    token: &str,
    now: Timestamp,
) -> Result<(), DbError> {
    let assume = assume_kubeconfigs!(
        "SELECT COALESCE(principal, 'token:' || id) AS name, created_ms FROM api_tokens WHERE id = $2"
    );
    tx.run(assume.bind(organization).bind(token)).await?;
    let revoked = tx
        .run(
            sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms)
                 SELECT k.organization_id, k.user_name,
                     CASE WHEN k.issued_ms > $3 THEN k.issued_ms ELSE $3 END, k.expires_ms
                 FROM kubeconfigs k
                 WHERE k.organization_id = $1
                     AND k.user_name = COALESCE((SELECT principal FROM api_tokens WHERE id = $2), 'token:' || $2)
                 ON CONFLICT (organization_id, user_name)
                     DO UPDATE SET before_ms = excluded.before_ms, expires_ms = excluded.expires_ms")
            .bind(organization)
            .bind(token)
            .bind(now),
        )
        .await?;
    if revoked > 0 { propagate_revocations(tx, organization).await } else { Ok(()) }
}

/// Revokes the cluster credentials of all principals that match the `LIKE` pattern, whether or not they still have an
/// API token. The caller holds the organization's lock.
pub(crate) async fn revoke_principals(
    tx: &mut DbTransaction,
    organization: OrgId,
    pattern: &str,
    now: Timestamp,
) -> Result<(), DbError> {
    let insert = sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms)
         SELECT k.organization_id, k.user_name,
             CASE WHEN k.issued_ms > $3 THEN k.issued_ms ELSE $3 END, k.expires_ms
         FROM kubeconfigs k WHERE k.organization_id = $1 AND k.user_name LIKE $2
         ON CONFLICT (organization_id, user_name)
             DO UPDATE SET before_ms = excluded.before_ms, expires_ms = excluded.expires_ms");
    let revoked = tx.run(insert.bind(organization).bind(pattern).bind(now)).await?;
    if revoked > 0 { propagate_revocations(tx, organization).await } else { Ok(()) }
}

async fn propagate_revocations(tx: &mut DbTransaction, organization: OrgId) -> Result<(), DbError> {
    let count = sql("SELECT COUNT(*) AS n FROM revocations WHERE organization_id = $1").bind(organization);
    let count: Option<CountRow> = tx.one(count).await?;
    if count.is_some_and(|count| count.0 > MAX_REVOCATIONS) {
        merge_older_half(tx, organization).await?;
    }
    tx.run(
        sql("UPDATE clusters SET generation = generation + 1, revocation_generation = generation + 1
             WHERE organization_id = $1 AND state <> 'deleting'")
        .bind(organization),
    )
    .await?;
    Ok(())
}

async fn merge_older_half(tx: &mut DbTransaction, organization: OrgId) -> Result<(), DbError> {
    let older: Vec<RevocationRow> = tx
        .all(
            sql("SELECT user_name, before_ms, expires_ms FROM revocations
                 WHERE organization_id = $1 ORDER BY before_ms LIMIT $2")
            .bind(organization)
            .bind(MAX_REVOCATIONS / 2),
        )
        .await?;
    let Some(limit_ms) = older.iter().map(|row| row.before_ms).max() else { return Ok(()) };

    // This also deletes the rows that tie with the limit, and an earlier merged row. The new row must cover them all.
    let merged: Vec<RevocationRow> = tx
        .all(
            sql("DELETE FROM revocations WHERE organization_id = $1 AND (before_ms <= $2 OR user_name = '')
                 RETURNING user_name, before_ms, expires_ms")
            .bind(organization)
            .bind(limit_ms),
        )
        .await?;
    let before_ms = merged.iter().map(|row| row.before_ms).fold(limit_ms, i64::max);
    let expires_ms = merged.iter().map(|row| row.expires_ms).fold(before_ms, i64::max);

    tx.run(
        sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms)
             VALUES ($1, '', $2, $3)")
        .bind(organization)
        .bind(before_ms)
        .bind(expires_ms),
    )
    .await?;
    Ok(())
}
