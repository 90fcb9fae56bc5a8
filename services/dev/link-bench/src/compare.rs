//! Sends the same loads directly to the application, through a private link, and through one and two Traefiks.
//!
//! Only the proxies' CPU time counts, from one idle moment to the next. The routes take turns, so that a change in the
//! machine's speed affects them alike. A row shows the round with the median CPU time.

use std::net::SocketAddr;
use std::num::NonZero;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dev_testkit::table::{format_time, print_cells, quantile};
use dev_testkit::usage::CpuReading;
use hyper::Version;

use crate::application::Application;
use crate::lab::Lab;
use crate::link::PrivateLink;
use crate::traefik::{NextHop, Traefik};
use crate::visitor::{Requests, SMALL_BYTES, Visitor};

/// As in the comparison with upstream's API server.
const IN_FLIGHT: usize = 64;

/// They open the connections and fill the proxies' pools before each measurement.
const WARM_UP_REQUESTS: usize = 1000;

const HEADER: [&str; 8] = [
    "route",
    "CPU time per request",
    "of the first proxy",
    "the link's, as a multiple",
    "throughput",
    "p50",
    "added to p50",
    "p99",
];

#[derive(Debug, clap::Args)]
pub struct CompareBench {
    /// Number of small requests in each round. A quarter of them are sent when they go one at a time
    #[arg(long, default_value = "20000")]
    requests: NonZero<usize>,
    /// Size of the download, in MiB
    #[arg(long, default_value = "1024")]
    download_mib: NonZero<usize>,
    /// Number of times that each route gets each load
    #[arg(long, default_value = "3")]
    rounds: NonZero<usize>,
}

/// A way to the application.
struct Route {
    name: &'static str,
    address: SocketAddr,
    /// The proxies, in the order in which a request passes them.
    pids: Vec<i32>,
}

struct Load {
    title: String,
    version: Version,
    requests: Requests,
}

struct Measurement {
    /// The CPU time of each proxy for the whole load.
    cpu: Vec<Duration>,
    elapsed: Duration,
    p50: Duration,
    p99: Duration,
}

impl Measurement {
    fn total_cpu(&self) -> Duration {
        self.cpu.iter().sum()
    }
}

impl CompareBench {
    /// Prints a table for each load.
    pub async fn run(&self, lab: &Lab, application: &Application) -> Result<()> {
        let link = PrivateLink::start(lab, application, None).await?;
        let back = Traefik::start(lab, NextHop::Plain(application.addresses.plain)).await?;
        let http2_front = Traefik::start(lab, NextHop::Tls(back.address, Version::HTTP_2)).await?;
        let http1_front = Traefik::start(lab, NextHop::Tls(back.address, Version::HTTP_11)).await?;

        let chain = |name: &'static str, front: &Traefik| Route {
            name,
            address: front.address,
            pids: vec![front.process.pid(), back.process.pid()],
        };
        let routes = [
            Route { name: "direct", address: application.addresses.tls, pids: Vec::new() },
            Route { name: "private link", address: link.edge.address, pids: link.pids().to_vec() },
            chain("two Traefiks, HTTP/2 between them", &http2_front),
            chain("two Traefiks, HTTP/1.1 between them", &http1_front),
            Route { name: "one Traefik", address: back.address, pids: vec![back.process.pid()] },
        ];

        for load in self.loads() {
            let medians = self.measure_rounds(lab, &load, &routes).await?;
            // The first two routes are the references.
            let rows: Vec<[String; 8]> = std::iter::zip(&routes, &medians)
                .map(|(route, measured)| format_row(route, load.requests, measured, &medians[0], &medians[1]))
                .collect();
            println!("{}:\n", load.title);
            print_cells(HEADER, &rows);
            println!();
        }
        Ok(())
    }

    fn loads(&self) -> Vec<Load> {
        let small =
            Requests { count: self.requests.get(), in_flight: IN_FLIGHT, response_bytes: SMALL_BYTES };
        let sequential = Requests { count: small.count.div_ceil(4), in_flight: 1, ..small };
        let download = Requests { count: 1, in_flight: 1, response_bytes: self.download_mib.get() << 20 };
        let kinds = [
            (format!("{} responses of {SMALL_BYTES} bytes, {IN_FLIGHT} in flight", small.count), small),
            (format!("{} responses of {SMALL_BYTES} bytes, one at a time", sequential.count), sequential),
            (format!("One download of {} MiB", self.download_mib), download),
        ];

        let mut loads = Vec::new();
        for (title, requests) in kinds {
            for version in [Version::HTTP_2, Version::HTTP_11] {
                loads.push(Load { title: format!("{title}, over {version:?}"), version, requests });
            }
        }
        loads
    }

    /// Returns the median round of each route.
    async fn measure_rounds(&self, lab: &Lab, load: &Load, routes: &[Route]) -> Result<Vec<Measurement>> {
        let mut by_route: Vec<Vec<Measurement>> = routes.iter().map(|_| Vec::new()).collect();
        for _ in 0..self.rounds.get() {
            for (route, rounds) in std::iter::zip(routes, &mut by_route) {
                let measured = measure(lab, load, route).await;
                rounds.push(measured.with_context(|| format!("{}, {}", load.title, route.name))?);
            }
        }
        Ok(by_route.into_iter().map(median).collect())
    }
}

/// The direct route has no CPU time, so its duration decides.
fn median(mut rounds: Vec<Measurement>) -> Measurement {
    rounds.sort_by_key(|round| (round.total_cpu(), round.elapsed));
    rounds.swap_remove(rounds.len() / 2)
}

async fn measure(lab: &Lab, load: &Load, route: &Route) -> Result<Measurement> {
    let visitor = Visitor::new(lab, route.address, load.version)?;
    visitor.send(Requests { count: WARM_UP_REQUESTS, response_bytes: SMALL_BYTES, ..load.requests }).await?;

    let before = read_when_idle(&route.pids).await?;
    let started = Instant::now();
    let mut latencies = visitor.send(load.requests).await?;
    let elapsed = started.elapsed();
    let after = read_when_idle(&route.pids).await?;

    Ok(Measurement {
        cpu: std::iter::zip(&after, &before).map(|(after, before)| after.since(before)).collect(),
        elapsed,
        p50: quantile(&mut latencies, 0.5).context("no request was sent")?,
        p99: quantile(&mut latencies, 0.99).context("no request was sent")?,
    })
}

/// Waits until all processes are idle, and reads the CPU time of each.
async fn read_when_idle(pids: &[i32]) -> Result<Vec<CpuReading>> {
    CpuReading::when_idle(pids).await?;
    pids.iter().map(|pid| CpuReading::read(&[*pid])).collect()
}

fn format_row(
    route: &Route,
    requests: Requests,
    measured: &Measurement,
    direct: &Measurement,
    link: &Measurement,
) -> [String; 8] {
    let count = requests.count as f64;
    let per_second = count / measured.elapsed.as_secs_f64();
    let throughput = match requests.count {
        1 => format!("{:.0} MB/s", per_second * requests.response_bytes as f64 / 1e6),
        _ => format!("{per_second:.0}/s"),
    };
    let [cpu, first_proxy, ratio, added] = match measured.cpu.first() {
        Some(first_proxy) => [
            format_time(measured.total_cpu().div_f64(count)),
            format_time(first_proxy.div_f64(count)),
            format!("{:.2}×", link.total_cpu().div_duration_f64(measured.total_cpu())),
            format_difference(measured.p50, direct.p50),
        ],
        None => <[String; 4]>::default(),
    };
    let name = route.name.to_owned();
    [name, cpu, first_proxy, ratio, throughput, format_time(measured.p50), added, format_time(measured.p99)]
}

fn format_difference(time: Duration, reference: Duration) -> String {
    let sign = if time < reference { '-' } else { '+' };
    format!("{sign}{}", format_time(time.abs_diff(reference)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measurement(cpu_ms: &[u64], p50_us: u64) -> Measurement {
        Measurement {
            cpu: cpu_ms.iter().copied().map(Duration::from_millis).collect(),
            elapsed: Duration::from_millis(500),
            p50: Duration::from_micros(p50_us),
            p99: Duration::from_millis(2),
        }
    }

    #[test]
    fn a_row_counts_both_proxies_and_compares_with_the_link_and_the_direct_route() {
        let route = Route { name: "chain", address: ([127, 0, 0, 1], 0).into(), pids: Vec::new() };
        let requests = Requests { count: 1000, in_flight: 1, response_bytes: SMALL_BYTES };
        let rounds = vec![measurement(&[900, 1], 1), measurement(&[1, 1], 1), measurement(&[250, 150], 700)];
        let direct = measurement(&[], 200);
        let link = measurement(&[60, 40], 300);
        assert_eq!(
            format_row(&route, requests, &median(rounds), &direct, &link),
            ["chain", "400 µs", "250 µs", "0.25×", "2000/s", "700 µs", "+500 µs", "2000 µs"]
        );
    }
}
