//! Tests the host names of links, through renames, deletions and forks.

use base_brake::TestBrake;
use base_ids::ClusterId;
use base_net::pki::Ca;
use dev_fake_cell::FakeResponse;
use fleet_model::ClusterQuery;
use fleet_model::backup::RestorePreviewQuery;
use fleet_model::link::cluster_part;
use manager_core::error::ManagerError;
use manager_db::{CountRow, DatabaseUrl, sql};
use manager_links::policy::check_site;
use manager_links::routes::cluster_routes;
use serde_json::{Value, json};

use super::{ANN, GUS, LINKS, RED, SHOP, Shop, enable_links, link, names, target};
use crate::tests::Harness;
use crate::tests::billing::subscribe;
use crate::tests::isolation::FakeFleet;
use crate::tests::recovery::Site;

scenarios!(a_host_name_stays_with_its_cluster_forever);
scenarios!(with_site: a_fork_gets_private_links_of_its_own);

async fn a_host_name_stays_with_its_cluster_forever(harness: &Harness) {
    let shop = Shop::new(harness).await;
    let state = &harness.manager.state;
    let part = cluster_part(&"shop".parse().unwrap(), shop.cluster, 0);
    let url = shop.create("web", json!({"shared_with": [ANN]})).await;
    assert_eq!(url, format!("https://web--{part}.apps.example.net"));
    shop.send(&shop.admin, "POST", LINKS, link("web--shop", json!({}))).await.expect_status(422);

    let cluster = format!("{RED}/clusters/{}", shop.cluster);
    let renamed = shop.as_admin("PATCH", SHOP, json!({"name": "store"})).await;
    assert_eq!(renamed["links"], json!([{"name": "web", "url": url}]));
    let later = shop.as_admin("POST", &format!("{cluster}/links"), link("api", json!({}))).await;
    assert_eq!(later["url"], format!("https://api--{part}.apps.example.net"));

    let expiry = json!({"change": "update_settings", "patch": {"time_to_live_seconds": 3600}});
    for change in [json!({"change": "delete_cluster"}), expiry] {
        let impact = shop.as_admin("POST", &format!("{cluster}/dry-runs"), change).await;
        assert!(
            impact["messages"].as_array().unwrap().contains(&json!("2 links will stop working.")),
            "{impact}"
        );
    }

    shop.as_admin("DELETE", &cluster, Value::Null).await;
    assert_eq!(cluster_routes(state, shop.cluster).await.unwrap(), None);
    assert!(state.db.undelete_cluster(shop.cluster, &"back".parse().unwrap(), harness.now()).await.unwrap());
    assert_eq!(shop.routes().await.links[1].label, format!("web--{part}"));

    // The purge would wait for the missing cell.
    shop.as_admin("DELETE", &format!("{cluster}?purge=true"), Value::Null).await;
    if let Some(row) = state.db.cluster_row(shop.cluster).await.unwrap() {
        let receipt = state.receipts.sign(&row.cluster, Vec::new(), Vec::new(), harness.now()).unwrap();
        state.db.finish_cluster_deletion(&row, &receipt, &TestBrake::permit()).await.unwrap();
    }
    let rows = sql("SELECT (SELECT COUNT(*) FROM links) + (SELECT COUNT(*) FROM link_shares) AS n");
    assert_eq!(state.db.one::<CountRow>(rows).await.unwrap().unwrap().0, 0);

    // Another organization's cluster has the same name, and an ID with the same ending.
    let blue = harness.organization("blue").await;
    let namesake: ClusterId = format!("1{}", &shop.cluster.to_string()[1..]).parse().unwrap();
    assert_eq!(cluster_part(&"shop".parse().unwrap(), namesake, 0), part);
    harness.cluster_as(namesake, blue.id, "shop").await;
    let stranger = harness.member("blue", GUS, "admin").await;
    let path = "/api/v1/organizations/blue/clusters/shop/links";
    let created = shop.send(&stranger, "POST", path, link("web", json!({}))).await.expect_status(201);
    assert_ne!(created.text("url"), url);
}

async fn a_fork_gets_private_links_of_its_own(site: &mut Site) {
    let fleet = FakeFleet::start(site.database(), Ca::generate("fleet").unwrap()).await;
    let harness = &fleet.harness;
    enable_links(harness).await;
    let organization = harness.organization("red").await.id;
    let (_, cell) = fleet.add_cell("shared", false).await;
    for method in ["VerifyRestorePoint", "RestoreCluster"] {
        cell.set_response(method, FakeResponse::Empty);
    }
    let cluster = fleet.create("shop").await;
    let shop = Shop { harness, organization, cluster, admin: harness.member("red", ANN, "admin").await };
    let gus = harness.member("red", GUS, "guest").await;
    let fields = json!({"public": true, "host_header": "shop.example.com", "shared_with": [GUS]});
    let sources_url = shop.create("web", fields).await;

    let preview = json!({"point": {"revision": 1, "time": "2026-12-01T00:00:00Z"}, "written": 0, "deleted": 0,
        "rbac_withheld": 0, "lost_volumes": 0, "warnings": []});
    cell.set_query_response(RestorePreviewQuery::NAME, preview.to_string());
    let preview = shop.as_admin("GET", &format!("{SHOP}/fork-preview"), Value::Null).await;
    assert_eq!(preview["links"], json!([{"name": "web", "target": target("web"), "guests": [GUS]}]));

    for (name, with_guests, token_status) in [("closed", false, 404), ("review", true, 201)] {
        let request = json!({"source": "shop", "name": name, "with_link_guests": with_guests,
            "allow_public_load_balancers": true});
        let fork = shop.as_admin("POST", &format!("{RED}/forks"), request).await;
        assert_eq!(names(&fork["cluster"]["links"]), ["web"]);

        let path = format!("{RED}/clusters/{name}/links/web");
        let copy = shop.as_admin("GET", &path, Value::Null).await;
        assert!(copy["url"].as_str().unwrap().starts_with(&format!("https://web--{name}-")), "{copy}");
        assert_eq!([&copy["public"], &copy["host_header"]], [&json!(false), &json!("shop.example.com")]);
        shop.send(&gus, "POST", &format!("{path}/tokens"), Value::Null).await.expect_status(token_status);
    }
    assert_eq!(shop.as_admin("GET", SHOP, Value::Null).await["links"][0]["url"], sources_url);

    let api = shop.as_admin("POST", LINKS, link("api", json!({}))).await;
    let switch = format!("/api/v1/fleet/links/{}/disabled", api["id"].as_str().unwrap());
    let operator = harness.operator_token().await;
    shop.send(&operator, "PUT", &switch, json!({"reason": "phishing"})).await.expect_status(200);

    // The plan has room for one more link, and then for none. Each fork gets what its preview has shown.
    subscribe(harness, json!({"max_links": 5})).await;
    for (name, expected, omitted) in
        [("partial", vec!["api"], json!(["links web"])), ("bare", vec![], json!(["links api", "links web"]))]
    {
        let preview = shop.as_admin("GET", &format!("{SHOP}/fork-preview"), Value::Null).await;
        assert_eq!(names(&preview["links"]), expected, "{name}");
        let warnings = preview["warnings"].as_array().unwrap();
        let warning = warnings.iter().find(|warning| warning["reason"] == "LinksOverLimit").unwrap();
        assert_eq!(warning["objects"], omitted, "{name}");

        let fork =
            shop.as_admin("POST", &format!("{RED}/forks"), json!({"source": "shop", "name": name})).await;
        assert_eq!(names(&fork["cluster"]["links"]), expected, "{name}");
    }

    // The copy of a link that is turned off is off too.
    let copy = shop.as_admin("GET", &format!("{RED}/clusters/partial/links/api"), Value::Null).await;
    assert_eq!(copy["disabled_reason"], "phishing", "{copy}");
}

#[test]
fn the_console_and_the_clusters_must_not_share_the_links_site() {
    for (console, clusters, is_refused) in [
        ("https://console.example.com", "k8s.example.com:443", false),
        ("https://console.example.net:8443", "k8s.example.com:443", true),
        ("https://console.example.com", "k8s.example.net:443", true),
    ] {
        let mut config = Harness::config(DatabaseUrl::Sqlite("unused.db".into()));
        config.url = Some(console.to_owned());
        config.clusters.endpoint = clusters.parse().ok();
        config.clusters.link_origin = "https://apps.example.net".parse().ok();
        let actual = matches!(check_site(&config), Err(ManagerError::SharedLinkSite { .. }));
        assert_eq!(actual, is_refused, "{console} {clusters}");
    }
}
