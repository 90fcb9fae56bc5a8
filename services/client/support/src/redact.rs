//! Removes secrets from text.
//!
//! Roadstead does not log secrets. This is a second defense, because logs also quote other programs' errors.

use std::sync::LazyLock;

use regex::Regex;

/// Each pattern matches a secret. Its group `keep`, if it has one, matches the text before the secret.
const PATTERNS: [&str; 8] = [
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z)",
    // The tokens and cookies of links.
    r"\brsl_[\w-]+\.[\w-]+",
    // API tokens, sessions, invitations and enrollment tokens.
    r"\brs[a-z]?_[0-9a-f]+_[0-9A-Za-z]+",
    // Kubernetes bootstrap tokens.
    r"\b[a-z0-9]{6}\.[a-z0-9]{16}\b",
    // JSON web tokens.
    r"\beyJ[\w-]+\.[\w-]+\.[\w-]+",
    r"(?P<keep>://[^/\s:@]*:)[^/\s@]+(?P<after>@)",
    r"(?i)(?P<keep>\b(?:bearer|basic) )[\w.~+/=-]{8,}",
    r#"(?i)(?P<keep>(?:password|secret_access_key|session_token|signature|credential|[?&]sig)"?\s*[=:]\s*"?)[^\s"&]+"#,
];

/// Returns `text` with everything that looks like a secret replaced by `REDACTED`.
pub(crate) fn redact(text: &str) -> String {
    static COMPILED: LazyLock<[Regex; PATTERNS.len()]> =
        LazyLock::new(|| PATTERNS.map(|pattern| Regex::new(pattern).expect("the patterns are valid")));
    let replace =
        |text: String, pattern: &Regex| pattern.replace_all(&text, "${keep}REDACTED${after}").into_owned();
    COMPILED.iter().fold(text.to_owned(), replace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_secrets_and_keeps_other_text() {
        let harmless = "tenant=01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10 https://api.example.com:8443/x failed";
        for (text, expected) in [
            ("a -----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY----- b", "a REDACTED b"),
            ("a -----BEGIN EC PRIVATE KEY-----\nAAAA", "a REDACTED"),
            ("token rs_0123456789abcdef_00ff00ff was refused", "token REDACTED was refused"),
            ("session=rsl_01938f5e-7c1a-7c3b-9d1f-2b7e5a9c4d10.q-7_Zx; a=b", "session=REDACTED; a=b"),
            ("--token abcdef.0123456789abcdef", "--token REDACTED"),
            ("eyJhbGci.eyJzdWIi.c2ln-_x", "REDACTED"),
            ("postgres://app:hunter2@db/fleet", "postgres://app:REDACTED@db/fleet"),
            ("Authorization: Bearer abcdefgh123", "Authorization: Bearer REDACTED"),
            (r#"{"password": "hunter2"}"#, r#"{"password": "REDACTED"}"#),
            ("?X-Amz-Signature=abc&part=1", "?X-Amz-Signature=REDACTED&part=1"),
            (harmless, harmless),
        ] {
            assert_eq!(redact(text), expected);
        }
    }
}
