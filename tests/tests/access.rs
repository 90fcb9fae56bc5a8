//! Tests access entries and outages with kubectl, through a kubeconfig that runs the exec plug-in.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use dev_testkit::{FleetOptions, Kubectl, TestFleet, TestPostgres, check_time, stdout_of};
use fleet_model::access::ClusterAccessToken;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
fn a_developer_gets_one_namespace_through_the_exec_plugin() -> Result<()> {
    let mut postgres = TestPostgres::start()?;
    let database = Some(postgres.database()?);
    let fleet = TestFleet::start(FleetOptions { database, ..FleetOptions::default() })?;
    let run = |line: &str| roadstead(&fleet, line);
    let token: Value = serde_json::from_str(&run("token create ci --role developer --org demo -o json")?)?;
    let token_file = fleet.data().join("ci.token");
    let path = fleet.data().join("ci.kubeconfig");
    std::fs::write(&token_file, token["secret"].as_str().context("no secret")?)?;
    let get_kubeconfig = || run(&format!("cluster kubeconfig demo --token-file {}", token_file.display()));
    let refusal = get_kubeconfig().err().context("a developer without an entry got a kubeconfig")?;
    ensure!(refusal.to_string().contains("access entry"), "{refusal}");

    let id = token["id"].as_str().context("no ID")?;
    run(&format!(
        "access create ci --cluster demo --principal token:{id} --policy edit --namespace default --yes"
    ))?;
    let kubeconfig = get_kubeconfig()?;
    ensure!(kubeconfig.contains("exec:") && !kubeconfig.contains("client-key-data"), "{kubeconfig}");
    std::fs::write(&path, kubeconfig)?;
    let kubectl = Kubectl::new(&path);
    let expect_forbidden = |line: &str| -> Result<()> {
        let error = kubectl.ok(line).err().with_context(|| format!("{line} was allowed"))?;
        ensure!(format!("{error:#}").contains("forbidden"), "{error:#}");
        Ok(())
    };

    // A controller aggregates the rules of `edit` shortly after the cluster is created.
    kubectl.wait_for_output("-n default auth can-i create secrets", "yes", Duration::from_secs(60))?;
    kubectl.ok("-n default create secret generic mine")?;
    expect_forbidden("-n kube-system get secrets")?;
    credentials_name_a_namespace_and_a_working_endpoint(
        &fleet,
        token["secret"].as_str().context("no secret")?,
    )?;

    kubectl_survives_outages(&fleet, &mut postgres, &kubectl)?;

    // With an entry for another namespace, the plug-in still gets a token.
    run(&format!(
        "access create other --cluster demo --principal token:{id} --policy view --namespace other --yes"
    ))?;
    run("access delete ci --cluster demo --yes")?;
    expect_forbidden("-n default get secrets")?;

    // A paused cell cannot confirm a revocation.
    let cell = Pid::from_raw(*fleet.children("cell")?.first().context("no cell")?);
    let output = while_paused(cell, || Ok(fleet.command("token").args(["delete", id, "--yes"]).output()?))?;
    let message = String::from_utf8(output.stderr)?;
    ensure!(output.status.code() == Some(7), "{}: {message}", output.status);
    ensure!(message.contains("the revocation is in force") && message.contains("demo/demo"), "{message}");

    // The manager's refusal removes the stored token.
    ensure!(stored_token_count(&fleet)? == 1);
    ensure!(!kubectl.run("-n default get secrets")?.success && stored_token_count(&fleet)? == 0);

    logout_removes_stored_tokens(&fleet)
}

fn kubectl_survives_outages(fleet: &TestFleet, postgres: &mut TestPostgres, kubectl: &Kubectl) -> Result<()> {
    let use_cluster = |outage: &str| {
        let started = Instant::now();
        let output = kubectl.run("-n default get secret mine")?;
        ensure!(output.success && output.stderr.contains("using the last token"), "{outage}: {output:?}");
        check_time(outage, started.elapsed(), Duration::from_millis(1800))
    };

    // The manager runs in the process of `up`. Its cell and gateway are other processes.
    while_paused(fleet.pid()?, || use_cluster("kubectl with a paused manager"))?;

    postgres.kill()?;
    use_cluster("kubectl without a database")?;
    postgres.restart()?;
    Wait::up_to(Duration::from_secs(60))
        .blocking_until_ok("the manager reconnects", || roadstead(fleet, "access list --cluster demo"))?;
    Ok(())
}

fn credentials_name_a_namespace_and_a_working_endpoint(fleet: &TestFleet, token: &str) -> Result<()> {
    let demo = "demo".parse()?;
    let (kubeconfig, issued, status) = tokio::runtime::Runtime::new()?.block_on(async {
        let client = fleet.client_with(token)?;
        let path = format!("{}/token", client_rest::cluster_path(&demo, &demo));
        let issued: ClusterAccessToken = client.post(&path, None::<&()>).await?;
        anyhow::Ok((
            client.kubeconfig(&demo, &demo).await?,
            issued,
            client.cluster_status(&demo, &demo).await?,
        ))
    })?;
    ensure!(issued.namespace.as_deref() == Some("default"), "{:?}", issued.namespace);

    let path = fleet.data().join("certificate.kubeconfig");
    std::fs::write(&path, kubeconfig.kubeconfig)?;
    let kubectl = Kubectl::new(&path);
    ensure!(kubectl.ok("config view -o jsonpath={.contexts[0].context.namespace}")? == "default");

    // With `--server`, kubectl sends no TLS server name.
    ensure!(status.tls_server_name.is_none(), "{status:?}");
    kubectl.ok(&format!("--server {} get secret mine", status.endpoint.context("no endpoint")?)).map(drop)
}

fn logout_removes_stored_tokens(fleet: &TestFleet) -> Result<()> {
    let token_file = fleet.data().join("admin.token");
    roadstead(fleet, &format!("login https://{} --token-file {}", fleet.manager, token_file.display()))?;
    let run_signed_in = |verb: &str, args: &[&str]| {
        stdout_of(fleet.bare_command(verb).args(args).env("ROADSTEAD_CONFIG", config(fleet)))?;
        stored_token_count(fleet)
    };
    ensure!(run_signed_in("cluster", &["token", "demo", "--org", "demo"])? == 1);
    ensure!(run_signed_in("logout", &[])? == 0);
    Ok(())
}

/// Runs a command with the test's own configuration directory. A kubeconfig passes that on to the plug-in.
fn roadstead(fleet: &TestFleet, line: &str) -> Result<String> {
    let (verb, args) = line.split_once(' ').context("no arguments")?;
    stdout_of(fleet.command(verb).args(args.split(' ')).env("ROADSTEAD_CONFIG", config(fleet)))
}

fn config(fleet: &TestFleet) -> PathBuf {
    fleet.data().join("config")
}

fn stored_token_count(fleet: &TestFleet) -> Result<usize> {
    Ok(std::fs::read_dir(config(fleet).join("tokens"))?.count())
}

pub(crate) fn while_paused<T>(process: Pid, action: impl FnOnce() -> Result<T>) -> Result<T> {
    kill(process, Signal::SIGSTOP)?;
    let outcome = action();
    kill(process, Signal::SIGCONT)?;
    outcome
}
