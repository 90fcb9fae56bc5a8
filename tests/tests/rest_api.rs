//! Black-box tests of the manager's REST API with the real binary.

use std::io::Read;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dev_testkit::{FleetOptions, TestFleet, TestPostgres, command_with_death_signal, output_of, tool};
use futures::future::join_all;
use nix::sys::signal::Signal;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

/// Number of random requests per operation, unless `ROADSTEAD_REST_EXAMPLES` sets it. Each costs about 20 s
/// over all operations. A count, unlike a time limit, makes a seed reproducible.
const EXAMPLES: &str = "8";

/// Schemathesis configuration: the allowed statuses for a request that matches the schema. 400 is not
/// allowed. 409 and 422 are, because a reused key or contradictory fields are not schema violations.
const SCHEMATHESIS_CONFIG: &str = "[checks.positive_data_acceptance]
expected-statuses = [\"2xx\", 401, 403, 404, 409, 422, 429, 503]

# The default list lacks 413, which rejects an invalid request whose body is also too large.
[checks.negative_data_rejection]
expected-statuses = [400, 401, 403, 404, 405, 406, 409, 413, 415, 422, 428, 429, \"5xx\"]

# A schema cannot express which versions, providers, labels and points in time exist.
[[operations]]
include-operation-id = [\"create_cluster\", \"update_cluster\", \"create_node_pool\", \"update_node_pool\", \"restore_cluster\", \"fork_cluster\"]
checks.positive_data_acceptance.enabled = false
";

/// A client for the manager with the operator's token.
struct Api {
    http: reqwest::Client,
    base: String,
    token: String,
}

impl Api {
    fn new(fleet: &TestFleet) -> Result<Api> {
        let read = |name: &str| std::fs::read_to_string(fleet.data().join(name)).context(name.to_owned());
        let ca = reqwest::Certificate::from_pem(read("fleet-ca.pem")?.as_bytes())?;
        let http =
            reqwest::Client::builder().tls_certs_only([ca]).timeout(Duration::from_secs(30)).build()?;
        let token = read("admin.token")?.trim().to_owned();
        Ok(Api { http, base: format!("https://{}/api/v1", fleet.manager), token })
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base)).bearer_auth(&self.token)
    }

    async fn post_with_key(&self, path: &str, key: &str, body: &Value) -> Result<(StatusCode, Value)> {
        let request = self.request(Method::POST, path).header("idempotency-key", key).json(body);
        let response = request.send().await?;
        Ok((response.status(), response.json().await?))
    }

    /// Retries until the request succeeds. The manager that first handled it may have crashed while holding
    /// its lease.
    async fn post_until_done(&self, path: &str, key: &str, body: &Value) -> Result<Value> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.post_with_key(path, key, body).await {
                Ok((StatusCode::CREATED, response)) => return Ok(response),
                Ok((StatusCode::CONFLICT, response)) if response["title"] == "Still running" => {}
                Ok((status, response)) if !status.is_server_error() => bail!("{key}: {status} {response}"),
                Ok(_) | Err(_) => {}
            }
            ensure!(Instant::now() < deadline, "{key} did not complete within a minute");
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    async fn get(&self, path: &str) -> Result<Value> {
        Ok(self.request(Method::GET, path).send().await?.error_for_status()?.json().await?)
    }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

/// Checks that the API follows its OpenAPI document for any input.
#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn schemathesis_finds_nothing() -> Result<()> {
    let program = tool("schemathesis", "schemathesis")?;
    let fleet = TestFleet::start(FleetOptions::default())?;
    let token = std::fs::read_to_string(fleet.data().join("admin.token"))?;
    std::fs::write(fleet.data().join("schemathesis.toml"), SCHEMATHESIS_CONFIG)?;

    let examples = std::env::var("ROADSTEAD_REST_EXAMPLES").unwrap_or_else(|_| EXAMPLES.to_owned());
    let mut schemathesis = command_with_death_signal(program, Signal::SIGKILL);
    schemathesis
        .arg("run")
        .arg(format!("https://{}/openapi.json", fleet.manager))
        .args(["--header", &format!("Authorization: Bearer {}", token.trim())])
        .arg("--tls-verify")
        .arg(fleet.data().join("fleet-ca.pem"))
        .args(["--max-examples", &examples, "--seed", "3", "--request-timeout", "30"])
        .args(["--warnings", "off", "--continue-on-failure", "--suppress-health-check", "all"])
        // Other tests cover the event stream and the proxy to a cluster's API.
        .args(["--exclude-operation-id", "watch_events", "--exclude-operation-id", "proxy"])
        // These operations would revoke the test's own credentials.
        .args(["--exclude-operation-id", "delete_session", "--exclude-operation-id", "delete_token"])
        // These would remove the fleet's gateway, and replace the CA that this client trusts.
        .args(["--exclude-operation-id", "remove_fleet_member", "--exclude-operation-id", "rotate_fleet_ca"])
        // The response is the whole debug binary. The whole-fleet test downloads it.
        .args(["--exclude-operation-id", "download_node_binary"])
        .current_dir(fleet.data())
        .env("NO_COLOR", "1");

    let output = output_of(schemathesis)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}");
    ensure!(output.status.success(), "schemathesis: {}\n{stdout}", String::from_utf8_lossy(&output.stderr));
    ensure!(stdout.contains("passed") || stdout.contains("No issues found"), "it tested nothing:\n{stdout}");
    Ok(())
}

/// Kills the manager between doing the work and recording the response. After a retry, each organization must
/// exist once, with one ID.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn idempotent_requests_survive_kill_9() -> Result<()> {
    const ROUNDS: usize = 4;
    const CONCURRENT_REQUESTS: usize = 12;

    let mut fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let api = Api::new(&fleet)?;
    let runtime = runtime()?;

    let mut expected = Vec::new();
    let mut acknowledged = 0;
    for round in 0..ROUNDS {
        let names: Vec<String> =
            (0..CONCURRENT_REQUESTS).map(|number| format!("org-{round}-{number}")).collect();
        let pid = fleet.pid()?;
        let early = runtime.block_on(async {
            let api = &api;
            let requests = join_all(names.iter().map(|name| async move {
                let response = api.post_with_key("/organizations", name, &json!({"name": name})).await;
                response
                    .ok()
                    .filter(|(status, _)| *status == StatusCode::CREATED)
                    .map(|(_, response)| response)
            }));

            let kill = async {
                // Vary the delay between rounds, so that the kill comes among the first responses.
                tokio::time::sleep(Duration::from_millis(10 + 25 * round as u64)).await;
                nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL)
            };
            let (responses, killed) = futures::future::join(requests, kill).await;
            killed.map(|()| responses)
        })?;
        acknowledged += early.iter().flatten().count();

        fleet.kill()?;
        fleet.restart()?;

        let responses = runtime.block_on(async {
            let requests = names.iter().map(|name| {
                let api = &api;
                async move { api.post_until_done("/organizations", name, &json!({"name": name})).await }
            });
            join_all(requests).await.into_iter().collect::<Result<Vec<Value>>>()
        })?;

        for (early, response) in early.iter().zip(&responses) {
            if let Some(early) = early {
                ensure!(early == response, "the response changed from {early} to {response}");
            }
        }
        expected.extend(responses);
    }

    let page = runtime.block_on(api.get("/organizations?limit=500"))?;
    let listed = page["items"].as_array().ok_or_else(|| anyhow!("no items: {page}"))?;
    ensure!(
        listed.len() == ROUNDS * CONCURRENT_REQUESTS,
        "{} organizations for {} requests",
        listed.len(),
        expected.len()
    );
    ensure!(
        expected.iter().all(|organization| listed.contains(organization)),
        "a response describes an organization that does not exist"
    );

    println!(
        "{ROUNDS} kills, {} idempotent requests, {acknowledged} acknowledged before the kill",
        expected.len()
    );
    Ok(())
}

/// A full store is not a temporary failure, so the response must not ask the client to retry.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_full_store_refuses_join_tokens_with_a_conflict() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let api = Api::new(&fleet)?;
    runtime()?.block_on(async {
        api.post_until_done("/organizations", "o", &json!({"name": "acme"})).await?;
        api.post_until_done("/organizations/acme/clusters", "c", &json!({"name": "full"})).await?;
        let cluster = "/organizations/acme/clusters/full";
        let set_quota = api.request(Method::PATCH, &format!("{cluster}/storage"));
        set_quota.json(&json!({"quota_bytes": 1})).send().await?.error_for_status()?;
        let (status, problem) = api.post_with_key(&format!("{cluster}/join-tokens"), "t", &json!({})).await?;
        ensure!(status == StatusCode::CONFLICT && problem.to_string().contains("store is full"), "{problem}");
        Ok(())
    })
}

/// With PostgreSQL, all writes survive `kill -9`.
#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
fn a_fleet_runs_on_postgres() -> Result<()> {
    let mut postgres = TestPostgres::start()?;
    let database = Some(postgres.database()?);
    let mut fleet = TestFleet::start(FleetOptions { database, ..FleetOptions::default() })?;
    ensure!(!fleet.data().join("manager.db").exists(), "there is a SQLite file");
    let api = Api::new(&fleet)?;
    let runtime = runtime()?;
    let created = runtime.block_on(async {
        let created = api.post_with_key("/organizations", "k", &json!({"name": "acme"})).await?;
        ensure!(created.0 == StatusCode::CREATED, "{created:?}");
        let cluster =
            api.post_with_key("/organizations/acme/clusters", "c", &json!({"name": "blue"})).await?;
        ensure!(cluster.0 == StatusCode::CREATED, "{cluster:?}");
        Ok(cluster.1)
    })?;
    fleet.kill()?;
    fleet.restart()?;
    let stored = runtime.block_on(api.get("/organizations/acme/clusters/blue"))?;
    ensure!(stored["id"] == created["id"] && stored["state"] == "ready", "{stored}");
    Ok(())
}

/// The operator's password is in a private file and works. An unknown user gets the same response, in the
/// same time, as a wrong password.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn the_operator_signs_in() -> Result<()> {
    use std::os::unix::fs::PermissionsExt;

    let mut fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let file = fleet.data().join("admin.password");
    ensure!(
        std::fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600,
        "the password file is readable by other users"
    );
    let password = std::fs::read_to_string(&file)?;

    let api = Api::new(&fleet)?;
    let runtime = runtime()?;
    let sign_in = async |email: &str, password: &str| {
        let body = json!({"email": email, "password": password});
        let started = Instant::now();
        let response = api.http.post(format!("{}/sessions", api.base)).json(&body).send().await?;
        let status = response.status();
        let mut body = response.json::<Value>().await?;
        // Each error has its own ID.
        body["request_id"].take();
        Ok::<_, anyhow::Error>((status, body, started.elapsed()))
    };

    runtime.block_on(async {
        let (status, session, _) = sign_in("admin@roadstead.local", password.trim()).await?;
        ensure!(status == StatusCode::CREATED && session["user"]["name"] == "Operator", "{session}");

        let mut known_user_time = Vec::new();
        let mut unknown_user_time = Vec::new();
        for _ in 0..5 {
            let wrong_password = sign_in("admin@roadstead.local", "wrong horse battery").await?;
            let unknown_user = sign_in("nobody@roadstead.local", "wrong horse battery").await?;
            ensure!(
                wrong_password.0 == StatusCode::UNAUTHORIZED && wrong_password.1 == unknown_user.1,
                "{wrong_password:?} {unknown_user:?}"
            );
            known_user_time.push(wrong_password.2);
            unknown_user_time.push(unknown_user.2);
        }

        // Compare the fastest attempts to exclude noise. Skipping the password hash would take a tenth of the
        // time.
        let known_user_time = known_user_time.iter().min();
        let unknown_user_time = unknown_user_time.iter().min();
        let (Some(known_user_time), Some(unknown_user_time)) = (known_user_time, unknown_user_time) else {
            bail!("nothing was measured")
        };
        ensure!(
            *unknown_user_time * 3 > *known_user_time && *known_user_time * 3 > *unknown_user_time,
            "known {known_user_time:?}, unknown {unknown_user_time:?}"
        );
        Ok(())
    })?;

    // The password stays the same after a restart.
    fleet.stop()?;
    fleet.restart()?;
    ensure!(std::fs::read_to_string(&file)? == password, "the password changed");
    Ok(())
}

/// Connections that send nothing are closed, and do not delay other clients.
#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn idle_connections_are_closed() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { demo: false, ..FleetOptions::default() })?;
    let api = Api::new(&fleet)?;
    let mut silent: Vec<TcpStream> =
        (0..200).map(|_| TcpStream::connect(fleet.manager)).collect::<std::io::Result<_>>()?;
    let started = Instant::now();
    runtime()?.block_on(api.get("/organizations"))?;
    ensure!(
        started.elapsed() < Duration::from_secs(5),
        "the request was delayed for {:?}",
        started.elapsed()
    );
    for stream in &mut silent {
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        // Reading zero bytes means that the server closed the connection. A timeout is an error.
        ensure!(stream.read(&mut [0u8; 1])? == 0, "the manager sent data to an idle client");
    }
    Ok(())
}
