//! Applies random edits to random workloads on fake nodes, while leaders are killed or paused until another
//! cell takes over.
//!
//! At the end, every workload must have converged, `history` must have seen no excess pod, and deleting the
//! workloads must leave nothing behind. Set `ROADSTEAD_SOAK_SECONDS=600` for the long run.

mod history;
mod nodes;
mod workloads;

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dev_testkit::ApiClient;
use nix::sys::signal::Signal;
use rand::prelude::*;
use reqwest::Method;
use serde_json::{Value, json};

use crate::faults::WAIT;
use crate::faults::cells::{ALL_CELLS, TestCells, others, with_cells};
use history::PodHistory;

const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";
const BATCH: &str = "/apis/batch/v1/namespaces/default";
const EDIT_INTERVAL: Duration = Duration::from_millis(200);
const EDITS_PER_FAULT: usize = 20;

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn workloads_converge_through_restarts_and_leader_changes() -> Result<()> {
    with_cells(async |cells| {
        let seconds = std::env::var("ROADSTEAD_SOAK_SECONDS").map_or(Ok(12), |text| text.parse())?;
        let replicas = ALL_CELLS.iter().map(|cell| cells.api(*cell)).collect::<Result<_>>()?;
        let api = SoakClient { replicas, current: Cell::new(0) };
        let history = PodHistory::default();
        let start = WAIT.until_ok("there is a revision", async || api.revision().await).await?;
        let soak = async {
            workloads::prepare(&api).await?;
            edit_under_faults(cells, &api, Duration::from_secs(seconds)).await?;
            WAIT.until_ok("all workloads have converged", async || workloads::check_converged(&api).await)
                .await?;
            WAIT.until_ok("nothing is left", async || workloads::clear(&api).await).await?;
            WAIT.until_ok("the history is complete", async || history.check_complete()).await
        };
        tokio::select! {
            outcome = soak => outcome?,
            ended = history.follow(&api, start) => bail!("the history has a gap: {ended:?}"),
            ended = nodes::run(&api) => bail!("the nodes have stopped: {ended:?}"),
        }
        history.check()
    })
}

/// Edits workloads and injects faults for `time`. At least one fault of each kind occurs, even on a slow
/// machine.
async fn edit_under_faults(cells: &mut TestCells, api: &SoakClient, time: Duration) -> Result<()> {
    let mut random = StdRng::seed_from_u64(6);
    let started = Instant::now();
    let mut faults = 0;

    while faults < 2 || started.elapsed() < time {
        let leader = cells.leader().await?;
        api.current.set(others(leader)[0]);
        for _ in 0..EDITS_PER_FAULT {
            tokio::time::sleep(EDIT_INTERVAL).await;
            workloads::edit(api, &mut random).await?;
        }

        // Inject the fault while the controllers are handling the last edit.
        tokio::time::sleep(Duration::from_millis(random.random_range(0..40))).await;
        let restarts = faults % 2 == 0;
        if restarts { cells.kill(leader) } else { cells.signal(leader, Signal::SIGSTOP) }?;
        workloads::edit(api, &mut random).await?;
        WAIT.until_ok("another cell is the leader", async || {
            (cells.leader().await? != leader).then_some(()).context("none")
        })
        .await?;

        if restarts { cells.start(leader) } else { cells.signal(leader, Signal::SIGCONT) }?;
        cells.wait_until_serving(leader).await?;
        faults += 1;
    }

    println!("{} edits, {faults} leader changes", faults * (EDITS_PER_FAULT + 1));
    Ok(())
}

/// A client for the cluster that uses a healthy replica.
struct SoakClient {
    replicas: Vec<ApiClient>,
    current: Cell<usize>,
}

impl SoakClient {
    fn client(&self) -> &ApiClient {
        &self.replicas[self.current.get()]
    }
    async fn revision(&self) -> Result<u64> {
        crate::faults::clients::revision(&self.client().get(&format!("{CORE}/pods")).await?)
    }
    async fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.client().get(path).await?["items"].take())?)
    }
    /// Creates an object. An existing object counts as success.
    async fn create(&self, path: &str, object: &Value) -> Result<()> {
        let (code, response) = self.client().call(Method::POST, path, Some(object)).await?;
        ensure!([201, 409].contains(&code), "{path}: {response}");
        Ok(())
    }
    /// Patches an object. Here and in `delete`, a missing object counts as success.
    async fn patch(&self, path: &str, patch: &Value) -> Result<()> {
        let request =
            self.client().request(Method::PATCH, path).header("content-type", "application/merge-patch+json");
        let response = request.body(patch.to_string()).send().await?;
        ensure!([200, 404].contains(&response.status().as_u16()), "{path}: {}", response.text().await?);
        Ok(())
    }
    async fn delete(&self, path: &str, mut options: Value) -> Result<()> {
        (options["apiVersion"], options["kind"]) = (json!("v1"), json!("DeleteOptions"));
        let (code, response) = self.client().call(Method::DELETE, path, Some(&options)).await?;
        ensure!([200, 202, 404].contains(&code), "{path}: {response}");
        Ok(())
    }
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn is_deleting(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Returns a number from a status or spec. A missing field means zero.
fn number(value: &Value) -> usize {
    value.as_u64().unwrap_or(0) as usize
}
