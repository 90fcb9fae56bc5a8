//! Queries for the sessions of links: those of browsers, the codes that begin them, and the tokens of scripts.
//!
//! A row gives no rights by itself. `manager-links` derives them from its credential whenever it builds the link table.

use base_clock::Timestamp;
use base_ids::{ClusterId, LinkId, LinkSessionId, OrgId};

use super::{CountRow, DbError, DbRow, DbTransaction, FromColumn, ManagerDb, from_row, sql, undecodable};

/// Maximum number of sessions. Every edge holds all of them in memory, and gets those of a cluster in one message. The
/// checks take no lock, because a few extra sessions do no harm.
const MAX_SESSIONS_PER_CLUSTER: i64 = 1000;
const MAX_SESSIONS_PER_ORGANIZATION: i64 = 10_000;

/// The kind of a [`LinkSessionRow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkSessionKind {
    /// A sign-in that no edge has completed yet.
    Code,
    /// It covers all links of its cluster.
    Browser,
    /// It covers one link.
    Token,
}

impl LinkSessionKind {
    fn as_str(self) -> &'static str {
        match self {
            LinkSessionKind::Code => "code",
            LinkSessionKind::Browser => "browser",
            LinkSessionKind::Token => "token",
        }
    }

    /// Returns the number that one principal can have in one cluster. Another one replaces the oldest, so that one
    /// principal cannot use up the cluster's share. The jobs of a pipeline have one principal.
    pub fn max_per_principal(self) -> i64 {
        match self {
            LinkSessionKind::Code | LinkSessionKind::Browser => 10,
            LinkSessionKind::Token => 100,
        }
    }
}

impl FromColumn for LinkSessionKind {
    fn from_column(row: &DbRow, column: &str) -> Result<LinkSessionKind, sqlx::Error> {
        let stored: String = row.get(column)?;
        let kinds = [LinkSessionKind::Code, LinkSessionKind::Browser, LinkSessionKind::Token];
        kinds
            .into_iter()
            .find(|kind| kind.as_str() == stored)
            .ok_or_else(|| undecodable(column, "is unknown"))
    }
}

/// A session as it is stored. The migration describes the fields.
#[derive(Debug, Clone)]
pub struct LinkSessionRow {
    pub id: LinkSessionId,
    pub kind: LinkSessionKind,
    pub organization_id: OrgId,
    pub cluster_id: ClusterId,
    pub link_id: LinkId,
    pub principal: String,
    pub credential: String,
    pub client_address: Option<String>,
    pub session_key: String,
    pub secret_hash: String,
    pub challenge: String,
    pub created_at: Timestamp,
    pub expires_at: Timestamp,
}

from_row!(LinkSessionRow {
    id,
    kind,
    organization_id,
    cluster_id,
    link_id,
    principal,
    credential,
    client_address,
    session_key,
    secret_hash,
    challenge,
    created_at: "created_ms",
    expires_at: "expires_ms",
});

impl ManagerDb {
    /// Inserts a session.
    ///
    /// # Errors
    /// [`DbError::QuotaExceeded`] if the cluster or the organization has too many.
    pub async fn insert_link_session(&self, session: &LinkSessionRow) -> Result<(), DbError> {
        let now = session.created_at;
        let mut tx = self.begin().await?;
        let prune = sql("DELETE FROM link_sessions WHERE cluster_id = $1 AND expires_ms <= $2");
        tx.run(prune.bind(session.cluster_id).bind(now)).await?;
        make_room(&mut tx, session, session.kind).await?;

        let in_cluster = sql("SELECT COUNT(*) AS n FROM link_sessions WHERE cluster_id = $1");
        let in_organization =
            sql("SELECT COUNT(*) AS n FROM link_sessions WHERE organization_id = $1 AND expires_ms > $2");
        for (owner, count, max) in [
            ("cluster", in_cluster.bind(session.cluster_id), MAX_SESSIONS_PER_CLUSTER),
            (
                "organization",
                in_organization.bind(session.organization_id).bind(now),
                MAX_SESSIONS_PER_ORGANIZATION,
            ),
        ] {
            if tx.one::<CountRow>(count).await?.is_some_and(|count| count.0 >= max) {
                return Err(DbError::QuotaExceeded(format!(
                    "the {owner} has reached its limit of {max} concurrent sessions and tokens for links"
                )));
            }
        }

        let insert =
            sql("INSERT INTO link_sessions (id, kind, organization_id, cluster_id, link_id, principal,
                 credential, client_address, session_key, secret_hash, challenge, created_ms, expires_ms)
             VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)")
            .bind(session.id)
            .bind(session.kind.as_str())
            .bind(session.organization_id)
            .bind(session.cluster_id)
            .bind(session.link_id)
            .bind(&session.principal)
            .bind(&session.credential)
            .bind(session.client_address.as_ref())
            .bind(&session.session_key)
            .bind(&session.secret_hash)
            .bind(&session.challenge)
            .bind(session.created_at)
            .bind(session.expires_at);
        tx.run(insert).await?;
        tx.commit().await
    }

    /// Returns the code with this ID, unless it is used or has expired.
    pub async fn link_code(
        &self,
        id: LinkSessionId,
        now: Timestamp,
    ) -> Result<Option<LinkSessionRow>, DbError> {
        let select = sql("SELECT * FROM link_sessions WHERE id = $1 AND kind = 'code' AND expires_ms > $2");
        self.one(select.bind(id).bind(now)).await
    }

    /// Turns a code into a browser's session. Returns false if it has been used in the meantime.
    pub async fn redeem_link_code(
        &self,
        code: &LinkSessionRow,
        expires_at: Timestamp,
    ) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        make_room(&mut tx, code, LinkSessionKind::Browser).await?;
        let update = sql(
            "UPDATE link_sessions SET kind = 'browser', secret_hash = '', challenge = '', expires_ms = $2
             WHERE id = $1 AND kind = 'code'",
        );
        if tx.run(update.bind(code.id).bind(expires_at)).await? == 0 {
            return Ok(false);
        }
        tx.commit().await.map(|()| true)
    }

    /// Returns a cluster's sessions of browsers and scripts that have not expired, sorted by ID.
    pub async fn link_sessions(
        &self,
        cluster: ClusterId,
        now: Timestamp,
    ) -> Result<Vec<LinkSessionRow>, DbError> {
        let select = sql("SELECT * FROM link_sessions
             WHERE cluster_id = $1 AND kind IN ('browser', 'token') AND expires_ms > $2 ORDER BY id");
        self.all(select.bind(cluster).bind(now)).await
    }
}

/// Deletes the oldest sessions of `kind` that the holder of `session` has in its cluster, until another one fits.
async fn make_room(
    tx: &mut DbTransaction,
    session: &LinkSessionRow,
    kind: LinkSessionKind,
) -> Result<(), DbError> {
    let delete =
        sql("DELETE FROM link_sessions WHERE cluster_id = $1 AND principal = $2 AND kind = $3 AND id NOT IN
         (SELECT id FROM link_sessions WHERE cluster_id = $1 AND principal = $2 AND kind = $3
          ORDER BY id DESC LIMIT $4)")
        .bind(session.cluster_id)
        .bind(&session.principal)
        .bind(kind.as_str())
        .bind(kind.max_per_principal() - 1);
    tx.run(delete).await.map(drop)
}
