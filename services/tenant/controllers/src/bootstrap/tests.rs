use super::*;
use crate::catalog::res::{CONFIG_MAPS, SECRETS};
use crate::test_fixture::{ControllerFixture, timestamp_at};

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
        usage: BASE64.encode("true"), "expiration": BASE64.encode(timestamp_at(expires))}})
}

#[test]
fn token_signs_until_it_expires() {
    let mut fixture = ControllerFixture::new(ClusterInfoSigner::new(None));
    fixture.put(CONFIG_MAPS, INFO, json!({"data": {"kubeconfig": "k"}}));
    fixture.put(SECRETS, TOKEN, token("usage-bootstrap-signing", 1));
    for is_signed in [true, false] {
        fixture.assert_written_once(CONFIG_MAPS, INFO, (CONFIG_MAPS, INFO), "update configmaps cluster-info");
        assert_eq!(fixture.read(CONFIG_MAPS, INFO)["data"]["jws-kubeconfig-abcdef"].is_string(), is_signed);
        fixture.advance(1);
    }
}

#[test]
fn token_is_signed_whatever_the_owner_did_to_cluster_info() {
    let data = json!({"kubeconfig": "k"});
    for edited in [
        json!({}),
        json!({"data": {"kubeconfig": ""}}),
        json!({"immutable": true, "data": data}),
        json!({"immutable": true, "data": data, "metadata": {"finalizers": ["example.com/keep"]}}),
    ] {
        let mut fixture = ControllerFixture::new(ClusterInfoSigner::new(Some("k".to_owned())));
        fixture.put(res::NAMESPACES, PUBLIC_NAMESPACE, json!({}));
        fixture.put(CONFIG_MAPS, INFO, edited.clone());
        fixture.put(SECRETS, TOKEN, token("usage-bootstrap-signing", 1));
        fixture.reconcile_until_idle();
        let actual = fixture.read(CONFIG_MAPS, INFO);
        assert_eq!(actual["data"]["jws-kubeconfig-abcdef"], sign("k", "abcdef", "s"), "{edited}");
        assert_ne!(actual["immutable"], true, "{edited}");
    }
}

#[test]
fn cluster_info_follows_the_domain_unless_its_owner_edited_it() {
    const DESIRED: &str = "server: https://c1.k8s.example.com:443\nca: a\n";
    for (stored, is_replaced) in [
        ("server: https://c1.roadstead.local:6443\nca: a\n", true),
        ("server: https://api.tenant.example:443\nca: a\n", false),
        ("server: https://c1.roadstead.local:6443\nca: b\n", false),
        ("server: https://", false),
    ] {
        let mut fixture = ControllerFixture::new(ClusterInfoSigner::new(Some(DESIRED.to_owned())));
        fixture.put(CONFIG_MAPS, INFO, json!({"data": {"kubeconfig": stored}}));
        fixture.reconcile(CONFIG_MAPS, INFO);
        let expected = if is_replaced { DESIRED } else { stored };
        assert_eq!(fixture.read(CONFIG_MAPS, INFO)["data"]["kubeconfig"], expected);
    }
}

#[test]
fn cluster_info_follows_a_ca_rotation_and_keeps_the_owners_server() {
    let generated =
        |server: &str, ca: &str| format!("server: https://{server}\ncertificate-authority-data: {ca}\n");
    let edited =
        |ca: &str| format!("certificate-authority-data: \"{ca}\"\nserver: https://api.tenant.example\n");
    let desired = generated("c1.k8s.example.com:443", "bmV3+/8=");
    for (stored, expected) in [
        (generated("c1.k8s.example.com:443", "b2xk"), desired.clone()),
        (generated("c1.roadstead.local:6443", "b2xk"), desired.clone()),
        (edited("b2xk+/8="), edited("bmV3+/8=")),
    ] {
        let mut fixture = ControllerFixture::new(ClusterInfoSigner::new(Some(desired.clone())));
        fixture.put(CONFIG_MAPS, INFO, json!({"data": {"kubeconfig": stored}}));
        fixture.put(SECRETS, TOKEN, token("usage-bootstrap-signing", 1));
        fixture.reconcile(CONFIG_MAPS, INFO);
        let actual = fixture.read(CONFIG_MAPS, INFO);
        assert_eq!(actual["data"]["kubeconfig"], expected);
        assert_eq!(actual["data"]["jws-kubeconfig-abcdef"], sign(&expected, "abcdef", "s"));
    }
}

#[test]
fn deletes_expired_token_unless_extended() {
    let mut fixture = ControllerFixture::new(TokenCleaner);
    fixture.put(SECRETS, TOKEN, token("usage-bootstrap-authentication", 0));
    fixture.put_without_sync(SECRETS, TOKEN, token("usage-bootstrap-authentication", 1));
    assert!(fixture.reconcile(SECRETS, TOKEN).ends_with("failed 409"));
    assert_eq!(fixture.reconcile(SECRETS, TOKEN), "again in 2s");
    fixture.advance(1);
    assert_eq!(fixture.reconcile_without_sync(SECRETS, TOKEN), "delete secrets bootstrap-token-abcdef");
    assert_eq!(fixture.reconcile_without_sync(SECRETS, TOKEN), "");
}
