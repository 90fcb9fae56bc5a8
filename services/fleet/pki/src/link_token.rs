//! The token with which a visitor opens one link. It is both the value of the browser's cookie and a script's token.
//!
//! A token is `rsl_<session ID>.<signature>`. The signature is an HMAC-SHA-256 of the link's ID under the session's
//! key, so a token for one link does not open another link of the same session.
//!
//! Not here: expiry and revocation. A token is valid for as long as the edges' table has its session.

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

const PREFIX: &str = "rsl_";

/// Separates these signatures from any other use of a session's key.
const PURPOSE: &[u8] = b"roadstead link token\0";

/// The length of a SHA-256 digest in Base64 without padding.
const SIGNATURE_CHARS: usize = 43;

/// Returns the token with which a session opens a link.
pub fn link_token(session_id: &str, session_key: &[u8], link_id: &str) -> String {
    format!("{PREFIX}{session_id}.{}", URL_SAFE_NO_PAD.encode(sign(session_id, session_key, link_id)))
}

/// Returns the ID of the session that `token` names, without verifying the token.
pub fn session_of(token: &str) -> Option<&str> {
    split(token).map(|(session_id, _)| session_id)
}

/// Returns true if `token` was made with this key for this link. It compares in constant time.
pub fn verify_link_token(token: &str, session_key: &[u8], link_id: &str) -> bool {
    let Some((session_id, signature)) = split(token) else { return false };
    let mut expected = [0; SIGNATURE_CHARS];
    URL_SAFE_NO_PAD.encode_slice(sign(session_id, session_key, link_id), &mut expected).is_ok()
        && aws_lc_rs::constant_time::verify_slices_are_equal(&expected, signature.as_bytes()).is_ok()
}

/// Returns the session's ID and the signature.
fn split(token: &str) -> Option<(&str, &str)> {
    token.strip_prefix(PREFIX)?.rsplit_once('.')
}

fn sign(session_id: &str, session_key: &[u8], link_id: &str) -> hmac::Tag {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, session_key));
    for part in [PURPOSE, session_id.as_bytes(), b"\0".as_slice(), link_id.as_bytes()] {
        context.update(part);
    }
    context.sign()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_opens_only_its_link_with_its_key() {
        let token = link_token("s1", b"key", "web");
        assert_eq!(session_of(&token), Some("s1"));
        assert!(verify_link_token(&token, b"key", "web"));

        assert!(!verify_link_token(&token, b"key", "api"));
        assert!(!verify_link_token(&token, b"other key", "web"));
        assert!(!verify_link_token(&token.replacen("s1", "s2", 1), b"key", "web"));
        for malformed in ["", "rsl_", "rsl_s1", "rsl_s1.", &token[1..], &token[..token.len() - 1]] {
            assert!(!verify_link_token(malformed, b"key", "web"), "{malformed}");
        }
    }

    /// Managers and edges of different releases must agree on the signature.
    #[test]
    fn the_format_is_stable() {
        assert_eq!(link_token("s1", b"key", "web"), "rsl_s1.z_qC2smVTbhYGFlc-ITbwGYrOJ5HNJbDFU157-pviKw");
    }
}
