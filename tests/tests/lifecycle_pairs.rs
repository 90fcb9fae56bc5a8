//! Issues every pair of lifecycle operations at once, each pair on a cluster of its own.
//!
//! Each pair is a scenario with a name such as `delete-wake`.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base_poll::Wait;
use client_rest::ManagerClient;
use dev_testkit::{FleetOptions, Scenarios, TestFleet};
use futures::future::join;
use futures::stream::{self, StreamExt};
use serde_json::{Value, json};

const ORG: &str = "/api/v1/organizations/pairs";
/// A rollback needs the opposite version from an upgrade, so their pair is tried with the upgraded cluster only.
const ACTIONS: [&str; 10] = [
    "delete",
    "hibernate",
    "wake",
    "resize",
    "restore",
    "fork",
    "rotations",
    "upgrade",
    "rollback",
    "settings",
];
/// Most of a pair's time is spent waiting.
const CONCURRENT_PAIRS: usize = 6;
/// The value that the action `settings` sets. It is too long to take effect during the test.
const HIBERNATE_AFTER_SECONDS: u32 = 7200;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn every_pair_of_operations_ends_in_a_sane_state() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    let client = fleet.client()?;
    client.post::<Value>("/api/v1/organizations", Some(&json!({"name": "pairs"}))).await?;
    let pairs = (0..ACTIONS.len())
        .flat_map(|first| (first..ACTIONS.len()).map(move |second| [ACTIONS[first], ACTIONS[second]]));

    let scenarios = Scenarios::from_env();
    stream::iter(pairs)
        .for_each_concurrent(CONCURRENT_PAIRS, async |pair| {
            scenarios.run_async(&pair.join("-"), check(&client, pair)).await;
        })
        .await;
    fleet.with_diagnostics(scenarios.finish())
}

async fn check(client: &ManagerClient, pair: [&str; 2]) -> Result<()> {
    let name = pair.join("-");
    let request = json!({"name": name, "replicas": 1, "kubernetes_version": "1.35"});
    let created: Value = client.post(&format!("{ORG}/clusters"), Some(&request)).await?;
    let id = created["id"].as_str().context("no ID")?;
    let path = format!("{ORG}/clusters/{id}");
    settle(client, id).await?;
    if pair.contains(&"rollback") {
        client.post::<Value>(&format!("{path}/upgrade"), Some(&json!({}))).await?;
        settle(client, id).await?;
    }

    let (first, second) = join(issue(client, id, pair[0], "a"), issue(client, id, pair[1], "b")).await;
    let accepted = [first?, second?];
    // An upgrade of an upgraded cluster is refused, but the other action of every pair is valid.
    ensure!(accepted.contains(&true), "both requests were refused");
    if pair.into_iter().zip(accepted).any(|outcome| outcome == ("delete", true)) {
        settle(client, id).await?;
        ensure!(
            client.get::<Value>(&path).await.is_err_and(|error| error.is_not_found()),
            "the cluster remains"
        );
        client.post::<Value>(&format!("{ORG}/deleted-clusters/{id}/recover"), Some(&json!({}))).await?;
    }
    // An operation may wait for as long as the cluster is hibernated.
    issue(client, id, "wake", "").await?;
    let operations = settle(client, id).await?;

    let succeeded = |kind: &str| {
        operations.iter().filter(|one| one["kind"] == kind && one["state"] == "succeeded").count()
    };
    let cluster: Value = client.get(&path).await?;
    ensure!(cluster["state"] == "ready" && cluster["hibernation"].is_null(), "{cluster}");
    if pair.into_iter().zip(accepted).any(|outcome| outcome == ("settings", true)) {
        let settings: Value = client.get(&format!("{path}/settings")).await?;
        ensure!(
            settings["hibernate_after_seconds"] == HIBERNATE_AFTER_SECONDS,
            "a change was lost: {settings}"
        );
    }
    // A canceled operation may have got far enough to take effect.
    if operations.iter().all(|operation| operation["state"] != "cancelled") {
        let is_upgraded = succeeded("cluster.upgrade") > succeeded("cluster.rollback");
        let version = if is_upgraded { "v1.36.0" } else { "v1.35.0" };
        let replicas: u8 = if succeeded("cluster.resize") > 0 { 3 } else { 1 };
        ensure!(
            cluster["kubernetes_version"] == version && cluster["replicas"] == replicas,
            "{cluster} after {operations:?}"
        );
    }
    let read = async || Ok(client.get::<Value>(&format!("{path}/proxy/api/v1/namespaces/default")).await?);
    Wait::up_to(SETTLE_TIMEOUT).every_ms(100).until_ok("the cluster serves", read).await?;
    Ok(())
}

/// Returns true if the request is accepted, and false if it is refused because of the cluster's state.
async fn issue(client: &ManagerClient, id: &str, action: &str, suffix: &str) -> Result<bool> {
    let path = format!("{ORG}/clusters/{id}");
    let (target, body) = match action {
        "resize" => (format!("{path}/resize"), json!({"replicas": 3})),
        "restore" => (format!("{path}/restore"), json!({"point": "latest"})),
        "rotations" => (format!("{path}/rotations"), json!({"target": "ca"})),
        "upgrade" => (format!("{path}/upgrade"), json!({"version": "1.36"})),
        "settings" => {
            (format!("{path}/settings"), json!({"hibernate_after_seconds": HIBERNATE_AFTER_SECONDS}))
        }
        "fork" => (
            format!("{ORG}/forks"),
            json!({"source": id, "name": format!("copy-{suffix}-{}", &id[24..]), "replicas": 1}),
        ),
        _ => (format!("{path}/{action}"), json!({})),
    };
    let outcome = match action {
        "delete" => client.delete(&path).await,
        "settings" => client.patch::<Value>(&target, &body).await.map(drop),
        _ => client.post::<Value>(&target, Some(&body)).await.map(drop),
    };
    match outcome {
        Ok(()) | Err(client_rest::ClientError::Unconfirmed(_)) => Ok(true),
        Err(error) if matches!(error.status(), Some(404 | 409 | 503)) => Ok(false),
        Err(error) => bail!("{action}: {error}"),
    }
}

/// Waits until none of the cluster's operations is running, and returns them.
async fn settle(client: &ManagerClient, id: &str) -> Result<Vec<Value>> {
    let list = async |filter: &str| -> Result<Vec<Value>> {
        let mut operations: Vec<Value> =
            client.all_pages(&format!("{ORG}/operations?limit=500{filter}")).await?;
        operations.retain(|operation| operation["cluster"] == id);
        Ok(operations)
    };
    let read = async || {
        // Poll the short list, because the full one grows to hundreds of operations.
        let running = list("&state=running").await?;
        if running.is_empty() { list("").await } else { Ok(running) }
    };
    let have_ended = |all: &Vec<Value>| all.iter().all(|operation| operation["state"] != "running");
    Wait::up_to(SETTLE_TIMEOUT).every_ms(200).until("the operations end", read, have_ended).await
}
