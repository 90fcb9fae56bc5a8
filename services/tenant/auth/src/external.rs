//! The parts of authentication that the host of a cluster takes part in: tokens of other issuers, and recognizing
//! nodes before a request reaches the cluster.

use std::pin::Pin;

use jiff::Timestamp;
use tenant_client::UserInfo;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::authenticate::{RequestCredentials, bearer_token, user_from_certificate};
use crate::bootstrap_token;
use crate::token::TokenError;

/// A download of an issuer's keys that a request waits for.
pub type KeyFetch = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Authenticates the tokens of issuers outside the cluster. It sees only tokens that the cluster does not accept itself.
pub trait ExternalIssuers: Send + Sync {
    /// Returns a future if the keys that `token` needs should be fetched before [`ExternalIssuers::authenticate`].
    fn fetch_keys(&self, token: &str) -> Option<KeyFetch>;

    /// Returns the user of `token`, without the group `system:authenticated`.
    ///
    /// # Errors
    /// [`TokenError::Foreign`] if the token names none of the issuers, and otherwise `Invalid` with the reason.
    fn authenticate(&self, token: &str, now: Timestamp) -> Result<UserInfo, TokenError>;
}

impl RequestCredentials<'_> {
    /// Returns the bearer token, which may be invalid.
    pub fn token(&self) -> Option<String> {
        bearer_token(self.headers)
    }

    /// Returns the public ID of the bearer token, if that has the form of a join token. The token may be invalid.
    pub fn join_token_id(&self) -> Option<String> {
        bootstrap_token::split(&self.token()?).map(|(id, _)| id.to_owned())
    }

    /// Returns true if these credentials can authenticate only as a node or as a joining node. They may still be
    /// expired, revoked or guessed.
    pub fn are_of_node(&self) -> bool {
        // The token counts if the certificate has expired since the handshake.
        let token = self.token();
        if token.as_ref().is_some_and(|token| bootstrap_token::split(token).is_none()) {
            return false;
        }

        let Some(leaf) = self.peer_certificates.first() else { return token.is_some() };
        let Ok((_, certificate)) = X509Certificate::from_der(leaf) else { return false };
        user_from_certificate(&certificate, leaf).is_some_and(|(user, chain)| {
            // The requester of a certificate chooses its names.
            let is_derived = !chain.origins().is_empty() || chain.requester().is_some();
            !is_derived && user.name.starts_with("system:node:") && user.is_in_group("system:nodes")
        })
    }
}

#[cfg(test)]
mod tests {
    use base_net::pki::{YEAR, certs_from_pem};
    use http::HeaderMap;

    use super::*;
    use crate::ClusterPki;

    #[test]
    fn a_join_token_does_not_make_a_certificate_that_of_a_node() {
        let pki = ClusterPki::generate().unwrap();
        for (subject, token, expected) in [
            (Some(("system:node:n1", "system:nodes")), "", true),
            (Some(("system:node:n1", "system:nodes")), "a.b.c", false),
            (Some(("system:node:n1", "dev")), "", false),
            (Some(("system:node:n1", "system:nodes roadstead:origin:1:2:1:admin:a@b")), "", false),
            (Some(("system:node:n1", "system:nodes roadstead:requester:ci")), "", false),
            (Some(("ann@example.com", "system:nodes")), "abcdef.0123456789abcdef", false),
            (None, "abcdef.0123456789abcdef", true),
            (None, "a.b.c", false),
            (None, "", false),
        ] {
            let issued = subject.map(|(user, groups): (&str, &str)| {
                pki.issue_client(user, &groups.split(' ').collect::<Vec<_>>(), YEAR).unwrap()
            });
            let chain = issued.map(|issued| certs_from_pem(&issued.cert_pem).unwrap()).unwrap_or_default();
            let mut headers = HeaderMap::new();
            headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
            let actual = RequestCredentials { peer_certificates: &chain, headers: &headers }.are_of_node();
            assert_eq!(actual, expected, "{subject:?} {token}");
        }
    }
}
