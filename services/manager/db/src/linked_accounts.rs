//! Queries for the accounts that sign in with the operator's identity provider.
//!
//! Such an account has a *link* to its subject in the column `password_hash`. An account therefore has either a password
//! or a link, and whatever replaces or erases the one does so with the other.

use base_ids::UserId;
use fleet_model::User;

use super::accounts::store_account;
use super::{DbError, ManagerDb, ProvenAccount, sql};

/// Returns the link to the subject whose issuer and name have this `digest`.
pub fn account_link(digest: &str) -> String {
    format!("!oidc:{digest}")
}

/// Returns true if an account's `password_hash` is a link.
pub fn is_link(password_hash: &str) -> bool {
    password_hash.starts_with('!')
}

impl ManagerDb {
    pub async fn linked_account(&self, link: &str) -> Result<Option<User>, DbError> {
        // The second condition selects the partial index.
        let select = sql("SELECT id AS user_id, email, name AS user_name FROM users
             WHERE password_hash = $1 AND password_hash LIKE '!%'");
        self.one(select.bind(link)).await
    }

    /// Creates an account with a verified address. Returns false if the address has got another account.
    pub async fn create_linked_account(&self, account: &ProvenAccount) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let is_stored = store_account(&mut tx, account, true).await?;
        tx.commit().await.map(|()| is_stored)
    }

    /// Replaces a customer's password with `link`, and ends the account's sessions. Returns false if the account has
    /// another password than `password_hash`, or a staff role.
    pub async fn link_account(&self, user: &User, password_hash: &str, link: &str) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let update = sql("UPDATE users SET password_hash = $3, email_verified = 1
             WHERE id = $1 AND password_hash = $2 AND is_operator = 0 AND is_support = 0");
        if tx.run(update.bind(user.id).bind(password_hash).bind(link)).await? == 0 {
            return Ok(false);
        }

        // A second factor that is confirmed later would count for security policies, but no sign-in would ask for it.
        tx.run(sql("DELETE FROM documents WHERE user_id = $1").bind(user.id)).await?;
        tx.run(sql("DELETE FROM sessions WHERE user_id = $1").bind(user.id)).await?;
        tx.commit().await.map(|()| true)
    }

    /// Lists the linked accounts that have a staff role.
    pub async fn linked_staff(&self) -> Result<Vec<UserId>, DbError> {
        let select = sql("SELECT id AS user_id, email, name AS user_name FROM users
             WHERE password_hash LIKE '!%' AND (is_operator = 1 OR is_support = 1)");
        Ok(self.all::<User>(select).await?.into_iter().map(|user| user.id).collect())
    }

    pub async fn end_linked_sessions(&self) -> Result<(), DbError> {
        let delete =
            "DELETE FROM sessions WHERE user_id IN (SELECT id FROM users WHERE password_hash LIKE '!%')";
        self.run(sql(delete)).await.map(drop)
    }
}
