//! Tests the cluster lifecycle over REST: the event stream, the proxy, idempotent requests and crashes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base_ids::Slug;
use base_poll::Wait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client_rest::{ClientError, ManagerClient};
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, TestFleet};
use fleet_model::{
    Cluster, ClusterState, CreateCluster, CreateJoinToken, CreateNodePool, CreateToken, NodePoolState,
    OperationState, OrganizationEvent, Role, UpdateNodePool,
};
use futures::StreamExt;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

fn slug(text: &str) -> Slug {
    text.parse().unwrap()
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn the_event_stream_follows_a_cluster() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(runtime()?.block_on(event_stream_reports_changes(&fleet)))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn the_proxy_acts_as_its_caller() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(runtime()?.block_on(proxy_uses_the_callers_identity(&fleet)))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_repeated_idempotency_key_creates_one_cluster() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    fleet.with_diagnostics(runtime()?.block_on(idempotency_key_prevents_duplicates(&fleet)))
}

async fn event_stream_reports_changes(fleet: &TestFleet) -> Result<()> {
    let client = fleet.client()?;
    let demo = slug("demo");
    let mut events = Box::pin(client.events(&demo).await?);
    let mut initial_events = Vec::new();
    loop {
        match next_event(&mut events).await? {
            OrganizationEvent::Synced => break,
            event => initial_events.push(event),
        }
    }
    let demo_is_there = |event: &OrganizationEvent| matches!(event, OrganizationEvent::Cluster(cluster) if cluster.name.as_str() == "demo");
    ensure!(initial_events.iter().any(demo_is_there), "{initial_events:?}");

    // The stream reports current state and may skip intermediate states, so wait for each step before the
    // next.
    let created = client.create_cluster(&demo, &CreateCluster::named(slug("live"))).await?;
    wait_for_event(&mut events, "ready", |event| {
        matches!(event, OrganizationEvent::Cluster(cluster) if cluster.id == created.id && cluster.state == ClusterState::Ready)
    })
    .await?;
    let operation = client.delete_cluster(&demo, created.id).await?;
    let mut finished = false;
    let mut deleted = false;
    wait_for_event(&mut events, "deleted", |event| {
        match event {
            OrganizationEvent::Operation(reported) if reported.id == operation.id => {
                finished |= reported.state == OperationState::Succeeded;
            }
            OrganizationEvent::Deleted(resource) => {
                deleted |= resource.kind == "cluster" && resource.id == created.id.to_string()
            }
            _ => {}
        }
        finished && deleted
    })
    .await?;
    let unauthenticated = fleet.client_with("rs_0_0")?;
    ensure!(unauthenticated.events(&demo).await.err().and_then(|error| error.status()) == Some(401));
    ensure!(client.events(&slug("nosuch")).await.err().and_then(|error| error.status()) == Some(404));
    Ok(())
}

/// Reads events until one matches `predicate`.
async fn wait_for_event(
    events: &mut (
             impl futures::Stream<Item = Result<OrganizationEvent, client_rest::events::EventsError>> + Unpin
         ),
    description: &str,
    mut predicate: impl FnMut(&OrganizationEvent) -> bool,
) -> Result<()> {
    let mut received = Vec::new();
    loop {
        let event = next_event(events)
            .await
            .with_context(|| format!("no event for {description}; received: {received:?}"))?;
        if predicate(&event) {
            return Ok(());
        }
        received.push(event);
    }
}

async fn next_event(
    events: &mut (
             impl futures::Stream<Item = Result<OrganizationEvent, client_rest::events::EventsError>> + Unpin
         ),
) -> Result<OrganizationEvent> {
    let event =
        tokio::time::timeout(TIMEOUT, events.next()).await.context("timed out waiting for an event")?;
    Ok(event.context("the stream ended")??)
}

/// A plain HTTP client for the manager.
struct RawClient {
    http: reqwest::Client,
    base: String,
}

impl RawClient {
    fn new(fleet: &TestFleet) -> Result<RawClient> {
        let http = reqwest::Client::builder()
            .tls_certs_only([reqwest::Certificate::from_pem(&std::fs::read(
                fleet.data().join("fleet-ca.pem"),
            )?)?])
            .build()?;
        Ok(RawClient { http, base: format!("https://{}/api/v1/organizations/demo", fleet.manager) })
    }
    fn request(&self, method: Method, path: &str, token: &str) -> reqwest::RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base)).bearer_auth(token.trim())
    }
}

async fn proxy_uses_the_callers_identity(fleet: &TestFleet) -> Result<()> {
    let client = fleet.client()?;
    let raw = RawClient::new(fleet)?;
    let admin = std::fs::read_to_string(fleet.data().join("admin.token"))?;
    let request = |role| CreateToken {
        description: "proxy".to_owned(),
        role,
        organization: Some(slug("demo")),
        cluster: None,
        expires_in_seconds: None,
    };
    let viewer = client.create_token(&request(Role::Viewer)).await?.secret;
    let maps = "/clusters/demo/proxy/api/v1/namespaces/default/configmaps";
    // A controller aggregates the rules of `view` shortly after the cluster is created.
    wait_until(|| async { Ok(raw.request(Method::GET, maps, &viewer).send().await?.status().is_success()) })
        .await?;

    // Check the caller's identity in the cluster, and that identity headers and cookies are not forwarded.
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let path = "/clusters/demo/proxy/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let response = raw
        .request(Method::POST, path, &admin)
        .header("impersonate-user", "system:admin")
        .header("x-remote-user", "system:admin")
        .header("cookie", "a=b")
        .json(&review)
        .send()
        .await?;
    ensure!(response.status() == StatusCode::CREATED, "{}", response.text().await?);
    let identity: Value = response.json().await?;
    let name = identity["status"]["userInfo"]["username"].as_str().unwrap_or_default().to_owned();
    ensure!(name.starts_with("token:"), "{identity}");
    ensure!(identity["status"]["userInfo"]["groups"].to_string().contains("system:masters"), "{identity}");

    // Watch events are streamed without buffering.
    let list: Value = raw.request(Method::GET, maps, &admin).send().await?.json().await?;
    let revision = list["metadata"]["resourceVersion"].as_str().context("no revision")?.to_owned();
    let mut watch = raw
        .request(Method::GET, &format!("{maps}?watch=true&resourceVersion={revision}"), &viewer)
        .send()
        .await?;
    ensure!(watch.status() == StatusCode::OK);
    for (header, expected) in [("content-security-policy", "sandbox"), ("x-content-type-options", "nosniff")]
    {
        let value = watch.headers().get(header).and_then(|value| value.to_str().ok()).unwrap_or_default();
        ensure!(value.contains(expected), "{header}: {value:?}");
    }
    for number in 0..3 {
        let map = json!({"metadata": {"name": format!("watched-{number}")}});
        let created = raw.request(Method::POST, maps, &admin).json(&map).send().await?;
        ensure!(created.status() == StatusCode::CREATED, "{}", created.text().await?);
        let chunk = tokio::time::timeout(TIMEOUT, watch.chunk())
            .await
            .context("timed out waiting for a watch event")??;
        let text = String::from_utf8(chunk.context("the watch ended")?.to_vec())?;
        ensure!(text.contains(&format!("watched-{number}")), "{text}");
    }
    drop(watch);

    // A viewer can only read. A write gets Kubernetes' own Forbidden status.
    let map = json!({"metadata": {"name": "not-by-a-viewer"}});
    let refused = raw.request(Method::POST, maps, &viewer).json(&map).send().await?;
    ensure!(refused.status() == StatusCode::FORBIDDEN);
    let status: Value = refused.json().await?;
    ensure!(status["kind"] == "Status" && status["reason"] == "Forbidden", "{status}");
    let secrets = "/clusters/demo/proxy/api/v1/namespaces/kube-system/secrets";
    ensure!(raw.request(Method::GET, secrets, &viewer).send().await?.status() == StatusCode::FORBIDDEN);

    // The proxy allows bodies larger than the manager's own limit, in both directions.
    let big = json!({"metadata": {"name": "big"}, "data": {"text": "x".repeat(300_000)}});
    let created = raw.request(Method::POST, maps, &admin).json(&big).send().await?;
    ensure!(created.status() == StatusCode::CREATED, "{}", created.status());
    let body = raw.request(Method::GET, &format!("{maps}/big"), &admin).send().await?.text().await?;
    ensure!(body.len() > 300_000);

    for (path, token, expected) in [
        ("/clusters/nosuch/proxy/api", admin.as_str(), 404),
        ("/clusters/demo/proxy/api", "rs_0_0", 401),
        ("/clusters/demo/proxy/nosuch", &admin, 404),
    ] {
        let code = raw.request(Method::GET, path, token).send().await?.status().as_u16();
        ensure!(code == expected, "{path}: {code}");
    }
    Ok(())
}

async fn idempotency_key_prevents_duplicates(fleet: &TestFleet) -> Result<()> {
    let client = fleet.client()?;
    let demo = slug("demo");
    let request = CreateCluster::named(slug("keyed"));
    let keyed = client.with_idempotency_key("the-one-key")?;
    let (first, second) =
        tokio::join!(keyed.create_cluster(&demo, &request), keyed.create_cluster(&demo, &request));
    let first = first?;
    // The second request may have got a 409 while the first was still running.
    let second = match second {
        Err(ClientError::Problem(problem)) if problem.status == 409 => {
            keyed.create_cluster(&demo, &request).await?
        }
        other => other?,
    };
    ensure!(first.id == second.id, "{first:?} {second:?}");
    let other = keyed.create_cluster(&demo, &CreateCluster::named(slug("other"))).await;
    ensure!(other.as_ref().err().and_then(ClientError::status) == Some(422), "{other:?}");
    let without_key = client.create_cluster(&demo, &request).await;
    ensure!(without_key.as_ref().err().and_then(ClientError::status) == Some(409), "{without_key:?}");
    let operation = client.delete_cluster(&demo, first.id).await?;
    client.wait_for_operation(&demo, operation.id, TIMEOUT, |_| {}).await?;
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn deleted_cluster_is_purged_when_its_retention_period_ends() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions::default())?;
    fleet.stop()?;
    let path = fleet.data().join("manager.yaml");
    let mut config: Value = base_yaml::from_str(&std::fs::read_to_string(&path)?)?;
    config["clusters"]["deletionRetention"] = json!("2s");
    std::fs::write(&path, base_yaml::to_string(&config)?)?;
    fleet.restart()?;
    let outcome = runtime()?.block_on(async {
        let client = fleet.client()?;
        let demo = slug("demo");
        let id = client.cluster(&demo, &demo).await?.id;
        let operation = client.delete_cluster(&demo, id).await?;
        wait_until(|| async { Ok(client.deleted_clusters(&demo).await?.is_empty()) }).await?;
        let purged_at = client.receipt(&demo, id).await?.deleted_at;
        ensure!(
            purged_at > operation.created_at + Duration::from_millis(1900),
            "purged early, at {purged_at}"
        );
        ensure!(!fleet.data().join(format!("backups/{id}")).exists(), "the backup is left");
        wait_until(|| async { Ok(client.cells().await?.iter().all(|cell| cell.clusters == 0)) }).await
    });
    fleet.with_diagnostics(outcome)
}

/// Tests real machines: creates a pool, runs a pod on it, follows its log through the proxy, and checks the
/// deletion receipt.
#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn pool_machines_are_created_and_deleted() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions::default())?;
    let outcome = runtime()?.block_on(async {
        let client = fleet.client()?;
        let demo = slug("demo");
        let raw = RawClient::new(&fleet)?;
        let admin = std::fs::read_to_string(fleet.data().join("admin.token"))?;
        let started = Instant::now();
        let request: CreateNodePool =
            serde_json::from_value(json!({"name": "workers", "size": 1, "labels": {"tier": "w"}}))?;
        let pool = client.create_node_pool(&demo, &demo, &request).await?;
        wait_for_operation(&client, pool.operation).await?;
        let pool = client.node_pool(&demo, &demo, pool.id).await?;
        println!("pool machine to Ready: {} ms", started.elapsed().as_millis());
        ensure!(pool.state == NodePoolState::Ready && pool.ready == 1, "{pool:?}");
        let machine = pool.machines.first().context("no machine")?;
        let node: Value = raw
            .request(Method::GET, &format!("/clusters/demo/proxy/api/v1/nodes/{}", machine.name), &admin)
            .send()
            .await?
            .json()
            .await?;
        ensure!(node["metadata"]["labels"]["tier"] == "w", "{node}");
        let boot_log = client.boot_log(&demo, &demo, pool.id, Some(machine.name.as_str())).await?;
        ensure!(boot_log.machine == machine.name && boot_log.log.contains(&machine.name), "{boot_log:?}");
        // No pod starts on a node with disk pressure, so fail immediately instead of waiting.
        let taints = node["spec"]["taints"].to_string();
        ensure!(
            !taints.contains("disk-pressure"),
            "this machine's disk is almost full; make room and try again"
        );

        follow_a_log(&raw, &admin).await.context("log")?;

        let change = UpdateNodePool { size: Some(0), ..UpdateNodePool::default() };
        let pool = client.update_node_pool(&demo, &demo, pool.id, &change).await?;
        wait_for_operation(&client, pool.operation).await?;
        ensure!(client.node_pool(&demo, &demo, pool.id).await?.machines.is_empty());

        // Add another machine, so that the cluster's deletion has a node to drain.
        let change = UpdateNodePool { size: Some(1), ..UpdateNodePool::default() };
        let pool = client.update_node_pool(&demo, &demo, pool.id, &change).await?;
        wait_for_operation(&client, pool.operation).await?;
        let cluster = client.cluster(&demo, &demo).await?;
        let operation = client.purge_cluster(&demo, cluster.id).await?;
        wait_for_operation(&client, Some(operation.id)).await?;
        let receipt = client.receipt(&demo, cluster.id).await?;
        let machines = receipt.resources.iter().filter(|resource| resource.kind == "machine").count();
        ensure!(machines == 2, "{receipt:?}");
        ensure!(
            receipt.resources.iter().all(|resource| resource.created_at <= resource.deleted_at),
            "{receipt:?}"
        );
        anyhow::Ok(())
    });
    fleet.with_diagnostics(outcome)
}

async fn wait_for_operation(client: &ManagerClient, operation: Option<base_ids::OperationId>) -> Result<()> {
    // There is no operation if it finished before the response was built.
    if let Some(id) = operation {
        client.wait_for_operation(&slug("demo"), id, 3 * TIMEOUT, |_| {}).await?;
    }
    Ok(())
}

async fn follow_a_log(raw: &RawClient, admin: &str) -> Result<()> {
    let pods = "/clusters/demo/proxy/api/v1/namespaces/default/pods";
    let pod = json!({
        "metadata": {"name": "ticking"},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [{
            "name": "main", "image": "roadstead.local/demo:1",
            "command": ["sh", "-c", "n=0; while true; do n=$((n+1)); echo tick-$n; sleep 1; done"],
        }]},
    });

    let created = raw.request(Method::POST, pods, admin).json(&pod).send().await?;
    ensure!(created.status() == StatusCode::CREATED, "{}", created.text().await?);
    wait_until(|| async {
        let current = raw.request(Method::GET, &format!("{pods}/ticking"), admin).send().await?;
        let current: Value = current.json().await?;
        Ok(current["status"]["phase"] == "Running")
    })
    .await
    .context("the pod is not running")?;

    let mut log = raw.request(Method::GET, &format!("{pods}/ticking/log?follow=true"), admin).send().await?;
    ensure!(log.status() == StatusCode::OK, "{}", log.status());
    let mut text = String::new();
    while !text.contains("tick-4") {
        let chunk = tokio::time::timeout(TIMEOUT, log.chunk())
            .await
            .context("timed out waiting for log output")??;
        text += std::str::from_utf8(&chunk.context("the log ended")?)?;
    }

    drop(log);
    raw.request(Method::DELETE, &format!("{pods}/ticking"), admin).send().await?;
    Ok(())
}

/// Whenever the fleet is killed, an accepted create completes exactly once, and an accepted delete removes
/// everything.
#[test]
#[ignore = "slow; run `cargo xtask test --system`"]
fn creates_and_deletes_complete_after_a_crash() -> Result<()> {
    crash_after(&[12, 120])
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn creates_and_deletes_complete_after_a_crash_long() -> Result<()> {
    crash_after(&[3, 40])
}

fn crash_after(delays_ms: &[u64]) -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let runtime = runtime()?;
    let acme = slug("acme");
    runtime.block_on(async { fleet.client()?.create_organization(&acme).await.context("acme") })?;
    for (round, &delay_ms) in delays_ms.iter().enumerate() {
        let outcome = crash_round(&mut fleet, &runtime, &acme, round, Duration::from_millis(delay_ms));
        fleet.with_diagnostics(outcome)?;
    }
    Ok(())
}

fn crash_round(
    fleet: &mut TestFleet,
    runtime: &tokio::runtime::Runtime,
    acme: &Slug,
    round: usize,
    delay: Duration,
) -> Result<()> {
    let name = slug(&format!("round-{round}"));
    let client = fleet.client()?.with_idempotency_key(&format!("create {name}"))?;
    let create = {
        let client = client.clone();
        let acme = acme.clone();
        let name = name.clone();
        runtime.spawn(async move { client.create_cluster(&acme, &CreateCluster::named(name)).await })
    };
    std::thread::sleep(delay);
    fleet.kill()?;
    let _ = runtime.block_on(create)?;
    fleet.restart()?;

    // The client lost its response and retries with the same key. Exactly one cluster must exist.
    let create = async || client.create_cluster(acme, &CreateCluster::named(name.clone())).await;
    let cluster = runtime.block_on(retry_transient(&format!("round {round}"), create))?;
    runtime.block_on(async {
        wait_until(|| async {
            let clusters = client.clusters(acme).await?;
            Ok(clusters.len() == 1
                && clusters[0].id == cluster.id
                && clusters[0].state == ClusterState::Ready
                && clusters[0].operation.is_none())
        })
        .await
        .with_context(|| format!("round {round}: created"))
    })?;

    join_token_is_created_once(fleet, runtime, acme, &cluster, delay)
        .with_context(|| format!("round {round}: join token"))?;

    // Repeat the crash for the deletion.
    let delete = {
        let client = fleet.client()?;
        let acme = acme.clone();
        runtime.spawn(async move { client.purge_cluster(&acme, cluster.id).await })
    };
    std::thread::sleep(delay);
    fleet.kill()?;
    let accepted = runtime.block_on(delete)?;
    fleet.restart()?;
    runtime.block_on(async {
        let client = fleet.client()?;
        if accepted.is_err() {
            match client.purge_cluster(acme, cluster.id).await {
                Ok(_) => {}
                Err(error) if error.is_not_found() => {}
                Err(error) => bail!("round {round}: {error}"),
            }
        }
        wait_until(|| async { Ok(client.clusters(acme).await?.is_empty()) })
            .await
            .with_context(|| format!("round {round}: deleted"))?;
        let receipt = client.receipt(acme, cluster.id).await?;
        ensure!(receipt.name == name, "{receipt:?}");
        ensure!(client.operations(acme, Some(OperationState::Running)).await?.is_empty());
        wait_until(|| async { Ok(client.cells().await?.iter().all(|cell| cell.clusters == 0)) }).await?;
        anyhow::Ok(())
    })?;
    // The cell must have no assignment left.
    let assignments = fleet.data().join("cells/cell-1/assignments");
    let remaining: Vec<_> = std::fs::read_dir(&assignments)?.filter_map(Result::ok).collect();
    ensure!(remaining.is_empty(), "round {round}: {remaining:?}");
    Ok(())
}

/// The manager crashes before it returns a join token. After a retry with the same key there must be exactly
/// one token, and the returned secret must be the valid one.
fn join_token_is_created_once(
    fleet: &mut TestFleet,
    runtime: &tokio::runtime::Runtime,
    acme: &Slug,
    cluster: &Cluster,
    delay: Duration,
) -> Result<()> {
    let client = fleet.client()?.with_idempotency_key(&format!("join {}", cluster.name))?;
    let id = cluster.id;
    let request = CreateJoinToken::default();

    let create = {
        let client = client.clone();
        let acme = acme.clone();
        let request = request.clone();
        runtime.spawn(async move { client.create_join_token(&acme, id, &request).await })
    };

    std::thread::sleep(delay);
    fleet.kill()?;
    let _ = runtime.block_on(create)?;
    fleet.restart()?;

    runtime.block_on(async {
        let create = async || client.create_join_token(acme, id, &request).await;
        let token = retry_transient("the token is created", create).await?;

        // Use a new client, because the idempotency key was only for that request.
        let client = fleet.client()?;
        let listed = client.join_tokens(acme, id).await?;
        ensure!(listed.len() == 1 && listed[0].id == token.id, "{listed:?}, returned {}", token.id);

        let api = ApiClient::new(&Kubeconfig::parse(&client.kubeconfig(acme, id).await?.kubeconfig)?)?;
        let secret = format!("/api/v1/namespaces/kube-system/secrets/bootstrap-token-{}", token.id);
        let stored = api.get(&secret).await?;
        let stored = STANDARD.decode(stored["data"]["token-secret"].as_str().unwrap_or_default())?;
        ensure!(
            token.token == format!("{}.{}", token.id, String::from_utf8(stored)?),
            "the returned secret differs from the stored one"
        );
        anyhow::Ok(())
    })
}

/// Repeats `request` after a conflict or while the manager is unavailable. Fails at once on any other error.
async fn retry_transient<T>(goal: &str, request: impl AsyncFn() -> Result<T, ClientError>) -> Result<T> {
    let attempt = async || match request().await {
        Err(error) if matches!(error.status(), Some(409 | 503) | None) => Err(error.into()),
        outcome => Ok(outcome),
    };
    Wait::up_to(TIMEOUT).every_ms(200).until_ok(goal, attempt).await?.with_context(|| goal.to_owned())
}

async fn wait_until(condition: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    Wait::up_to(TIMEOUT).every_ms(100).until_true("the condition holds", condition).await
}
