//! Checks whether a request has a credential of the cluster, without reading the cluster's objects.
//!
//! This prevents unauthenticated clients from waking a hibernated cluster. A [`CredentialVerifier`] grants no
//! access. The cluster authenticates the request again after it wakes, and then also checks that a token's
//! service account and pod still exist.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store_mvcc::KeySpace;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::authenticate::{RequestCredentials, bearer_token, user_from_certificate};
use crate::origin::{CredentialChain, CredentialKind};
use crate::revocations::{RevocationList, UserRevocation};
use crate::token::{ISSUER, TokenKeys};
use crate::{ClusterPki, bootstrap_token, legacy_token, user_token};

/// The data needed to recognize a hibernated cluster's credentials. It holds only public keys and hashes, and
/// no secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CredentialVerifier {
    keys: TokenKeys,
    /// The SHA-256 hashes of the valid bootstrap tokens. When one expires, the cluster wakes to delete it and
    /// gets a new verifier.
    bootstrap_tokens: Vec<String>,
    /// The origins of a bootstrap token, one on each line, by the token's hash. The token ends with them.
    #[serde(default)]
    bootstrap_token_creators: BTreeMap<String, String>,
}

impl CredentialVerifier {
    /// Captures the cluster's state at `now`.
    pub fn new(pki: &ClusterPki, key_space: &KeySpace, now: Timestamp) -> CredentialVerifier {
        let mut bootstrap_tokens = Vec::new();
        let mut bootstrap_token_creators = BTreeMap::new();
        for token in bootstrap_token::valid_tokens(key_space, now) {
            if let Some((_, chain)) = bootstrap_token::authenticate(key_space, &token, now) {
                let origins: Vec<String> = chain.origins().iter().map(ToString::to_string).collect();
                bootstrap_token_creators.insert(hash(&token), origins.join("\n"));
            }
            bootstrap_tokens.push(hash(&token));
        }
        CredentialVerifier { keys: pki.issuer().keys().clone(), bootstrap_tokens, bootstrap_token_creators }
    }

    /// Returns true if the cluster issued the credential and it is neither expired nor revoked. Certificates
    /// must already be verified by TLS.
    pub fn recognizes(
        &self,
        credentials: &RequestCredentials<'_>,
        revoked: impl IntoIterator<Item = UserRevocation>,
        now: Timestamp,
    ) -> bool {
        let revocations = RevocationList::default();
        revocations.replace(revoked);
        if let Some(leaf) = credentials.peer_certificates.first()
            && let Ok((_, certificate)) = X509Certificate::from_der(leaf)
            && let Some((_, chain)) = user_from_certificate(&certificate, leaf)
            && certificate.validity().not_after.timestamp() >= now.as_second()
        {
            return chain.check(&revocations, now).is_ok();
        }
        let Some(token) = bearer_token(credentials.headers) else { return false };
        if bootstrap_token::split(&token).is_some() {
            let token_hash = hash(&token);
            let is_valid = |origins: &String| {
                CredentialChain::of_token(CredentialKind::JoinToken, origins).check(&revocations, now).is_ok()
            };
            return self.bootstrap_tokens.contains(&token_hash)
                && self.bootstrap_token_creators.get(&token_hash).is_none_or(is_valid);
        }
        if let Ok((user, issued)) = user_token::authenticate(&self.keys, &token, now) {
            return !revocations.is_revoked(&user.name, issued.issued_seconds);
        }
        if self.keys.verified_payload(&token, legacy_token::ISSUER).is_ok() {
            return true;
        }
        self.keys.verify(&token).is_ok_and(|claims| claims.check(now, &[ISSUER.to_owned()]).is_ok())
    }
}

impl RequestCredentials<'_> {
    /// Returns true if the request has neither a certificate nor a token, valid or not.
    pub fn is_empty(&self) -> bool {
        self.peer_certificates.is_empty() && bearer_token(self.headers).is_none()
    }
}

fn hash(token: &str) -> String {
    hex::encode(Sha256::digest(token))
}

#[cfg(test)]
mod tests {
    use base_net::pki::{YEAR, certs_from_pem};
    use http::HeaderMap;
    use store_mvcc::KeySpaceLimits;

    use super::*;
    use crate::{ObjectRef, TokenBinding, TokenClaims, issue_user_token};

    #[test]
    fn join_token_ends_with_its_creator() {
        use base64::Engine;
        let encode = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
        let secret = serde_json::json!({
            "metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system",
                "annotations": {(tenant_client::UserInfo::ORIGIN_KEY): "1:2000:1:admin:ann@example.com"}},
            "type": "bootstrap.kubernetes.io/token",
            "data": {"token-id": encode("abcdef"), "token-secret": encode("0123456789abcdef"),
                "usage-bootstrap-authentication": encode("true")}});
        let key_space = KeySpace::new(KeySpaceLimits::default());
        crate::rbac::tests::put(&key_space, "secrets", secret);
        let now = Timestamp::from_second(1000).unwrap();
        let verifier = CredentialVerifier::new(&ClusterPki::generate().unwrap(), &key_space, now);
        let mut headers = HeaderMap::new();
        headers.insert("authorization", "Bearer abcdef.0123456789abcdef".parse().unwrap());
        for (user, expected) in [("bob@example.com", true), ("ann@example.com", false)] {
            let revoked = UserRevocation { user: user.to_owned(), before_ms: i64::MAX };
            let credentials = RequestCredentials { peer_certificates: &[], headers: &headers };
            assert_eq!(verifier.recognizes(&credentials, [revoked], now), expected, "{user} is revoked");
        }
    }

    #[test]
    fn recognizes_only_valid_credentials_of_this_cluster() {
        let own_pki = ClusterPki::generate().unwrap();
        let other_pki = ClusterPki::generate().unwrap();
        let now = Timestamp::now();
        let verifier = CredentialVerifier::new(&own_pki, &KeySpace::new(KeySpaceLimits::default()), now);

        let recognizes = |credentials: RequestCredentials<'_>| {
            let revoked = UserRevocation { user: "gone@example.com".to_owned(), before_ms: i64::MAX };
            verifier.recognizes(&credentials, [revoked], now)
        };
        let user_token_for =
            |pki: &ClusterPki, user| issue_user_token(pki.issuer(), user, &[], now, 60).unwrap().0;

        let account = |pki: &ClusterPki, audience: &str, seconds| {
            let audiences = vec![audience.to_owned()];
            let claims = TokenClaims::new(
                "default",
                ObjectRef::default(),
                TokenBinding::Nothing,
                audiences,
                now,
                seconds,
            );
            pki.issuer().sign(&claims).unwrap()
        };

        for (case, token, expected) in [
            ("a person", user_token_for(&own_pki, "ann@example.com"), true),
            ("a person who was removed", user_token_for(&own_pki, "gone@example.com"), false),
            ("a person of another cluster", user_token_for(&other_pki, "ann@example.com"), false),
            ("an account", account(&own_pki, ISSUER, 600), true),
            ("expired", account(&own_pki, ISSUER, -600), false),
            ("another audience", account(&own_pki, "vault", 600), false),
            ("an account of another cluster", account(&other_pki, ISSUER, 600), false),
            ("a guessed bootstrap token", "abcdef.0123456789abcdef".to_owned(), false),
            ("nothing", String::new(), false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
            assert_eq!(
                recognizes(RequestCredentials { peer_certificates: &[], headers: &headers }),
                expected,
                "{case}"
            );
        }

        for (user, expected) in [("ann@example.com", true), ("gone@example.com", false)] {
            let chain = certs_from_pem(&own_pki.issue_client(user, &[], YEAR).unwrap().cert_pem).unwrap();
            assert_eq!(
                recognizes(RequestCredentials { peer_certificates: &chain, headers: &HeaderMap::new() }),
                expected
            );
        }
    }
}
