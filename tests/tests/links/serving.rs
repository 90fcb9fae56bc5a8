//! Serves an application on two real nodes through an edge with a certificate. The scenarios of `access` share the
//! fleet.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use dev_testkit::{FleetOptions, LINK_DOMAIN, Scenarios, TestEdge, TestEdges, TestFleet};
use fleet_model::billing::{BillingStatement, meters};
use nix::unistd::Pid;
use reqwest::{Method, Version};
use serde_json::{Value, json};

use super::application::TestCluster;
use super::visitor::{TestLink, Visitor};
use super::{WAIT, access, read_metric, start_fleet, wait_for_tunnels};
use crate::access::while_paused;

/// The size of an upload or a download. It exceeds every buffer and initial window on the way.
const LARGE_BYTES: usize = 32 << 20;

/// The running application of the cluster `demo`.
pub(super) struct LinkedApplication<'a> {
    pub cluster: TestCluster<'a>,
    /// It speaks only HTTP/1.1, so it can open WebSockets.
    pub visitor: Visitor,
    /// The private link `web`, to both pods.
    pub web: TestLink,
    /// The public link `open`, to both pods.
    pub open: TestLink,
    /// The private links `pod-0` and `pod-1`, to one pod each.
    pub pods: [TestLink; 2],
}

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn links_serve_only_their_pods_to_their_visitors() -> Result<()> {
    let mut edges = TestEdges::new(1)?;
    let fleet = start_fleet(&mut edges, FleetOptions { nodes: 2, ..FleetOptions::default() })?;
    fleet.with_diagnostics(run_scenarios(&fleet, &mut edges))
}

fn run_scenarios(fleet: &TestFleet, edges: &mut TestEdges) -> Result<()> {
    let scenarios = Scenarios::from_env();
    let app = scenarios.run_required("create", || create_links(fleet, edges))?;
    let edge = &edges.edges[0];

    scenarios.run("http1", || check_protocol(&app, &app.visitor, Version::HTTP_11));
    scenarios.run("http2", || check_protocol(&app, &Visitor::new(edges.client()?)?, Version::HTTP_2));
    scenarios.run("http2_pod", || reaches_a_pod_that_speaks_only_http2(&app));
    scenarios.run("websocket", || carries_a_websocket(&app));
    scenarios.run("config_map", || publishes_its_urls(&app));
    scenarios.run("usage", || bills_what_the_edge_has_sent(&app, edge));

    scenarios.run("endpoints", || access::ignores_endpoints_written_by_hand(&app));
    // It counts the edge's tunnels, so it runs before the fork has a node.
    scenarios.run("network_policy", || access::obeys_network_policies(&app, edge));
    scenarios.run("other_tokens", || access::refuses_other_tokens(&app));
    scenarios.run("fork", || access::serves_a_fork_until_its_node_is_revoked(&app, edge));
    scenarios.run("switch", || access::obeys_the_operators_switch(&app));
    scenarios.run("suspension", || access::is_off_during_a_suspension(&app));

    scenarios.run("outage", || serves_without_manager_and_cell(&app, &mut edges.edges[0]));
    scenarios.finish()
}

fn create_links<'a>(fleet: &'a TestFleet, edges: &TestEdges) -> Result<LinkedApplication<'a>> {
    let cluster = TestCluster::demo(fleet);
    let visitor = Visitor::new(edges.client()?.http1_only())?;
    cluster.deploy()?;
    cluster.wait_for_pods()?;

    // A cluster's first link takes longest, because its nodes have no tunnels yet.
    let started = Instant::now();
    let open = cluster.create_public_link("open", "web:80")?;
    visitor.wait_until_served(&open)?;
    println!("from `link create` to the first response: {:.2?} (promised: 2s)", started.elapsed());
    ensure!(open.url.starts_with("https://open--demo-") && open.url.ends_with(LINK_DOMAIN), "{}", open.url);

    let web = cluster.create_link("web", "web:http")?;
    let pods = [cluster.create_link("pod-0", "web-0:80")?, cluster.create_link("pod-1", "web-1:80")?];
    visitor.wait_until_served(&web)?;
    let first = visitor.wait_until_served(&pods[0])?;
    let second = visitor.wait_until_served(&pods[1])?;
    ensure!(first["pod"] == "web-0" && second["pod"] == "web-1", "{first} {second}");
    ensure!(first["node"] != second["node"], "both pods run on {}", first["node"]);

    wait_for_tunnels(&edges.edges[0], 2)?;
    Ok(LinkedApplication { cluster, visitor, web, open, pods })
}

fn check_protocol(app: &LinkedApplication<'_>, visitor: &Visitor, version: Version) -> Result<()> {
    let page = visitor.get(&app.web, "/")?.check(200, "Shop")?;
    ensure!(page.version == version, "the response has {:?}", page.version);
    visitor.get(&app.web.without_token(), "/")?.check(401, "This link is private")?;

    check_headers(app, visitor).context("headers")?;
    check_stream(visitor, &app.pods[0]).context("stream")?;
    check_upload(visitor, &app.web).context("upload")
}

/// Compares all headers, so that one with the token would be noticed under any name.
fn check_headers(app: &LinkedApplication<'_>, visitor: &Visitor) -> Result<()> {
    let links = app.cluster.links()?;
    for (link, user) in [(&app.web, Some(&links["web"].created_by)), (&app.open, None)] {
        let request = visitor
            .request(Method::GET, link, "/request")
            .bearer_auth("for-the-application")
            .header("roadstead-user", "someone@example.com")
            .header("x-forwarded-for", "192.0.2.1")
            .header("x-forwarded-host", "other.example.test")
            .header("x-forwarded-proto", "http");
        let actual = visitor.send(request)?.description()?["headers"].take();

        let host = link.url.trim_start_matches("https://");
        let mut expected = json!({
            "accept": "*/*", "authorization": "Bearer for-the-application", "host": host,
            "x-forwarded-for": "127.0.0.1", "x-forwarded-host": host,
            "x-forwarded-port": "443", "x-forwarded-proto": "https",
        });
        if let Some(user) = user {
            expected["roadstead-user"] = json!(user);
        }
        ensure!(actual == expected, "expected {expected}, but got {actual}");
    }
    Ok(())
}

/// The pod sends the second chunk only after the visitor has got the first.
fn check_stream(visitor: &Visitor, pod: &TestLink) -> Result<()> {
    visitor.block_on(async {
        let mut response = visitor.request(Method::GET, pod, "/stream").send().await?.error_for_status()?;
        let mut received: Vec<u8> = Vec::new();
        while received != b"first" {
            received.extend(response.chunk().await?.context("the response has ended early")?);
        }

        visitor.request(Method::GET, pod, "/release").send().await?.error_for_status()?;
        let rest = response.text().await?;
        ensure!(rest == "second", "{rest:?}");
        Ok(())
    })
}

fn check_upload(visitor: &Visitor, link: &TestLink) -> Result<()> {
    // The pattern's length is prime, so chunks in the wrong order change the hash.
    let pattern: Vec<u8> = (0..251).collect();
    let body = pattern.repeat(LARGE_BYTES / pattern.len());
    let expected = hex::encode(digest(&SHA256, &body));

    let description =
        visitor.send(visitor.request(Method::POST, link, "/upload").body(body))?.description()?;
    ensure!(description["sha256"] == expected.as_str(), "the pod has got another body: {description}");
    Ok(())
}

fn reaches_a_pod_that_speaks_only_http2(app: &LinkedApplication<'_>) -> Result<()> {
    let link = app.cluster.create_link("multiplexed", "web:81")?;
    app.visitor.wait_for(&link, "/", 200, "served over HTTP/2").map(drop)
}

fn carries_a_websocket(app: &LinkedApplication<'_>) -> Result<()> {
    let mut socket = app.visitor.open_websocket(&app.web)?;
    ["one", "two", "three"].into_iter().try_for_each(|text| socket.check_echo(text))
}

fn publishes_its_urls(app: &LinkedApplication<'_>) -> Result<()> {
    let expected = app.cluster.url_variables()?;
    ensure!(expected["LINK_POD_0_URL"] == app.pods[0].url.as_str(), "{expected}");

    let read = || -> Result<Value> {
        Ok(serde_json::from_str(
            &app.cluster.kubectl.ok("get configmap roadstead-links -o jsonpath={.data}")?,
        )?)
    };
    WAIT.blocking_until(&format!("the ConfigMap has {expected}"), read, |actual| *actual == expected)
        .map(drop)
}

fn bills_what_the_edge_has_sent(app: &LinkedApplication<'_>, edge: &TestEdge) -> Result<()> {
    let sent_bytes = || read_metric(edge, "roadstead_edge_sent_bytes_total");
    let before = sent_bytes()?;
    let download = app.visitor.get(&app.web, &format!("/bytes?{LARGE_BYTES}"))?.check(200, "x")?;
    ensure!(download.body.len() == LARGE_BYTES, "the download has {} bytes", download.body.len());

    // The response's headers count too.
    let expected = before + LARGE_BYTES as u64..before + LARGE_BYTES as u64 + 1024;
    WAIT.blocking_until_ok("the statement has the download", || {
        let statement: BillingStatement =
            serde_json::from_str(&app.cluster.fleet.cli("billing statement -o json")?)?;
        let lines = statement.lines.iter().filter(|line| line.meter == meters::LINK_SENT);
        let billed: u64 = lines.map(|line| line.quantity).sum();
        ensure!(
            expected.contains(&billed) && billed == sent_bytes()?,
            "it has {billed} bytes, not {expected:?}"
        );
        Ok(())
    })
}

/// The nodes of `up` end with it, and its manager runs in the same process. So this pauses the processes.
fn serves_without_manager_and_cell(app: &LinkedApplication<'_>, edge: &mut TestEdge) -> Result<()> {
    let fleet = app.cluster.fleet;
    let cell = Pid::from_raw(*fleet.children("cell")?.first().context("there is no cell")?);
    let check_access = || -> Result<()> {
        app.visitor.get(&app.open, "/")?.check(200, "Shop")?;
        app.visitor.get(&app.web.without_token(), "/")?.check(401, "This link is private")?;
        app.visitor.open_websocket(&app.web)?.check_echo("hello")
    };

    let outage = || {
        let is_connected = || read_metric(edge, "roadstead_edge_manager_connected");
        WAIT.blocking_until("the edge has lost the manager", is_connected, |value| *value == 0)?;
        check_access().context("before the edge's restart")?;

        edge.kill()?;
        edge.start()?;
        app.visitor.wait_until_served(&app.open)?;
        check_access().context("after the edge's restart")
    };
    while_paused(fleet.pid()?, || while_paused(cell, outage))
}
