//! Types for users, sessions and members.
//!
//! Not here: API token secrets and password hashes, which only the manager sees.

use std::fmt;
use std::str::FromStr;

use base_ids::{Slug, UserId};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::security_policy::SignInRequirement;
use crate::{ApiToken, Role};

/// A user's email address in lowercase, which is also their sign-in name.
///
/// Only ASCII is allowed, so that look-alike characters cannot impersonate another user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EmailAddress(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an email address: expected at most 254 ASCII characters, such as ann@example.com")]
pub struct ParseEmailError(String);

/// RFC 5321, 4.5.3.1. The separate limit on the local part is left to mail servers, because the API's schema
/// cannot express both.
const MAX_EMAIL_BYTES: usize = 254;

impl EmailAddress {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for EmailAddress {
    type Err = ParseEmailError;
    fn from_str(text: &str) -> Result<EmailAddress, ParseEmailError> {
        let text = text.trim();
        // Truncate the input in the error, because invalid input may be very long.
        let invalid = || ParseEmailError(text.chars().take(60).collect());
        let (local, domain) = text.rsplit_once('@').ok_or_else(invalid)?;
        let is_local = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~.".contains(&byte);
        let is_label = |label: &str| {
            let bytes = label.as_bytes();
            (1..=63).contains(&bytes.len())
                && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
                && bytes[0] != b'-'
                && bytes[bytes.len() - 1] != b'-'
        };
        let is_valid = text.len() <= MAX_EMAIL_BYTES
            && !local.is_empty()
            && local.bytes().all(is_local)
            && !local.starts_with('.')
            && !local.ends_with('.')
            && !local.contains("..")
            && domain.split('.').all(is_label);
        if is_valid { Ok(EmailAddress(text.to_ascii_lowercase())) } else { Err(invalid()) }
    }
}
impl TryFrom<String> for EmailAddress {
    type Error = ParseEmailError;
    fn try_from(text: String) -> Result<EmailAddress, ParseEmailError> {
        text.parse()
    }
}
impl From<EmailAddress> for String {
    fn from(email: EmailAddress) -> String {
        email.0
    }
}
impl fmt::Display for EmailAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A secret string, such as a password. Its `Debug` output is redacted, but it serializes normally.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretString(String);

impl SecretString {
    pub fn new(text: impl Into<String>) -> SecretString {
        SecretString(text.into())
    }
    pub fn expose(&self) -> &str {
        &self.0
    }
}
impl fmt::Debug for SecretString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

/// A person with an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(example = json!({"id": "01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10", "email": "ann@example.com", "name": "Ann"}))]
pub struct User {
    #[schema(value_type = String, format = "uuid")]
    pub id: UserId,
    #[schema(value_type = String, max_length = 254)]
    pub email: EmailAddress,
    /// The user's display name. Empty until they have accepted an invitation.
    pub name: String,
}

/// Request to sign in.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"email": "ann@example.com", "password": "correct horse battery"}))]
pub struct CreateSession {
    /// The user's email address. A malformed address gets the same response as an unknown one.
    pub email: String,
    #[schema(value_type = String, format = "password")]
    pub password: SecretString,
    /// A TOTP code or a recovery code, if the account has a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub totp_code: Option<SecretString>,
}

/// A new session. The response also sets its secret as a cookie.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Session {
    pub id: String,
    /// The session secret (`rss_…`), for use in `Authorization: Bearer`. It cannot be retrieved again.
    pub secret: String,
    /// Time at which the session expires if it is not used. Each use extends it, up to one week after
    /// sign-in.
    #[schema(value_type = String, format = "date-time")]
    pub expires_at: Timestamp,
    pub user: User,
}

/// The caller's role in an organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Membership {
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$")]
    pub organization: Slug,
    pub role: Role,
    /// Present if the caller has no access, because the organization requires another way of signing in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet_requirement: Option<SignInRequirement>,
}

/// The authenticated caller and their roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Identity {
    /// The user, if the caller uses a session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<User>,
    /// The API token, if the caller uses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<ApiToken>,
    /// True if the caller is the operator, who has full access.
    pub operator: bool,
    /// True if the caller has the read-only support role.
    #[serde(default)]
    pub support: bool,
    pub memberships: Vec<Membership>,
}

/// Request to change the signed-in user's password.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangePassword {
    #[schema(value_type = String, format = "password")]
    pub current: SecretString,
    #[schema(value_type = String, format = "password", min_length = 12, max_length = 128)]
    pub new: SecretString,
}

/// Request to read an invitation without using it. The code is in the body, so that no log of URLs has it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LookupInvitation {
    /// The invitation code (`rsi_…`).
    #[schema(value_type = String)]
    pub invitation: SecretString,
}

/// An invitation that can still be accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Invitation {
    /// The address that is invited.
    #[schema(value_type = String)]
    pub email: EmailAddress,
    /// Null for an invitation to a staff role.
    pub organization: Option<String>,
    /// A member's role, `operator` or `support`.
    pub role: String,
    /// The sender's email address. Null if a program has sent the invitation.
    pub invited_by: Option<String>,
    /// For a guest: the URL of the link that was last shared with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_url: Option<String>,
    #[schema(value_type = String, format = "date-time")]
    pub expires_at: Timestamp,
}

/// Request to accept an invitation.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptInvitation {
    /// The invitation code (`rsi_…`), for an organization or for the operator role.
    #[schema(value_type = String)]
    pub invitation: SecretString,
    /// The user's display name. Required for a new account, and ignored for an existing one.
    #[serde(default)]
    #[schema(
        max_length = 100,
        pattern = "^[^\\x00-\\x1f\\x7f-\\x9f\\u200e\\u200f\\u2028\\u2029\\u202a-\\u202e\\u2066-\\u2069]*$"
    )]
    pub name: String,
    /// The password for a new account, or the current password of an existing one.
    #[schema(value_type = String, format = "password", min_length = 12, max_length = 128)]
    pub password: SecretString,
    /// A TOTP code or a recovery code, if the account has a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub totp_code: Option<SecretString>,
}

/// Request to invite a user to an organization.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"email": "ann@example.com", "role": "developer"}))]
pub struct CreateMember {
    #[schema(value_type = String, max_length = 254, pattern = "^[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+(\\.[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+)*@[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?(\\.[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?)*$")]
    pub email: EmailAddress,
    /// The member's role: `admin`, `developer`, `viewer`, `guest` or `billing`.
    #[schema(value_type = String, pattern = "^(admin|developer|viewer|guest|billing)$")]
    pub role: Role,
}

/// Request to change a member's role.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateMember {
    /// The member's role: `admin`, `developer`, `viewer`, `guest` or `billing`.
    #[schema(value_type = String, pattern = "^(admin|developer|viewer|guest|billing)$")]
    pub role: Role,
}

/// A user's membership in an organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    /// Until the invitation is accepted, the user has no name, and a temporary ID that stays valid in the member's
    /// path.
    pub user: User,
    pub role: Role,
    /// True if the user has not accepted the invitation yet. They have no access until then.
    #[serde(default)]
    pub invited: bool,
    /// True if the member has accepted the invitation, and their account has a second factor.
    #[serde(default)]
    pub second_factor: bool,
    #[schema(value_type = String, format = "date-time")]
    pub created_at: Timestamp,
    /// The invitation code (`rsi_…`) to send to the user. It is returned only when the invitation is created, and
    /// only if the fleet does not send it by email.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
    /// The folder on the manager's machine that has the invitation. It is returned only when the invitation is
    /// created, and only if the fleet writes its mail to a folder instead of sending it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation_folder: Option<String>,
}

/// The consequences of removing a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberRemoval {
    /// Sentences about the access that ends with the member.
    pub ended: Vec<String>,
    /// The things that the member has created or changed, that can give access, and that stay. They are taken from the
    /// audit logs, which keep a cluster's events for 30 days and those of the organization for 400.
    pub remaining: Vec<RemainingAccess>,
    /// Sentences about the parts of the audit logs that are missing or could not be searched.
    pub gaps: Vec<String>,
}

/// Something that stays when a member is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemainingAccess {
    /// A name for people, such as `service account token` or `RoleBinding`.
    pub kind: String,
    pub name: String,
    /// Null for something that belongs to the organization.
    pub cluster: Option<String>,
    /// The time at which the member last created or changed it.
    #[schema(value_type = String, format = "date-time")]
    pub changed_at: Timestamp,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_valid_ascii_addresses() {
        let long_local = format!("{}@example.com", "a".repeat(65));
        let long = format!("a@{}", ["b".repeat(60).as_str(); 5].join("."));
        for (text, expected) in [
            ("ann@example.com", Some("ann@example.com")),
            ("Ann@Example.COM", Some("ann@example.com")),
            ("admin@roadstead.local", Some("admin@roadstead.local")),
            ("a.b+c@d", Some("a.b+c@d")),
            ("", None),
            ("ann", None),
            ("@example.com", None),
            ("ann@", None),
            ("ann@@example.com", None),
            ("ann @example.com", None),
            ("ann@example..com", None),
            ("ann@-example.com", None),
            (".ann@example.com", None),
            ("a..b@example.com", None),
            ("ann@exa\u{301}mple.com", None),
            ("\u{430}nn@example.com", None),
            (" Ann@example.com\u{a0}\n", Some("ann@example.com")),
            ("ann@example.com\nbcc", None),
            ("ann\0@example.com", None),
            ("ann@example.com, bob@example.com", None),
            (&long_local, Some(&long_local)),
            (&long, None),
        ] {
            let actual = text.parse::<EmailAddress>().ok();
            assert_eq!(actual.as_ref().map(EmailAddress::as_str), expected, "{text:?}");
        }
    }

    #[test]
    fn debug_output_redacts_password() {
        let request = CreateSession {
            email: "a@b".to_owned(),
            password: SecretString::new("hunter2"),
            totp_code: None,
        };
        assert!(!format!("{request:?}").contains("hunter2"));
        assert!(serde_json::to_string(&request).unwrap_or_default().contains("hunter2"));
    }
}
