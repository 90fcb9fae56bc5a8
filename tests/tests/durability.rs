//! Checks that no acknowledged write is lost. The cell is killed with SIGKILL during writes, and the data is
//! verified after each restart.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{ApiClient, FleetOptions, TestFleet};
use futures::stream::{self, StreamExt};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use reqwest::Method;
use serde_json::json;

use crate::faults::revision;

/// The kills are spread over this time after the first request.
const MAX_KILL_DELAY: Duration = Duration::from_millis(350);
/// Number of concurrent creates. It is high so that the kill finds some in every stage of a write.
const CONCURRENT_CREATES: usize = 1000;

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn acknowledged_objects_survive_kill_9() -> Result<()> {
    kill_during_creates(5)
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn acknowledged_objects_survive_kill_9_long() -> Result<()> {
    kill_during_creates(20)
}

fn kill_during_creates(rounds: u32) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let fleet = TestFleet::start(FleetOptions::default())?;
    runtime.block_on(async {
        let api = ApiClient::new(&fleet.kubeconfig()?)?;
        let mut acknowledged = BTreeSet::new();
        for round in 0..rounds {
            acknowledged.append(&mut round_of_creates(&fleet, &api, round, rounds).await?);
            wait_until_serving(&api).await?;
            let stored = names(&api).await?;
            let lost: Vec<_> = acknowledged.difference(&stored).collect();
            ensure!(lost.is_empty(), "round {round}: {} acknowledged objects are lost: {lost:?}", lost.len());
        }
        ensure!(!acknowledged.is_empty(), "nothing was ever acknowledged");
        println!("{rounds} rounds, {} objects acknowledged, none lost", acknowledged.len());
        Ok(())
    })
}

/// Starts the creates, kills the cell while they run, and returns the names that were acknowledged.
async fn round_of_creates(
    fleet: &TestFleet,
    api: &ApiClient,
    round: u32,
    rounds: u32,
) -> Result<BTreeSet<String>> {
    let cells = fleet.children("cell")?;
    let cell = *cells.first().context("no cell is running")?;

    let killed = Arc::new(AtomicBool::new(false));
    let acknowledgement = Arc::new(tokio::sync::Notify::new());
    let killer = {
        let killed = killed.clone();
        let acknowledgement = acknowledgement.clone();
        // Vary the delay between rounds. Early kills hit the first batch, and late ones a full pipeline.
        let delay = MAX_KILL_DELAY * (round + 1) / rounds;
        tokio::spawn(async move {
            if round + 1 == rounds {
                // On a busy machine, all earlier kills may have come before the first response.
                let _ = tokio::time::timeout(Duration::from_secs(10), acknowledgement.notified()).await;
            }
            tokio::time::sleep(delay).await;
            killed.store(true, Ordering::SeqCst);
            kill(Pid::from_raw(cell), Signal::SIGKILL)
        })
    };

    let creates = stream::iter(0..CONCURRENT_CREATES).map(|number| {
        let api = api.clone();
        async move {
            let name = format!("r{round}-{number}");
            let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"n": name}});
            let request = api.request(Method::POST, "/api/v1/namespaces/default/configmaps").json(&body);
            let response = request.timeout(Duration::from_secs(10)).send().await;
            response.is_ok_and(|response| response.status() == 201).then_some(name)
        }
    });

    let created = creates.buffer_unordered(CONCURRENT_CREATES).filter_map(std::future::ready);
    let acknowledged = created.inspect(|_| acknowledgement.notify_one()).collect().await;
    killer.await??;
    ensure!(killed.load(Ordering::SeqCst));
    Ok(acknowledged)
}

async fn wait_until_serving(api: &ApiClient) -> Result<()> {
    let wait = Wait::up_to(Duration::from_secs(60)).every_ms(50);
    let request = || api.request(Method::GET, "/readyz").timeout(Duration::from_secs(2));
    wait.until_true("the cell restarts", async || Ok(request().send().await?.status() == 200)).await
}

async fn names(api: &ApiClient) -> Result<BTreeSet<String>> {
    let list = api.get("/api/v1/namespaces/default/configmaps").await?;
    let items = list["items"].as_array().context("no items")?;
    Ok(items.iter().filter_map(|item| item["metadata"]["name"].as_str()).map(str::to_owned).collect())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_deleted_object_stays_deleted_and_revisions_only_grow() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let fleet = TestFleet::start(FleetOptions::default())?;
    runtime.block_on(async {
        let api = ApiClient::new(&fleet.kubeconfig()?)?;
        let path = "/api/v1/namespaces/default/configmaps";
        let created = api.create(path, &json!({"metadata": {"name": "gone"}})).await?;
        let (code, _) = api.call(Method::DELETE, &format!("{path}/gone"), None).await?;
        ensure!(code == 200);
        let cell = *fleet.children("cell")?.first().context("no cell is running")?;
        kill(Pid::from_raw(cell), Signal::SIGKILL)?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        wait_until_serving(&api).await?;
        let (code, _) = api.call(Method::GET, &format!("{path}/gone"), None).await?;
        ensure!(code == 404, "a deleted object reappeared");
        let next = api.create(path, &json!({"metadata": {"name": "next"}})).await?;
        ensure!(revision(&next)? > revision(&created)? + 1, "{next} after {created}");
        Ok(())
    })
}
