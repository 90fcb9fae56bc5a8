//! Whether a request carries a credential of the cluster's, decided without the cluster's objects.
//!
//! For hibernated clusters, which a stranger must not be able to wake. A [`Verifier`] lets nobody in: whom it knows
//! is authenticated again by the woken cluster, which also sees whether a token's account and pod still exist.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store_mvcc::Space;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::authenticate::{BACKDATE_SECONDS, Credentials, bearer, certified};
use crate::revocations::{Revocation, Revocations};
use crate::token::{ISSUER, TokenKeys};
use crate::{ClusterPki, bootstrap_token, legacy_token, person_token};

/// Public keys and hashes; nothing in it is a credential.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Verifier {
    keys: TokenKeys,
    /// SHA-256 of each. When one expires the cluster is woken to delete it, and gets another verifier.
    bootstrap_tokens: Vec<String>,
}

impl Verifier {
    /// Of the cluster as it is at `now`.
    pub fn new(pki: &ClusterPki, space: &Space, now: Timestamp) -> Verifier {
        let bootstrap_tokens = bootstrap_token::all(space, now).iter().map(|token| hash(token)).collect();
        Verifier { keys: pki.issuer().keys().clone(), bootstrap_tokens }
    }

    /// Whether the credential is the cluster's, in its time and not revoked. TLS has verified the certificates.
    pub fn knows(
        &self,
        credentials: &Credentials<'_>,
        revoked: impl IntoIterator<Item = Revocation>,
        now: Timestamp,
    ) -> bool {
        let revocations = Revocations::default();
        revocations.replace(revoked);
        if let Some(leaf) = credentials.peer_certificates.first()
            && let Ok((_, certificate)) = X509Certificate::from_der(leaf)
            && let Some(user) = certified(&certificate, leaf)
        {
            let issued = certificate.validity().not_before.timestamp() + BACKDATE_SECONDS;
            return !revocations.refuses(&user.name, issued);
        }
        let Some(token) = bearer(credentials.headers) else { return false };
        if bootstrap_token::split(&token).is_some() {
            return self.bootstrap_tokens.contains(&hash(&token));
        }
        if let Ok((user, issued)) = person_token::authenticate(&self.keys, &token, now) {
            return !revocations.refuses(&user.name, issued);
        }
        if self.keys.signed(&token, legacy_token::ISSUER).is_ok() {
            return true;
        }
        self.keys.verify(&token).is_ok_and(|claims| claims.check(now, &[ISSUER.to_owned()]).is_ok())
    }
}

impl Credentials<'_> {
    /// Whether there is neither a certificate nor a token, good or bad.
    pub fn are_absent(&self) -> bool {
        self.peer_certificates.is_empty() && bearer(self.headers).is_none()
    }
}

fn hash(token: &str) -> String {
    hex::encode(Sha256::digest(token))
}

#[cfg(test)]
mod tests {
    use base_net::pki::{YEAR, certs_from_pem};
    use http::HeaderMap;
    use store_mvcc::Limits;

    use super::*;
    use crate::{BoundTo, Claims, Reference, issue_person_token};

    #[test]
    fn only_what_the_cluster_issued_and_still_honours_is_known() {
        let (ours, theirs) = (ClusterPki::generate().unwrap(), ClusterPki::generate().unwrap());
        let now = Timestamp::now();
        let verifier = Verifier::new(&ours, &Space::new(Limits::default()), now);
        let knows = |credentials: Credentials<'_>| {
            let revoked = Revocation { user: "gone@example.com".to_owned(), before_ms: i64::MAX };
            verifier.knows(&credentials, [revoked], now)
        };
        let person = |pki: &ClusterPki, user| issue_person_token(pki.issuer(), user, &[], now, 60).unwrap().0;
        let account = |pki: &ClusterPki, audience: &str, seconds| {
            let audiences = vec![audience.to_owned()];
            let claims =
                Claims::new("default", Reference::default(), BoundTo::Nothing, audiences, now, seconds);
            pki.issuer().sign(&claims).unwrap()
        };
        for (what, token, known) in [
            ("a person", person(&ours, "ann@example.com"), true),
            ("a person who was removed", person(&ours, "gone@example.com"), false),
            ("a person of another cluster", person(&theirs, "ann@example.com"), false),
            ("an account", account(&ours, ISSUER, 600), true),
            ("expired", account(&ours, ISSUER, -600), false),
            ("another audience", account(&ours, "vault", 600), false),
            ("an account of another cluster", account(&theirs, ISSUER, 600), false),
            ("a guessed bootstrap token", "abcdef.0123456789abcdef".to_owned(), false),
            ("nothing", String::new(), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
            assert_eq!(knows(Credentials { peer_certificates: &[], headers: &headers }), known, "{what}");
        }
        for (user, known) in [("ann@example.com", true), ("gone@example.com", false)] {
            let chain = certs_from_pem(&ours.issue_client(user, &[], YEAR).unwrap().cert_pem).unwrap();
            assert_eq!(knows(Credentials { peer_certificates: &chain, headers: &HeaderMap::new() }), known);
        }
    }
}
