//! Prepares a fork with a guest, and another tenant's public link, for the steps in `tests/console/link-guest.mjs`.

use anyhow::{Context, Result};
use dev_testkit::{FleetOptions, LINK_DOMAIN, TestEdges, TestFleet};

use super::application::TestCluster;
use super::start_fleet;
use super::visitor::{TestLink, Visitor};
use crate::console::{run_script, scripts};

const GUEST: &str = "guest@example.com";

#[test]
#[ignore = "needs root and Chromium; run `cargo xtask test --system`"]
fn a_guest_uses_a_forks_link_until_their_removal() -> Result<()> {
    let scripts = scripts()?;
    let mut edges = TestEdges::new(1)?;
    let extra_args = vec!["--local-machines-for=rival".to_owned()];
    let fleet = start_fleet(&mut edges, FleetOptions { extra_args, ..FleetOptions::default() })?;
    let environment = fleet.with_diagnostics(prepare(&fleet, &edges))?;

    run_script(&scripts, "link-guest.mjs", &fleet, |command| {
        command.envs(environment);
    })
}

/// Returns the script's environment variables, once all links serve.
fn prepare(fleet: &TestFleet, edges: &TestEdges) -> Result<Vec<(&'static str, String)>> {
    let rival = TestCluster::create_rival(fleet)?;
    rival.cli("nodepool create workers --size 1 --wait=false")?;
    rival.kubectl.ok("create deployment web --image=roadstead.local/demo:1")?;
    rival.kubectl.ok("expose deployment web --port=8080")?;
    let rival_link = rival.create_public_link("web", "web:8080")?;

    let demo = TestCluster::demo(fleet);
    demo.deploy()?;
    demo.create_link("api", "web:80")?;
    demo.create_link("web", "web:80")?;
    let fork = TestCluster::create_fork(fleet)?;
    fork.cli("nodepool create workers --size 1 --wait=false")?;

    // The invitation leads to the link that was shared last.
    let links = fork.links()?;
    let visitor = Visitor::new(edges.client()?)?;
    for name in ["api", "web"] {
        fork.cli(&format!("link share {name} {GUEST}"))?;
        visitor.wait_until_served(&TestLink::new(&links[name].url).with_token(&fork.token(name)?))?;
    }
    visitor.wait_for(&rival_link, "/", 200, "web-")?;

    let ca_file = fleet.data().join("links-ca.pem");
    std::fs::write(&ca_file, edges.ca_pem())?;
    Ok(vec![
        ("CONSOLE_HOST_RULES", format!("MAP *.{LINK_DOMAIN} {}", edges.edges[0].address)),
        ("CONSOLE_LINKS_CA", ca_file.display().to_string()),
        ("CONSOLE_GUEST", GUEST.to_owned()),
        ("CONSOLE_INVITATION", mailed_invitation(fleet)?),
        ("CONSOLE_WEB_LINK", links["web"].url.clone()),
        ("CONSOLE_API_LINK", links["api"].url.clone()),
        ("CONSOLE_RIVAL_LINK", rival_link.url),
    ])
}

/// Returns the URL in the only invitation that the fleet has sent.
fn mailed_invitation(fleet: &TestFleet) -> Result<String> {
    let mut messages = String::new();
    for entry in std::fs::read_dir(fleet.data().join("mail"))? {
        messages += &std::fs::read_to_string(entry?.path())?;
    }
    let url = messages.lines().find(|line| line.contains("/accept#"));
    url.map(str::to_owned).with_context(|| format!("there is no invitation in:\n{messages}"))
}
