//! Measures the CPU time of common API operations, and compares it with a stock Kubernetes control plane and
//! with the floor.
//!
//! [`plan`] lists the loads, [`generator`] sends them, and [`upstream`] and [`floor`] start the other servers. The
//! servers run one after the other and get the same requests. `docs/performance.md` has the method.

pub mod floor;
pub mod generator;
pub mod plan;
pub mod training;
mod upstream;
mod watch;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use dev_testkit::{FleetOptions, TestFleet};

use self::floor::FloorServer;
use self::generator::Measurement;
use self::plan::{Operation, Step};
use self::upstream::UpstreamControlPlane;
use crate::client_path::{self, ClientPath};
use crate::profiler::Profiler;
use crate::server::replicated_cluster_config;
use crate::subject::ServerUnderTest;
use crate::table::{format_time, print_cells};

/// The size of the warm-up, relative to the measured run.
const WARM_UP_SCALE: f64 = 0.03;

#[derive(Debug, clap::Args)]
pub struct CompareBench {
    /// Directory with etcd, kube-apiserver, kube-controller-manager and kube-scheduler, to compare with.
    /// Without --only, no other section runs
    #[arg(long, value_name = "DIR", value_parser = upstream::parse_directory)]
    pub upstream: Option<PathBuf>,
    /// Rows of the section `compare` to measure. Default: all
    #[arg(long, value_delimiter = ',')]
    rows: Vec<Operation>,
    /// Factor for the numbers of objects and requests in the sections `compare` and `curves`
    #[arg(long, default_value_t = 1.0, value_parser = parse_scale)]
    pub scale: f64,
    /// The way in which the clients of the section `compare` reach Roadstead
    #[arg(long, default_value = "gateway")]
    client_path: ClientPath,
    /// Measure the floor even without --upstream
    #[arg(long)]
    floor: bool,
    /// Time between the writes that watchers receive, in milliseconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    event_interval_ms: u64,
    /// Use other objects in `compare` and `leases`, for the training of `cargo xtask dist --pgo`
    #[arg(long)]
    pub training: bool,
    /// Directory in which `perf record` writes a profile of Roadstead for each row of `compare` and `leases`
    #[arg(long, value_name = "DIR")]
    pub profiles: Option<PathBuf>,
}

fn parse_scale(text: &str) -> Result<f64, String> {
    let scale = text.parse().ok().filter(|scale: &f64| scale.is_finite() && *scale > 0.0);
    scale.ok_or_else(|| "expected a number above 0".to_owned())
}

impl CompareBench {
    /// Measures each server and prints the table. Upstream gets one etcd member for each replica.
    pub async fn run(&self, binary: &Path, replicas: u8) -> Result<()> {
        let roadstead = {
            let options = FleetOptions { cells: replicas, demo: false, ..FleetOptions::default() };
            let fleet = TestFleet::start_binary(binary, options)?;
            let config = replicated_cluster_config(&fleet, "compare", Some(replicas)).await?;
            let cells = fleet.children("cell")?;
            let gateways = fleet.children("gateway")?;
            eprintln!("Roadstead's PIDs: cells {cells:?}, gateways {gateways:?}, manager {}", fleet.pid()?);

            let followers = client_path::followers(&fleet, &config).await?;
            let config = self.client_path.apply(&fleet, config).await?;
            let server = ServerUnderTest::cluster(&fleet, config)?.with_followers(followers);
            self.measure("Roadstead", &server, self.profiles.as_deref()).await?
        };

        let mut upstream = Vec::new();
        if let Some(directory) = &self.upstream {
            let control_plane = UpstreamControlPlane::start(directory, replicas).await?;
            let measured = self.measure("upstream", &control_plane.server(), None).await;
            upstream = measured.with_context(|| control_plane.logs())?;
        }

        let mut steps = self.steps("measured", self.scale, self.selected());
        steps.retain(|step| step.row.is_some());
        let mut floor = Vec::new();
        if self.floor || self.upstream.is_some() {
            let server = FloorServer::start(binary).await?;
            for (step, ours) in steps.iter().zip(&roadstead) {
                floor.push(server.measure(&step.load, &ours.response).await.context("the floor")?);
            }
        }

        let mut lines = Vec::new();
        for (index, row) in steps.iter().filter_map(|step| step.row.as_ref()).enumerate() {
            lines.push(cells(&row.label, &roadstead[index], upstream.get(index), floor.get(index)));
        }

        let header = [
            "CPU time per operation",
            "Roadstead",
            "upstream",
            "ratio",
            "floor",
            "times the floor",
            "p50 latency",
            "p99 latency",
            "upstream's p99",
            "the floor's p99",
        ];
        print_cells(header, &lines);
        Ok(())
    }

    fn selected(&self) -> &[Operation] {
        if self.rows.is_empty() { Operation::value_variants() } else { &self.rows }
    }

    fn steps(&self, namespace: &str, scale: f64, operations: &[Operation]) -> Vec<Step> {
        plan::steps(
            namespace,
            scale,
            Duration::from_millis(self.event_interval_ms),
            operations,
            self.training,
        )
    }

    /// Warms the server up, and returns one measurement for each row.
    async fn measure(
        &self,
        name: &str,
        server: &ServerUnderTest,
        profiles: Option<&Path>,
    ) -> Result<Vec<Measurement>> {
        plan::prepare(&server.client()?, &["warm-up", "measured"]).await.with_context(|| name.to_owned())?;
        // Nodes have no namespace, so those of a warm-up would take part in the measurement.
        let mut warm_up = self.selected().to_vec();
        warm_up.retain(|operation| *operation != Operation::Schedule);
        for step in self.steps("warm-up", self.scale * WARM_UP_SCALE, &warm_up) {
            step.load.run(server).await.with_context(|| format!("{name}: warm-up"))?;
        }

        let mut measurements = Vec::new();
        for step in self.steps("measured", self.scale, self.selected()) {
            let Some(row) = &step.row else {
                step.load.run(server).await.with_context(|| format!("{name}: setup"))?;
                continue;
            };

            let profiler = profiles.map(|directory| Profiler::start(server, directory, &row.name));
            let _profiler = profiler.transpose()?;
            let measured = step.load.measure(server).await;
            let measured = measured.with_context(|| format!("{name}: {}", row.label))?;

            eprintln!(
                "{name}: {}: {} of CPU time each, {:.0}/s, response of {} bytes",
                row.name,
                format_time(measured.cpu_per_operation),
                measured.per_second,
                measured.response.len()
            );
            measurements.push(measured);
        }

        eprintln!("{name}: {} MiB of memory after the last row", server.memory_bytes()? >> 20);
        Ok(measurements)
    }
}

fn cells(
    label: &str,
    roadstead: &Measurement,
    upstream: Option<&Measurement>,
    floor: Option<&Measurement>,
) -> [String; 10] {
    let ours = roadstead.cpu_per_operation;
    let ratio = upstream.map(|upstream| upstream.cpu_per_operation.div_duration_f64(ours));
    let time = |time: Option<Duration>| time.map(format_time).unwrap_or_default();
    let factor = |factor: Option<f64>| factor.map(|factor| format!("{factor:.1}×")).unwrap_or_default();
    [
        label.to_owned(),
        format_time(ours),
        time(upstream.map(|upstream| upstream.cpu_per_operation)),
        factor(ratio),
        time(floor.map(|floor| floor.cpu_per_operation)),
        factor(floor.map(|floor| ours.div_duration_f64(floor.cpu_per_operation))),
        time(roadstead.p50),
        time(roadstead.p99),
        time(upstream.and_then(|upstream| upstream.p99)),
        time(floor.and_then(|floor| floor.p99)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_refused() {
        assert_eq!(parse_scale("0.3"), Ok(0.3));
        for text in ["0", "-1", "NaN", "inf", "large"] {
            assert!(parse_scale(text).is_err(), "{text}");
        }
        assert_eq!(upstream::parse_directory("/no/such"), Err("/no/such/etcd is missing".to_owned()));
    }
}
