//! Tests that links, their shares and their host names survive a restore of the database.

use base_brake::TestBrake;
use base_ids::ClusterId;
use fleet_model::Role;
use manager_core::config::ManagerConfig;
use manager_db::{CountRow, sql};
use manager_recovery::disaster_recovery::restore::{RecoverOptions, recover_fleet};
use manager_recovery::journal;
use serde_json::{Value, json};

use super::{ANN, BOB, GUS, LINKS, RED, Shop, WEB, link, names};
use crate::tests::recovery::{Site, restore};
use crate::tests::{Harness, TestCredentials};

scenarios!(with_site: a_restore_keeps_the_later_changes_of_links);

fn with_origin(mut config: ManagerConfig) -> ManagerConfig {
    config.clusters.link_origin = Some("https://apps.example.net".parse().unwrap());
    config
}

/// A fleet whose links have changed since its dump.
struct LinkHistory {
    old_dump: Vec<u8>,
    admin_token: TestCredentials,
    /// The links of `shop` after all changes.
    links: Value,
    /// A cluster that was created after the dump, got a link, and was purged.
    purged: ClusterId,
    purged_url: String,
}

impl LinkHistory {
    async fn make(harness: &Harness) -> LinkHistory {
        let organization = harness.organization("red").await.id;
        let admin = harness.member("red", ANN, "admin").await;
        let shop =
            Shop { harness, organization, cluster: harness.cluster(organization, "shop").await, admin };
        let state = &harness.manager.state;
        let operator = harness.operator_token().await;
        let admin_token = harness.token(Some(shop.organization), Role::Admin, None, None).await;
        state.db.confirm_assignment(shop.cluster, 1, harness.now()).await.unwrap();
        for guest in [BOB, GUS] {
            harness.member("red", guest, "guest").await;
        }

        shop.create("web", json!({"public": true, "shared_with": [GUS]})).await;
        for name in ["api", "old"] {
            shop.create(name, json!({"public": true})).await;
        }
        shop.token(&admin_token).await.expect_status(201);
        harness.send(&operator, "POST", "/api/v1/fleet/backups", None).await.expect_status(201);
        let old_dump = state.db.dump().await.unwrap().bytes;

        shop.as_admin("PATCH", WEB, json!({"public": false, "shared_with": [BOB]})).await;
        for name in ["api", "old"] {
            shop.as_admin("DELETE", &format!("{LINKS}/{name}"), Value::Null).await;
        }
        let api = shop.as_admin("POST", LINKS, link("api", json!({}))).await;
        let disabled = format!("/api/v1/fleet/links/{}/disabled", api["id"].as_str().unwrap());
        shop.send(&operator, "PUT", &disabled, json!({"reason": "phishing"})).await.expect_status(200);

        let purged = harness.cluster(shop.organization, "trial").await;
        let trial = format!("{RED}/clusters/trial");
        let created = shop.as_admin("POST", &format!("{trial}/links"), link("web", json!({}))).await;
        shop.as_admin("DELETE", &format!("{trial}?purge=true"), Value::Null).await;
        // The purge would wait for the missing cell.
        if let Some(row) = state.db.cluster_row(purged).await.unwrap() {
            let receipt = state.receipts.sign(&row.cluster, Vec::new(), Vec::new(), harness.now()).unwrap();
            state.db.finish_cluster_deletion(&row, &receipt, &TestBrake::permit()).await.unwrap();
        }

        let links = shop.as_admin("GET", LINKS, Value::Null).await;
        journal::sync(state).await.unwrap();
        let purged_url = created["url"].as_str().unwrap().to_owned();
        LinkHistory { old_dump, admin_token, links, purged, purged_url }
    }

    async fn check(&self, harness: &Harness, case: &str) {
        let links = harness.send(&self.admin_token, "GET", LINKS, None).await.expect_status(200);
        assert_eq!(links.body, self.links, "{case}");
        let own = harness.send(&self.admin_token, "GET", &format!("{RED}/links"), None).await.body;
        assert_eq!(names(&own["items"]), ["api", "web"], "{case}");
        assert_eq!([&own["items"][0]["disabled"], &own["items"][1]["disabled"]], [true, false], "{case}");

        let sessions = sql("SELECT COUNT(*) AS n FROM link_sessions");
        assert_eq!(harness.manager.state.db.one::<CountRow>(sessions).await.unwrap().unwrap().0, 0, "{case}");

        // Another organization's cluster has the name of the purged one, and an ID with the same ending.
        let blue = harness.organization("blue").await.id;
        let namesake: ClusterId = format!("1{}", &self.purged.to_string()[1..]).parse().unwrap();
        harness.cluster_as(namesake, blue, "trial").await;
        let stranger = harness.token(Some(blue), Role::Admin, None, None).await;
        let path = "/api/v1/organizations/blue/clusters/trial/links";
        let created = harness.send(&stranger, "POST", path, Some(link("web", json!({})))).await;
        assert_ne!(created.expect_status(201).text("url"), self.purged_url, "{case}");
    }
}

async fn a_restore_keeps_the_later_changes_of_links(site: &mut Site) {
    let config = with_origin(site.config(None));
    let source = Harness::start_with(config.clone()).await;
    let history = Box::pin(LinkHistory::make(&source)).await;
    let restarted = with_origin(site.config(Some(&config)));
    let recovered = with_origin(site.config(Some(&config)));

    restore(&config.database, &history.old_dump).await;
    history.check(&source, "restored under a running manager").await;
    let now = source.now();
    source.stop().await;

    restore(&restarted.database, &history.old_dump).await;
    recover_fleet(&recovered, RecoverOptions::default(), now).await.unwrap();
    for (case, config) in [("an old dump", restarted), ("recovered", recovered)] {
        let harness = Harness::start_with(config).await;
        history.check(&harness, case).await;
        harness.stop().await;
    }
}
