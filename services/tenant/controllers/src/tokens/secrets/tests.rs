use serde_json::json;

use super::*;
use crate::test_fixture::ControllerFixture;

fn setup() -> ControllerFixture<TokenSecretController> {
    let signer: TokenSigner = Arc::new(|account, secret| Some(format!("{} in {secret}", account.name)));
    let mut fixture = ControllerFixture::new(TokenSecretController::new(Some(signer), "PEM"));
    fixture.put(res::SERVICE_ACCOUNTS, "robot", json!({"secrets": [{"name": "s"}, {"name": "other"}]}));
    let secret = json!({"type": crate::tokens::TOKEN_SECRET_TYPE, "metadata": {"annotations": {crate::tokens::ACCOUNT_NAME: "robot"}}});
    fixture.put(res::SECRETS, "s", secret);
    fixture
}

#[test]
fn populates_secret_once_and_unlists_it_on_deletion() {
    let mut fixture = setup();
    fixture.edit_without_sync(res::SECRETS, "s", json!({"data": {"ca.crt": "b2xk"}}));
    for expected in ["update secrets s, failed 409", "update secrets s", ""] {
        assert_eq!(fixture.reconcile(res::SECRETS, "s"), expected);
    }
    for (key, text) in [("token", "robot in s"), ("namespace", "d"), ("ca.crt", "PEM")] {
        assert_eq!(fixture.read(res::SECRETS, "s")["data"][key], BASE64.encode(text));
    }
    fixture.remove(res::SECRETS, "s");
    fixture.reconcile_until_idle();
    assert_eq!(fixture.read(res::SERVICE_ACCOUNTS, "robot")["secrets"], json!([{"name": "other"}]));
}

#[test]
fn deletes_secret_only_when_api_confirms_account_is_deleted() {
    use api_machinery::Status;
    for (response, expected) in [
        (Err(Status::no_route()), "delete secrets s"),
        (Ok("namesake"), "delete secrets s"),
        (Ok("unseen"), "again in 10s"),
        (Err(Status::unavailable("no leader")), "again in 10s"),
    ] {
        let mut fixture = setup();
        fixture.edit(res::SECRETS, "s", json!({"metadata": {"annotations": {ACCOUNT_UID: "unseen"}}}));
        assert_eq!(fixture.reconcile(res::SECRETS, "s"), "read");
        let response = response.map(|uid| json!({"metadata": {"uid": uid}}).to_string().into_bytes().into());
        let result = ActionResult::Read {
            path: "/api/v1/namespaces/d/serviceaccounts/robot".into(),
            response: response.map_err(Box::new),
        };
        fixture.controller.on_result(&fixture.key(res::SECRETS, "s"), &result);
        assert_eq!(fixture.reconcile(res::SECRETS, "s"), expected);
    }
}
