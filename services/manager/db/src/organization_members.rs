//! Queries for organization members and invitations.

use super::access_entries::end_member_entries;
use base_clock::Timestamp;
use base_ids::{OrgId, UserId};
use fleet_model::access::EndedEntries;
use fleet_model::{EmailAddress, Member, Role, User};

use super::revocations::revoke_user;
use super::security_policy::{keep_emergency_admin, second_factor_of_user};
use super::tokens::lock_creating_token;
use super::{CountRow, DbError, DbRow, DbTransaction, FromDbRow, ManagerDb, from_row, sql};

/// The result of changing or removing a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChangeOutcome {
    Done,
    Missing,
    /// Rejected because an organization must keep at least one admin.
    LastAdmin,
}

/// The result of inviting a user.
#[derive(Debug)]
pub enum InviteOutcome {
    Done(Box<Member>),
    /// The user is already a member.
    IsMember,
    TooMany,
    /// The inviter was removed or demoted after the request was authorized.
    InviterRemoved,
}

/// Maximum number of members per organization, including invited ones. It is far above real needs, and stops
/// one admin from filling the database with addresses.
pub const MAX_MEMBERS: i64 = 1000;

/// An invitation with the data needed to accept it.
#[derive(Debug, Clone)]
pub struct InvitationRow {
    pub organization: String,
    pub role: Role,
    pub user: User,
    pub password_hash: Option<String>,
    pub secret_hash: String,
    pub expires_at: Timestamp,
}

/// An invitation to insert.
pub struct NewInvitation<'a> {
    pub id: &'a str,
    pub secret_hash: &'a str,
    /// The inviting user and API token. The invitation is deleted when either loses its access.
    pub created_by: Option<UserId>,
    pub created_by_token: Option<&'a str>,
    /// True if the code went to the mailbox, so that accepting it verifies the address.
    pub mailed: bool,
    pub expires_at: Timestamp,
}

macro_rules! select_members {
    ($rest:literal) => {
        sql(concat!(
            "SELECT u.id AS user_id, u.email, u.name AS user_name, m.role, m.invited, m.created_ms, ",
            second_factor_of_user!(),
            " AS second_factor FROM members m JOIN users u ON u.id = m.user_id ",
            $rest
        ))
    };
}

impl FromDbRow for Member {
    fn read(row: &DbRow) -> Result<Member, sqlx::Error> {
        let invited: bool = row.get("invited")?;
        let mut user = User::read(row)?;
        if invited {
            // Until the invitation is accepted, do not reveal whether the person has an account or their
            // name.
            user.name = String::new();
        }
        Ok(Member {
            user,
            role: row.get("role")?,
            invited,
            second_factor: !invited && row.get::<bool>("second_factor")?,
            created_at: row.get("created_ms")?,
            invitation: None,
            invitation_folder: None,
        })
    }
}

struct SenderRow(Option<String>);

from_row!(SenderRow("sender"));

from_row!(InvitationRow { organization, role, user as flatten, password_hash, secret_hash, expires_at: "expires_ms" });

impl ManagerDb {
    /// Lists members by email address, starting after `after`.
    pub async fn members(
        &self,
        organization: OrgId,
        after: &str,
        limit: i64,
    ) -> Result<Vec<Member>, DbError> {
        self.all(
            select_members!("WHERE m.organization_id = $1 AND u.email > $2 ORDER BY u.email LIMIT $3")
                .bind(organization)
                .bind(after)
                .bind(limit),
        )
        .await
    }

    pub async fn member(&self, organization: OrgId, user: UserId) -> Result<Option<Member>, DbError> {
        self.one(
            select_members!("WHERE m.organization_id = $1 AND m.user_id = $2").bind(organization).bind(user),
        )
        .await
    }

    /// Returns true if an admin has accepted an invitation. This stays true, because the last admin cannot leave.
    pub async fn has_admin(&self, organization: OrgId) -> Result<bool, DbError> {
        let count = sql("SELECT COUNT(*) AS n FROM members
             WHERE organization_id = $1 AND role = 'admin' AND invited = 0");
        let count: Option<CountRow> = self.one(count.bind(organization)).await?;
        Ok(count.is_some_and(|count| count.0 > 0))
    }

    /// Invites a person, creating the user if necessary and replacing any earlier invitation. Returns
    /// [`DbError::Constraint`] if the organization, the user or the inviting token was deleted concurrently.
    pub async fn invite(
        &self,
        organization: OrgId,
        email: &EmailAddress,
        role: Role,
        invitation: &NewInvitation<'_>,
        now: Timestamp,
    ) -> Result<InviteOutcome, DbError> {
        let mut tx = self.begin().await?;
        lock_organization(&mut tx, organization).await?;
        let guard = self.guard_quotas(&mut tx, organization).await?;
        lock_creating_token(&mut tx, invitation.created_by_token).await?;

        if let Some(inviter) = invitation.created_by {
            // A developer invites guests by sharing a link with them.
            let may_invite =
                sql("SELECT COUNT(*) AS n FROM users u WHERE u.id = $2 AND (u.is_operator = 1 OR EXISTS
                 (SELECT 1 FROM members m WHERE m.organization_id = $1 AND m.user_id = $2
                      AND (m.role = 'admin' OR (m.role = 'developer' AND $3 = 'guest'))))");
            let may_invite: Option<CountRow> =
                tx.one(may_invite.bind(organization).bind(inviter).bind(role.as_str())).await?;
            if may_invite.is_none_or(|count| count.0 == 0) {
                return Ok(InviteOutcome::InviterRemoved);
            }
        }

        tx.run(
            sql("INSERT INTO users (id, email, name, password_hash, is_operator, created_ms)
                 VALUES ($1, $2, '', NULL, 0, $3) ON CONFLICT (email) DO NOTHING")
            .bind(UserId::generate())
            .bind(email.as_str())
            .bind(now),
        )
        .await?;
        let user: User = tx
            .one(
                sql("SELECT id AS user_id, email, name AS user_name FROM users WHERE email = $1")
                    .bind(email.as_str()),
            )
            .await?
            .ok_or(DbError::Constraint)?;

        let existing: Option<Member> = tx
            .one(
                select_members!("WHERE m.organization_id = $1 AND m.user_id = $2")
                    .bind(organization)
                    .bind(user.id),
            )
            .await?;
        match existing {
            Some(member) if !member.invited => return Ok(InviteOutcome::IsMember),
            Some(_) => {}
            None => {
                let count =
                    sql("SELECT COUNT(*) AS n FROM members WHERE organization_id = $1").bind(organization);
                let count: Option<CountRow> = tx.one(count).await?;
                if count.is_some_and(|count| count.0 >= MAX_MEMBERS) {
                    return Ok(InviteOutcome::TooMany);
                }
                // Only a member creates clusters, so such an entry is from an earlier membership.
                end_member_entries(&mut tx, organization, user.id, EndedEntries::Creator).await?;
                // Links are shared only with members, so the same holds for shares.
                super::links::end_link_access(&mut tx, organization, email.as_str()).await?;
            }
        }

        tx.run(
            sql("INSERT INTO members (organization_id, user_id, role, invited, created_ms)
                 VALUES ($1, $2, $3, 1, $4) ON CONFLICT (organization_id, user_id) DO UPDATE SET role = excluded.role")
            .bind(organization)
            .bind(user.id)
            .bind(role.as_str())
            .bind(now),
        )
        .await?;
        self.check_quotas(&mut tx, guard).await?;

        tx.run(delete_invitation(organization, user.id)).await?;
        tx.run(
            sql("INSERT INTO invitations (id, organization_id, user_id, secret_hash, expires_ms, created_by,
                     created_by_token, mailed)
                 VALUES ($1, $2, $3, $4, $5, $6, $7, $8)")
            .bind(invitation.id)
            .bind(organization)
            .bind(user.id)
            .bind(invitation.secret_hash)
            .bind(invitation.expires_at)
            .bind(invitation.created_by)
            .bind(invitation.created_by_token)
            .bind(invitation.mailed),
        )
        .await?;

        let member = tx
            .one(
                select_members!("WHERE m.organization_id = $1 AND m.user_id = $2")
                    .bind(organization)
                    .bind(user.id),
            )
            .await?
            .ok_or(DbError::Constraint)?;
        tx.commit().await?;
        Ok(InviteOutcome::Done(Box::new(member)))
    }

    pub async fn invitation(&self, id: &str) -> Result<Option<InvitationRow>, DbError> {
        self.one(
            sql("SELECT i.secret_hash, i.expires_ms, u.id AS user_id, u.email, u.name AS user_name,
                     u.password_hash, o.name AS organization, m.role
                 FROM invitations i JOIN users u ON u.id = i.user_id JOIN organizations o ON o.id = i.organization_id
                     JOIN members m ON m.organization_id = i.organization_id AND m.user_id = i.user_id
                 WHERE i.id = $1")
            .bind(id),
        )
        .await
    }

    /// Deletes an invitation and its member, unless it has been accepted or replaced.
    pub async fn withdraw_invitation(&self, id: &str) -> Result<(), DbError> {
        let mut tx = self.begin().await?;
        for statement in [
            "DELETE FROM members WHERE invited = 1 AND (organization_id, user_id) IN
                 (SELECT organization_id, user_id FROM invitations WHERE id = $1)",
            "DELETE FROM invitations WHERE id = $1",
        ] {
            tx.run(sql(statement).bind(id)).await?;
        }
        tx.commit().await
    }

    /// Returns true if the user has an invitation to the organization that they can still accept.
    pub async fn has_invitation(
        &self,
        organization: OrgId,
        user: UserId,
        now: Timestamp,
    ) -> Result<bool, DbError> {
        let count = sql("SELECT COUNT(*) AS n FROM invitations
             WHERE organization_id = $1 AND user_id = $2 AND expires_ms > $3");
        let count: Option<CountRow> = self.one(count.bind(organization).bind(user).bind(now)).await?;
        Ok(count.is_some_and(|count| count.0 > 0))
    }

    /// Returns the address of the user who has sent an invitation to an organization or to a staff role, or else the
    /// principal of the token that has.
    pub async fn invitation_sender(&self, id: &str) -> Result<Option<String>, DbError> {
        let select = sql("SELECT COALESCE(u.email, t.principal) AS sender
             FROM (SELECT created_by, created_by_token FROM invitations WHERE id = $1
                   UNION ALL SELECT created_by, created_by_token FROM email_links WHERE id = $1) i
                 LEFT JOIN users u ON u.id = i.created_by LEFT JOIN api_tokens t ON t.id = i.created_by_token");
        Ok(self.one::<SenderRow>(select.bind(id)).await?.and_then(|row| row.0))
    }

    /// Consumes an invitation, and creates the account if it is new. Returns false if the invitation was used or the
    /// account has changed in the meantime.
    pub async fn accept_invitation(&self, id: &str, account: &super::ProvenAccount) -> Result<bool, DbError> {
        let mut tx = self.begin().await?;
        let joined = tx
            .run(
                sql("UPDATE members SET invited = 0 WHERE user_id = $2 AND invited = 1 AND organization_id =
                         (SELECT organization_id FROM invitations WHERE id = $1 AND user_id = $2)")
                .bind(id)
                .bind(account.user.id),
            )
            .await?;
        let mailed: Option<CountRow> =
            tx.one(sql("SELECT mailed AS n FROM invitations WHERE id = $1").bind(id)).await?;
        let is_verified = mailed.is_some_and(|mailed| mailed.0 == 1);
        let deleted = tx.run(sql("DELETE FROM invitations WHERE id = $1").bind(id)).await?;
        if joined == 0
            || deleted == 0
            || !super::accounts::store_account(&mut tx, account, is_verified).await?
        {
            return Ok(false);
        }
        tx.commit().await?;
        Ok(true)
    }

    /// Changes a member's role. A demotion revokes the member's kubeconfigs and the invitations that they sent. A role
    /// that cannot create clusters also ends their `creator` entries.
    pub async fn set_role(
        &self,
        organization: OrgId,
        user: UserId,
        role: Role,
        now: Timestamp,
    ) -> Result<MemberChangeOutcome, DbError> {
        let mut tx = self.begin().await?;
        lock_organization(&mut tx, organization).await?;
        if role < Role::Admin && is_last_admin(&mut tx, organization, user).await? {
            return Ok(MemberChangeOutcome::LastAdmin);
        }
        if role < Role::Admin {
            keep_emergency_admin(&mut tx, organization, user).await?;
        }

        let before: Option<Member> = tx
            .one(
                select_members!("WHERE m.organization_id = $1 AND m.user_id = $2")
                    .bind(organization)
                    .bind(user),
            )
            .await?;
        if let Some(ended) = before.as_ref().and(EndedEntries::for_role(Some(role))) {
            end_member_entries(&mut tx, organization, user, ended).await?;
        }
        if before.is_some_and(|before| !role.includes(before.role)) {
            revoke_user(&mut tx, organization, user, now).await?;
            delete_sent_invitations(&mut tx, organization, user).await?;
        }

        let changed = tx
            .run(
                sql("UPDATE members SET role = $3 WHERE organization_id = $1 AND user_id = $2")
                    .bind(organization)
                    .bind(user)
                    .bind(role.as_str()),
            )
            .await?;
        tx.commit().await?;
        Ok(if changed > 0 { MemberChangeOutcome::Done } else { MemberChangeOutcome::Missing })
    }

    /// Removes a member together with their invitation, their kubeconfigs, their access entries, and the tokens and
    /// invitations that they created.
    pub async fn remove_member(
        &self,
        organization: OrgId,
        user: UserId,
        now: Timestamp,
    ) -> Result<MemberChangeOutcome, DbError> {
        let mut tx = self.begin().await?;
        lock_organization(&mut tx, organization).await?;
        if is_last_admin(&mut tx, organization, user).await? {
            return Ok(MemberChangeOutcome::LastAdmin);
        }
        keep_emergency_admin(&mut tx, organization, user).await?;

        tx.run(delete_invitation(organization, user)).await?;
        delete_sent_invitations(&mut tx, organization, user).await?;
        // Revoke first, while the user's tokens can still be looked up.
        end_member_entries(&mut tx, organization, user, EndedEntries::All).await?;
        revoke_user(&mut tx, organization, user, now).await?;
        tx.run(
            sql("DELETE FROM api_tokens WHERE organization_id = $1 AND created_by = $2")
                .bind(organization)
                .bind(user),
        )
        .await?;
        let deleted = tx
            .run(
                sql("DELETE FROM members WHERE organization_id = $1 AND user_id = $2")
                    .bind(organization)
                    .bind(user),
            )
            .await?;
        tx.commit().await?;
        Ok(if deleted > 0 { MemberChangeOutcome::Done } else { MemberChangeOutcome::Missing })
    }
}

/// Locks the organization's row, which serializes changes to its members. See [`ManagerDb::begin`].
pub(crate) async fn lock_organization(tx: &mut DbTransaction, organization: OrgId) -> Result<(), DbError> {
    let matched =
        tx.run(sql("UPDATE organizations SET name = name WHERE id = $1").bind(organization)).await?;
    if matched == 0 { Err(DbError::Constraint) } else { Ok(()) }
}

/// Returns true if `user` is the only admin. Invited members do not count.
async fn is_last_admin(tx: &mut DbTransaction, organization: OrgId, user: UserId) -> Result<bool, DbError> {
    let count = "SELECT COUNT(*) AS n FROM members
         WHERE organization_id = $1 AND role = 'admin' AND invited = 0 AND user_id = $2";
    let other_admins = "SELECT COUNT(*) AS n FROM members
         WHERE organization_id = $1 AND role = 'admin' AND invited = 0 AND user_id <> $2";
    let is_admin: Option<CountRow> = tx.one(sql(count).bind(organization).bind(user)).await?;
    let other_admins: Option<CountRow> = tx.one(sql(other_admins).bind(organization).bind(user)).await?;
    Ok(is_admin.is_some_and(|row| row.0 > 0) && other_admins.is_none_or(|other_admins| other_admins.0 == 0))
}

/// Deletes the pending invitations that `inviter` sent, directly or through a token.
pub(crate) async fn delete_sent_invitations(
    tx: &mut DbTransaction,
    organization: OrgId,
    inviter: UserId,
) -> Result<(), DbError> {
    for statement in [
        "DELETE FROM members WHERE organization_id = $1 AND invited = 1
             AND user_id IN (SELECT user_id FROM invitations WHERE organization_id = $1 AND created_by = $2)",
        "DELETE FROM invitations WHERE organization_id = $1 AND created_by = $2",
    ] {
        tx.run(sql(statement).bind(organization).bind(inviter)).await?;
    }
    Ok(())
}

fn delete_invitation(organization: OrgId, user: UserId) -> super::SqlStatement {
    sql("DELETE FROM invitations WHERE organization_id = $1 AND user_id = $2").bind(organization).bind(user)
}
