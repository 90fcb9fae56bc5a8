//! Tests that unused clusters become idle and then hibernate, without any effect on their users.
//!
//! The scenarios run concurrently on one fleet, each with its own cluster. Most of the time is spent waiting
//! for a CronJob's next minute and for a node's grace period.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base_ids::Slug;
use base_poll::Wait;
use client_rest::ManagerClient;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, Scenarios, TestFleet};
use fleet_model::ActivityState::{self, Active, Hibernated, Idle};
use fleet_model::{CreateCluster, UpdateCluster};
use reqwest::{Method, Response};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::faults::revision;

const TIMEOUT: Duration = Duration::from_secs(120);
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

#[test]
#[ignore = "slow; run `cargo xtask test --system`"]
fn unused_clusters_idle_and_hibernate_transparently() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let extra_args = ["--idle-after", "1s", "--hibernate-after", "2s"].map(str::to_owned).into();
    let env = vec![("ROADSTEAD_LOG", "info,openraft=error,cell_server=debug,cell_backup=debug".to_owned())];
    let mut fleet =
        TestFleet::start(FleetOptions { cells: 3, demo: false, extra_args, env, ..FleetOptions::default() })?;
    let scenarios = Scenarios::from_env();
    let outcome = runtime.block_on(run_scenarios(&scenarios, &mut fleet));
    outcome.and_then(|()| scenarios.finish()).with_context(|| fleet.logs())
}

async fn run_scenarios(scenarios: &Scenarios, fleet: &mut TestFleet) -> Result<()> {
    fleet.client()?.create_organization(&"cool".parse()?).await?;
    let (idle, suspended, ..) = tokio::join!(
        scenarios.run_async("wake_by_client", only_authenticated_clients_wake_it(fleet)),
        scenarios.run_async("manual_hibernation", manual_hibernation_of_three_replicas(fleet)),
        scenarios.run_async("wake_by_cron_job", a_cron_job_wakes_it(fleet)),
        scenarios.run_async("io_error", wake_recovers_from_io_error(fleet)),
        scenarios.run_async("racing_requests", no_request_fails_during_hibernation_and_wake(fleet)),
        scenarios.run_async("node_failure", idles_with_a_node_and_detects_its_failure(fleet)),
        scenarios.run_async("compression", compressed_objects_are_readable(fleet)),
    );

    // Two scenarios continue after a restart, which would disturb the others.
    scenarios.run_required("restart", || fleet.kill().and_then(|()| fleet.restart()))?;
    if let Some(idle) = idle {
        scenarios.run_async("wake_by_client", stays_hibernated_after_a_restart(idle)).await;
    }
    if let Some(suspended) = suspended {
        scenarios.run_async("manual_hibernation", stays_suspended_after_a_restart(fleet, suspended)).await;
    }
    Ok(())
}

async fn only_authenticated_clients_wake_it(fleet: &TestFleet) -> Result<Cluster> {
    let cluster = Cluster::create(fleet, "idle", 1).await?;
    let before = cluster.write("before").await?;
    let token = cluster.manager.join_token(&cluster.org, &cluster.name).await?.token;
    let anonymous = ApiClient::anonymous(&cluster.config)?;
    let status_of = async |path: &str, token: &str| -> Result<u16> {
        Ok(anonymous.request(Method::GET, path).bearer_auth(token).send().await?.status().as_u16())
    };
    let stays_hibernated =
        async || Ok(status_of("/readyz", "").await? == 200 && cluster.activity().await? == Hibernated);
    sleep(Duration::from_secs(2)).await;
    wait_until("it hibernates despite anonymous requests", stays_hibernated).await?;

    let wakes = cluster.logged(fleet, "woken")?;
    let guessed = format!("{}.0123456789abcdef", &token[..6]);
    for (path, token, code) in [
        ("/version", "", 200),
        ("/openid/v1/jwks", "", 401),
        (MAPS, "", 401),
        ("/version", "nonsense", 401),
        ("/api", &guessed, 401),
    ] {
        ensure!(status_of(path, token).await? == code, "{path} with {token:?}");
    }
    let info = anonymous.get("/api/v1/namespaces/kube-public/configmaps/cluster-info").await?;
    ensure!(
        info["data"][format!("jws-kubeconfig-{}", &token[..6])].is_string(),
        "no node could join: {info}"
    );
    let labels: UpdateCluster = serde_json::from_value(json!({"labels": {"a": "b"}}))?;
    cluster.manager.update_cluster(&cluster.org, &cluster.name, &labels).await?;
    sleep(Duration::from_secs(1)).await;
    ensure!(cluster.logged(fleet, "woken")? == wakes, "an anonymous request or a label change woke it");
    ensure!(status_of("/api", &token).await? == 200);
    wait_until("the token woke it", async || Ok(cluster.logged(fleet, "woken")? == wakes + 1)).await?;

    cluster.wait_until_hibernated().await?;
    let mut watch = cluster.watch(&format!("{MAPS}?watch=1&resourceVersion={}", revision(&before)?)).await?;
    sleep(Duration::from_secs(5)).await;
    cluster.write("after").await?;
    wait_for_text(&mut watch, "\"after\"").await?;
    drop(watch);
    cluster.wait_until_hibernated().await?;
    Ok(cluster)
}

async fn manual_hibernation_of_three_replicas(fleet: &TestFleet) -> Result<Cluster> {
    let cluster = Cluster::create(fleet, "held", 3).await?;
    cluster.write("before").await?;
    cluster.wait_until_hibernated().await?;
    cluster.write("after").await?;
    let watch = cluster.watch(&format!("{MAPS}?watch=1")).await?;
    let output = fleet.roadstead(&[
        "cluster",
        "hibernate",
        "held",
        "--org",
        "cool",
        "--reason",
        "over budget",
        "--yes",
    ])?;
    ensure!(output.contains("hibernated"), "{output}");
    watch.bytes().await.context("the watch did not end")?;
    check_requests_rejected(&cluster).await?;
    // Issuing a kubeconfig needs the cluster's keys, so it opens the cluster.
    cluster.manager.kubeconfig(&cluster.org, &cluster.name).await?;
    check_requests_rejected(&cluster).await?;
    let closed = async || Ok(cluster.logged(fleet, "hibernated")? == cluster.logged(fleet, "woken")? + 3);
    wait_until("all replicas are closed again", closed).await?;
    Ok(cluster)
}

async fn check_requests_rejected(cluster: &Cluster) -> Result<()> {
    for (api, sees_reason) in [(&cluster.api, true), (&ApiClient::anonymous(&cluster.config)?, false)] {
        let (code, status) = api.call(Method::GET, MAPS, None).await?;
        ensure!(code == 503 && status.to_string().contains("over budget") == sees_reason, "{code} {status}");
    }
    Ok(())
}

async fn wake_recovers_from_io_error(fleet: &TestFleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "unlucky", 1).await?;
    cluster.write("before").await?;
    cluster.wait_until_hibernated().await?;
    // Only an open replica knows its budget, so this also shows that the request wakes nothing.
    let usage = cluster.manager.cluster_usage(&cluster.org, &cluster.name).await?;
    ensure!(usage.memory.budget_bytes.is_none() && usage.storage.used_keys > 0, "{usage:?}");
    let checkpoint_path =
        |cell| fleet.data().join(format!("cells/cell-{cell}/store/checkpoints/{}.checkpoint", cluster.id));
    let checkpoint = (1..=3).map(checkpoint_path).find(|file| file.exists()).context("no checkpoint")?;
    let moved_path = fleet.data().join("away");
    std::fs::rename(&checkpoint, &moved_path)?;
    std::fs::create_dir(&checkpoint)?;
    let serves = async || Ok(cluster.api.get(&format!("{MAPS}/before")).await.is_ok());
    ensure!(!serves().await?, "it woke without its checkpoint");
    std::fs::remove_dir(&checkpoint)?;
    std::fs::rename(&moved_path, &checkpoint)?;
    wait_until("it serves again", serves).await
}

async fn a_cron_job_wakes_it(fleet: &TestFleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "cron", 3).await?;
    let pod = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": pod}}});
    let cron_job = json!({"metadata": {"name": "tick"}, "spec": spec});
    cluster.api.create("/apis/batch/v1/namespaces/default/cronjobs", &cron_job).await?;
    cluster.wait_until_hibernated().await?;
    wait_until("it wakes by itself", async || Ok(cluster.activity().await? != Hibernated)).await?;
    let has_job = async || Ok(cluster.api.get("/apis/batch/v1/jobs").await?["items"][0].is_object());
    wait_until("there is a Job", has_job).await
}

async fn no_request_fails_during_hibernation_and_wake(fleet: &TestFleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "racing", 1).await?;
    let mut last = 0;
    for round in 0..9 {
        // Write at about the time of hibernation, which happens once the last write is backed up.
        sleep(Duration::from_millis(4200 + 100 * round)).await;
        let written = revision(&cluster.write(&format!("m{round}")).await?)?;
        ensure!(written > last, "{written} after {last}");
        last = written;
    }
    cluster.wait_until_hibernated().await?;
    let stored = cluster.api.get(&format!("{MAPS}?fieldSelector=metadata.name!%3Dkube-root-ca.crt")).await?;
    ensure!(stored["items"].as_array().map(Vec::len) == Some(9), "{stored}");
    cluster.manager.hibernate_cluster(&cluster.org, &cluster.name, &Default::default()).await?;
    fleet.roadstead(&["cluster", "delete", "racing", "--org", "cool", "--wait", "--yes"]).map(drop)
}

async fn idles_with_a_node_and_detects_its_failure(fleet: &TestFleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "with-node", 3).await?;
    let api = &cluster.api;
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    api.create("/api/v1/nodes", &json!({"metadata": {"name": "n"}, "status": status})).await?;
    let mut lease = api.create(LEASES, &json!({"metadata": {"name": "n"}})).await?;
    let mut accounts = cluster.watch("/api/v1/namespaces/later/serviceaccounts?watch=1").await?;
    let mut nodes = cluster.watch("/api/v1/nodes?watch=1").await?;
    let mut renewed_at = Instant::now();
    let mut is_idle_after_renewal = async || {
        renewed_at = Instant::now();
        let before = revision(&lease)?;
        lease["spec"] = json!({"renewTime": format!("2026-01-01T00:00:00.{before:06}Z")});
        lease = api.call(Method::PUT, &format!("{LEASES}/n"), Some(&lease)).await?.1;
        ensure!(revision(&lease)? > before, "{lease}");
        Ok(cluster.activity().await? == Idle)
    };
    wait_until("it is idle", &mut is_idle_after_renewal).await?;
    let idle_count = cluster.logged(fleet, "cluster is idle")?;
    api.create("/api/v1/namespaces", &json!({"metadata": {"name": "later"}})).await?;
    wait_for_text(&mut accounts, "\"default\"").await.context("the controllers did not start")?;
    let is_idle_again =
        async || Ok(is_idle_after_renewal().await? && cluster.logged(fleet, "cluster is idle")? > idle_count);
    wait_until("it is idle again", is_idle_again).await?;

    wait_until("the missing heartbeats are detected", async || Ok(cluster.activity().await? == Active))
        .await?;
    wait_for_text(&mut nodes, "NodeStatusUnknown").await?;
    let silence = renewed_at.elapsed();
    ensure!(silence > Duration::from_secs(35), "it had no grace period: {silence:?}");
    Ok(())
}

/// The log does not name the cluster whose objects are compressed, but no other cluster here has enough data.
/// Use one replica, because followers compress without becoming idle.
async fn compressed_objects_are_readable(fleet: &TestFleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "packing", 1).await?;
    let _no_hibernation = cluster.watch("/api/v1/nodes?watch=1").await?;
    let path = format!("{MAPS}/large");
    let first = revision(&cluster.write("large").await?)?;
    let mut versions = Vec::new();
    for letter in ["a", "b", "c", "d"] {
        let large = json!({"metadata": {"name": "large"}, "data": {"x": letter.repeat(70_000)}});
        let (code, written) = cluster.api.call(Method::PUT, &path, Some(&large)).await?;
        ensure!(code == 200, "{written}");
        versions.push(written);
    }
    for message in ["compressed unused objects", "compressed event history"] {
        wait_until(message, async || Ok(logged(fleet, &[message])? > 0)).await?;
    }
    ensure!(
        Some(&cluster.api.get(&path).await?) == versions.last(),
        "the object changed after decompression"
    );

    let from_first = format!("{MAPS}?watch=1&fieldSelector=metadata.name%3Dlarge&resourceVersion={first}");
    let mut watch = cluster.watch(&from_first).await?;
    let mut received = String::new();
    while received.matches('\n').count() < versions.len() {
        received += &String::from_utf8_lossy(&watch.chunk().await?.context("the watch ended")?);
    }
    for (line, version) in received.lines().zip(versions) {
        let event: Value = serde_json::from_str(line)?;
        ensure!(
            event == json!({"type": "MODIFIED", "object": version}),
            "the event differs from the write: {line:.300}"
        );
    }
    Ok(())
}

async fn stays_hibernated_after_a_restart(idle: Cluster) -> Result<()> {
    // An open cluster would return 403.
    let (code, _) = ApiClient::anonymous(&idle.config)?.call(Method::GET, MAPS, None).await?;
    ensure!(code == 401, "the cell opened it at start: {code}");
    ApiClient::new(&idle.config)?.get(&format!("{MAPS}/after")).await.map(drop)
}

async fn stays_suspended_after_a_restart(fleet: &TestFleet, mut suspended: Cluster) -> Result<()> {
    suspended.api = ApiClient::new(&suspended.config)?;
    check_requests_rejected(&suspended).await?;
    fleet.roadstead(&["cluster", "wake", "held", "--org", "cool"])?;
    wait_until("it serves", async || Ok(suspended.api.get(&format!("{MAPS}/after")).await.is_ok())).await?;
    suspended.api.create("/api/v1/namespaces", &json!({"metadata": {"name": "later"}})).await?;
    wait_for_text(
        &mut suspended.watch("/api/v1/namespaces/later/serviceaccounts?watch=1").await?,
        "\"default\"",
    )
    .await
}

struct Cluster {
    manager: ManagerClient,
    org: Slug,
    name: Slug,
    id: String,
    config: Kubeconfig,
    api: ApiClient,
}

impl Cluster {
    async fn create(fleet: &TestFleet, name: &str, replicas: u8) -> Result<Cluster> {
        let (manager, org, name): (_, Slug, Slug) = (fleet.client()?, "cool".parse()?, name.parse()?);
        let request = CreateCluster { replicas: Some(replicas), ..CreateCluster::named(name.clone()) };
        let id = manager.create_cluster(&org, &request).await?.id.to_string();
        let config = Kubeconfig::parse(&manager.kubeconfig(&org, &name).await?.kubeconfig)?;
        Ok(Cluster { api: ApiClient::new(&config)?, manager, org, name, id, config })
    }

    async fn activity(&self) -> Result<ActivityState> {
        Ok(self.manager.cluster(&self.org, &self.name).await?.activity)
    }

    async fn wait_until_hibernated(&self) -> Result<()> {
        // The manager's view may be older than the last request.
        sleep(Duration::from_secs(2)).await;
        wait_until(&format!("{} hibernates", self.name), async || Ok(self.activity().await? == Hibernated))
            .await
    }

    /// Returns the number of cell log lines about this cluster that contain `word`.
    fn logged(&self, fleet: &TestFleet, word: &str) -> Result<usize> {
        logged(fleet, &[&self.id, word])
    }

    async fn write(&self, name: &str) -> Result<Value> {
        self.api.create(MAPS, &json!({"metadata": {"name": name}})).await
    }

    async fn watch(&self, path: &str) -> Result<Response> {
        Ok(self.api.request(Method::GET, path).timeout(2 * TIMEOUT).send().await?.error_for_status()?)
    }
}

/// Returns the number of cell log lines that contain all `fragments`.
fn logged(fleet: &TestFleet, fragments: &[&str]) -> Result<usize> {
    let mut count = 0;
    for cell in 1..=3 {
        let log = std::fs::read_to_string(fleet.data().join(format!("logs/cell-{cell}.log")))?;
        count += log.lines().filter(|line| fragments.iter().all(|word| line.contains(word))).count();
    }
    Ok(count)
}

async fn wait_for_text(watch: &mut Response, text: &str) -> Result<()> {
    let mut received = String::new();
    while let Some(chunk) = watch.chunk().await.with_context(|| format!("waiting for {text}"))? {
        received += &String::from_utf8_lossy(&chunk);
        if received.contains(text) {
            return Ok(());
        }
    }
    bail!("the watch ended without {text}: {received}")
}

async fn wait_until(description: &str, condition: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    Wait::up_to(TIMEOUT).every_ms(200).until(description, condition, |is_done| *is_done).await.map(drop)
}
