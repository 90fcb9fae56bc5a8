#![no_main]
//! Fuzzes bearer tokens, both as raw input and as claims with a valid signature.

#[allow(dead_code)]
#[path = "../../../tenant/auth/src/token.rs"]
mod token;

use std::sync::LazyLock;

use jiff::Timestamp;
use libfuzzer_sys::fuzz_target;
use token::{ISSUER, TokenIssuer};

static ISSUING: LazyLock<TokenIssuer> = LazyLock::new(|| TokenIssuer::generate().expect("a key"));

fn seeds() -> [String; 2] {
    let claims = serde_json::json!({"iss": ISSUER, "exp": 1, "aud": ISSUER, "sub": "system:serviceaccount:a:b",
        "kubernetes.io": {"namespace": "a", "serviceaccount": {"name": "b", "uid": "c"}, "pod": {"name": "d"}}});
    [claims.to_string(), ISSUING.sign_claims(&claims).expect("a signature")]
}

fuzz_target!(init: dev_fuzz::write_seeds(seeds()), |text: &str| {
    let _ = ISSUING.keys().verify(text);
    let Ok(claims) = serde_json::from_str::<serde_json::Value>(text) else { return };
    if claims["iss"] != ISSUER {
        return;
    }
    let signed = ISSUING.sign_claims(&claims).expect("a signature");
    if let Ok(claims) = ISSUING.keys().verify(&signed) {
        let _ = claims.check(Timestamp::UNIX_EPOCH, &[ISSUER.to_owned()]);
    }
});
