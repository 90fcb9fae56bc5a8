//! Records where a credential comes from, so that it ends together with its origin.
//!
//! The origin is a credential that the manager issued to a member or an API token. A client certificate from the
//! CSR API carries it as an additional organization in its subject, and a join token as an annotation. A
//! certificate that is requested with such a certificate has the same origin, so chains do not grow.
//!
//! Not here: the list of revocations (`revocations.rs`). The reasons are in `docs/design/revocation.md`.

use std::fmt;

use jiff::Timestamp;

use crate::revocations::{RevocationList, is_manager_user};

/// Marks the organization in a certificate's subject that holds the origin. It does not become a group.
pub const ORIGIN_GROUP_PREFIX: &str = "roadstead:origin:";

/// The holder and the validity period of a certificate or token. Times are Unix seconds.
///
/// Its text form is `<issued_seconds>:<expires_seconds>:<user>`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IssuedCredential {
    pub user: String,
    pub issued_seconds: i64,
    /// The first second in which the credential is invalid.
    pub expires_seconds: i64,
}

impl IssuedCredential {
    /// Parses the text form. Malformed text gives a credential that has expired, so it never grants access.
    pub fn parse(text: &str) -> IssuedCredential {
        let parse = || {
            let (issued, rest) = text.split_once(':')?;
            let (expires, user) = rest.split_once(':')?;
            Some(IssuedCredential {
                user: user.to_owned(),
                issued_seconds: issued.parse().ok()?,
                expires_seconds: expires.parse().ok()?,
            })
        };
        parse().unwrap_or_default()
    }
}

impl fmt::Display for IssuedCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.issued_seconds, self.expires_seconds, self.user)
    }
}

/// The credentials that must all stay valid for a request to continue.
///
/// It is empty for anonymous requests and for service account tokens. As upstream, such a token is checked only
/// when a request starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CredentialChain {
    /// The client's certificate or user token. For a join token, the right of its creator.
    pub(crate) presented: Option<IssuedCredential>,
    /// The origin that the client's certificate records.
    pub(crate) origin: Option<IssuedCredential>,
    /// True for a join token. The certificates of nodes must outlive it.
    pub(crate) is_join_token: bool,
}

impl CredentialChain {
    /// Returns the chain that consists of only `credential`.
    pub fn new(credential: IssuedCredential) -> CredentialChain {
        CredentialChain { presented: Some(credential), ..CredentialChain::default() }
    }

    /// Returns the origin of certificates that are requested or approved with these credentials.
    pub fn origin(&self) -> Option<&IssuedCredential> {
        let from_manager = self.presented.as_ref().filter(|presented| is_manager_user(&presented.user));
        self.origin.as_ref().or(from_manager).filter(|_| !self.is_join_token)
    }

    /// Returns the first second in which the chain is invalid, or `None` if it is empty.
    pub fn expires_seconds(&self) -> Option<i64> {
        self.credentials().map(|credential| credential.expires_seconds).min()
    }

    /// Returns the reason, for the log, if one of the credentials has expired or is revoked.
    pub(crate) fn check(&self, revocations: &RevocationList, now: Timestamp) -> Result<(), String> {
        for IssuedCredential { user, issued_seconds, expires_seconds } in self.credentials() {
            if *expires_seconds <= now.as_second() {
                return Err(format!("the credential of {user} has expired"));
            }
            if revocations.is_revoked(user, *issued_seconds) {
                return Err(format!("the credential of {user} is revoked"));
            }
        }
        Ok(())
    }

    fn credentials(&self) -> impl Iterator<Item = &IssuedCredential> {
        self.presented.iter().chain(&self.origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips_and_fails_closed() {
        let origin = IssuedCredential { user: "token:a".to_owned(), issued_seconds: 1, expires_seconds: 20 };
        assert_eq!(IssuedCredential::parse(&origin.to_string()), origin);
        let now = Timestamp::from_second(10).unwrap();
        for (text, expected) in [
            ("1:20:token:a", true),
            ("1:10:token:a", false),
            ("", false),
            ("1:20", false),
            ("x:20:a@b", false),
        ] {
            let chain = CredentialChain::new(IssuedCredential::parse(text));
            assert_eq!(chain.check(&RevocationList::default(), now).is_ok(), expected, "{text}");
        }
    }
}
