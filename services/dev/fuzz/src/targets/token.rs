//! Fuzzes bearer tokens, both as raw input and as claims with a valid signature.

use std::sync::LazyLock;

use jiff::Timestamp;

use crate::token::{ISSUER, TokenIssuer};

static ISSUING: LazyLock<TokenIssuer> = LazyLock::new(|| TokenIssuer::generate().expect("a key"));

pub(super) fn seeds() -> [String; 2] {
    let claims = serde_json::json!({"iss": ISSUER, "exp": 1, "aud": ISSUER, "sub": "system:serviceaccount:a:b",
        "kubernetes.io": {"namespace": "a", "serviceaccount": {"name": "b", "uid": "c"}, "pod": {"name": "d"}}});
    [claims.to_string(), ISSUING.sign_claims(&claims).expect("a signature")]
}

pub(super) fn run(text: &str) {
    let _ = ISSUING.keys().verify(text);
    let Ok(claims) = serde_json::from_str::<serde_json::Value>(text) else { return };
    if claims["iss"] != ISSUER {
        return;
    }
    let signed = ISSUING.sign_claims(&claims).expect("a signature");
    if let Ok(claims) = ISSUING.keys().verify(&signed) {
        let _ = claims.check(Timestamp::UNIX_EPOCH, &[ISSUER.to_owned()]);
    }
}
