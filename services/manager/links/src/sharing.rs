//! Shares a link with new people. Those who are no members are invited as guests, and members get a notice.
//!
//! A guest without access entries can do nothing but open their links. So developers may invite them too, although all
//! other invitations need an admin.

use std::time::Duration;

use base_ids::Slug;
use fleet_model::link::LinkInvitation;
use fleet_model::security_policy::SignInRequirement;
use fleet_model::sso::SSO_PREFIX;
use fleet_model::{EmailAddress, Role};
use manager_core::problem::ApiError;
use manager_core::rate_limit::RateLimit;
use manager_identity::invitations::{self, InvitationRequest};
use manager_identity::sso::provider;

use crate::links::ClusterLinkAccess;

/// Notices from one organization to one member. Sharing and unsharing in a loop must not flood a mailbox.
const NOTICE_LIMIT: RateLimit = RateLimit { burst: 20, refill_interval: Duration::from_secs(600) };

/// The people with whom a link is about to be shared.
pub(crate) struct NewShares<'a> {
    access: &'a ClusterLinkAccess<'a>,
    link: &'a Slug,
    /// The members, and those whose invitation is still valid.
    members: Vec<EmailAddress>,
    guests: Vec<Guest>,
    invitations: Vec<LinkInvitation>,
}

/// Someone who needs an invitation.
struct Guest {
    email: EmailAddress,
    /// False if an earlier invitation has expired.
    is_new: bool,
    /// The ID of the invitation, once it is stored.
    invitation: Option<String>,
}

impl<'a> NewShares<'a> {
    /// Checks that the link may be shared with `principals`.
    ///
    /// # Errors
    /// `Conflict` if one of them could not sign in, or `Forbidden` if the caller may not invite one.
    pub(crate) async fn admit(
        access: &'a ClusterLinkAccess<'a>,
        link: &'a Slug,
        principals: &[String],
    ) -> Result<NewShares<'a>, ApiError> {
        let mut shares =
            NewShares { access, link, members: Vec::new(), guests: Vec::new(), invitations: Vec::new() };
        if principals.is_empty() {
            return Ok(shares);
        }

        let policy = access.state.db.security_policy(access.organization.id).await?;
        for principal in principals {
            match principal.parse::<EmailAddress>() {
                Ok(email) if policy.required_sign_in == Some(SignInRequirement::SingleSignOn) => {
                    return Err(ApiError::Conflict(format!(
                        "this organization requires single sign-on, so it cannot have guests; if {email} signs in \
                         with its identity provider, share the link with {SSO_PREFIX}{email}"
                    )));
                }
                Ok(email) => shares.add_address(email).await?,
                Err(_) => shares.admit_single_sign_on(principal).await?,
            }
        }
        shares.admit_guests().await?;
        Ok(shares)
    }

    async fn admit_single_sign_on(&self, principal: &str) -> Result<(), ApiError> {
        let ClusterLinkAccess { state, organization, .. } = self.access;
        if provider::get(state, organization.id).await?.issuer.is_none() {
            let reason =
                format!("{principal} cannot sign in, because this organization has no single sign-on");
            return Err(ApiError::Conflict(reason));
        }
        provider::release_name(state, organization.id, principal).await
    }

    async fn add_address(&mut self, email: EmailAddress) -> Result<(), ApiError> {
        let state = self.access.state;
        let organization = self.access.organization.id;
        let Some(member) = invitations::member_by_email(state, organization, &email).await? else {
            self.guests.push(Guest { email, is_new: true, invitation: None });
            return Ok(());
        };

        // Only an admin renews the invitation to another role.
        let has_expired = member.invited
            && member.role == Role::Guest
            && !state.db.has_invitation(organization, member.user.id, state.now()).await?;
        if has_expired {
            self.guests.push(Guest { email, is_new: false, invitation: None });
        } else {
            self.members.push(email);
        }
        Ok(())
    }

    /// Checks that the caller may invite the guests.
    async fn admit_guests(&self) -> Result<(), ApiError> {
        let ClusterLinkAccess { state, caller, organization, .. } = self.access;
        let role = caller.role_in(&organization.name);
        if self.guests.is_empty() {
            return Ok(());
        }
        if caller.is_operator() {
            // A membership belongs to the whole organization, which a grant for one cluster does not cover.
            return manager_identity::cluster_access::admit_lasting_access(state, caller, organization, None)
                .await
                .map(drop);
        }
        if role == Some(Role::Admin) {
            return Ok(());
        }

        if role != Some(Role::Developer) {
            return Err(ApiError::Forbidden(
                "only developers and admins can invite guests; ask one of them to share the link",
            ));
        }
        // The caller would get the code, and could take someone else's address with it.
        if state.mail.reveals_codes(false) {
            return Err(ApiError::Forbidden(
                "this fleet has no mail configured, so only an admin of the organization can invite guests",
            ));
        }

        let is_guest = |principal: &str| {
            self.guests.iter().any(|guest| guest.email.as_str().eq_ignore_ascii_case(principal))
        };
        let clusters = state.db.named_entries(Some(organization.id)).await?;
        if clusters.iter().flat_map(|cluster| &cluster.entries).any(|entry| is_guest(&entry.principal)) {
            return Err(ApiError::Forbidden(
                "an access entry names one of these guests, who would get more than the link; ask an admin of the \
                 organization to invite them",
            ));
        }
        Ok(())
    }

    /// Sends and stores the invitations.
    pub(crate) async fn invite(&mut self) -> Result<(), ApiError> {
        let access = self.access;
        for guest in &mut self.guests {
            let request = InvitationRequest { email: &guest.email, role: Role::Guest, link: Some(self.link) };
            let (id, member) =
                invitations::invite(access.state, access.caller, access.organization, request).await?;
            guest.invitation = Some(id);
            self.invitations.push(LinkInvitation {
                email: guest.email.to_string(),
                invitation: member.invitation,
                invitation_folder: member.invitation_folder,
            });
        }
        Ok(())
    }

    /// Takes back the invitations of the new guests, because the link could not be stored.
    pub(crate) async fn withdraw(&self) -> Result<(), ApiError> {
        for guest in &self.guests {
            if let Some(invitation) = guest.invitation.as_deref().filter(|_| guest.is_new) {
                self.access.state.db.withdraw_invitation(invitation).await?;
            }
        }
        Ok(())
    }

    /// Tells the members about the stored link, and returns the guests' invitations. The members can open the link
    /// without their notice, so a failure to send it does not fail the request.
    pub(crate) async fn finish(self, url: &str) -> Vec<LinkInvitation> {
        let ClusterLinkAccess { state, caller, organization, .. } = self.access;
        let subject = format!("{} has shared the link {} with you", organization.name, self.link);
        let text = format!(
            "{subject}:\n\n{url}\n\nSign in to {} with this email address to open it. If you have an invitation to {}, \
             accept that first.\n",
            state.branding().name,
            organization.name,
        );

        let own_name = caller.name();
        for email in &self.members {
            let bucket = format!("shared link {} {email}", organization.id);
            if email.as_str() == own_name
                || state.mail.limit(&bucket, NOTICE_LIMIT, state.clock.monotonic()).is_err()
            {
                continue;
            }
            // The mailer logs the failure. Each further attempt could wait for its timeout.
            if state.mail.send_notice(email, &subject, &text).await.is_err() {
                break;
            }
        }
        self.invitations
    }
}
