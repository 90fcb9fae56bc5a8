//! Tests the sign-in of browsers, the tokens of scripts, and their end.

use base_ids::LinkSessionId;
use fleet_model::Role;
use manager_db::{CountRow, LinkSessionKind, sql};
use manager_links::sessions::redeem_code;
use serde_json::{Value, json};

use super::{ANN, BOB, GUS, RED, Shop, WEB, host_of};
use crate::tests::sso::{self, connect_issuer, first_cookie};
use crate::tests::{Harness, TestCredentials, TestResponse};

scenarios!(
    a_code_works_once_for_its_host_and_its_verifier,
    the_audit_log_names_the_link_of_a_token_and_of_a_refusal,
    a_session_has_the_present_rights_of_its_person,
    single_sign_on_opens_only_the_shared_link_until_it_is_unshared,
    a_token_opens_one_link_for_a_limited_time,
    a_new_token_replaces_the_oldest_of_its_holder,
);

/// The example in appendix B of RFC 7636.
const VERIFIER: &str = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
const CHALLENGE: &str = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";

impl Shop<'_> {
    async fn start_sign_in(&self, caller: &TestCredentials, url: &str, next: &str) -> TestResponse {
        let request = json!({"host": host_of(url), "challenge": CHALLENGE, "next": next});
        self.send(caller, "POST", "/api/v1/link-sessions", request).await
    }

    async fn code(&self, caller: &TestCredentials, url: &str) -> String {
        let next = "/cart?item=1&code=2";
        let callback = self.start_sign_in(caller, url, next).await.expect_status(201).text("url");

        // The code must not go to a host with an application.
        let (_, domain) = url.split_once('.').unwrap();
        let query = callback.strip_prefix(&format!("https://sign-in.{domain}/.roadstead/callback?")).unwrap();
        let pairs: Vec<(String, String)> =
            url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        assert_eq!(
            pairs[1..],
            [("host".to_owned(), host_of(url).to_owned()), ("next".to_owned(), next.to_owned())]
        );
        pairs[0].1.clone()
    }

    async fn redeem(&self, code: &str, url: &str, verifier: &str) -> Option<LinkSessionId> {
        let redeemed = redeem_code(&self.harness.manager.state, code, host_of(url), verifier).await;
        redeemed.ok().map(|(_, session)| session)
    }

    /// Returns the names of the links that a browser's session may open.
    async fn links_of(&self, id: LinkSessionId) -> Vec<String> {
        let routes = self.routes().await;
        let session = routes.sessions.iter().find(|session| session.id == id);
        let links = routes
            .links
            .iter()
            .filter(|link| session.is_some_and(|session| session.link_ids.contains(&link.id)));
        links.map(|link| link.name.to_string()).collect()
    }
}

async fn a_code_works_once_for_its_host_and_its_verifier(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let api = shop.create("api", json!({})).await;
    let web = shop.create("web", json!({})).await;

    let code = shop.code(&shop.admin, &web).await;
    let altered = format!("{}{}", &code[..code.len() - 1], if code.ends_with('0') { '1' } else { '0' });
    for (code, url, verifier) in
        [(&code, &api, VERIFIER), (&code, &web, CHALLENGE), (&altered, &web, VERIFIER)]
    {
        assert_eq!(shop.redeem(code, url, verifier).await, None, "{url} {verifier}");
    }
    assert!(shop.routes().await.sessions.is_empty());

    let (first, second) =
        futures::join!(shop.redeem(&code, &web, VERIFIER), shop.redeem(&code, &web, VERIFIER));
    assert_eq!(shop.links_of(first.xor(second).unwrap()).await, ["api", "web"]);
    assert_eq!(shop.routes().await.sessions[0].user, ANN);

    let late = shop.code(&shop.admin, &web).await;
    harness.advance(60);
    assert_eq!(shop.redeem(&late, &web, VERIFIER).await, None);

    harness.organization("blue").await;
    let stranger = harness.member("blue", GUS, "admin").await;
    let viewer = harness.member("red", BOB, "viewer").await;
    let elsewhere = web.replace(".net", ".com");
    for (caller, url, next, expected) in [
        (&stranger, &web, "/", 404),
        (&viewer, &web, "/", 403),
        (&shop.admin, &elsewhere, "/", 404),
        (&shop.admin, &web, "//example.com", 400),
        (&shop.admin, &web, "/\\example.com", 400),
        (&shop.admin, &web, "https://example.com", 400),
    ] {
        shop.start_sign_in(caller, url, next).await.expect_status(expected);
    }

    // The path of a visit can contain the application's secrets.
    let events =
        shop.as_admin("GET", &format!("{RED}/audit-events?action=link-sessions.create"), Value::Null).await;
    let is_recorded = |event: &Value| event["status"] == 201 && event["target"] == "web";
    assert!(events["items"].as_array().unwrap().iter().any(is_recorded), "{events}");
    assert!(!events.to_string().contains("/cart"), "{events}");
}

async fn the_audit_log_names_the_link_of_a_token_and_of_a_refusal(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let web = shop.create("web", json!({})).await;
    harness.organization("blue").await;
    let stranger = harness.member("blue", GUS, "admin").await;
    let viewer = harness.member("red", BOB, "viewer").await;
    shop.token(&shop.admin).await.expect_status(201);
    shop.start_sign_in(&viewer, &web, "/").await.expect_status(403);
    shop.start_sign_in(&stranger, &web, "/").await.expect_status(404);
    manager_core::refusals::flush(&harness.manager.state, None).await.unwrap();

    for (reader, organization, action, cluster, target) in [
        (&shop.admin, "red", "clusters.links.tokens.create", json!("shop"), "web"),
        (&shop.admin, "red", "link-sessions.create", json!("shop"), host_of(&web)),
        (&stranger, "blue", "link-sessions.create", Value::Null, host_of(&web)),
    ] {
        let path = format!("/api/v1/organizations/{organization}/audit-events?action={action}");
        let events = shop.send(reader, "GET", &path, Value::Null).await.expect_status(200).body;
        assert_eq!(events["items"].as_array().unwrap().len(), 1, "{events}");
        assert_eq!(events["items"][0]["cluster"], cluster, "{events}");
        assert_eq!(events["items"][0]["target"], target, "{events}");
    }
}

async fn a_session_has_the_present_rights_of_its_person(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let bob = harness.member("red", BOB, "developer").await;
    let gus = harness.member("red", GUS, "guest").await;
    shop.create("api", json!({})).await;
    let web = shop.create("web", json!({"shared_with": [GUS]})).await;
    let sign_in = async |caller: &TestCredentials| {
        shop.redeem(&shop.code(caller, &web).await, &web, VERIFIER).await.unwrap()
    };

    let guests = sign_in(&gus).await;
    assert_eq!(shop.links_of(guests).await, ["web"]);
    assert!(!shop.routes().await.sessions[0].may_diagnose);
    shop.as_admin("PATCH", WEB, json!({"shared_with": []})).await;
    assert!(shop.routes().await.sessions.is_empty());

    let bobs = sign_in(&bob).await;
    assert!(shop.routes().await.sessions[0].may_diagnose);
    shop.set_entry(BOB, "edit", &["api"]).await;
    assert_eq!(shop.links_of(bobs).await, ["api"]);

    // A session from an earlier membership does not come back.
    shop.remove_member(BOB).await;
    assert!(shop.links_of(bobs).await.is_empty());
    let bob = harness.member("red", BOB, "developer").await;
    assert!(shop.links_of(bobs).await.is_empty());

    let bobs = sign_in(&bob).await;
    shop.send(&bob, "DELETE", "/api/v1/session", Value::Null).await.expect_status(204);
    assert!(shop.links_of(bobs).await.is_empty());

    // The console's session lasts longer, because it is used.
    let admins = sign_in(&shop.admin).await;
    harness.advance(12 * 3600 - 1);
    shop.as_admin("GET", WEB, Value::Null).await;
    assert_eq!(shop.links_of(admins).await, ["api", "web"]);
    harness.advance(1);
    assert!(shop.links_of(admins).await.is_empty());
}

async fn single_sign_on_opens_only_the_shared_link_until_it_is_unshared(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let pipeline = harness.token(Some(shop.organization), Role::Admin, None, None).await;
    let issuer = connect_issuer(harness, &pipeline).await;
    let provider = format!("{RED}/identity-provider");
    shop.send(&pipeline, "PATCH", &provider, json!({"default_role": "guest"})).await.expect_status(200);
    let console_session = async |email: &str| {
        let claims = json!({"sub": email, "email": email, "groups": []});
        let response = sso::sign_in(harness, &issuer, &claims, "red").await.expect_status(303);
        let secret = first_cookie(&response).split_once('=').unwrap().1.to_owned();
        TestCredentials::Cookie(secret, vec![("sec-fetch-site", "same-origin")])
    };

    // The share is older than its person's first sign-in.
    let principal = format!("sso:{GUS}");
    let api = shop.create("api", json!({})).await;
    let web = shop.create("web", json!({"shared_with": [principal]})).await;
    let gus = console_session(GUS).await;
    let session = shop.redeem(&shop.code(&gus, &web).await, &web, VERIFIER).await.unwrap();
    assert_eq!(shop.links_of(session).await, ["web"]);
    assert_eq!(shop.routes().await.sessions[0].user, principal);
    shop.start_sign_in(&gus, &api, "/").await.expect_status(403);

    // Neither another person of the issuer nor an account with the same address has the share.
    for other in [console_session(BOB).await, harness.member("red", GUS, "guest").await] {
        shop.start_sign_in(&other, &web, "/").await.expect_status(403);
    }
    assert_eq!(shop.links_of(session).await, ["web"]);

    shop.as_admin("PATCH", WEB, json!({"shared_with": []})).await;
    assert!(shop.routes().await.sessions.is_empty());
    shop.start_sign_in(&gus, &web, "/").await.expect_status(403);
}

async fn a_token_opens_one_link_for_a_limited_time(harness: &Harness) {
    let shop = Shop::new(harness).await;
    shop.create("api", json!({})).await;
    shop.create("web", json!({})).await;
    let tokens = format!("{WEB}/tokens");
    for invalid in [0, 12 * 3600 + 1] {
        shop.send(&shop.admin, "POST", &tokens, json!({"ttl_seconds": invalid})).await.expect_status(400);
    }

    let short = shop.send(&shop.admin, "POST", &tokens, json!({"ttl_seconds": 60})).await.text("token");
    let default = shop.token(&shop.admin).await.text("token");
    assert_eq!(shop.opened_by(&short).await, ["web"]);
    assert!(shop.routes().await.sessions.iter().all(|session| session.link_ids.len() == 1));
    harness.advance(60);
    assert!(shop.opened_by(&short).await.is_empty());
    assert_eq!(shop.opened_by(&default).await, ["web"]);
    harness.advance(3540);
    assert!(shop.opened_by(&default).await.is_empty());

    // A token ends with the API token that has requested it.
    let expires_at = harness.now() + std::time::Duration::from_secs(600);
    let pipeline = harness.token(Some(shop.organization), Role::Developer, None, Some(expires_at)).await;
    let issued = shop.token(&pipeline).await.expect_status(201);
    assert_eq!(issued.body["expires_at"], json!(expires_at));
    assert_eq!(shop.opened_by(&issued.text("token")).await, ["web"]);
    let identity = shop.send(&pipeline, "GET", "/api/v1/session", Value::Null).await.body;
    let path = format!("/api/v1/tokens/{}", identity["token"]["id"].as_str().unwrap());
    shop.as_admin("DELETE", &path, Value::Null).await;
    assert!(shop.opened_by(&issued.text("token")).await.is_empty());

    let other = harness.cluster(shop.organization, "other").await;
    let limited = harness.token(Some(shop.organization), Role::Developer, Some(other), None).await;
    shop.token(&limited).await.expect_status(404);
}

async fn a_new_token_replaces_the_oldest_of_its_holder(harness: &Harness) {
    let shop = Shop::new(harness).await;
    shop.create("web", json!({})).await;
    let bob = harness.member("red", BOB, "developer").await;
    let of_admin = shop.token(&shop.admin).await.text("token");

    let max = LinkSessionKind::Token.max_per_principal();
    let mut tokens = Vec::new();
    for _ in 0..=max {
        tokens.push(shop.token(&bob).await.expect_status(201).text("token"));
    }
    assert!(shop.opened_by(&tokens[0]).await.is_empty());
    for kept in [&of_admin, &tokens[1]] {
        assert_eq!(shop.opened_by(kept).await, ["web"]);
    }

    let count =
        harness.manager.state.db.one::<CountRow>(sql("SELECT COUNT(*) AS n FROM link_sessions")).await;
    assert_eq!(count.unwrap().unwrap().0, max + 1);
}
