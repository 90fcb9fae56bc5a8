//! Restarts the edges, replaces a node and kills the cell under steady requests.
//!
//! No request passes through a cell, so none may fail. The clients send POST, which an edge never repeats. They try the
//! next edge if one refuses the connection, as they would with two DNS addresses.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{FleetOptions, TestEdges, TestFleet};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use reqwest::Method;

use super::application::TestCluster;
use super::visitor::{TestLink, Visitor};
use super::{WAIT, start_fleet, wait_for_tunnels};

/// Each client sends a request after this pause, so an outage of a twentieth of a second is noticed.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

/// The number of responses that each client must get after a disruption.
const MIN_RESPONSES: usize = 10;

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn no_request_fails_while_edges_a_node_and_the_cell_are_replaced() -> Result<()> {
    let mut edges = TestEdges::new(2)?;
    let fleet = start_fleet(&mut edges, FleetOptions::default())?;
    fleet.with_diagnostics(run(&fleet, &mut edges))
}

fn run(fleet: &TestFleet, edges: &mut TestEdges) -> Result<()> {
    let demo = TestCluster::demo(fleet);
    demo.cli("nodepool create workers --size 2 --timeout 3m")?;
    demo.deploy()?;
    demo.wait_for_pods()?;
    let link = demo.create_link("web", "web:80")?;

    // Each edge starts with one client for HTTP/1.1 and one for HTTP/2.
    let first = edges.edges[0].address;
    let second = edges.edges[1].address;
    let mut clients = Vec::new();
    for addresses in [vec![first, second], vec![second, first]] {
        for builder in [edges.client_via(addresses.clone())?.http1_only(), edges.client_via(addresses)?] {
            let visitor = Visitor::new(builder)?;
            visitor.wait_until_served(&link)?;
            clients.push(SteadyClient { visitor, record: Mutex::default() });
        }
    }
    edges.edges.iter().try_for_each(|edge| wait_for_tunnels(edge, 2))?;

    let is_stopping = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for client in &clients {
            scope.spawn(|| client.keep_requesting(&link, &is_stopping));
        }
        let outcome = disrupt(&demo, edges, &clients);
        is_stopping.store(true, Ordering::Relaxed);
        outcome
    })?;
    check_failures(&clients)
}

fn disrupt(demo: &TestCluster<'_>, edges: &mut TestEdges, clients: &[SteadyClient]) -> Result<()> {
    check_progress(clients).context("before any disruption")?;

    // As in an upgrade, the second edge stops as soon as the first is ready again.
    for (stopped, other) in [(0, 1), (1, 0)] {
        let other_address = edges.edges[other].address;
        let edge = &mut edges.edges[stopped];
        edge.stop()?;
        check_progress(clients).with_context(|| format!("without {}", edge.name))?;
        let used: Vec<_> = clients.iter().map(|client| client.record.lock().last_edge).collect();
        ensure!(used.iter().all(|address| *address == Some(other_address)), "the clients use {used:?}");
        edge.start()?;
    }

    replace_node(demo)?;
    check_progress(clients).context("the node's replacement")?;

    kill_cell(demo, &Visitor::new(edges.client()?)?)?;
    check_progress(clients).context("the cell's crash")
}

/// Replaces a node that is a carrier and runs one of the pods.
fn replace_node(demo: &TestCluster<'_>) -> Result<()> {
    let node = demo.kubectl.ok("get pod web-0 -o jsonpath={.spec.nodeName}")?;
    demo.cli(&format!("nodepool replace-machine workers {node} --yes --wait"))?;

    let listing = || demo.kubectl.ok("get nodes,pods -o wide");
    WAIT.blocking_until("the node is gone", listing, |text| !text.contains(node.as_str()))?;
    demo.wait_for_pods()
}

/// Returns once the nodes follow the next cell, which `up` starts.
fn kill_cell(demo: &TestCluster<'_>, visitor: &Visitor) -> Result<()> {
    let cell = *demo.fleet.children("cell")?.first().context("there is no cell")?;
    kill(Pid::from_raw(cell), Signal::SIGKILL)?;
    demo.wait_for_pods()?;

    visitor.wait_until_served(&demo.create_link("later", "web-0:80")?).map(drop)
}

struct SteadyClient {
    visitor: Visitor,
    record: Mutex<ClientRecord>,
}

#[derive(Default)]
struct ClientRecord {
    responses: usize,
    last_edge: Option<SocketAddr>,
    failures: Vec<String>,
}

impl SteadyClient {
    fn keep_requesting(&self, link: &TestLink, is_stopping: &AtomicBool) {
        while !is_stopping.load(Ordering::Relaxed) {
            let request = self.visitor.request(Method::POST, link, "/orders").body("tea");
            let outcome = self.visitor.send(request).and_then(|page| page.check(200, "sha256"));
            match outcome {
                Ok(page) => {
                    let mut record = self.record.lock();
                    record.responses += 1;
                    record.last_edge = page.edge;
                }
                Err(error) => {
                    self.record.lock().failures.push(format!("{}: {error:#}", jiff::Timestamp::now()))
                }
            }
            std::thread::sleep(REQUEST_INTERVAL);
        }
    }
}

/// Waits for further responses, because a client that hangs reports no failures either.
fn check_progress(clients: &[SteadyClient]) -> Result<()> {
    let before: Vec<usize> = clients.iter().map(|client| client.record.lock().responses).collect();
    for (client, before) in clients.iter().zip(before) {
        let responses = || check_failures(clients).map(|()| client.record.lock().responses);
        WAIT.blocking_until("further responses", responses, |count| *count >= before + MIN_RESPONSES)?;
    }
    Ok(())
}

fn check_failures(clients: &[SteadyClient]) -> Result<()> {
    for (index, client) in clients.iter().enumerate() {
        let record = client.record.lock();
        let first = record.failures.first();
        ensure!(
            first.is_none(),
            "client {index} has {} failures, the first is {first:?}",
            record.failures.len()
        );
    }
    Ok(())
}
