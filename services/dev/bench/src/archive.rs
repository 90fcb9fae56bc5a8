//! How far the archive is behind, and how long it takes to fork and to restore a cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use dev_testkit::{ApiClient, Fleet, Kubeconfig, Options};
use fleet_model::archive::{CreateFork, Point, RestoreCluster};
use futures::stream::{self, StreamExt, TryStreamExt};
use hdrhistogram::Histogram;
use serde_json::json;

use crate::at_least_one;
use crate::load::{IN_FLIGHT, micros};
use crate::rows::millis;
use crate::table::Row;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[derive(Debug, clap::Args)]
pub struct Archive {
    /// ConfigMaps of the cluster that is archived and forked
    #[arg(long, default_value_t = 10_000, value_parser = at_least_one)]
    archived: usize,
    /// Forks to make, and writes to follow into the archive
    #[arg(long, default_value_t = 8, value_parser = at_least_one)]
    forks: usize,
}

impl Archive {
    /// On a fleet of its own.
    pub async fn figures(&self, binary: &Path) -> Result<Vec<Row>> {
        let fleet = Fleet::start_binary(binary, Options::default())?;
        let (manager, api) = (fleet.client()?, ApiClient::new(&fleet.kubeconfig()?)?);
        let demo: Slug = "demo".parse()?;
        let empty = create(&api, "first".to_owned()).await?;

        // Each write follows a flush at once, and so waits as long as any does.
        let follow = async {
            let mut lags = Histogram::<u64>::new(3)?;
            for number in 0..self.forks {
                let revision = create(&api, format!("followed-{number}")).await?;
                let written = Instant::now();
                while manager
                    .restore_points(&demo, &demo)
                    .await?
                    .windows
                    .iter()
                    .all(|one| one.last.revision < revision)
                {
                    ensure!(
                        written.elapsed() < Duration::from_secs(60),
                        "revision {revision} was not backed up in time"
                    );
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                lags.record(micros(written.elapsed()))?;
            }
            Ok(lags)
        };
        let fill = stream::iter(0..self.archived).map(|number| create(&api, format!("filler-{number}")));
        let (lags, _) = tokio::try_join!(follow, fill.buffer_unordered(IN_FLIGHT).try_collect::<Vec<_>>())?;

        let mut forks = Histogram::<u64>::new(3)?;
        for number in 0..self.forks {
            let (name, started): (Slug, _) = (format!("fork-{number}").parse()?, Instant::now());
            let request = CreateFork {
                source: demo.to_string(),
                name: name.clone(),
                point: Point::Latest,
                replicas: None,
            };
            manager.fork(&demo, &request).await?;
            let config = Kubeconfig::parse(&manager.kubeconfig(&demo, &name).await?.kubeconfig)?;
            ApiClient::new(&config)?.get(&format!("{CONFIG_MAPS}/filler-{}", self.archived - 1)).await?;
            forks.record(micros(started.elapsed()))?;
        }

        let to = |revision| RestoreCluster { point: Point::Revision(revision), with_rbac: false };
        let full = manager.restore(&demo, &demo, &to(empty)).await?.previous_revision;
        let started = Instant::now();
        let written = manager.restore(&demo, &demo, &to(full)).await?.written;
        let restored = micros(started.elapsed());

        let fork =
            format!("fork of {} ConfigMaps of 1 KiB to its first read, {} times", self.archived, self.forks);
        Ok(vec![
            Row::new(
                format!("acknowledged write to backup, {} times, slowest", self.forks),
                millis(lags.max()),
                "at most 10 s",
            ),
            Row::new(format!("{fork}, p50"), millis(forks.value_at_quantile(0.5)), "under 1 s"),
            Row::new(format!("{fork}, slowest"), millis(forks.max()), "under 1 s"),
            Row::new(format!("restore of {written} objects"), millis(restored), ""),
        ])
    }
}

/// Its revision.
async fn create(api: &ApiClient, name: String) -> Result<u64> {
    let made = api
        .create(CONFIG_MAPS, &json!({"metadata": {"name": name}, "data": {"x": "x".repeat(1024)}}))
        .await?;
    Ok(made["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.parse()?)
}
