//! Tests copies of a running fleet and of its members' disks, with real processes.
//!
//! Not here: each rule on its own (the tests of `manager-server` and `fleet-model`).

mod lab;

use std::fs;

use anyhow::{Context, Result, ensure};
use dev_testkit::ApiClient;
use fleet_model::upgrade::CellStopCheck;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use self::lab::{CopyLab, ISOLATED, WAIT};
use crate::recovery::read_tree;

const PRODUCTION: &str = "production";
const CELLS: [&str; 3] = ["cell-a", "cell-b", "cell-c"];
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const REFUSED_DISK: &str = "is an old or cloned copy";

/// Starts a fleet whose cluster `shop` has a replica on each of `cells`, and the ConfigMap `first` in its backup.
async fn start_production(lab: &CopyLab, cells: &[&str]) -> Result<ApiClient> {
    lab.configure_manager(PRODUCTION, PRODUCTION)?;
    lab.run(PRODUCTION, "fleet init --config production.yaml")?;
    lab.start_fleet(PRODUCTION, cells).await?;
    lab.run(PRODUCTION, "fleet org create acme")?;
    let create = format!("cluster create shop --org acme --replicas {}", cells.len());
    WAIT.until_ok("the cluster", async || lab.run(PRODUCTION, &create)).await?;

    let api = lab.api(PRODUCTION).await?;
    wait_for_backup(lab, PRODUCTION, write(&api, "first").await?).await?;
    lab.run(PRODUCTION, "fleet backup")?;
    Ok(api)
}

/// Creates a ConfigMap, and returns its revision.
async fn write(api: &ApiClient, name: &str) -> Result<u64> {
    let created = WAIT.until_ok(name, async || {
        // An attempt that has failed may have had its effect.
        let _ = api.create(CONFIG_MAPS, &json!({"metadata": {"name": name}})).await;
        api.get(&format!("{CONFIG_MAPS}/{name}")).await
    });
    Ok(created.await?["metadata"]["resourceVersion"].as_str().context("no revision")?.parse()?)
}

/// Waits until the backup has reached `revision`, and returns its last revision.
async fn wait_for_backup(lab: &CopyLab, fleet: &str, revision: u64) -> Result<u64> {
    WAIT.until_ok("the backup", async || {
        let windows: Value =
            serde_json::from_str(&lab.run(fleet, "cluster restore-points shop --org acme -o json")?)?;
        let last = windows["items"].as_array().and_then(|items| items.last()?["last"]["revision"].as_u64());
        last.filter(|last| *last >= revision).with_context(|| windows.to_string())
    })
    .await
}

fn expect_refusal<T>(outcome: Result<T>, reason: &str) -> Result<()> {
    let error = outcome.err().with_context(|| format!("nothing was refused with {reason:?}"))?;
    ensure!(format!("{error:#}").contains(reason), "{error:#}");
    Ok(())
}

/// Waits until production reaches all of its cells, and has the findings of exactly these safeguards.
async fn wait_for_findings(lab: &CopyLab, expected: &[&str]) -> Result<Value> {
    WAIT.until_ok("the fleet's status", async || {
        let status = lab.status(PRODUCTION)?;
        let list = |field: &str| status[field].as_array().cloned().unwrap_or_default();
        let actual: Vec<Value> =
            list("findings").iter().map(|finding| finding["safeguard"].clone()).collect();
        let reachable = list("cells").iter().filter(|cell| cell["stats"].is_object()).count();
        ensure!(actual == expected && reachable == CELLS.len(), "{}", status["problems"]);
        Ok(status)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root; run `cargo xtask test --system`"]
async fn a_copy_of_the_fleet_does_not_harm_the_original() -> Result<()> {
    let lab = CopyLab::new()?;
    let steps = async {
        let api = start_production(&lab, &CELLS).await?;
        recovery_is_refused(&lab)?;
        cloned_managers_are_refused(&lab).await?;
        forced_recovery_is_not_applied(&lab, &api).await
    };
    lab.with_logs(steps.await)
}

fn recovery_is_refused(lab: &CopyLab) -> Result<()> {
    lab.configure_manager("copy", PRODUCTION)?;
    let recover = format!("{ISOLATED} fleet recover --config copy.yaml --cells-lost");
    expect_refusal(lab.run("copy", &recover), "add --take-over")?;
    let forced = format!("{recover} --take-over --yes");
    expect_refusal(lab.run("copy", &forced), "has responded through the bucket")
}

async fn cloned_managers_are_refused(lab: &CopyLab) -> Result<()> {
    for (name, role) in [("routed", "manager".to_owned()), ("unrouted", format!("{ISOLATED} manager"))] {
        lab.snapshot(PRODUCTION, name)?;
        lab.configure_manager(name, PRODUCTION)?;
        lab.start(&role, name)?;
        lab.wait_for_exit(name, "was refused as a copy").await?;
    }

    // A refused copy does not win while the original is down.
    lab.stop(PRODUCTION, Signal::SIGKILL).await?;
    lab.start("manager", "routed")?;
    lab.wait_for_exit("routed", "was refused as a copy").await?;

    // The members call the original's address, so a real restore needs no command.
    fs::copy(lab.path("production/manager.db"), lab.path("restored.db"))?;
    fs::rename(lab.path("restored.db"), lab.path("production/manager.db"))?;
    lab.start("manager", PRODUCTION)?;
    lab.wait_for_log(PRODUCTION, "waiting for a call from a cell or gateway").await?;
    wait_for_findings(lab, &[]).await.map(drop)
}

async fn forced_recovery_is_not_applied(lab: &CopyLab, api: &ApiClient) -> Result<()> {
    // Only a manager that does not run at all fails to object.
    lab.stop(PRODUCTION, Signal::SIGKILL).await?;
    let objects = lab.path("buckets/production/manager");
    let before = read_tree(&objects)?;
    lab.run("routed", "fleet take-over --config routed.yaml")?;
    lab.start("manager", "routed")?;
    lab.wait_for_log("routed", "no cell or gateway calls this manager").await?;

    let options = "--config copy.yaml --cells-lost --take-over --yes";
    lab.run("copy", &format!("{ISOLATED} fleet recover {options}"))?;
    lab.start(&format!("{ISOLATED} manager"), "copy")?;
    lab.wait_for_log("copy", "backed up the database").await?;
    let after = read_tree(&objects)?;
    ensure!(before.iter().all(|(path, content)| after.get(path) == Some(content)), "an object was replaced");

    lab.start("manager", PRODUCTION)?;
    WAIT.until_ok("a token", async || lab.run(PRODUCTION, "fleet token create --role gateway")).await?;
    lab.run(PRODUCTION, "fleet backup")?;
    lab.wait_for_log("copy", "two copies of the managers' database exist").await?;

    let status = wait_for_findings(lab, &["fleet-owner"]).await?;
    ensure!(status["brake"].is_object(), "{status}");
    ensure!(CELLS.iter().all(|cell| lab.is_running(cell)), "a cell was removed");
    write(api, "after").await?;

    // The operator chooses the original.
    lab.stop(PRODUCTION, Signal::SIGTERM).await?;
    let choose = "fleet take-over --config production.yaml";
    expect_refusal(lab.run(PRODUCTION, choose), "is still running")?;
    lab.stop("copy", Signal::SIGKILL).await?;
    lab.run(PRODUCTION, choose)?;
    lab.start("manager", PRODUCTION)?;
    wait_for_findings(lab, &[]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn a_recovery_beside_a_running_cell_leaves_its_backups_alone() -> Result<()> {
    let lab = CopyLab::new()?;
    lab.with_logs(recover_beside_a_running_cell(&lab).await)
}

async fn recover_beside_a_running_cell(lab: &CopyLab) -> Result<()> {
    let original = start_production(lab, &["cell-a"]).await?;
    lab.stop(PRODUCTION, Signal::SIGKILL).await?;

    let recover = "fleet recover --config copy.yaml --cells-lost --take-over --yes --ignore-running-cells";
    let recover_with_copies = format!("{recover} --copy-from production.yaml");
    lab.configure_manager("copy", PRODUCTION)?;
    expect_refusal(lab.run("copy", recover), "--copy-from")?;
    expect_refusal(lab.run("copy", &recover_with_copies), "an empty backup store of its own")?;

    lab.configure_manager("copy", "copy")?;
    lab.run("copy", &recover_with_copies)?;
    lab.start_fleet("copy", &["copy-cell"]).await?;
    let copy = lab.api("copy").await?;
    let revision_of_copy = write(&copy, "copy").await?;
    wait_for_backup(lab, "copy", revision_of_copy).await?;
    copy.get(&format!("{CONFIG_MAPS}/first")).await?;

    lab.start("manager", PRODUCTION)?;
    let backed_up = wait_for_backup(lab, PRODUCTION, write(&original, "after").await?).await?;
    ensure!(backed_up < revision_of_copy, "the copy has continued the original's backup");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn a_drill_restores_clusters_and_only_reads_the_original() -> Result<()> {
    let lab = CopyLab::new()?;
    lab.with_logs(run_drill(&lab).await)
}

async fn run_drill(lab: &CopyLab) -> Result<()> {
    start_production(lab, &["cell-a"]).await?;
    let webhook = "--org acme --url https://127.0.0.1:1/hook";
    lab.run(PRODUCTION, &format!("org webhook create first {webhook}"))?;
    let invite = "member create ann@example.com --role admin --org acme -o json";
    let recover = "fleet recover --config drill.yaml --drill-from production.yaml";
    lab.configure_manager("drill", PRODUCTION)?;
    expect_refusal(lab.run("drill", recover), "an empty backup store of its own")?;

    // From here on, only the drill could change production's bucket.
    lab.stop(PRODUCTION, Signal::SIGKILL).await?;
    lab.stop("cell-a", Signal::SIGKILL).await?;
    let before = read_tree(&lab.path("buckets/production"))?;
    lab.configure_manager("drill", "drill")?;
    lab.configure_with_links("drill")?;
    lab.configure_with_links(PRODUCTION)?;
    expect_refusal(
        lab.run("drill", &recover.replace(".yaml", "-links.yaml")),
        "its own clusters.linkOrigin",
    )?;
    lab.run("drill", recover)?;
    lab.start_fleet("drill", &["drill-cell"]).await?;
    ensure!(lab.run("drill", "fleet status")?.contains("is a drill"));
    expect_refusal(lab.run("drill", recover), "an empty dataDir of its own")?;
    let api = lab.api("drill").await?;
    wait_for_backup(lab, "drill", write(&api, "drill").await?).await?;
    api.get(&format!("{CONFIG_MAPS}/first")).await?;

    ensure!(fs::read(lab.path("drill/fleet-ca.pem"))? != fs::read(lab.path("production/fleet-ca.pem"))?);
    expect_refusal(lab.add_member("drill", "provider", "cloud"), "must not touch cloud resources")?;
    expect_refusal(lab.run("drill", &format!("org webhook create second {webhook}")), "address")?;
    lab.run("drill", "cluster delete shop --org acme --purge --yes")?;
    let invited: Value = serde_json::from_str(&lab.run("drill", invite)?)?;
    ensure!(invited["invitation"].is_string(), "the invitation was mailed: {invited}");

    lab.stop("drill", Signal::SIGTERM).await?;
    lab.configure_manager("drill", PRODUCTION)?;
    lab.start("manager", "drill")?;
    lab.wait_for_exit("drill", "may use only its own backups").await?;
    ensure!(
        read_tree(&lab.path("buckets/production"))? == before,
        "the drill has changed production's bucket"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn one_disk_of_a_member_is_used() -> Result<()> {
    let lab = CopyLab::new()?;
    let steps = async {
        let api = start_production(&lab, &CELLS).await?;
        clone_is_refused(&lab, &api).await?;
        old_disk_waits_for_the_operator(&lab, &api).await
    };
    lab.with_logs(steps.await)
}

async fn clone_is_refused(lab: &CopyLab, api: &ApiClient) -> Result<()> {
    // Without a manager, a killed cell starts again, and the peers keep a clone out.
    lab.stop(PRODUCTION, Signal::SIGKILL).await?;
    lab.stop("cell-c", Signal::SIGKILL).await?;
    lab.start("cell", "cell-c")?;
    lab.wait_for_log("cell-c", "ready").await?;
    lab.snapshot("cell-a", "clone")?;
    write(api, "cloned").await?;
    lab.configure_member(PRODUCTION, "cell", "clone")?;
    lab.start("cell", "clone")?;
    lab.wait_for_log("clone", "another process with the cell's identity is connected").await?;

    lab.start("manager", PRODUCTION)?;
    lab.wait_for_exit("clone", REFUSED_DISK).await?;

    // The clone starts first, while the original is down.
    lab.stop("cell-a", Signal::SIGKILL).await?;
    lab.start("cell", "clone")?;
    lab.wait_for_log("clone", REFUSED_DISK).await?;
    lab.start("cell", "cell-a")?;
    let status = wait_for_findings(lab, &["member-identity"]).await?;

    let message = status["findings"][0]["message"].as_str().context("no message")?;
    let original = message.split(" on cell-a").next().and_then(|start| start.rsplit(' ').next());
    lab.run(PRODUCTION, &format!("fleet choose-disk cell cell-a {} --yes", original.context("no disk")?))?;
    wait_for_findings(lab, &[]).await.map(drop)
}

async fn old_disk_waits_for_the_operator(lab: &CopyLab, api: &ApiClient) -> Result<()> {
    lab.snapshot("cell-b", "old")?;
    write(api, "later").await?;
    lab.stop("cell-b", Signal::SIGTERM).await?;
    fs::remove_dir_all(lab.path("cell-b"))?;
    fs::rename(lab.path("old"), lab.path("cell-b"))?;
    lab.start("cell", "cell-b")?;
    lab.wait_for_exit("cell-b", REFUSED_DISK).await?;

    lab.start("cell", "cell-b")?;
    lab.wait_for_log("cell-b", REFUSED_DISK).await?;
    let log = lab.log("cell-b");
    let command = log.split('`').find_map(|part| part.strip_prefix("roadstead ")).context("no command")?;
    lab.run(PRODUCTION, &format!("{command} --yes"))?;
    wait_for_findings(lab, &[]).await?;

    // The peers accept the chosen disk, and rebuild its replica. It is then part of a majority again.
    let client = lab.client(PRODUCTION)?;
    WAIT.until_ok("the rebuilt replica", async || {
        let check: CellStopCheck = client.get("/api/v1/cells/cell-c/stop-check").await?;
        ensure!(check.without_quorum == 0, "{check:?}");
        Ok(())
    })
    .await?;
    lab.stop("cell-c", Signal::SIGKILL).await?;
    write(api, "chosen").await?;
    api.get(&format!("{CONFIG_MAPS}/later")).await.map(drop)
}
