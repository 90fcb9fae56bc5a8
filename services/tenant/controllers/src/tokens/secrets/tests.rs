use serde_json::json;

use super::*;
use crate::scene::Scene;

fn scene() -> Scene<TokenSecrets> {
    let signer: TokenSigner = Arc::new(|account, secret| Some(format!("{} in {secret}", account.name)));
    let mut scene = Scene::new(TokenSecrets::new(Some(signer), "PEM"));
    scene.put(res::SERVICE_ACCOUNTS, "robot", json!({"secrets": [{"name": "s"}, {"name": "other"}]}));
    let secret = json!({"type": crate::tokens::TYPE, "metadata": {"annotations": {crate::tokens::ACCOUNT_NAME: "robot"}}});
    scene.put(res::SECRETS, "s", secret);
    scene
}

#[test]
fn a_secret_is_filled_once_and_unlisted_when_it_goes() {
    let mut scene = scene();
    scene.edit_unseen(res::SECRETS, "s", json!({"data": {"ca.crt": "b2xk"}}));
    for wanted in ["update secrets s, failed 409", "update secrets s", ""] {
        assert_eq!(scene.round(res::SECRETS, "s"), wanted);
    }
    for (key, text) in [("token", "robot in s"), ("namespace", "d"), ("ca.crt", "PEM")] {
        assert_eq!(scene.read(res::SECRETS, "s")["data"][key], BASE64.encode(text));
    }
    scene.remove(res::SECRETS, "s");
    scene.settle();
    assert_eq!(scene.read(res::SERVICE_ACCOUNTS, "robot")["secrets"], json!([{"name": "other"}]));
}

#[test]
fn a_secret_goes_only_when_the_api_says_that_its_account_has() {
    use api_machinery::Status;
    for (answer, wanted) in [
        (Err(Status::no_route()), "delete secrets s"),
        (Ok("namesake"), "delete secrets s"),
        (Ok("unseen"), "again in 10s"),
        (Err(Status::unavailable("no leader")), "again in 10s"),
    ] {
        let mut scene = scene();
        scene.edit(res::SECRETS, "s", json!({"metadata": {"annotations": {ACCOUNT_UID: "unseen"}}}));
        assert_eq!(scene.round(res::SECRETS, "s"), "read");
        let answer = answer.map(|uid| json!({"metadata": {"uid": uid}}).to_string().into_bytes().into());
        let news = News::Read {
            path: "/api/v1/namespaces/d/serviceaccounts/robot".into(),
            answer: answer.map_err(Box::new),
        };
        scene.controller.learn(&scene.key(res::SECRETS, "s"), &news);
        assert_eq!(scene.round(res::SECRETS, "s"), wanted);
    }
}
