//! Invites people to an organization, and hides from it whether an invited address has an account.
//!
//! A user's ID contains its creation time, and is the same in all organizations. An invited member is therefore shown
//! with a temporary ID, which depends only on the organization and the address.

use base_ids::{OrgId, Slug, UserId};
use fleet_model::{EmailAddress, Member, Organization, Role};
use futures::future::BoxFuture;
use manager_core::problem::{ApiError, concurrent_modification};
use manager_core::time::saturating_add;
use manager_core::{CoreState, secret};
use manager_db::{DbError, InviteOutcome, MAX_MEMBERS, NewInvitation};
use sha2::{Digest, Sha256};

use crate::accounts::{INVITATION_LIFETIME, send_invitation};
use crate::auth::Caller;

/// A person to invite.
#[derive(Debug, Clone, Copy)]
pub struct InvitationRequest<'a> {
    pub email: &'a EmailAddress,
    pub role: Role,
    /// The name of the link for which a guest is invited.
    pub link: Option<&'a Slug>,
}

/// Sends and stores an invitation, which replaces an earlier one. Returns its ID, and the member. The member has the
/// code if the caller must deliver it.
///
/// # Errors
/// `Conflict` if the person is a member or a quota is used up, `RateLimited`, or `Unavailable` if the mail was refused.
pub fn invite<'a>(
    state: &'a CoreState,
    caller: &'a Caller,
    organization: &'a Organization,
    request: InvitationRequest<'a>,
) -> BoxFuture<'a, Result<(String, Member), ApiError>> {
    Box::pin(async move {
        let InvitationRequest { email, role, link } = request;
        let new_secret = secret::generate(secret::INVITATION_PREFIX);
        // A member gets no message. The transaction below reports the conflict.
        let member = member_by_email(state, organization.id, email).await?;
        let mailed = member.is_none_or(|member| member.invited)
            && send_invitation(state, caller, organization, email, link, &new_secret.plaintext).await?;

        let now = state.now();
        let invitation = NewInvitation {
            id: &new_secret.id,
            secret_hash: &new_secret.hash,
            created_by: caller.responsible_user(),
            created_by_token: caller.token_id(),
            mailed,
            expires_at: saturating_add(now, INVITATION_LIFETIME),
        };

        let outcome = state.db.invite(organization.id, email, role, &invitation, now).await;
        match outcome {
            Ok(InviteOutcome::Done(member)) => {
                // An admin who knew the code could accept it, and so take someone else's address.
                let code = state.mail.reveals_codes(caller.is_operator()).then_some(new_secret.plaintext);
                let invitation_folder = state.mail.directory().map(|path| path.display().to_string());
                let member = Member {
                    invitation: code,
                    invitation_folder,
                    ..conceal_account(organization.id, *member)
                };
                Ok((new_secret.id, member))
            }
            Ok(InviteOutcome::IsMember) => {
                Err(ApiError::Conflict(format!("{email} is already a member of {}", organization.name)))
            }
            Ok(InviteOutcome::TooMany) => Err(ApiError::quota_exceeded(format!(
                "an organization can have at most {MAX_MEMBERS} members"
            ))),
            Ok(InviteOutcome::InviterRemoved) => Err(ApiError::NotFound("organization")),
            Err(DbError::Constraint) => Err(concurrent_modification()),
            Err(error) => Err(error.into()),
        }
    })
}

/// Returns the stored member with this address, who may only be invited.
pub async fn member_by_email(
    state: &CoreState,
    organization: OrgId,
    email: &EmailAddress,
) -> Result<Option<Member>, DbError> {
    match state.db.user_by_email(email).await? {
        Some(row) => state.db.member(organization, row.user.id).await,
        None => Ok(None),
    }
}

/// Returns the member as the organization may see them.
pub fn conceal_account(organization: OrgId, mut member: Member) -> Member {
    if member.invited {
        member.user.id = temporary_id(organization, &member.user.email);
    }
    member
}

/// Returns the stored member with this user ID or temporary ID. The latter stays valid after the invitation is
/// accepted, because clients such as Terraform have stored it.
pub async fn find_member(state: &CoreState, organization: OrgId, id: &str) -> Result<Member, ApiError> {
    let missing = || ApiError::NotFound("member");
    let id: UserId = id.parse().map_err(|_| missing())?;
    if let Some(member) = state.db.member(organization, id).await? {
        return Ok(member);
    }
    let members = state.db.members(organization, "", MAX_MEMBERS).await?;
    members
        .into_iter()
        .find(|member| temporary_id(organization, &member.user.email) == id)
        .ok_or_else(missing)
}

/// Returns the address in the name of an invitation's sender. Other names are left out, because a tenant chooses them,
/// and could put a link into the operator's mail.
pub fn sender_address(name: &str) -> Option<EmailAddress> {
    name.trim_prefix(fleet_model::sso::SSO_PREFIX).parse().ok()
}

/// Returns a UUID of version 8 (RFC 9562), which no account has.
fn temporary_id(organization: OrgId, email: &EmailAddress) -> UserId {
    let digits = hex::encode(Sha256::digest(format!("{organization}/{email}")));
    let text = format!("{}8{}8{}", &digits[..12], &digits[12..15], &digits[15..30]);
    // Any 32 hexadecimal digits are valid.
    text.parse().unwrap_or_else(|_| UserId::generate())
}
