//! Bootstrap tokens, which nodes use to join. They have the form `abcdef.0123456789abcdef` and are stored as
//! Secrets in `kube-system`.
//!
//! Upstream: `plugin/pkg/auth/authenticator/token/bootstrap/bootstrap.go`.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use store_mvcc::KeySpace;
use tenant_client::UserInfo;

use crate::origin::{CredentialChain, CredentialKind};
use crate::stored;

const NAMESPACE: &str = "kube-system";
const DEFAULT_GROUP: &str = "system:bootstrappers";
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";

/// The annotation on a token's Secret that restricts the token to one node name. It is copied to the user's
/// `extra`, and from there into the user's CertificateSigningRequests, where it cannot be removed.
pub const TOKEN_NODE_ANNOTATION: &str = "roadstead.dev/node";

/// Returns the token ID and secret if `token` has the form of a bootstrap token.
pub(crate) fn split(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let is_valid = |text: &str, length| {
        text.len() == length && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    (is_valid(id, 6) && is_valid(secret, 16)).then_some((id, secret))
}

/// Returns the token's user if the token is valid for authentication at `now`. The caller checks the returned chain.
///
/// All failures return the same `None`, so that a caller who cannot read the Secret learns nothing about the
/// cause.
pub(crate) fn authenticate(
    key_space: &KeySpace,
    token: &str,
    now: Timestamp,
) -> Option<(UserInfo, CredentialChain)> {
    #[derive(Default, Deserialize)]
    struct SecretMetadata {
        #[serde(default)]
        annotations: BTreeMap<String, String>,
    }

    #[derive(Deserialize)]
    struct Secret {
        #[serde(default)]
        metadata: SecretMetadata,
        #[serde(default)]
        data: BTreeMap<String, String>,
        #[serde(default)]
        r#type: String,
    }

    let (id, secret) = split(token)?;
    let object =
        stored::find(key_space, &stored::key("secrets", NAMESPACE, &format!("bootstrap-token-{id}")))?;
    if object.deleting_since.is_some() {
        return None;
    }

    let stored: Secret = stored::body(&object.entry)?;
    let field = |name: &str| {
        let bytes = STANDARD.decode(stored.data.get(name)?).ok()?;
        String::from_utf8(bytes).ok()
    };

    if stored.r#type != SECRET_TYPE {
        return None;
    }
    let secret_matches =
        verify_slices_are_equal(field("token-secret")?.as_bytes(), secret.as_bytes()).is_ok();
    if !secret_matches || field("token-id")? != id {
        return None;
    }

    if let Some(expiration) = field("expiration").filter(|text| !text.is_empty()) {
        // An expiration that cannot be parsed counts as expired.
        if expiration.parse::<Timestamp>().ok().is_none_or(|until| until <= now) {
            return None;
        }
    }
    if field("usage-bootstrap-authentication")? != "true" {
        return None;
    }

    let mut groups = vec![DEFAULT_GROUP.to_owned()];
    let mut unique = BTreeSet::from([DEFAULT_GROUP.to_owned()]);
    for group in field("auth-extra-groups").unwrap_or_default().split(',').filter(|one| !one.is_empty()) {
        // One invalid group invalidates the token. Otherwise a typo would silently remove permissions.
        if !is_bootstrap_group(group) {
            return None;
        }
        if unique.insert(group.to_owned()) {
            groups.push(group.to_owned());
        }
    }

    let node = stored.metadata.annotations.get(TOKEN_NODE_ANNOTATION);
    let extra = node.map(|node| (TOKEN_NODE_ANNOTATION.to_owned(), vec![node.clone()])).into_iter().collect();
    let origins = stored.metadata.annotations.get(UserInfo::ORIGIN_KEY).map_or("", String::as_str);
    let chain = CredentialChain::of_token(CredentialKind::JoinToken, origins);
    Some((UserInfo { name: format!("system:bootstrap:{id}"), groups, extra, ..UserInfo::default() }, chain))
}

/// Returns every token that is valid for authentication at `now`.
pub(crate) fn valid_tokens(key_space: &KeySpace, now: Timestamp) -> Vec<String> {
    let secrets = key_space.snapshot("secrets");
    let prefix = format!("{NAMESPACE}/bootstrap-token-");
    let tokens = secrets.range(&prefix, None).filter_map(|entry| {
        let stored: serde_json::Value = stored::body(entry)?;
        let secret =
            String::from_utf8(STANDARD.decode(stored["data"]["token-secret"].as_str()?).ok()?).ok()?;
        Some(format!("{}.{secret}", entry.key.name.strip_prefix(&prefix)?))
    });
    tokens.filter(|token| authenticate(key_space, token, now).is_some()).collect()
}

/// Returns true for `system:bootstrappers:` followed by lowercase letters, digits, `:` and `-`, ending in a
/// letter or digit.
fn is_bootstrap_group(group: &str) -> bool {
    let Some(rest) = group.strip_prefix("system:bootstrappers:") else { return false };
    let is_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    (1..=256).contains(&rest.len())
        && rest.bytes().all(|b| is_alphanumeric(b) || matches!(b, b':' | b'-'))
        && rest.bytes().last().is_some_and(is_alphanumeric)
}
