//! One-time links that prove the control of an email address.
//!
//! [`create_link`] sends a link, and [`find_link`] checks its code. The transaction that applies a link also deletes
//! it (`manager-db`). `docs/internals/managed-service.md` gives the reasons.
//!
//! An invited operator is only a link. A user row with that role and no password could be claimed through an
//! organization's invitation.
//!
//! Not here: invitations to an organization (`invitations`), and checking passwords (`auth`).

pub mod sign_up;
pub mod totp;

use std::net::IpAddr;
use std::time::Duration;

use base_ids::Slug;
use base_net::eviction::client_network;
use fleet_model::{EmailAddress, Organization, SecretString};
use futures::future::BoxFuture;
use manager_core::mail::LinkMessage;
use manager_core::problem::{ApiError, concurrent_modification};
use manager_core::rate_limit::RateLimit;
use manager_core::time::saturating_add;
use manager_core::{CoreState, secret};
use manager_db::{DbError, EmailLink, LinkPurpose};

use crate::auth::Caller;

/// Prefix of the codes of links other than invitations.
const LINK_PREFIX: &str = "rsl_";

const HOUR: Duration = Duration::from_secs(3600);

/// Time after which an unaccepted invitation expires.
pub const INVITATION_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Messages of one kind to one address. The interval is shorter than any link's lifetime, so the owner of an address
/// has a valid link even while an attacker keeps this bucket empty.
const RECIPIENT_LIMIT: RateLimit = RateLimit { burst: 10, refill_interval: Duration::from_secs(600) };

/// Messages that one client network causes. It may be a whole office.
const CLIENT_LIMIT: RateLimit = RateLimit { burst: 50, refill_interval: Duration::from_secs(60) };

/// Invitations of one organization: a whole team at once, but too few for spam.
const INVITATION_LIMIT: RateLimit = RateLimit { burst: 100, refill_interval: Duration::from_secs(120) };

/// Sign-up messages from all clients. It protects the sender's reputation, and bounds the stored links.
const SIGN_UP_LIMIT: RateLimit = RateLimit { burst: 500, refill_interval: Duration::from_secs(2) };

/// The error for a code that is unknown, expired or used.
pub fn no_such_link() -> ApiError {
    ApiError::NotFound("link; it may have expired or been used")
}

/// Returns the subject, the introduction, the page and the lifetime of a link to the service `name`.
fn message_for(purpose: LinkPurpose, name: &str) -> (String, &'static str, &'static str, Duration) {
    match purpose {
        LinkPurpose::SignUp => (
            format!("Finish signing up for {name}"),
            "Open this link to create your organization:",
            "/sign-up",
            HOUR,
        ),
        LinkPurpose::Verification => (
            format!("Verify your email address for {name}"),
            "Open this link while you are signed in, to verify your address:",
            "/account/security",
            HOUR,
        ),
        LinkPurpose::Reset => (
            format!("Reset your {name} password"),
            "Open this link to choose a new password:",
            "/reset-password",
            HOUR,
        ),
        LinkPurpose::Recovery => (
            format!("Recover your {name} account"),
            "Open this link to choose a new password. That also removes your second factor, API tokens and kubeconfigs:",
            "/reset-password",
            HOUR * 24,
        ),
        LinkPurpose::Operator => (
            format!("Invitation to operate {name}"),
            "You are invited to become an operator. Open this link to accept:",
            "/accept",
            INVITATION_LIFETIME,
        ),
        LinkPurpose::Support => (
            format!("Invitation to the support team of {name}"),
            "You are invited to the support role, which can read the state of all organizations. Open this link to accept:",
            "/accept",
            INVITATION_LIFETIME,
        ),
    }
}

fn prefix_for(purpose: LinkPurpose) -> &'static str {
    if purpose.staff_role().is_some() { secret::INVITATION_PREFIX } else { LINK_PREFIX }
}

/// Decides whether `client`, who need not be signed in, may cause a message to `email`.
///
/// # Errors
/// `Forbidden` if the fleet has no mail, or `RateLimited`.
pub fn admit_message(
    state: &CoreState,
    purpose: LinkPurpose,
    email: &EmailAddress,
    client: IpAddr,
) -> Result<(), ApiError> {
    if !state.mail.is_configured() {
        return Err(ApiError::Forbidden("this fleet sends no email; ask its operator for help"));
    }
    let now = state.clock.monotonic();
    state.mail.limit(&format!("client {}", client_network(client)), CLIENT_LIMIT, now)?;

    // The other links go only to accounts, so a variant of the address would empty the bucket without a message.
    let mut recipient = email.to_string();
    if purpose == LinkPurpose::SignUp {
        // Before the recipient's bucket, for the same reason.
        state.mail.limit("sign-ups", SIGN_UP_LIMIT, now)?;
        recipient = fleet_model::sign_up::mailbox(email);
    }
    state.mail.limit(&format!("{} {recipient}", purpose.as_str()), RECIPIENT_LIMIT, now)
}

/// Sends a link and then stores it. Returns its code if `caller` is an operator who may see it.
///
/// # Errors
/// `Unavailable` if the message was not accepted. Nothing is stored then.
pub fn create_link<'a>(
    state: &'a CoreState,
    purpose: LinkPurpose,
    email: &'a EmailAddress,
    caller: Option<&'a Caller>,
) -> BoxFuture<'a, Result<Option<String>, ApiError>> {
    Box::pin(async move {
        let code = secret::generate(prefix_for(purpose));
        let (subject, introduction, page, lifetime) = message_for(purpose, &state.branding().name);
        let sender =
            caller.filter(|_| purpose.staff_role().is_some()).map(describe_sender).unwrap_or_default();
        let introduction = &format!("{sender}{introduction}");
        let message = LinkMessage { subject: &subject, introduction, page, lifetime };
        let mailed = state.mail.send_link(email, &message, &code.plaintext).await?;
        let link = EmailLink {
            id: code.id,
            purpose,
            email: email.clone(),
            secret_hash: code.hash,
            mailed,
            expires_at: saturating_add(state.now(), message.lifetime),
        };
        let user = caller.and_then(Caller::responsible_user);
        let token = caller.and_then(Caller::token_id);
        match state.db.insert_link(&link, user, token).await {
            Err(DbError::Constraint) => return Err(concurrent_modification()),
            stored => stored?,
        }
        let is_revealed = caller.is_some_and(Caller::is_operator) && state.mail.reveals_codes(true);
        Ok(is_revealed.then_some(code.plaintext))
    })
}

/// Returns the link with this code, if it has this purpose and is still valid.
pub async fn find_link(
    state: &CoreState,
    purpose: LinkPurpose,
    code: &SecretString,
) -> Result<Option<EmailLink>, DbError> {
    let Some((id, text)) = secret::split(prefix_for(purpose), code.expose()) else { return Ok(None) };
    let link = state.db.link(id, purpose).await?;
    Ok(link.filter(|link| link.secret_hash == secret::hash(text) && link.expires_at > state.now()))
}

/// Sends the invitation `code` for an organization, or for its link `shared_link`. Returns false if the fleet has no
/// mail.
///
/// # Errors
/// `RateLimited`, or `Unavailable` if the message was not accepted.
pub(crate) fn send_invitation<'a>(
    state: &'a CoreState,
    caller: &'a Caller,
    organization: &'a Organization,
    email: &'a EmailAddress,
    shared_link: Option<&'a Slug>,
    code: &'a str,
) -> BoxFuture<'a, Result<bool, ApiError>> {
    Box::pin(async move {
        if state.mail.is_configured() && !caller.is_operator() {
            let id = organization.id;
            let now = state.clock.monotonic();
            // Removing an invited member frees the quota, but takes back neither the message nor an account.
            if let Some(members) = state.db.plan_limits(&state.db.subscription(id).await?).await?.members {
                let burst = members.saturating_mul(2).max(1);
                let daily = RateLimit { burst, refill_interval: HOUR * 24 / burst };
                state.mail.limit(&format!("daily invitations {id} {burst}"), daily, now)?;
            }
            state.mail.limit(&format!("invitations {id}"), INVITATION_LIMIT, now)?;
            state.mail.limit(&format!("invitation {id} {email}"), RECIPIENT_LIMIT, now)?;
        }
        let name = &organization.name;
        let subject = format!("Invitation to {name} on {}", state.branding().name);
        let sender = describe_sender(caller);
        let introduction = match shared_link {
            Some(link) => format!(
                "{sender}The organization {name} has shared its application {link} with you. Open this link to \
                 accept, and to go there:"
            ),
            None => format!("{sender}You are invited to the organization {name}. Open this link to accept:"),
        };
        let message = LinkMessage {
            subject: &subject,
            introduction: &introduction,
            page: "/accept",
            lifetime: INVITATION_LIFETIME,
        };
        state.mail.send_link(email, &message, code).await
    })
}

/// Returns the sentence that begins an invitation, or nothing if a program sends it.
fn describe_sender(caller: &Caller) -> String {
    let creator = caller.identity().token.and_then(|token| token.created_by);
    let address = creator.or_else(|| crate::invitations::sender_address(&caller.name()));
    address.map(|address| format!("This invitation is from {address}. ")).unwrap_or_default()
}

/// Validates a user's display name: a single line without control or bidirectional override characters.
pub fn display_name(name: &str) -> Result<String, ApiError> {
    let name = name.trim();
    if name.is_empty() {
        return Err(ApiError::Contradiction { field: "/name", reason: "a new account needs a name" });
    }
    let is_bidi_control =
        |c: char| matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_valid = (1..=100).contains(&name.chars().count())
        && !name
            .chars()
            .any(|c| c.is_control() || is_bidi_control(c) || matches!(c, '\u{2028}' | '\u{2029}'));
    if is_valid {
        return Ok(name.to_owned());
    }
    Err(ApiError::field("/name", "must be 1 to 100 characters and contain no control characters"))
}
