//! Measures a distant node, many WebSockets and many unused links. Each measurement starts its own edge and node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_edge_tunnel::{ALPN, AppConnection, LinkDialer, Refusal};
use dev_testkit::table::{ResultRow, format_time, quantile};
use dev_testkit::usage::{CpuReading, proc_status_bytes};
use futures::future::{BoxFuture, try_join_all};
use futures::{SinkExt, TryStreamExt};
use hyper::Version;
use node_client::PinnedServer;
use tokio::io::BufReader;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_util::sync::CancellationToken;

use crate::application::Application;
use crate::edge::EdgeProcess;
use crate::lab::{Lab, Process};
use crate::link::PrivateLink;
use crate::visitor::{self, Requests, SMALL_BYTES, Visitor, WebSocket};
use crate::{node, table};

const ROUND_TRIP: Duration = Duration::from_millis(30);

/// It takes ten seconds at 25 MB/s, and includes the growth of the stream's window.
const DISTANT_DOWNLOAD_MIB: usize = 256;

const WEBSOCKETS: usize = 2000;
const MESSAGES_PER_WEBSOCKET: usize = 20;

/// Time limit for opening all WebSockets, and for all their messages.
const WEBSOCKETS_TIMEOUT: Duration = Duration::from_secs(120);

const UNUSED_LINKS: u64 = 10_000;

/// An edge admits this many with a limit of 16,384 open files.
const IDLE_TUNNELS: u64 = 2000;

/// The allocator returns freed pages within a second.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Two heartbeats of each tunnel.
const IDLE_TIME: Duration = Duration::from_secs(10);

pub async fn distant_node(lab: &Lab, application: &Application) -> Result<Vec<ResultRow>> {
    let link = PrivateLink::start(lab, application, Some(ROUND_TRIP)).await?;
    let visitor = Visitor::new(lab, link.edge.address, Version::HTTP_2)?;
    let mut latencies =
        visitor.send(Requests { count: 51, in_flight: 1, response_bytes: SMALL_BYTES }).await?;
    let latency = quantile(&mut latencies, 0.5).context("no request was sent")?;
    ensure!(latency >= ROUND_TRIP, "a request took only {latency:?}, so the relay was bypassed");

    let bytes = DISTANT_DOWNLOAD_MIB << 20;
    let elapsed = visitor.get(bytes).await?;
    Ok(vec![
        ResultRow::new(
            format!("one download of {DISTANT_DOWNLOAD_MIB} MiB, with {ROUND_TRIP:?} between node and edge"),
            format!("{:.0} MB/s", bytes as f64 / 1e6 / elapsed.as_secs_f64()),
        ),
        ResultRow::new("a small request over the same tunnel, p50", format_time(latency)),
    ])
}

pub async fn websockets(lab: &Lab, application: &Application) -> Result<Vec<ResultRow>> {
    let link = PrivateLink::start(lab, application, None).await?;
    let edge_before = settled_bytes(&link.edge.process).await?;
    let node_before = settled_bytes(&link.node).await?;

    let opening = visitor::open_websockets(lab, link.edge.address, WEBSOCKETS);
    let mut sockets = timeout(WEBSOCKETS_TIMEOUT, opening).await.context("opening took too long")??;

    let cpu_before = CpuReading::when_idle(&link.pids()).await?;
    let exchanges = try_join_all(sockets.iter_mut().enumerate().map(exchange_messages));
    let latencies = timeout(WEBSOCKETS_TIMEOUT, exchanges).await.context("a message got no echo")??;
    let cpu = CpuReading::when_idle(&link.pids()).await?.since(&cpu_before);
    let mut latencies = latencies.concat();

    let edge_growth = settled_bytes(&link.edge.process).await?.saturating_sub(edge_before);
    let node_growth = settled_bytes(&link.node).await?.saturating_sub(node_before);
    Ok(vec![
        ResultRow::new(
            "WebSockets through one node, all sending at once",
            format!("{} with {} echoes", sockets.len(), latencies.len()),
        ),
        ResultRow::new(
            "the same, p99 of an echo",
            format_time(quantile(&mut latencies, 0.99).context("no message was sent")?),
        ),
        ResultRow::new(
            "the same, CPU time of edge and node per echo",
            format_time(cpu.div_f64(latencies.len() as f64)),
        ),
        ResultRow::new("the same, added memory of the edge", mib(edge_growth)),
        ResultRow::new("the same, added memory of the node", mib(node_growth)),
    ])
}

/// Returns the time until each echo. No two messages are equal, so an echo on the wrong WebSocket fails.
async fn exchange_messages((number, socket): (usize, &mut WebSocket)) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for round in 0..MESSAGES_PER_WEBSOCKET {
        let message = Message::text(format!("message {round} of WebSocket {number}"));
        let started = Instant::now();
        socket.send(message.clone()).await?;
        let echo = socket.try_next().await?.context("a WebSocket has closed")?;
        ensure!(echo == message, "the echo of {message:?} is {echo:?}");
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

/// Each link has a cluster and an organization of its own, which takes the most memory. A cluster that has nodes also
/// keeps up to three tunnels to each edge, so their cost is measured too.
pub async fn unused_links(lab: &Lab) -> Result<Vec<ResultRow>> {
    let without_links = settled_bytes(&EdgeProcess::start(lab, 0).await?.process).await?;
    let edge = EdgeProcess::start(lab, UNUSED_LINKS).await?;
    let with_links = settled_bytes(&edge.process).await?;

    let mut tunnels = open_idle_tunnels(lab, &edge).await?;
    let pids = [edge.process.pid()];
    let cpu_before = CpuReading::when_idle(&pids).await?;
    let started = Instant::now();
    sleep(IDLE_TIME).await;
    let cores = CpuReading::read(&pids)?.since(&cpu_before).div_duration_f64(started.elapsed());
    let with_tunnels = settled_bytes(&edge.process).await?;
    ensure!(tunnels.try_join_next().is_none(), "the edge has closed a tunnel; allow 16,384 open files");

    let bytes_per_tunnel = with_tunnels.saturating_sub(with_links) / IDLE_TUNNELS;
    Ok(vec![
        ResultRow::new("resident memory of an edge without links", mib(without_links)),
        ResultRow::new(
            format!("the same, with {UNUSED_LINKS} unused links in as many clusters, without tunnels"),
            mib(with_links),
        ),
        ResultRow::new(
            format!("the same, with {IDLE_TUNNELS} idle tunnels"),
            format!("{}, or {:.1} KiB per tunnel", mib(with_tunnels), bytes_per_tunnel as f64 / 1024.0),
        ),
        ResultRow::new("CPU of the edge with those tunnels", format!("{:.1} % of a core", cores * 100.0)),
    ])
}

/// Dials the edge as a node of each of the first clusters. A task ends when its tunnel does.
async fn open_idle_tunnels(lab: &Lab, edge: &EdgeProcess) -> Result<JoinSet<std::io::Result<()>>> {
    // The API server's address is never dialed.
    let connector = node::connector(&lab.ca, dev_testkit::free_port()?)?;
    let mut tunnels = JoinSet::new();
    for number in 0..IDLE_TUNNELS {
        let server = PinnedServer {
            address: edge.node_address.to_string(),
            server_name: base_edge_tunnel::server_name(&table::cluster_id(number)),
            key_hash: edge.key_hash.clone(),
            alpn: ALPN,
        };
        let stream = connector.connect_pinned(&server, BufReader::new).await?;
        tunnels.spawn(base_edge_tunnel::serve(stream, Arc::new(NoPods), CancellationToken::new()));
    }
    Ok(tunnels)
}

struct NoPods;

impl LinkDialer for NoPods {
    fn dial<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, Result<AppConnection, Refusal>> {
        Box::pin(std::future::ready(Err(Refusal::NoReadyPod)))
    }
}

/// Returns a process's resident memory, after it has had the time to return what it has freed.
async fn settled_bytes(process: &Process) -> Result<u64> {
    sleep(SETTLE_TIME).await;
    proc_status_bytes(process.pid(), "VmRSS:")
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
