//! Tests the link table, its confirmation and the trust in nodes, with fake edges and a fake cell.

use std::time::Duration;

use base_ids::{ClusterId, OrgId};
use base_net::pki::Ca;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dev_testkit::TestPostgres;
use fleet_model::link_directives::{ClusterLinks, NodeTrustQuery, NodeTrustReport, RevokedNode};
use fleet_model::node_revocation::RevokeNodeQuery;
use fleet_model::{ClusterDirectives, ClusterQuery, Role};
use fleet_rpc::{
    ClusterLinkRoutes, LinkUsage, NodeTrust, RedeemLinkCodeRequest, ReportEdgeRequest, WatchLinksRequest,
};
use manager_core::config::ManagerConfig;
use manager_db::{CountRow, DatabaseUrl, sql};
use manager_lifecycle::driver::drive;
use manager_lifecycle::edges::{self, EdgeProblem};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tonic::Code;

use super::accounts::enable_totp;
use super::billing::subscribe;
use super::cloud::{CloudFleet, WAIT};
use super::fake_edge::{EdgeTable, FakeEdge};
use super::recovery::Site;
use super::{Harness, PASSWORD, TestCredentials, TestResponse};

scenarios!(with_site:
    a_revocation_has_reached_the_edge_when_it_returns,
    changes_that_nobody_waits_for_reach_the_edge,
    an_edge_that_is_down_is_named_until_it_returns,
    a_plan_waits_for_the_edges_only_if_it_forbids_public_links,
    a_link_token_ends_with_the_second_factor_behind_its_api_token,
    node_trust_follows_the_cell,
    assignments_follow_the_links_and_the_edges,
    a_report_is_stored_and_checked,
);

const RED: &str = "/api/v1/organizations/red";
const SHOP: &str = "/api/v1/organizations/red/clusters/shop";
const LINK: &str = "/api/v1/organizations/red/clusters/shop/links/web";

fn config(database: DatabaseUrl) -> ManagerConfig {
    let mut config = Harness::config(database);
    config.clusters.link_origin = Some("https://apps.example.net".parse().unwrap());
    config
}

/// The cluster `shop` with the link `web`, and one edge.
struct LinkFixture {
    fleet: CloudFleet,
    edge: FakeEdge,
    red: OrgId,
    cluster: ClusterId,
    cluster_ca: Ca,
    admin: TestCredentials,
    url: String,
}

impl LinkFixture {
    async fn start(database: DatabaseUrl) -> LinkFixture {
        let fleet = Box::pin(CloudFleet::start(config(database))).await;
        let harness = &fleet.harness;
        let red = harness.organization("red").await.id;
        let admin = harness.member("red", "ann@red.example", "admin").await;
        fleet.cell.accept_moves();
        let cluster = harness.cluster(red, "shop").await;
        drive(&harness.manager.state, cluster).await.unwrap();
        let edge = FakeEdge::start(harness, "one").await;

        let cluster_ca = Ca::generate("kubernetes").unwrap();
        let mut fixture = LinkFixture { fleet, edge, red, cluster, cluster_ca, admin, url: String::new() };
        fixture.set_revoked_nodes(&[]);
        let link = json!({"name": "web", "target": {"namespace": "web", "service": "api", "port": "80"}});
        fixture.url =
            fixture.send("POST", &format!("{SHOP}/links"), Some(link)).await.expect_status(201).text("url");
        fixture
    }

    async fn send(&self, method: &str, path: &str, body: Option<Value>) -> TestResponse {
        self.fleet.harness.send(&self.admin, method, path, body).await
    }

    fn entry(&self) -> ClusterLinkRoutes {
        self.edge.entry(self.cluster)
    }

    /// Sets the cell's response to a query for the trust in nodes.
    fn set_revoked_nodes(&self, names: &[&str]) {
        let revoked =
            |name: &&str| RevokedNode { name: (*name).to_owned(), required_group: "rejoined".to_owned() };
        let report = NodeTrustReport {
            client_ca_pem: self.cluster_ca.cert_pem().to_owned(),
            revoked_nodes: names.iter().map(revoked).collect(),
        };
        self.fleet.cell.set_query_response(NodeTrustQuery::NAME, serde_json::to_string(&report).unwrap());
    }

    /// Gives `holder` a token for the link, which the edge must know when the request returns.
    async fn create_token(&self, holder: &TestCredentials) {
        let before = self.entry().sessions.len();
        let path = format!("{LINK}/tokens");
        self.fleet.harness.send(holder, "POST", &path, Some(json!({}))).await.expect_status(201);
        assert_eq!(self.entry().sessions.len(), before + 1);
    }
}

fn has_no_access(entry: &ClusterLinkRoutes) -> bool {
    entry.sessions.iter().all(|session| session.link_ids.is_empty())
}

/// Returns `None` if the entry has no trust.
fn revoked_nodes(entry: &ClusterLinkRoutes) -> Option<Vec<&str>> {
    Some(entry.node_trust.as_ref()?.revoked_nodes.iter().map(|node| node.name.as_str()).collect())
}

async fn a_revocation_has_reached_the_edge_when_it_returns(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    let link = fixture.entry().links.remove(0);
    assert_eq!(format!("{}.apps.example.net", link.label), fixture.url.trim_start_matches("https://"));
    assert_eq!((link.target.as_str(), link.public, link.off), ("web/api:80", false, false));
    assert_eq!(fixture.edge.table().site.origin, "https://apps.example.net");

    let bob = harness.member("red", "bob@red.example", "developer").await;
    let eve = harness.member("red", "eve@red.example", "developer").await;
    let dan = harness.member("red", "dan@red.example", "developer").await;
    let script = harness.token(Some(fixture.red), Role::Admin, None, None).await;
    let script_id = harness.send(&script, "GET", "/api/v1/session", None).await.body["token"]["id"].take();
    let member = async |email: &str| format!("{RED}/members/{}", harness.user_id(email).await);
    for (holder, method, path, body, status) in [
        (&bob, "DELETE", member("bob@red.example").await, None, 204),
        (&eve, "PATCH", member("eve@red.example").await, Some(json!({"role": "viewer"})), 200),
        (&script, "DELETE", format!("/api/v1/tokens/{}", script_id.as_str().unwrap()), None, 204),
        (&dan, "PATCH", format!("{SHOP}/access-entries/developers"), Some(json!({"policy": "view"})), 200),
    ] {
        fixture.create_token(holder).await;
        fixture.send(method, &path, body).await.expect_status(status);
        assert!(has_no_access(&fixture.entry()), "{method} {path}");
    }

    fixture.send("PATCH", LINK, Some(json!({"public": true}))).await.expect_status(200);
    assert!(fixture.entry().links[0].public);
    let policy = json!({"forbid_public_links": true});
    fixture.send("PATCH", &format!("{RED}/security-policy"), Some(policy)).await.expect_status(200);
    assert!(!fixture.entry().links[0].public);

    let operator = harness.operator_token().await;
    for suspended in [true, false] {
        let subscription = Some(json!({"suspended": suspended}));
        harness
            .send(&operator, "PATCH", &format!("{RED}/subscription"), subscription)
            .await
            .expect_status(200);
        assert_eq!(fixture.entry().links[0].off, suspended);
    }

    fixture.send("DELETE", LINK, None).await.expect_status(204);
    assert!(fixture.edge.table().clusters.is_empty());
    fixture.fleet.harness.stop().await;
}

async fn changes_that_nobody_waits_for_reach_the_edge(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    let edge = &fixture.edge;

    // The edge has a browser's session when it gets its ID, and a code works once.
    let bob = harness.member("red", "bob@red.example", "developer").await;
    let host = fixture.url.trim_start_matches("https://").to_owned();
    let verifier = "v".repeat(43);
    let start =
        json!({"host": host, "challenge": URL_SAFE_NO_PAD.encode(Sha256::digest(&verifier)), "next": "/"});
    let redirect = harness.send(&bob, "POST", "/api/v1/link-sessions", Some(start)).await.expect_status(201);
    let callback = url::Url::parse(&redirect.text("url")).unwrap();
    let code = callback.query_pairs().find(|(name, _)| name == "code").unwrap().1.into_owned();
    let request = RedeemLinkCodeRequest { code, host, verifier };
    let mut client = edge.client.clone();
    let session = client.redeem_link_code(request.clone()).await.unwrap().into_inner().session_id;
    assert_eq!(fixture.entry().sessions[0].id, session);
    assert_eq!(client.redeem_link_code(request).await.unwrap_err().code(), Code::PermissionDenied);

    harness.send(&bob, "DELETE", "/api/v1/session", None).await.expect_status(204);
    edge.wait_for_entry(fixture.cluster, "the sign-out has arrived", has_no_access).await;

    // No handler announces this change.
    fixture.create_token(&fixture.admin).await;
    harness.manager.state.db.run(sql("UPDATE members SET role = 'viewer'")).await.unwrap();
    edge.wait_for_entry(fixture.cluster, "the demotion has arrived", has_no_access).await;

    let operator = harness.operator_token().await;
    harness
        .send(&operator, "PATCH", "/api/v1/fleet/branding", Some(json!({"name": "Acme"})))
        .await
        .expect_status(200);
    edge.wait_until("the brand has arrived", |table| table.site.brand_name == "Acme").await;

    assert!(harness.send(&operator, "DELETE", SHOP, None).await.status.is_success());
    edge.wait_until("the deletion has arrived", |table| table.clusters.is_empty()).await;
    fixture.fleet.harness.stop().await;
}

async fn a_plan_waits_for_the_edges_only_if_it_forbids_public_links(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    let operator = subscribe(harness, json!({"allow_public_links": true})).await;
    let set_limits = async |limits: Value| {
        let patch = Some(json!({"limits": limits}));
        harness.send(&operator, "PATCH", "/api/v1/fleet/plans/small?confirm=true", patch).await
    };

    // The cluster has no session.
    fixture.send("PATCH", LINK, Some(json!({"public": true}))).await.expect_status(200);
    assert!(fixture.entry().links[0].public);
    set_limits(json!({"allow_public_links": false})).await.expect_status(200);
    assert!(!fixture.entry().links[0].public);

    let mut second = FakeEdge::start(harness, "two").await;
    second.stop().await;
    for (limits, status) in [
        (json!({"members": 50}), 200),
        (json!({"allow_public_links": true}), 200),
        (json!({"allow_public_links": null}), 202),
        (Value::Null, 202),
    ] {
        assert_eq!(set_limits(limits.clone()).await.status, status, "{limits}");
    }
    fixture.fleet.harness.stop().await;
}

async fn a_link_token_ends_with_the_second_factor_behind_its_api_token(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    enable_totp(harness, &fixture.admin, PASSWORD).await;
    let policy = json!({"required_sign_in": "second_factor"});
    fixture.send("PATCH", &format!("{RED}/security-policy"), Some(policy)).await.expect_status(200);
    let request = json!({"description": "", "role": "admin", "organization": "red"});
    let created = fixture.send("POST", "/api/v1/tokens", Some(request)).await.expect_status(201);
    fixture.create_token(&TestCredentials::Bearer(created.text("secret"))).await;

    harness.manager.state.db.run(sql("DELETE FROM documents WHERE kind = 'second factor'")).await.unwrap();
    fixture.edge.wait_for_entry(fixture.cluster, "the token has lost its access", has_no_access).await;
    fixture.fleet.harness.stop().await;
}

async fn an_edge_that_is_down_is_named_until_it_returns(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    let problems = async || -> Vec<EdgeProblem> {
        edges::problems(&harness.manager.state)
            .await
            .unwrap()
            .into_iter()
            .map(|(_, problem)| problem)
            .collect()
    };
    let mut second = FakeEdge::start(harness, "two").await;
    second.stop().await;

    // The first miss marks the edge, so that later requests hardly wait for it.
    for (host, limit) in [("a.example", Duration::from_secs(10)), ("b.example", Duration::from_secs(3))] {
        let started = tokio::time::Instant::now();
        let response =
            fixture.send("PATCH", LINK, Some(json!({"host_header": host}))).await.expect_status(202);
        assert!(started.elapsed() < limit, "{host}: {:?}", started.elapsed());
        assert_eq!(response.body["unconfirmed"]["edges"], json!([second.id.to_string()]));
        assert_eq!(fixture.entry().links[0].host_header, host);
        assert_eq!(problems().await, [EdgeProblem::NotFollowing]);
    }

    // An organization without links does not depend on the edges.
    harness.organization("blue").await;
    let blue = harness.member("blue", "bea@blue.example", "admin").await;
    let policy = Some(json!({"require_grant_approval": true}));
    harness
        .send(&blue, "PATCH", "/api/v1/organizations/blue/security-policy", policy)
        .await
        .expect_status(200);

    second.resume().await;
    assert_eq!(second.entry(fixture.cluster).links[0].host_header, "b.example");
    assert_eq!(problems().await, []);
    fixture.send("DELETE", LINK, None).await.expect_status(204);
    fixture.fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_without_its_database_changes_no_table() {
    let mut site = Site::new(None);
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    fixture
        .edge
        .wait_for_entry(fixture.cluster, "the trust has arrived", |entry| entry.node_trust.is_some())
        .await;
    fixture.create_token(&fixture.admin).await;
    let before = fixture.entry();

    fixture.fleet.harness.manager.state.db.close().await;
    let has_ended = |table: &EdgeTable| !table.is_following && table.last_error == Some(Code::Unavailable);
    fixture.edge.wait_until("the stream has ended", has_ended).await;
    let refusal = fixture.edge.client.clone().watch_links(WatchLinksRequest {}).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    assert_eq!(fixture.entry(), before);
    fixture.fleet.harness.stop().await;
}

async fn node_trust_follows_the_cell(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let cell = &fixture.fleet.cell;
    let edge = &fixture.edge;
    let cluster = fixture.cluster;

    edge.wait_for_entry(cluster, "the first link fetches the trust", |entry| entry.node_trust.is_some())
        .await;
    assert_eq!(
        fixture.entry().node_trust.unwrap().client_ca_der,
        [fixture.cluster_ca.cert_der().unwrap().to_vec()]
    );

    fixture.set_revoked_nodes(&["n1"]);
    cell.set_query_response(RevokeNodeQuery::NAME, "true".to_owned());
    fixture.send("POST", &format!("{SHOP}/nodes/n1/revoke"), None).await.expect_status(204);
    assert_eq!(revoked_nodes(&fixture.entry()), Some(vec!["n1"]));

    // The cell revokes a destroyed machine by itself.
    fixture.set_revoked_nodes(&["n1", "n2"]);
    cell.set_node_trust_digest(cluster, 7);
    edge.wait_for_entry(cluster, "n2 is revoked", |entry| revoked_nodes(entry) == Some(vec!["n1", "n2"]))
        .await;

    // A part of a list would admit revoked nodes.
    let name = "n".repeat(250);
    fixture.set_revoked_nodes(&vec![name.as_str(); 10_000]);
    cell.set_node_trust_digest(cluster, 8);
    let trusts_nobody = |entry: &ClusterLinkRoutes| entry.node_trust == Some(NodeTrust::default());
    edge.wait_for_entry(cluster, "an oversized report admits no node", trusts_nobody).await;

    // The cell reports no changes while the cluster has no links.
    cell.set_node_trust_digest(cluster, 0);
    fixture.send("DELETE", LINK, None).await.expect_status(204);
    let count = sql("SELECT COUNT(*) AS n FROM documents WHERE kind = 'node trust'");
    assert_eq!(fixture.fleet.harness.manager.state.db.one::<CountRow>(count).await.unwrap().unwrap().0, 0);
    fixture.fleet.harness.stop().await;
}

async fn assignments_follow_the_links_and_the_edges(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    let assigned = || -> ClusterLinks {
        let assignment = fixture.fleet.cell.assignment(fixture.cluster).unwrap_or_default();
        ClusterDirectives::from_json(&assignment.directives_json).unwrap_or_default().links
    };
    let wait_for_edges = async |expected: &[&str]| {
        let addresses = async || {
            let mut addresses: Vec<String> = assigned().edges.into_iter().map(|edge| edge.address).collect();
            addresses.sort();
            Ok(addresses)
        };
        WAIT.until("the cell has the edges", addresses, |addresses| addresses == expected).await.unwrap();
    };
    wait_for_edges(&["one.invalid:7444"]).await;
    let link = assigned().links.remove(0);
    assert_eq!(
        [link.url, link.namespace, link.service, link.port],
        [fixture.url.as_str(), "web", "api", "80"]
    );
    assert_eq!(assigned().edges[0].key_hash, "sha256:one");

    let second = FakeEdge::start(harness, "two").await;
    wait_for_edges(&["one.invalid:7444", "two.invalid:7444"]).await;
    let moved = ReportEdgeRequest { node_address: "two.invalid:1".to_owned(), ..second.report.clone() };
    second.client.clone().report_edge(moved).await.unwrap();
    wait_for_edges(&["one.invalid:7444", "two.invalid:1"]).await;

    let path = format!("/api/v1/fleet/members/{}", second.id);
    harness.send(&harness.operator_token().await, "DELETE", &path, None).await.expect_status(204);
    wait_for_edges(&["one.invalid:7444"]).await;
    second.wait_until("a removed edge gets no keys", |table| !table.is_following).await;

    let mut settings = harness.manager.state.config.clusters.clone();
    settings.link_origin = Some("https://apps.example.org".parse().unwrap());
    harness.manager.state.db.put_fleet_settings(&settings, None).await.unwrap();
    manager_core::settings::publish(&harness.manager.state).await;
    WAIT.assert("the cell has the new URL", async || assigned().links[0].url.ends_with(".org")).await;
    fixture.edge.wait_until("the edge has the new origin", |table| table.site.origin.ends_with(".org")).await;

    fixture.send("DELETE", LINK, None).await.expect_status(204);
    wait_for_edges(&[]).await;
    fixture.fleet.harness.stop().await;
}

async fn a_report_is_stored_and_checked(site: &mut Site) {
    let fixture = Box::pin(LinkFixture::start(site.database())).await;
    let harness = &fixture.fleet.harness;
    let state = &harness.manager.state;
    let mut client = fixture.edge.client.clone();
    let valid = || fixture.edge.report.clone();

    let in_days = |days: u64| harness.now() + Duration::from_secs(days * 24 * 3600);
    for (days, problem, expected) in [
        (60, "", None),
        (3, "", Some(EdgeProblem::CertificateExpiring(in_days(3)))),
        (60, "another name\n", Some(EdgeProblem::CertificateInvalid("another name".to_owned()))),
    ] {
        let certificate_expires_at_ms = in_days(days).as_millisecond();
        let report = ReportEdgeRequest {
            certificate_expires_at_ms,
            certificate_problem: problem.to_owned(),
            ..valid()
        };
        client.report_edge(report).await.unwrap();
        assert_eq!(edges::problems(state).await.unwrap().pop().map(|(_, problem)| problem), expected);
    }

    let usage = |sent_bytes| LinkUsage {
        cluster_id: fixture.cluster.to_string(),
        organization_id: fixture.red.to_string(),
        sent_bytes,
    };
    // Bytes are recorded only for a cluster that is on the bill, and the meter runs in the background.
    let is_metered = async || {
        let intervals = sql("SELECT COUNT(*) AS n FROM usage_intervals WHERE resource = 'control_plane'");
        state.db.one::<CountRow>(intervals).await.unwrap().is_some_and(|count| count.0 > 0)
    };
    WAIT.assert("the cluster is metered", is_metered).await;
    for sent_bytes in [100, 100, 250] {
        client.report_edge(ReportEdgeRequest { usage: vec![usage(sent_bytes)], ..valid() }).await.unwrap();
    }
    let recorded = state.db.one::<CountRow>(sql("SELECT sent_bytes AS n FROM link_traffic")).await.unwrap();
    assert_eq!(recorded.unwrap().0, 250);

    for report in [
        ReportEdgeRequest { node_address: "no address".to_owned(), ..valid() },
        ReportEdgeRequest { key_hash: String::new(), ..valid() },
        ReportEdgeRequest { run_id: "r".repeat(1000), ..valid() },
        ReportEdgeRequest { usage: vec![LinkUsage::default()], ..valid() },
    ] {
        assert_eq!(client.report_edge(report).await.unwrap_err().code(), Code::InvalidArgument);
    }
    fixture.fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn a_revocation_at_one_manager_waits_for_the_edge_of_another() {
    let mut postgres = TestPostgres::start().unwrap();
    let database: DatabaseUrl = postgres.database().unwrap().parse().unwrap();
    let fixture = Box::pin(LinkFixture::start(database.clone())).await;
    let other = Box::pin(Harness::start_with(config(database))).await;
    let far_edge = FakeEdge::start(&other, "two").await;

    let harness = &fixture.fleet.harness;
    let bob = harness.member("red", "bob@red.example", "developer").await;
    fixture.create_token(&bob).await;
    assert!(!has_no_access(&far_edge.entry(fixture.cluster)));

    let path = format!("{RED}/members/{}", harness.user_id("bob@red.example").await);
    other.send(&fixture.admin, "DELETE", &path, None).await.expect_status(204);
    assert!(has_no_access(&fixture.entry()) && has_no_access(&far_edge.entry(fixture.cluster)));

    other.stop().await;
    fixture.fleet.harness.stop().await;
}
