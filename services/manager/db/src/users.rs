//! Queries for users and their sessions.

use std::time::Duration;

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use base_ids::UserId;
use fleet_model::accounts::StaffRole;
use fleet_model::{EmailAddress, User};

use super::accounts::staff_role_of_user;
use super::{DbError, ManagerDb, from_row, sql};

/// A user with the data needed for signing in.
#[derive(Debug, Clone)]
pub struct UserRow {
    pub user: User,
    pub password_hash: Option<String>,
}

/// A session with its user.
#[derive(Debug, Clone)]
pub struct SessionRow {
    pub user: User,
    pub staff_role: Option<StaffRole>,
    /// True if the account signs in with the operator's identity provider.
    pub is_linked: bool,
    pub secret_hash: String,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
}

/// Maximum number of sessions per user. A new session replaces the one that expires first.
const MAX_SESSIONS: i64 = 20;

from_row!(User { id: "user_id", email, name: "user_name" });

from_row!(UserRow { user as flatten, password_hash });

from_row!(SessionRow {
    user as flatten,
    staff_role,
    is_linked,
    secret_hash,
    created_at: "created_ms",
    expires_at: "expires_ms",
});

/// Time for which an expired token is still listed, so that users can find out why a program stopped working.
const EXPIRED_TOKEN_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

impl ManagerDb {
    /// Inserts a user. Returns [`DbError::Constraint`] if the email address is in use.
    pub async fn insert_user(
        &self,
        user: &User,
        password_hash: &str,
        operator: bool,
        now: Timestamp,
    ) -> Result<(), DbError> {
        self.run(
            sql("INSERT INTO users (id, email, name, password_hash, is_operator, created_ms)
                 VALUES ($1, $2, $3, $4, $5, $6)")
            .bind(user.id)
            .bind(user.email.as_str())
            .bind(&user.name)
            .bind(password_hash)
            .bind(operator)
            .bind(now),
        )
        .await?;
        Ok(())
    }

    pub async fn user_by_email(&self, email: &EmailAddress) -> Result<Option<UserRow>, DbError> {
        self.one(
            sql("SELECT id AS user_id, email, name AS user_name, password_hash FROM users WHERE email = $1")
                .bind(email.as_str()),
        )
        .await
    }

    pub async fn is_operator(&self, id: UserId) -> Result<bool, DbError> {
        let count = sql("SELECT COUNT(*) AS n FROM users WHERE id = $1 AND is_operator = 1").bind(id);
        Ok(self.one::<super::CountRow>(count).await?.is_some_and(|count| count.0 > 0))
    }

    pub async fn user(&self, id: UserId) -> Result<Option<UserRow>, DbError> {
        self.one(
            sql("SELECT id AS user_id, email, name AS user_name, password_hash FROM users WHERE id = $1")
                .bind(id),
        )
        .await
    }

    /// Changes the password and ends all sessions except `current_session`. Returns false if the stored hash
    /// is no longer `old_hash`.
    pub async fn change_password(
        &self,
        id: UserId,
        old_hash: &str,
        new_hash: &str,
        current_session: &str,
    ) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let changed = tx
            .run(
                sql("UPDATE users SET password_hash = $3 WHERE id = $1 AND password_hash = $2")
                    .bind(id)
                    .bind(old_hash)
                    .bind(new_hash),
            )
            .await?;
        let end_links = sql("DELETE FROM email_links
             WHERE purpose = 'reset' AND email IN (SELECT email FROM users WHERE id = $1)");
        tx.run(end_links.bind(id)).await?;
        tx.run(sql("DELETE FROM sessions WHERE user_id = $1 AND id <> $2").bind(id).bind(current_session))
            .await?;
        tx.commit().await?;
        Ok(changed > 0)
    }

    pub async fn insert_session(
        &self,
        id: &str,
        user: UserId,
        secret_hash: &str,
        now: Timestamp,
        expires_at: Timestamp,
    ) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        tx.run(
            sql("DELETE FROM sessions WHERE user_id = $1 AND id NOT IN
                     (SELECT id FROM sessions WHERE user_id = $1 ORDER BY expires_ms DESC, id LIMIT $2)")
            .bind(user)
            .bind(MAX_SESSIONS - 1),
        )
        .await?;
        tx.run(
            sql("INSERT INTO sessions (id, user_id, secret_hash, created_ms, expires_ms)
                 VALUES ($1, $2, $3, $4, $5)")
            .bind(id)
            .bind(user)
            .bind(secret_hash)
            .bind(now)
            .bind(expires_at),
        )
        .await?;
        tx.commit().await
    }

    pub async fn session(&self, id: &str) -> Result<Option<SessionRow>, DbError> {
        self.one(
            sql(concat!(
                "SELECT CAST(CASE WHEN u.password_hash LIKE '!%' THEN 1 ELSE 0 END AS BIGINT) AS is_linked,
                 s.secret_hash, s.created_ms, s.expires_ms, u.id AS user_id, u.email, u.name AS user_name, ",
                staff_role_of_user!(),
                " AS staff_role FROM sessions s JOIN users u ON u.id = s.user_id WHERE s.id = $1"
            ))
            .bind(id),
        )
        .await
    }

    pub async fn extend_session(&self, id: &str, expires_at: Timestamp) -> Result<(), DbError> {
        self.run(sql("UPDATE sessions SET expires_ms = $2 WHERE id = $1").bind(id).bind(expires_at)).await?;
        Ok(())
    }

    /// Deletes all sessions of `user` except `current`.
    pub async fn delete_other_sessions(&self, user: UserId, current: &str) -> Result<(), DbError> {
        self.run(sql("DELETE FROM sessions WHERE user_id = $1 AND id <> $2").bind(user).bind(current))
            .await
            .map(drop)
    }

    pub async fn delete_session(&self, id: &str) -> Result<(), DbError> {
        self.run(sql("DELETE FROM sessions WHERE id = $1").bind(id)).await?;
        Ok(())
    }

    /// Deletes rows that expired before `now`, stored responses older than `responses_before`, and users
    /// without a password or membership.
    pub async fn delete_expired(
        &self,
        now: Timestamp,
        responses_before: Timestamp,
        _: &DeletionPermit<'_>,
    ) -> Result<u64, DbError> {
        let mut deleted = self.run(sql("DELETE FROM sessions WHERE expires_ms <= $1").bind(now)).await?;
        deleted += self.run(sql("DELETE FROM invitations WHERE expires_ms <= $1").bind(now)).await?;
        deleted +=
            self.run(sql("DELETE FROM idempotency WHERE created_ms <= $1").bind(responses_before)).await?;
        deleted += self.run(sql("DELETE FROM email_links WHERE expires_ms <= $1").bind(now)).await?;
        deleted += self.delete_expired_kubeconfigs(now).await?;
        deleted += self.run(sql("DELETE FROM link_sessions WHERE expires_ms <= $1").bind(now)).await?;
        deleted += self.delete_lapsed_shares().await?;
        deleted += self.delete_expired_sign_ups(now).await?;
        let tokens_before = now - EXPIRED_TOKEN_RETENTION;
        deleted += self.run(sql("DELETE FROM api_tokens WHERE expires_ms <= $1").bind(tokens_before)).await?;
        // These users were invited, never accepted and were then removed, so only their email address is
        // left.
        deleted += self
            .run(sql("DELETE FROM users WHERE password_hash IS NULL
                     AND NOT EXISTS (SELECT 1 FROM members m WHERE m.user_id = users.id)"))
            .await?;
        Ok(deleted)
    }
}
