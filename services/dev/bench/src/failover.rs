//! Many clusters of three replicas on three cells: how soon a new one takes a write, and how soon all do again when
//! the cell that leads them is killed.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use dev_testkit::{ApiClient, Fleet, Kubeconfig, Options};
use fleet_model::CreateCluster;
use fleet_model::membership::CellState;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use serde_json::json;

use crate::at_least_one;
use crate::load::micros;
use crate::rows::millis;
use crate::table::Row;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ORGANIZATION: &str = "failover";
/// Clusters made one after the other, for the median.
const ONE_BY_ONE: usize = 20;
/// Creations in flight while the fleet is filled.
const FILLING: usize = 8;
/// Between two tries of a write; it adds to what is measured.
const RETRY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub struct Failover {
    /// Clusters of three replicas to create at the same time
    #[arg(long, default_value_t = 100, value_parser = at_least_one)]
    created_at_once: usize,
    /// Groups that the killed cell leads
    #[arg(long, default_value_t = 1_000, value_parser = at_least_one)]
    led_groups: usize,
}

impl Failover {
    /// From the request that creates a cluster to the answer to its first write, kubeconfig and TLS included.
    pub async fn first_writes(&self, binary: &Path) -> Result<Vec<Row>> {
        let (fleet, at_once) = (start(binary).await?, self.created_at_once);
        let took =
            |made: Vec<(ApiClient, Duration)>| made.into_iter().map(|(_, took)| took).collect::<Vec<_>>();
        let mut alone = took(create(&fleet, "alone", ONE_BY_ONE.min(at_once), 1).await?);
        let mut together = took(create(&fleet, "together", at_once, at_once).await?);
        let what = "create to first write, 3 replicas";
        Ok(vec![
            Row::new(
                format!("{what}, {} one by one, p50", alone.len()),
                percentile(&mut alone, 50),
                "under 100 ms",
            ),
            Row::new(format!("{what}, {at_once} at once, p99"), percentile(&mut together, 99), "under 2 s"),
        ])
    }

    /// From the kill to each cluster's next acknowledged write, through the gateway. Once with a cell that stays
    /// dead, and once with one that `up` starts again at once, whose recovery then shares the processors.
    pub async fn killed_leader(&self, binary: &Path) -> Result<Vec<Row>> {
        let mut rows = self.kill(binary, false).await?;
        rows.extend(self.kill(binary, true).await?);
        Ok(rows)
    }

    async fn kill(&self, binary: &Path, returns: bool) -> Result<Vec<Row>> {
        let (fleet, groups) = (start(binary).await?, self.led_groups);
        let clusters = create(&fleet, "led", groups, FILLING).await?;
        // Their replicas have nowhere to go, so only the leaders move.
        let manager = fleet.client()?;
        let others: [Slug; 2] = ["cell-2".parse()?, "cell-3".parse()?];
        try_join_all(others.iter().map(|cell| manager.set_cell_state(cell, CellState::Draining))).await?;
        let began = Instant::now();
        while manager.cells().await?.first().is_none_or(|cell| (cell.leaders as usize) < groups) {
            ensure!(
                began.elapsed() < PATIENCE,
                "cell-1 did not become the leader of all groups: {:?}",
                manager.cells().await?
            );
            tokio::time::sleep(RETRY).await;
        }
        // With all three draining, no leader is moved while this measures.
        manager.set_cell_state(&"cell-1".parse()?, CellState::Draining).await?;
        for (api, _) in &clusters {
            write(api, Instant::now()).await?;
        }
        let config = fleet.data().join("cells/cell-1/config.json").display().to_string();
        let cell = fleet.children(&config)?.pop().context("cell-1 is not running")?;
        if !returns {
            std::fs::remove_file(&config)?;
        }
        let killed = Instant::now();
        ensure!(std::process::Command::new("kill").args(["-9", &cell.to_string()]).status()?.success());
        let mut pauses = try_join_all(clusters.iter().map(|(api, _)| write(api, killed))).await?;
        let fate = if returns { "starts again" } else { "stays dead" };
        let what =
            format!("kill -9 of the cell that leads {groups} groups and {fate}, to each group's next write");
        Ok(vec![
            Row::new(format!("{what}, p50"), percentile(&mut pauses, 50), "under 1 s"),
            Row::new(format!("{what}, p99"), percentile(&mut pauses, 99), "under 3 s"),
        ])
    }
}

async fn start(binary: &Path) -> Result<Fleet> {
    let fleet = Fleet::start_binary(binary, Options { cells: 3, demo: false, ..Options::default() })?;
    fleet.client()?.create_organization(&ORGANIZATION.parse()?).await?;
    Ok(fleet)
}

/// Clusters that have taken a write, and how long each needed.
async fn create(
    fleet: &Fleet,
    prefix: &str,
    count: usize,
    at_once: usize,
) -> Result<Vec<(ApiClient, Duration)>> {
    let (manager, org): (_, Slug) = (fleet.client()?, ORGANIZATION.parse()?);
    let one = async |number: usize| {
        let request = CreateCluster {
            replicas: Some(3),
            ..CreateCluster::named(format!("{prefix}-{number}").parse()?)
        };
        let began = Instant::now();
        let cluster = manager.create_cluster(&org, &request).await?;
        if let Some(operation) = cluster.operation {
            manager.finished(&org, operation, PATIENCE, |_| {}).await?;
        }
        let api =
            ApiClient::new(&Kubeconfig::parse(&manager.kubeconfig(&org, cluster.id).await?.kubeconfig)?)?;
        write(&api, began).await.map(|took| (api, took))
    };
    stream::iter(0..count).map(one).buffer_unordered(at_once).try_collect().await
}

/// How long after `since` a write was acknowledged.
async fn write(api: &ApiClient, since: Instant) -> Result<Duration> {
    while let Err(error) = api.create(CONFIG_MAPS, &json!({"metadata": {"generateName": "w-"}})).await {
        ensure!(since.elapsed() < PATIENCE, "writes keep failing: {error:#}");
        tokio::time::sleep(RETRY).await;
    }
    Ok(since.elapsed())
}

fn percentile(times: &mut [Duration], percent: usize) -> String {
    times.sort_unstable();
    millis(micros(times[(times.len() * percent).div_ceil(100) - 1]))
}
