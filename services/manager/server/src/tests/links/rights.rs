//! Tests who may create, change, publish and turn off a link.

use fleet_model::Role;
use manager_core::settings;
use manager_db::sql;
use serde_json::{Value, json};

use super::{BOB, GUS, LINKS, RED, SHOP, Shop, WEB, enable_links, link, names, target};
use crate::tests::Harness;
use crate::tests::billing::subscribe;

scenarios!(
    edit_in_the_namespace_manages_a_link,
    only_an_admin_publishes,
    a_later_prohibition_makes_links_private,
    allowed_sources_apply_to_editors_and_not_to_shares,
    an_operator_needs_a_grant_and_cannot_share,
    the_operator_turns_a_host_name_off,
    the_operator_turns_on_the_host_name_of_a_deleted_link,
    links_wait_for_an_origin_and_for_the_upgrade,
);

async fn edit_in_the_namespace_manages_a_link(harness: &Harness) {
    let shop = Shop::new(harness).await;
    shop.create("db", json!({})).await;
    let bob = harness.member("red", BOB, "developer").await;
    let gus = harness.member("red", GUS, "guest").await;
    let viewer = harness.member("red", "val@red.example", "viewer").await;
    let reader = harness.member("red", "rea@red.example", "developer").await;
    shop.set_entry(BOB, "edit", &["web", "api"]).await;
    shop.set_entry(GUS, "edit", &["web"]).await;
    shop.set_entry("val@red.example", "edit", &[]).await;
    shop.set_entry("rea@red.example", "view", &[]).await;

    for (caller, name, expected) in [
        (&viewer, "web", 403),
        (&reader, "web", 403),
        (&gus, "api", 403),
        (&gus, "web", 201),
        (&bob, "web", 409),
    ] {
        shop.send(caller, "POST", LINKS, link(name, json!({}))).await.expect_status(expected);
    }

    for (caller, listed, openable, token) in [
        (&shop.admin, vec!["db", "web"], vec!["db", "web"], 201),
        (&gus, vec!["web"], vec!["web"], 201),
        (&viewer, vec!["db", "web"], vec![], 403),
        (&reader, vec!["db", "web"], vec![], 403),
    ] {
        assert_eq!(names(&shop.send(caller, "GET", LINKS, Value::Null).await.body["items"]), listed);
        assert_eq!(names(&shop.send(caller, "GET", SHOP, Value::Null).await.body["links"]), openable);
        let clusters = shop.send(caller, "GET", &format!("{RED}/clusters"), Value::Null).await;
        assert_eq!(names(&clusters.body["items"][0]["links"]), openable);
        shop.token(caller).await.expect_status(token);
    }
    shop.send(&gus, "GET", &format!("{LINKS}/db"), Value::Null).await.expect_status(404);

    // A new target needs edit in both namespaces.
    for (caller, namespace, expected) in
        [(&gus, "api", 403), (&reader, "api", 403), (&bob, "api", 200), (&gus, "web", 404)]
    {
        shop.send(caller, "PATCH", WEB, json!({"target": target(namespace)})).await.expect_status(expected);
    }
    assert_eq!(shop.routes().await.links[1].target.to_string(), "api/api:80");
    for (caller, expected) in [(&reader, 403), (&bob, 204), (&bob, 404)] {
        shop.send(caller, "DELETE", WEB, Value::Null).await.expect_status(expected);
    }
}

async fn only_an_admin_publishes(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let editor = harness.member("red", BOB, "developer").await;
    let cluster_admin = harness.member("red", "cat@red.example", "developer").await;
    shop.set_entry(BOB, "admin", &["web", "db"]).await;

    shop.send(&editor, "POST", LINKS, link("web", json!({"public": true}))).await.expect_status(403);
    shop.send(&editor, "POST", LINKS, link("web", json!({}))).await.expect_status(201);
    for (caller, patch, status, is_public) in [
        (&editor, json!({}), 200, false),
        (&editor, json!({"public": true}), 403, false),
        (&cluster_admin, json!({"public": true}), 200, true),
        (&editor, json!({"public": true}), 200, true),
        (&editor, json!({"target": target("db")}), 403, true),
        (&editor, json!({"host_header": "admin.example.com"}), 403, true),
        (&cluster_admin, json!({"host_header": "shop.example.com"}), 200, true),
        (&editor, json!({"public": false, "host_header": null}), 200, false),
    ] {
        assert_eq!(shop.send(caller, "PATCH", WEB, patch.clone()).await.status, status, "{patch}");
        assert_eq!(shop.routes().await.links[0].public, is_public, "{patch}");
    }
    assert_eq!(shop.routes().await.links[0].host_header, None);
}

async fn a_later_prohibition_makes_links_private(harness: &Harness) {
    let shop = Shop::new(harness).await;
    shop.create("web", json!({})).await;
    let operator = subscribe(harness, json!({"allow_public_links": true})).await;
    shop.send(&operator, "POST", "/api/v1/fleet/plans", json!({"name": "plain"})).await.expect_status(201);

    let policy = |is_on: bool| json!({"forbid_public_links": is_on});
    let confinement = |is_on: bool| json!({"confinement": {"internal_load_balancers": is_on}});
    let limits = |is_allowed: bool| json!({"limits": {"allow_public_links": is_allowed}});
    let plan = |name: &str| json!({"plan": name});
    for (rule, caller, path, forbid, lift) in [
        ("security policy", &shop.admin, format!("{RED}/security-policy"), policy(true), policy(false)),
        ("confined", &shop.admin, format!("{SHOP}/settings"), confinement(true), confinement(false)),
        ("plan", &operator, "/api/v1/fleet/plans/small?confirm=true".to_owned(), limits(false), limits(true)),
        ("plan", &operator, format!("{RED}/subscription?confirm=true"), plan("plain"), plan("small")),
    ] {
        shop.as_admin("PATCH", WEB, json!({"public": true})).await;
        assert!(shop.routes().await.links[0].public, "{path}");

        assert!(shop.send(caller, "PATCH", &path, forbid).await.status.is_success(), "{path}");
        assert_eq!(shop.as_admin("GET", WEB, Value::Null).await["public"], false, "{path}");
        let refused = shop.send(&shop.admin, "PATCH", WEB, json!({"public": true})).await;
        assert!(refused.expect_status(409).text("detail").contains(rule), "{path}");

        // A concurrent request has published the link.
        harness.manager.state.db.run(sql("UPDATE links SET is_public = 1")).await.unwrap();
        assert!(!shop.routes().await.links[0].public, "{path}");
        let stored = shop.as_admin("GET", WEB, Value::Null).await;
        assert!(stored["public_refusal"].to_string().contains(rule), "{stored}");

        assert!(shop.send(caller, "PATCH", &path, lift).await.status.is_success(), "{path}");
        assert!(!shop.routes().await.links[0].public, "{path}");
    }
}

async fn allowed_sources_apply_to_editors_and_not_to_shares(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let gus = harness.member("red", GUS, "guest").await;
    shop.create("web", json!({"shared_with": [GUS]})).await;
    let admins_token = shop.token(&shop.admin).await.text("token");
    let guests_token = shop.token(&gus).await.text("token");

    // The harness sends its requests from 192.0.2.1.
    let db = &harness.manager.state.db;
    let before = db.cluster_row(shop.cluster).await.unwrap().unwrap().cluster;
    let mut after = before.clone();
    after.spec.settings.allowed_sources = vec!["198.51.100.0/24".to_owned()];
    assert!(db.update_cluster(&before, &after).await.unwrap());

    assert!(shop.opened_by(&admins_token).await.is_empty());
    assert_eq!(shop.opened_by(&guests_token).await, ["web"]);
    assert!(shop.token(&shop.admin).await.expect_status(403).text("detail").contains("192.0.2.1"));
    shop.send(&shop.admin, "PATCH", WEB, json!({"public": true})).await.expect_status(403);
}

async fn an_operator_needs_a_grant_and_cannot_share(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let operator = harness.token(None, Role::Operator, None, None).await;
    shop.send(&operator, "POST", LINKS, link("web", json!({}))).await.expect_status(403);

    let grant = harness.grant(&operator, "red").await;
    shop.send(&operator, "POST", LINKS, link("web", json!({}))).await.expect_status(201);
    for lasting in [json!({"public": true}), json!({"shared_with": [GUS]})] {
        shop.send(&operator, "PATCH", WEB, lasting).await.expect_status(403);
    }

    let token = shop.send(&operator, "POST", &format!("{WEB}/tokens"), json!({"ttl_seconds": 7200})).await;
    assert_eq!(token.text("expires_at"), grant.text("expires_at"));
    assert_eq!(shop.opened_by(&token.text("token")).await, ["web"]);
    shop.as_admin("POST", &format!("{RED}/operator-grants/{}/revoke", grant.text("id")), Value::Null).await;
    assert!(shop.opened_by(&token.text("token")).await.is_empty());
}

async fn the_operator_turns_a_host_name_off(harness: &Harness) {
    let shop = Shop::new(harness).await;
    shop.create("api", json!({})).await;
    let url = shop.create("web", json!({"public": true})).await;
    let operator = harness.operator_token().await;
    let off = async || shop.routes().await.links.iter().map(|link| link.off).collect::<Vec<bool>>();
    let switch = async || {
        let path = format!("/api/v1/fleet/links?host={url}/sign-in");
        let found = shop.send(&operator, "GET", &path, Value::Null).await.expect_status(200).body;
        assert_eq!(names(&found["items"]), ["web"]);
        format!("/api/v1/fleet/links/{}/disabled", found["items"][0]["id"].as_str().unwrap())
    };

    shop.send(&shop.admin, "PUT", &switch().await, json!({"reason": "phishing"})).await.expect_status(403);
    shop.send(&operator, "PUT", &switch().await, json!({"reason": "phishing"})).await.expect_status(200);
    shop.as_admin("DELETE", WEB, Value::Null).await;
    shop.create("web", json!({})).await;
    assert_eq!(off().await, [false, true]);
    shop.token(&shop.admin).await.expect_status(409);

    let status = shop.as_admin("GET", &format!("{WEB}/status"), Value::Null).await;
    assert!(
        status["problem"] == "disabled" && status["message"].to_string().contains("phishing"),
        "{status}"
    );
    let audit = format!("{RED}/audit-events?action=fleet.links.disabled.update");
    let events = shop.as_admin("GET", &audit, Value::Null).await;
    let is_recorded =
        |event: &Value| event["status"] == 200 && event["target"] == "web" && event["cluster"] == "shop";
    assert!(events["items"].as_array().unwrap().iter().any(is_recorded), "{events}");

    shop.send(&operator, "DELETE", &switch().await, Value::Null).await.expect_status(204);
    assert_eq!(off().await, [false, false]);
    assert_eq!(shop.as_admin("GET", &format!("{WEB}/status"), Value::Null).await["problem"], "no_edge");

    shop.send(&operator, "PATCH", &format!("{RED}/subscription"), json!({"suspended": true}))
        .await
        .expect_status(200);
    assert_eq!(off().await, [true, true]);
}

async fn the_operator_turns_on_the_host_name_of_a_deleted_link(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let operator = harness.operator_token().await;
    let web = shop.as_admin("POST", LINKS, link("web", json!({}))).await;
    let switch = format!("/api/v1/fleet/links/{}/disabled", web["id"].as_str().unwrap());
    let by_host = format!("/api/v1/fleet/links?host={}", web["url"].as_str().unwrap());
    shop.send(&operator, "PUT", &switch, json!({"reason": "phishing"})).await.expect_status(200);
    shop.as_admin("DELETE", WEB, Value::Null).await;

    for path in ["/api/v1/fleet/links", by_host.as_str()] {
        let found = shop.send(&operator, "GET", path, Value::Null).await.expect_status(200).body;
        assert_eq!(found["items"][0]["id"], web["id"], "{found}");
        assert_eq!(found["items"][0]["disabled_reason"], "phishing", "{found}");
    }

    shop.send(&operator, "DELETE", &switch, Value::Null).await.expect_status(204);
    assert!(names(&shop.send(&operator, "GET", &by_host, Value::Null).await.body["items"]).is_empty());
    shop.create("web", json!({})).await;
    assert!(!shop.routes().await.links[0].off);
}

async fn links_wait_for_an_origin_and_for_the_upgrade(harness: &Harness) {
    let red = harness.organization("red").await;
    let admin = harness.member("red", BOB, "admin").await;
    harness.cluster(red.id, "shop").await;
    let refusal = async || {
        let created = harness.send(&admin, "POST", LINKS, Some(link("web", json!({})))).await;
        created.expect_status(409).text("detail")
    };
    assert!(refusal().await.contains("offers no links"));

    enable_links(harness).await;
    let state = &harness.manager.state;
    state.db.run(sql("UPDATE fleet_settings SET data_format = data_format - 1")).await.unwrap();
    settings::publish(state).await;
    assert!(refusal().await.contains("finalized"));
    let policy = Some(json!({"forbid_public_links": true}));
    harness.send(&admin, "PATCH", &format!("{RED}/security-policy"), policy).await.expect_status(409);
}
