//! Legacy service account tokens, stored in Secrets of type `kubernetes.io/service-account-token` (KEP-2799).
//!
//! They have no expiry and no audience. A token is valid while its Secret contains it and its service account
//! exists.
//!
//! They keep upstream's old format. A service that verifies tokens only by the public key would accept a long-lived
//! token in the format of bound tokens forever.
//!
//! Upstream: `pkg/serviceaccount/legacy.go`.
//!
//! Not here: writing tokens to Secrets and cleaning them up (`tenant-controllers`), recording their use (the
//! API server).

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store_mvcc::KeySpace;
use tenant_client::UserInfo;

use crate::stored;
use crate::token::{TokenError, TokenIssuer, TokenKeys};

pub(crate) const ISSUER: &str = "kubernetes/serviceaccount";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const AUTO_GENERATED_WARNING: &str = "Use tokens from the TokenRequest API or manually created secret-based tokens \
                                      instead of auto-generated secret-based tokens.";

/// The use of a legacy token on a day that its Secret does not record yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegacyTokenUse {
    /// Namespace of the Secret.
    pub namespace: String,
    /// Name of the Secret.
    pub secret: String,
    /// The day in UTC, such as `2026-11-30`.
    pub day: String,
}

impl LegacyTokenUse {
    /// The label on the Secret that records the day of last use.
    pub const LABEL: &str = "kubernetes.io/legacy-token-last-used";
}

#[derive(Serialize, Deserialize)]
struct LegacyClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    account_uid: String,
    sub: String,
    /// RS256 signs equal claims alike. Without this ID, a Secret that is created again would revive the token that its
    /// deletion has revoked.
    #[serde(default)]
    jti: String,
}

impl TokenIssuer {
    /// Signs a legacy token for the ServiceAccount `account`. It becomes valid when it is stored in the
    /// Secret `secret` in the same namespace.
    pub fn sign_legacy(
        &self,
        account: &api_machinery::ObjectHeader,
        secret: &str,
    ) -> Result<String, TokenError> {
        let namespace = account.namespace.as_deref().unwrap_or_default();
        self.sign_claims(&LegacyClaims {
            iss: ISSUER.to_owned(),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.name.to_string(),
            account_uid: account.uid.to_string(),
            sub: format!("system:serviceaccount:{namespace}:{}", account.name),
            jti: uuid::Uuid::new_v4().to_string(),
        })
    }
}

/// Returns the token's user, and a warning if the service account lists the Secret, as it does for tokens that older
/// versions of Kubernetes generated.
///
/// `record_use` is called if the Secret does not record a use today. It is also called for a token that the cleaner
/// has invalidated, which prevents the token's deletion.
pub(crate) fn authenticate(
    keys: &TokenKeys,
    key_space: &KeySpace,
    token: &str,
    now: Timestamp,
    record_use: impl FnOnce(LegacyTokenUse),
) -> Result<(UserInfo, Option<&'static str>), TokenError> {
    let invalidated = || TokenError::Invalid("Token has been invalidated".to_owned());
    let claims: LegacyClaims =
        serde_json::from_slice(&keys.verified_payload(token, ISSUER)?).map_err(|_| invalidated())?;
    let LegacyClaims { namespace, secret, account, account_uid, .. } = claims;

    let find_live = |collection, name| {
        let object = stored::find(key_space, &stored::key(collection, &namespace, name));
        object.filter(|object| object.deleting_since.is_none()).ok_or_else(invalidated)
    };

    let body: Value = stored::body(&find_live("secrets", &secret)?.entry).ok_or_else(invalidated)?;
    let stored_token =
        body["data"]["token"].as_str().and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
    if verify_slices_are_equal(&stored_token, token.as_bytes()).is_err() {
        return Err(TokenError::Invalid("Token does not match server's copy".to_owned()));
    }

    let stored_account = find_live("serviceaccounts", &account)?;
    if stored_account.uid != account_uid {
        return Err(invalidated());
    }

    let labels = &body["metadata"]["labels"];
    let day = now.strftime("%F").to_string();
    // Never move the day backward: replicas can disagree about it around midnight.
    if labels[LegacyTokenUse::LABEL].as_str().is_none_or(|recorded| recorded < day.as_str()) {
        record_use(LegacyTokenUse { namespace: namespace.clone(), secret: secret.clone(), day });
    }

    if labels[INVALID_SINCE].as_str().is_some_and(|since| !since.is_empty()) {
        return Err(TokenError::Invalid(format!(
            "the token in secret {namespace}/{secret} for service account {namespace}/{account} has been marked \
             invalid; remove the '{INVALID_SINCE}' label from the secret to allow its use"
        )));
    }

    let account_body: Value = stored::body(&stored_account.entry).ok_or_else(invalidated)?;
    let is_listed = account_body["secrets"]
        .as_array()
        .is_some_and(|listed| listed.iter().any(|entry| entry["name"] == secret));
    let user = UserInfo { uid: account_uid, ..UserInfo::service_account(&namespace, &account) };
    Ok((user, is_listed.then_some(AUTO_GENERATED_WARNING)))
}

#[cfg(test)]
mod tests {
    use api_machinery::{Document, Object};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_secret_that_is_created_again_gets_another_token() {
        let account = Document::from_value(json!({"metadata": {"namespace": "a", "name": "ci"}})).unwrap();
        let account = Object::from_document(&account).unwrap();
        let issuer = TokenIssuer::generate_rsa().unwrap();

        let [first, second] = [(); 2].map(|()| issuer.sign_legacy(&account.header, "ci-token").unwrap());
        assert_ne!(first, second);
    }
}
