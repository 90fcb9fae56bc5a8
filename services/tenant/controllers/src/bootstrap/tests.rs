use super::*;
use crate::catalog::res::{CONFIG_MAPS, SECRETS};
use crate::scene::{Scene, at};

const TOKEN: &str = "kube-system/bootstrap-token-abcdef";
const INFO: &str = "kube-public/cluster-info";

#[test]
fn a_signature_is_a_detached_jws() {
    let signature = sign("hello", "abcdef", "0123456789abcdef");
    let (header, tag) = signature.split_once("..").unwrap();
    assert_eq!(URL_SAFE_NO_PAD.decode(header).unwrap(), br#"{"alg":"HS256","kid":"abcdef"}"#);
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode("hello"));
    let key = hmac::Key::new(hmac::HMAC_SHA256, b"0123456789abcdef");
    hmac::verify(&key, signed.as_bytes(), &URL_SAFE_NO_PAD.decode(tag).unwrap()).unwrap();
}

fn token(usage: &str, expires: i64) -> Value {
    json!({"type": TOKEN_TYPE, "data": {"token-id": BASE64.encode("abcdef"), "token-secret": BASE64.encode("s"),
        usage: BASE64.encode("true"), "expiration": BASE64.encode(at(expires))}})
}

#[test]
fn a_token_signs_until_the_second_it_expires() {
    let mut scene = Scene::new(ClusterInfoSigner::new(None));
    scene.put(CONFIG_MAPS, INFO, json!({"data": {"kubeconfig": "k"}}));
    scene.put(SECRETS, TOKEN, token("usage-bootstrap-signing", 1));
    for is_signed in [true, false] {
        scene.assert_written_once(CONFIG_MAPS, INFO, (CONFIG_MAPS, INFO), "update configmaps cluster-info");
        assert_eq!(scene.read(CONFIG_MAPS, INFO)["data"]["jws-kubeconfig-abcdef"].is_string(), is_signed);
        scene.advance(1);
    }
}

#[test]
fn a_token_of_any_usage_goes_unless_it_was_extended() {
    let mut scene = Scene::new(TokenCleaner);
    scene.put(SECRETS, TOKEN, token("usage-bootstrap-authentication", 0));
    scene.put_unseen(SECRETS, TOKEN, token("usage-bootstrap-authentication", 1));
    assert!(scene.round(SECRETS, TOKEN).ends_with("failed 409"));
    assert_eq!(scene.round(SECRETS, TOKEN), "again in 2s");
    scene.advance(1);
    assert_eq!(scene.round_unseen(SECRETS, TOKEN), "delete secrets bootstrap-token-abcdef");
    assert_eq!(scene.round_unseen(SECRETS, TOKEN), "");
}
