//! Tests the links of `roadstead up` where containers cannot run.

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, TestFleet};
use reqwest::Method;

use super::WAIT;
use super::application::TestCluster;
use super::visitor::{TestLink, Visitor};

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_link_to_simulated_nodes_says_that_no_container_runs() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { nodes: 1, unprivileged: true, ..FleetOptions::default() })?;
    fleet.with_diagnostics(visit(&fleet))
}

fn visit(fleet: &TestFleet) -> Result<()> {
    let demo = TestCluster::demo(fleet);
    demo.kubectl.ok("create deployment web --image=roadstead.local/demo:1")?;
    demo.kubectl.ok("expose deployment web --port=8080")?;

    let output = demo.cli("link create web --service default/web:8080")?;
    let domain = format!(".links.localhost:{}\n", fleet.links_address()?.port());
    let suffix = output.strip_prefix("http://web--demo-").and_then(|rest| rest.strip_suffix(domain.as_str()));
    ensure!(suffix.is_some_and(|suffix| suffix.len() == 6), "{output}");
    let link = TestLink::new(&output);

    // A script is refused, and a browser is sent through the sign-in host to the console.
    let visitor = Visitor::new(fleet.link_client()?)?;
    let navigation = |link: &TestLink| visitor.request(Method::GET, link, "/").header("accept", "text/html");
    visitor.wait_for(&link, "/", 401, "This link is private")?;
    let redirect_of = |request: reqwest::RequestBuilder| -> Result<String> {
        let response = visitor.block_on(async { Ok(request.send().await?) })?;
        Ok(response.headers().get("location").context("there is no redirect")?.to_str()?.to_owned())
    };
    let location = redirect_of(navigation(&link))?;
    ensure!(location == format!("{}/.roadstead/begin?next=%2F", link.url), "{location}");

    let sign_in_host = TestLink::new(&format!("http://sign-in{domain}"));
    let host = link.url.trim_start_matches("http://");
    let path = format!("/.roadstead/start?host={host}&challenge={}", "a".repeat(43));
    let start = visitor.request(Method::GET, &sign_in_host, &path).header("sec-fetch-site", "same-origin");
    let location = redirect_of(start)?;
    ensure!(location.contains(&format!(":{}/links/open?", fleet.manager.port())), "{location}");

    let link = link.with_token(&demo.token("web")?);
    let open = || visitor.send(navigation(&link))?.check(503, "no container runs");
    let page = WAIT.blocking_until_ok("the page names the simulation", open)?;
    ensure!(page.body.starts_with("<!doctype html>"), "{}", page.body);
    Ok(())
}
