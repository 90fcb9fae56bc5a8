//! Identifies the Secrets that hold a cluster's own tokens, and gives the hand-written ones a new token.

use api_machinery::Document;

use crate::object::{ANNOTATIONS, LABELS, built_in_kind, remove_key};
use crate::state::is_declared;

fn has_type(object: &Document, secret_type: &str) -> bool {
    built_in_kind(object) == "Secret" && object.get_str("type") == Some(secret_type)
}

/// Returns true for a Secret that the token controller fills with a ServiceAccount's token.
pub fn is_token_secret(object: &Document) -> bool {
    has_type(object, "kubernetes.io/service-account-token")
}

/// Returns true for a bootstrap token. Its author chose the token, so a copy cannot give it a new one.
pub fn is_join_token(object: &Document) -> bool {
    has_type(object, "bootstrap.kubernetes.io/token")
}

/// Returns true for the token Secrets that Kubernetes created for every ServiceAccount before version 1.24.
pub fn is_automatic_token(object: &Document) -> bool {
    let account = object.annotation("kubernetes.io/service-account.name").unwrap_or_default();
    let suffix = object.name().strip_prefix(account).and_then(|rest| rest.strip_prefix("-token-"));
    is_token_secret(object) && suffix.is_some_and(|suffix| suffix.len() == 5) && !is_declared(object)
}

/// Removes from a token Secret what the token controller has added, so that the target's controller issues a new token.
/// Returns false for other objects. The Secret must be written after its ServiceAccount, or the controller deletes it.
pub fn renew_token(object: &mut Document) -> bool {
    if !is_token_secret(object) {
        return false;
    }

    for key in ["token", "ca.crt", "namespace"] {
        remove_key(object, "data", key);
    }
    remove_key(object, ANNOTATIONS, "kubernetes.io/service-account.uid");
    for key in ["kubernetes.io/legacy-token-last-used", "kubernetes.io/legacy-token-invalid-since"] {
        remove_key(object, LABELS, key);
    }
    true
}
