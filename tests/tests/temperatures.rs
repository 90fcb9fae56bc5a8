//! Clusters doze and hibernate when they are idle, and nobody who uses them can tell.
//!
//! One fleet and a cluster for each story, side by side: most of the time is waiting for a CronJob's minute and for a
//! node's grace period.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base_ids::Slug;
use dev_testkit::{ApiClient, Fleet, Kubeconfig, Options};
use fleet_client::Client;
use fleet_model::Temperature::{self, Active, Dozing, Hibernated};
use fleet_model::{CreateCluster, UpdateCluster};
use reqwest::{Method, Response};
use serde_json::{Value, json};
use tokio::time::sleep;

const PATIENCE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

#[test]
fn idle_clusters_cool_down_and_miss_nothing() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let words = ["--doze-after", "1s", "--hibernate-after", "2s"].map(str::to_owned).into();
    let env = vec![("ROADSTEAD_LOG", "info,openraft=error,fleet_cell=debug".to_owned())];
    let mut fleet = Fleet::start(Options { cells: 3, demo: false, words, env, ..Options::default() })?;
    let outcome = runtime.block_on(async {
        fleet.client()?.create_organization(&"cool".parse()?).await?;
        let (idle, held, ..) = tokio::try_join!(
            only_its_own_clients_wake_it(&fleet),
            a_person_hibernates_three_replicas(&fleet),
            a_cron_job_wakes_it(&fleet),
            an_io_error_at_a_wake_passes(&fleet),
            no_request_fails_while_it_comes_and_goes(&fleet),
            it_dozes_with_a_node_and_notices_its_death(&fleet),
            what_is_packed_is_read_back(&fleet),
        )?;
        fleet.kill()?;
        fleet.start_again()?;
        a_restart_changes_nothing(&fleet, idle, held).await
    });
    outcome.with_context(|| fleet.logs())
}

async fn only_its_own_clients_wake_it(fleet: &Fleet) -> Result<Cluster> {
    let cluster = Cluster::create(fleet, "idle", 1).await?;
    let before = cluster.write("before").await?;
    let token = cluster.manager.join_token(&cluster.org, &cluster.name).await?.token;
    let stranger = ApiClient::anonymous(&cluster.config)?;
    let ask = async |path: &str, token: &str| -> Result<u16> {
        Ok(stranger.request(Method::GET, path).bearer_auth(token).send().await?.status().as_u16())
    };
    let knocked_at =
        async || Ok(ask("/readyz", "").await? == 200 && cluster.temperature().await? == Hibernated);
    sleep(Duration::from_secs(2)).await;
    until("it hibernates despite anonymous requests", knocked_at).await?;

    let wakes = cluster.logged(fleet, "woken")?;
    let guessed = format!("{}.0123456789abcdef", &token[..6]);
    for (path, token, code) in [
        ("/version", "", 200),
        ("/openid/v1/jwks", "", 401),
        (MAPS, "", 401),
        ("/version", "nonsense", 401),
        ("/api", &guessed, 401),
    ] {
        ensure!(ask(path, token).await? == code, "{path} with {token:?}");
    }
    let info = stranger.get("/api/v1/namespaces/kube-public/configmaps/cluster-info").await?;
    ensure!(
        info["data"][format!("jws-kubeconfig-{}", &token[..6])].is_string(),
        "no node could join: {info}"
    );
    let labels: UpdateCluster = serde_json::from_value(json!({"labels": {"a": "b"}}))?;
    cluster.manager.update_cluster(&cluster.org, &cluster.name, &labels).await?;
    sleep(Duration::from_secs(1)).await;
    ensure!(cluster.logged(fleet, "woken")? == wakes, "an anonymous request or a label change woke it");
    ensure!(ask("/api", &token).await? == 200);
    until("the token woke it", async || Ok(cluster.logged(fleet, "woken")? == wakes + 1)).await?;

    cluster.hibernates().await?;
    let mut watch = cluster.watch(&format!("{MAPS}?watch=1&resourceVersion={}", revision(&before)?)).await?;
    sleep(Duration::from_secs(5)).await;
    cluster.write("after").await?;
    shows(&mut watch, "\"after\"").await?;
    drop(watch);
    cluster.hibernates().await?;
    Ok(cluster)
}

async fn a_person_hibernates_three_replicas(fleet: &Fleet) -> Result<Cluster> {
    let cluster = Cluster::create(fleet, "held", 3).await?;
    cluster.write("before").await?;
    cluster.hibernates().await?;
    cluster.write("after").await?;
    let watch = cluster.watch(&format!("{MAPS}?watch=1")).await?;
    let said =
        fleet.roadstead(&["cluster", "hibernate", "held", "--org", "cool", "--reason", "over budget"])?;
    ensure!(said.contains("hibernated"), "{said}");
    watch.bytes().await.context("the watch did not end")?;
    is_refused(&cluster).await?;
    // This needs its keys, and so opens it.
    cluster.manager.kubeconfig(&cluster.org, &cluster.name).await?;
    is_refused(&cluster).await?;
    let closed = async || Ok(cluster.logged(fleet, "hibernated")? == cluster.logged(fleet, "woken")? + 3);
    until("all replicas are closed again", closed).await?;
    Ok(cluster)
}

async fn is_refused(cluster: &Cluster) -> Result<()> {
    for (api, hears_why) in [(&cluster.api, true), (&ApiClient::anonymous(&cluster.config)?, false)] {
        let (code, status) = api.call(Method::GET, MAPS, None).await?;
        ensure!(code == 503 && status.to_string().contains("over budget") == hears_why, "{code} {status}");
    }
    Ok(())
}

async fn an_io_error_at_a_wake_passes(fleet: &Fleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "unlucky", 1).await?;
    cluster.write("before").await?;
    cluster.hibernates().await?;
    let on =
        |cell| fleet.data().join(format!("cells/cell-{cell}/store/checkpoints/{}.checkpoint", cluster.id));
    let checkpoint = (1..=3).map(on).find(|file| file.exists()).context("no checkpoint")?;
    let away = fleet.data().join("away");
    std::fs::rename(&checkpoint, &away)?;
    std::fs::create_dir(&checkpoint)?;
    let serves = async || Ok(cluster.api.get(&format!("{MAPS}/before")).await.is_ok());
    ensure!(!serves().await?, "it woke without its checkpoint");
    std::fs::remove_dir(&checkpoint)?;
    std::fs::rename(&away, &checkpoint)?;
    until("it serves again", serves).await
}

async fn a_cron_job_wakes_it(fleet: &Fleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "cron", 3).await?;
    let pod = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": pod}}});
    let cron_job = json!({"metadata": {"name": "tick"}, "spec": spec});
    cluster.api.create("/apis/batch/v1/namespaces/default/cronjobs", &cron_job).await?;
    cluster.hibernates().await?;
    until("it wakes by itself", async || Ok(cluster.temperature().await? != Hibernated)).await?;
    let has_job = async || Ok(cluster.api.get("/apis/batch/v1/jobs").await?["items"][0].is_object());
    until("there is a Job", has_job).await
}

async fn no_request_fails_while_it_comes_and_goes(fleet: &Fleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "racing", 1).await?;
    let mut last = 0;
    for round in 0..9 {
        // Around the moment at which it is closed, which is once the last write is archived.
        sleep(Duration::from_millis(4200 + 100 * round)).await;
        let written = revision(&cluster.write(&format!("m{round}")).await?)?;
        ensure!(written > last, "{written} after {last}");
        last = written;
    }
    cluster.hibernates().await?;
    let kept = cluster.api.get(&format!("{MAPS}?fieldSelector=metadata.name!%3Dkube-root-ca.crt")).await?;
    ensure!(kept["items"].as_array().map(Vec::len) == Some(9), "{kept}");
    cluster.manager.hibernate_cluster(&cluster.org, &cluster.name, &Default::default()).await?;
    fleet.roadstead(&["cluster", "delete", "racing", "--org", "cool", "--wait"]).map(drop)
}

async fn it_dozes_with_a_node_and_notices_its_death(fleet: &Fleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "dozing", 3).await?;
    let api = &cluster.api;
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    api.create("/api/v1/nodes", &json!({"metadata": {"name": "n"}, "status": status})).await?;
    let mut lease = api.create(LEASES, &json!({"metadata": {"name": "n"}})).await?;
    let mut accounts = cluster.watch("/api/v1/namespaces/later/serviceaccounts?watch=1").await?;
    let mut nodes = cluster.watch("/api/v1/nodes?watch=1").await?;
    let mut dozes_after_renewal = async || {
        let before = revision(&lease)?;
        lease["spec"] = json!({"renewTime": format!("2026-01-01T00:00:00.{before:06}Z")});
        lease = api.call(Method::PUT, &format!("{LEASES}/n"), Some(&lease)).await?.1;
        ensure!(revision(&lease)? > before, "{lease}");
        Ok(cluster.temperature().await? == Dozing)
    };
    until("it is idle", &mut dozes_after_renewal).await?;
    let dozed = cluster.logged(fleet, "cluster is idle")?;
    api.create("/api/v1/namespaces", &json!({"metadata": {"name": "later"}})).await?;
    shows(&mut accounts, "\"default\"").await.context("the controllers did not start")?;
    let again =
        async || Ok(dozes_after_renewal().await? && cluster.logged(fleet, "cluster is idle")? > dozed);
    until("it is idle again", again).await?;

    let died = Instant::now();
    until("the missing heartbeats are detected", async || Ok(cluster.temperature().await? == Active)).await?;
    shows(&mut nodes, "NodeStatusUnknown").await?;
    ensure!(died.elapsed() > Duration::from_secs(35), "it had no grace period: {:?}", died.elapsed());
    Ok(())
}

/// Cells do not say whose objects they pack, but no other cluster here has enough. One replica, since followers pack
/// without dozing.
async fn what_is_packed_is_read_back(fleet: &Fleet) -> Result<()> {
    let cluster = Cluster::create(fleet, "packing", 1).await?;
    let _no_hibernation = cluster.watch("/api/v1/nodes?watch=1").await?;
    let (path, first) = (format!("{MAPS}/large"), revision(&cluster.write("large").await?)?);
    let mut versions = Vec::new();
    for letter in ["a", "b", "c", "d"] {
        let large = json!({"metadata": {"name": "large"}, "data": {"x": letter.repeat(70_000)}});
        let (code, written) = cluster.api.call(Method::PUT, &path, Some(&large)).await?;
        ensure!(code == 200, "{written}");
        versions.push(written);
    }
    for said in ["compressed unused objects", "compressed event history"] {
        until(said, async || Ok(logged(fleet, &[said])? > 0)).await?;
    }
    ensure!(
        Some(&cluster.api.get(&path).await?) == versions.last(),
        "the object changed after decompression"
    );

    let from_first = format!("{MAPS}?watch=1&fieldSelector=metadata.name%3Dlarge&resourceVersion={first}");
    let (mut watch, mut seen) = (cluster.watch(&from_first).await?, String::new());
    while seen.matches('\n').count() < versions.len() {
        seen += &String::from_utf8_lossy(&watch.chunk().await?.context("the watch ended")?);
    }
    for (line, version) in seen.lines().zip(versions) {
        let event: Value = serde_json::from_str(line)?;
        ensure!(
            event == json!({"type": "MODIFIED", "object": version}),
            "the event differs from the write: {line:.300}"
        );
    }
    Ok(())
}

async fn a_restart_changes_nothing(fleet: &Fleet, mut idle: Cluster, mut held: Cluster) -> Result<()> {
    for cluster in [&mut idle, &mut held] {
        (cluster.manager, cluster.api) = (fleet.client()?, ApiClient::new(&cluster.config)?);
    }
    // An open cluster would say 403.
    let (code, _) = ApiClient::anonymous(&idle.config)?.call(Method::GET, MAPS, None).await?;
    ensure!(code == 401, "the cell opened it at start: {code}");
    idle.api.get(&format!("{MAPS}/after")).await?;
    is_refused(&held).await?;
    fleet.roadstead(&["cluster", "wake", "held", "--org", "cool"])?;
    until("it serves", async || Ok(held.api.get(&format!("{MAPS}/after")).await.is_ok())).await?;
    held.api.create("/api/v1/namespaces", &json!({"metadata": {"name": "later"}})).await?;
    shows(&mut held.watch("/api/v1/namespaces/later/serviceaccounts?watch=1").await?, "\"default\"").await
}

struct Cluster {
    manager: Client,
    org: Slug,
    name: Slug,
    id: String,
    config: Kubeconfig,
    api: ApiClient,
}

impl Cluster {
    async fn create(fleet: &Fleet, name: &str, replicas: u8) -> Result<Cluster> {
        let (manager, org, name): (_, Slug, Slug) = (fleet.client()?, "cool".parse()?, name.parse()?);
        let request = CreateCluster { replicas: Some(replicas), ..CreateCluster::named(name.clone()) };
        let id = manager.create_cluster(&org, &request).await?.id.to_string();
        let config = Kubeconfig::parse(&manager.kubeconfig(&org, &name).await?.kubeconfig)?;
        Ok(Cluster { api: ApiClient::new(&config)?, manager, org, name, id, config })
    }

    async fn temperature(&self) -> Result<Temperature> {
        Ok(self.manager.cluster(&self.org, &self.name).await?.temperature)
    }

    async fn hibernates(&self) -> Result<()> {
        // What the manager knows may be from before the last request.
        sleep(Duration::from_secs(2)).await;
        until(&format!("{} hibernates", self.name), async || Ok(self.temperature().await? == Hibernated))
            .await
    }

    /// How often its cells have said so.
    fn logged(&self, fleet: &Fleet, word: &str) -> Result<usize> {
        logged(fleet, &[&self.id, word])
    }

    async fn write(&self, name: &str) -> Result<Value> {
        self.api.create(MAPS, &json!({"metadata": {"name": name}})).await
    }

    async fn watch(&self, path: &str) -> Result<Response> {
        Ok(self.api.request(Method::GET, path).timeout(2 * PATIENCE).send().await?.error_for_status()?)
    }
}

/// Lines in the cells' logs that have all of `words`.
fn logged(fleet: &Fleet, words: &[&str]) -> Result<usize> {
    let mut count = 0;
    for cell in 1..=3 {
        let log = std::fs::read_to_string(fleet.data().join(format!("logs/cell-{cell}.log")))?;
        count += log.lines().filter(|line| words.iter().all(|word| line.contains(word))).count();
    }
    Ok(count)
}

fn revision(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().with_context(|| object.to_string())?.parse()?)
}

async fn shows(watch: &mut Response, text: &str) -> Result<()> {
    let mut seen = String::new();
    while let Some(chunk) = watch.chunk().await.with_context(|| format!("waiting for {text}"))? {
        seen += &String::from_utf8_lossy(&chunk);
        if seen.contains(text) {
            return Ok(());
        }
    }
    bail!("the watch ended without {text}: {seen}")
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !holds().await.context(what.to_owned())? {
        ensure!(started.elapsed() < PATIENCE, "timed out waiting until {what}");
        sleep(POLL).await;
    }
    Ok(())
}
