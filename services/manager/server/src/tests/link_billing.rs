//! Tests of the limits, meters and prices of links.

use std::time::Duration;

use base_brake::TestBrake;
use base_ids::{ClusterId, FleetMemberId, LinkId, OrgId};
use base_poll::Wait;
use fleet_model::link::CreateLink;
use futures::future::join;
use manager_billing::link_usage::{self, SentBytes};
use manager_core::settings;
use manager_db::{CountRow, DbError, NewLink, UsageLevel, sql};
use serde_json::json;

use super::Harness;
use super::billing::{BillingClient, metered_cluster, subscribe};

scenarios!(
    each_byte_is_billed_once_at_the_price_of_its_time,
    the_counter_of_a_running_edge_never_expires,
    links_are_billed_and_forecast_while_they_exist,
    a_plan_limits_links_and_is_lowered_only_with_a_confirmation,
    links_get_no_limits_or_prices_before_the_upgrade_is_finalized,
);

const HOUR: u64 = 3600;

/// The cluster `demo` of the organization `red`.
struct BilledCluster<'a> {
    harness: &'a Harness,
    organization: OrgId,
    id: ClusterId,
}

impl BilledCluster<'_> {
    async fn new(harness: &Harness) -> BilledCluster<'_> {
        let organization = harness.organization("red").await.id;
        BilledCluster { harness, organization, id: metered_cluster(harness, organization, "demo").await }
    }

    /// Reports that one run of an edge has sent `gib` since its start.
    async fn report(&self, edge: FleetMemberId, run_id: &str, gib: u64) {
        let counts = [SentBytes { cluster: self.id, organization: self.organization, sent_bytes: gib << 30 }];
        link_usage::record(&self.harness.manager.state, edge, run_id, &counts).await.unwrap();
    }

    async fn add_link(&self, name: &str, public: bool) -> Result<bool, DbError> {
        let request = CreateLink {
            name: name.parse().unwrap(),
            target: "web/api:80".parse().unwrap(),
            host_header: None,
            public,
            shared_with: Vec::new(),
        };
        let link = NewLink {
            id: LinkId::generate(),
            organization: self.organization,
            cluster: self.id,
            request: &request,
            created_by: "ann@example.com",
            created_at: self.harness.now(),
        };
        self.harness.manager.state.db.create_link(&link).await
    }

    async fn wait_until_metered(&self, links: u32) {
        let db = &self.harness.manager.state.db;
        let is_recorded = async || {
            let open = db.usage_levels(&[self.id].into()).await.unwrap().remove(&self.id).unwrap_or_default();
            UsageLevel::links(links).is_recorded(&open)
        };
        Wait::up_to(Duration::from_secs(60)).every_ms(50).assert("the number of links", is_recorded).await;
    }
}

async fn each_byte_is_billed_once_at_the_price_of_its_time(harness: &Harness) {
    let client = BillingClient::new(harness).await;
    let cluster = BilledCluster::new(harness).await;
    let edge = FleetMemberId::generate();
    client.patch("fleet/prices", json!({"link_sent_gib": 2})).await;
    harness.advance(60);

    // After a timeout, two managers handle the same report. Others arrive late, also after the edge's restart.
    join(cluster.report(edge, "first", 1), cluster.report(edge, "first", 1)).await;
    for (run_id, gib) in [("first", 3), ("first", 2), ("second", 1), ("first", 4), ("second", 1)] {
        cluster.report(edge, run_id, gib).await;
    }
    cluster.report(FleetMemberId::generate(), "other", 1).await;
    let stranger =
        BilledCluster { harness, organization: harness.organization("blue").await.id, id: cluster.id };
    stranger.report(edge, "second", 9).await;

    harness.advance(60);
    client.patch("fleet/prices", json!({"link_sent_gib": 5})).await;
    cluster.report(edge, "second", 2).await;

    // The last bytes of a cluster are reported after its purge.
    harness.advance(HOUR);
    harness.manager.state.db.run(sql("DELETE FROM clusters")).await.unwrap();
    cluster.report(edge, "second", 4).await;

    for (period, expected) in [
        ("2026-12", vec!["3 x 5 = 15", "6 x 2 = 12"]),
        ("2026-12?hourly=true", vec!["6 x 2 = 12", "1 x 5 = 5", "2 x 5 = 10"]),
    ] {
        let expected: Vec<String> =
            expected.iter().map(|cost| format!("Data sent through links: {cost} USD")).collect();
        assert_eq!(client.charges(period).await, expected, "{period}");
    }

    let export = client.send("GET", "fleet/charges/2026-12", None, 200).await;
    let rows: Vec<Vec<&str>> = export.as_str().unwrap().lines().map(|row| row.split(',').collect()).collect();
    let columns = ["BilledCost", "PricingQuantity", "PricingUnit", "ResourceName"]
        .map(|name| rows[0].iter().position(|column| *column == name).unwrap());
    let traffic = rows.iter().filter(|row| row.contains(&"link_sent_bytes"));
    let actual: Vec<String> = traffic.map(|row| columns.map(|index| row[index]).join(" ")).collect();
    assert_eq!(actual, ["15.0 3.0 GiB demo", "12.0 6.0 GiB demo"]);
}

async fn the_counter_of_a_running_edge_never_expires(harness: &Harness) {
    let db = &harness.manager.state.db;
    let client = BillingClient::new(harness).await;
    let cluster = BilledCluster::new(harness).await;
    let running = FleetMemberId::generate();
    let restarted = FleetMemberId::generate();
    client.patch("fleet/prices", json!({"link_sent_gib": 1})).await;
    cluster.report(running, "only", 10).await;
    cluster.report(restarted, "first", 10).await;

    harness.advance(HOUR);
    cluster.report(restarted, "second", 1).await;
    db.delete_link_traffic_before(harness.now(), &TestBrake::permit()).await.unwrap();
    let counters: Option<CountRow> =
        db.one(sql("SELECT COUNT(*) AS n FROM link_traffic_counters")).await.unwrap();
    assert_eq!(counters.unwrap().0, 2);

    cluster.report(running, "only", 12).await;
    harness.advance(1);
    assert_eq!(client.charges("2026-12").await, ["Data sent through links: 3 x 1 = 3 USD"]);
}

async fn links_are_billed_and_forecast_while_they_exist(harness: &Harness) {
    let db = &harness.manager.state.db;
    let client = BillingClient::new(harness).await;
    let cluster = BilledCluster::new(harness).await;
    let edge = FleetMemberId::generate();
    client.patch("fleet/prices", json!({"load_balancer_hour": 7, "backup_gib_hour": 7})).await;
    for name in ["web", "api"] {
        assert!(cluster.add_link(name, false).await.unwrap());
    }
    cluster.wait_until_metered(2).await;

    // A list without prices for links charges nothing for them.
    cluster.report(edge, "run", 3).await;
    harness.advance(24 * HOUR);
    assert_eq!(client.statement("2026-12").await["forecast"], 0.0);

    // From now on, a day costs 24 for the links and 3 for their bytes.
    client.patch("fleet/prices", json!({"link_hour": 0.5, "link_sent_gib": 1})).await;
    cluster.report(edge, "run", 6).await;
    harness.advance(24 * HOUR);
    let statement = client.statement("2026-12").await;
    assert_eq!((&statement["total"], &statement["forecast"]), (&json!(27.0), &json!(30.0 * 27.0)));

    let links = db.cluster_links(cluster.id).await.unwrap();
    assert!(db.delete_link(&links[0]).await.unwrap());
    cluster.wait_until_metered(1).await;
    harness.advance(2 * HOUR);
    client.send("DELETE", "organizations/red/clusters/demo", None, 202).await;
    harness.advance(HOUR);
    assert_eq!(
        client.charges("2026-12").await,
        ["Links: 50 x 0.5 = 25 USD", "Data sent through links: 3 x 1 = 3 USD"]
    );
    assert_eq!(db.organization_usage(cluster.organization).await.unwrap().links, 0);
}

async fn a_plan_limits_links_and_is_lowered_only_with_a_confirmation(harness: &Harness) {
    let client = BillingClient::new(harness).await;
    let cluster = BilledCluster::new(harness).await;
    subscribe(harness, json!({"max_links": 2, "allow_public_links": true})).await;
    client.send("POST", "fleet/plans", Some(json!({"name": "plain"})), 201).await;

    // Private links lose nothing on a plan that forbids public ones.
    assert!(cluster.add_link("api", false).await.unwrap());
    client.patch("organizations/red/subscription", json!({"plan": "plain"})).await;
    client.patch("organizations/red/subscription?confirm=true", json!({"plan": "small"})).await;

    assert!(cluster.add_link("web", true).await.unwrap());
    let refusal = cluster.add_link("admin", false).await.unwrap_err().to_string();
    assert!(refusal.contains("max_links: limit 2, used 2, requested 1"), "{refusal}");
    let quotas = client.send("GET", "organizations/red/quotas", None, 200).await;
    let expected = json!({"name": "max_links", "limit": 2, "used": 2});
    assert!(quotas["items"].as_array().unwrap().contains(&expected), "{quotas}");

    let loses_public_link = "Public links become private. This hits red (clusters: 1, public links: 1).";
    for (path, patch, expected) in [
        ("fleet/plans/small", json!({"limits": {"max_links": 1}}), "above the limit max_links with 2"),
        ("fleet/plans/small", json!({"limits": {"allow_public_links": null}}), loses_public_link),
        ("organizations/red/subscription", json!({"plan": "plain"}), loses_public_link),
    ] {
        let problem = client.send("PATCH", path, Some(patch), 409).await;
        assert!(problem["detail"].as_str().unwrap().contains(expected), "{problem}");
    }
    client.patch("fleet/plans/small?confirm=true", json!({"limits": {"allow_public_links": false}})).await;
}

async fn links_get_no_limits_or_prices_before_the_upgrade_is_finalized(harness: &Harness) {
    let state = &harness.manager.state;
    let client = BillingClient::new(harness).await;
    state.db.run(sql("UPDATE fleet_settings SET data_format = 3")).await.unwrap();
    settings::reload(state).await.unwrap();

    let sign_up = client.send("GET", "fleet/plans/sign-up", None, 200).await;
    for (method, path, body, status) in [
        ("POST", "fleet/plans", json!({"name": "team", "limits": {"max_links": 5}}), 409),
        ("POST", "fleet/plans", json!({"name": "team", "prices": {"link_sent_gib": 1}}), 409),
        ("POST", "fleet/plans", json!({"name": "team", "limits": {"clusters": 5}}), 201),
        ("PATCH", "fleet/plans/team", json!({"limits": {"allow_public_links": true}}), 409),
        ("PATCH", "fleet/plans/sign-up", json!({"limits": sign_up["limits"]}), 200),
        ("PATCH", "fleet/prices", json!({"link_hour": 1}), 409),
        ("PATCH", "fleet/prices", json!({"machine_hour": 1}), 200),
    ] {
        let response = client.send(method, path, Some(body), status).await;
        assert!(status != 409 || response["detail"].as_str().unwrap().contains("finalize"), "{response}");
    }
}
