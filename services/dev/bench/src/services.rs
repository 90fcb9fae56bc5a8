//! A node's Service proxy against the real kernel, in namespaces of its own. Needs root.
//!
//! The proxy runs in this process and is told of objects directly: the API server's share is other rows'.

use std::collections::HashSet;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::Result;
use dev_netlab::{Host, PATIENCE};
use node_proxy::{NodeFacts, Proxy};
use serde_json::{Value, from_value, json};
use tokio::time::timeout;

use crate::table::Row;

/// Where all endpoints are: one namespace answers for the whole range.
const ENDPOINTS: &str = "10.128.0.0/12";

#[derive(Debug, clap::Args)]
pub struct Services {
    /// Services, of two endpoints each, that a proxy starts with
    #[arg(long, default_value_t = 10_000, value_parser = crate::at_least_one)]
    services_synced: usize,
    /// Services among which first packets are timed
    #[arg(long, default_value_t = 30_000, value_parser = crate::at_least_one)]
    services_dialled: usize,
    /// Endpoint changes, and connections, to time
    #[arg(long, default_value_t = 2_000, value_parser = crate::at_least_one)]
    services_samples: usize,
}

impl Services {
    pub fn figures(&self) -> Result<Vec<Row>> {
        let mut rows = self.changes()?;
        rows.push(self.first_packet()?);
        Ok(rows)
    }

    fn changes(&self) -> Result<Vec<Row>> {
        let (node, count) = (Host::create(), self.services_synced);
        let (proxy, _running, first_sync) = start(&node, count)?;
        let mut flips = Vec::new();
        node.block_on(async {
            for round in 0..self.services_samples {
                let changed = from_value(slice(round / 2 % count, round % 2 == 1))?;
                let started = Instant::now();
                proxy.slice(&changed);
                timeout(PATIENCE, proxy.synced()).await?;
                flips.push(started.elapsed());
            }
            anyhow::Ok(())
        })?;
        let [p50, p99] = [50, 99].map(|share| percentile_us(&mut flips, share) / 1000.0);
        Ok(vec![
            Row::new(
                format!("{count} Services of 2 endpoints, first sync"),
                format!("{first_sync:.2?}"),
                "under 2 s",
            ),
            Row::new(
                "the same, endpoint change to applied rule, p50 / p99",
                format!("{p50:.1} / {p99:.1} ms"),
                "p99 under 20 ms",
            ),
        ])
    }

    /// Against a node without any table, so that tracking the connection counts as the Service's cost. The two
    /// take turns, so that both meet the same machine.
    fn first_packet(&self) -> Result<Row> {
        let (bare, served, count) = (Path::new()?, Path::new()?, self.services_dialled);
        let _running = start(&served.node, count)?;
        let (mut direct, mut proxied) = (Vec::new(), Vec::new());
        let numbers: Vec<usize> = (0..self.services_samples).map(|round| round * 7919 % count).collect();
        for turn in numbers.chunks(100) {
            direct.extend(bare.connect(turn.iter().map(|number| (endpoint(*number, 0), 8080)))?);
            proxied.extend(served.connect(turn.iter().map(|number| (cluster_ip(*number), 80)))?);
        }
        let (direct, proxied) = (percentile_us(&mut direct, 50), percentile_us(&mut proxied, 50));
        let what =
            format!("first packet to one of {count} Services, p50 overhead over a direct {direct:.1} µs");
        Ok(Row::new(what, format!("{:.1} µs", proxied - direct), "under 15 µs"))
    }
}

/// From a pod through its node to the endpoints.
struct Path {
    node: Host,
    client: Host,
    listener: TcpListener,
}

impl Path {
    fn new() -> Result<Path> {
        let node = Host::create();
        let client = node.attach("veth0", &[("10.244.1.2", "10.244.1.1")]);
        let server = node.attach("veth1", &[("10.244.1.3", "10.244.1.1")]);
        node.sh(&format!("ip route add {ENDPOINTS} via 10.244.1.3"));
        server.sh(&format!("ip route add local {ENDPOINTS} dev lo"));
        Ok(Path { node, client, listener: server.enter(|| TcpListener::bind("0.0.0.0:8080"))? })
    }

    /// Times `connect`, which over virtual links is the whole handshake.
    fn connect(&self, targets: impl Iterator<Item = (Ipv4Addr, u16)> + Send) -> Result<Vec<Duration>> {
        let time = |target| {
            let started = Instant::now();
            let _stream = TcpStream::connect(target)?;
            let took = started.elapsed();
            self.listener.accept()?;
            Ok(took)
        };
        self.client.enter(|| targets.map(time).collect())
    }
}

/// A proxy with `count` Services in force, and how long that took from the first object that it was told.
fn start(node: &Host, count: usize) -> Result<(Proxy, tokio::runtime::Runtime, Duration)> {
    let (mut objects, mut names) = (Vec::new(), HashSet::new());
    for number in 0..count {
        let service = json!({
            "metadata": {"namespace": "bench", "name": format!("s{number}")},
            "spec": {"clusterIP": cluster_ip(number), "ports": [{"port": 80}]},
        });
        objects.push((from_value(service)?, from_value(slice(number, true))?));
        names.insert(("bench".to_owned(), format!("s{number}")));
    }
    let facts = NodeFacts { pod_cidrs: vec!["10.128.0.0/9".parse()?], ..NodeFacts::default() };
    let proxy = Proxy::new("bench", "here", facts, Vec::new());
    let started = Instant::now();
    let running = node.spawn({
        let proxy = proxy.clone();
        async move { proxy.run().await }
    });
    for (service, slice) in &objects {
        proxy.service(service);
        proxy.slice(slice);
    }
    proxy.services_complete(&names);
    proxy.slices_complete(&names);
    node.block_on(async { timeout(PATIENCE, proxy.synced()).await })?;
    Ok((proxy, running, started.elapsed()))
}

fn slice(number: usize, first_is_ready: bool) -> Value {
    let name = format!("s{number}");
    json!({
        "metadata": {"namespace": "bench", "name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"port": 8080}],
        "endpoints": [
            {"addresses": [endpoint(number, 0)], "nodeName": "other", "conditions": {"ready": first_is_ready}},
            {"addresses": [endpoint(number, 1)], "nodeName": "other"},
        ],
    })
}

fn cluster_ip(number: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 0, 1).to_bits() + number as u32)
}

fn endpoint(number: usize, which: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 1).to_bits() + 2 * number as u32 + which)
}

fn percentile_us(times: &mut [Duration], percent: usize) -> f64 {
    times.sort();
    times[times.len() * percent / 100].as_secs_f64() * 1e6
}
