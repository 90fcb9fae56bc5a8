//! Tests replicas that return with an outdated history: from a snapshot of their store, or after a forced recovery.
//!
//! Only the store is restored, because the check of the members' identities could otherwise refuse the whole cell first.

use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, TestFleet, spawn_child, stdout_of};
use fleet_model::Cluster;
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use crate::replicas::membership::{PausedCell, WAIT, settled_cells};
use crate::replicas::{
    CONFIG_MAPS, api_address, config_map, config_path, create, direct_client, kubeconfig, names, pid_of,
};

const ACCEPT_STATE: &str = "fleet cluster accept-state blue --org acme --yes";
const DISMISS_COPY: &str = "fleet cluster dismiss-copy blue --org acme --yes";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn a_majority_on_old_disks_is_noticed_and_the_other_state_is_kept() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    restore_two_of_three(&mut fleet).await.with_context(|| fleet.logs())
}

async fn restore_two_of_three(fleet: &mut TestFleet) -> Result<()> {
    let (client, cluster) = create(fleet, 3).await?;
    let config = kubeconfig(&client, &cluster).await?;
    settled_cells(&client, &cluster).await?;
    fleet.stop()?;
    [1, 2].into_iter().try_for_each(|cell| copy_directory(fleet, cell, "store", "snapshot"))?;
    fleet.restart()?;
    let lost_revision = write(&direct_client(fleet, 3, &config)?, "lost", 3).await?;
    wait_for_backup(fleet, &cluster, lost_revision).await?;
    fleet.stop()?;

    [1, 2].into_iter().try_for_each(|cell| copy_directory(fleet, cell, "snapshot", "store"))?;
    let restored = LoneCells::start(fleet, &[1, 2])?;
    write(&direct_client(fleet, 1, &config)?, "new", 5).await?;
    drop(restored);
    fleet.restart()?;

    wait_for_status(fleet, "cell-3: this replica differed from the majority").await?;
    wait_for_status(fleet, "its backup is paused").await?;
    for cell in 1..=3 {
        WAIT.until_true("every replica has the majority's state", async || {
            let names = names(&direct_client(fleet, cell, &config)?).await?;
            Ok(names.contains("new-4") && !names.contains("lost-0"))
        })
        .await?;
    }

    fleet.stop()?;
    let list = export_copy(fleet, 3, &cluster, "lost")?;
    ensure!(list["items"][2]["value"]["data"]["n"] == "lost-2", "{list}");

    fleet.restart()?;

    // The copy outlasts a restart and a move, until the operator has dismissed it.
    WAIT.until_true("the cluster shrinks", async || {
        fleet.cli("cluster update blue --org acme --replicas 1").map(|_| true)
    })
    .await?;
    if settled_cells(&client, &cluster).await? == [3] {
        fleet.cli("fleet cluster move blue --org acme --from cell-3")?;
    }
    wait_for_status(fleet, "--set-aside 1").await?;
    let copy = cell_directory(fleet, 3).join(format!("store/damaged/{}/1", cluster.id));
    ensure!(copy.exists(), "the move has erased the copy");

    WAIT.until_true("the copy is dismissed", async || fleet.cli(DISMISS_COPY).map(|_| true)).await?;
    WAIT.until_true("the copy is erased", async || Ok(!copy.exists())).await?;

    // The dismissal has not resumed the backup.
    wait_for_status(fleet, "its backup is paused").await?;
    wait_for_command(fleet, "fleet cluster accept-state blue --org acme").await?;
    WAIT.until_true("the state is accepted", async || fleet.cli(ACCEPT_STATE).map(|_| true)).await?;
    let api = ApiClient::new(&config)?;
    check_continues_after(fleet, &cluster, &api, lost_revision).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn the_operator_ends_a_tie_and_the_other_state_is_kept() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    end_tie(&mut fleet).await.with_context(|| fleet.logs())
}

async fn end_tie(fleet: &mut TestFleet) -> Result<()> {
    let (client, cluster) = create(fleet, 3).await?;
    let config = kubeconfig(&client, &cluster).await?;
    settled_cells(&client, &cluster).await?;
    fleet.stop()?;
    (1..=3).try_for_each(|cell| copy_directory(fleet, cell, "store", "snapshot"))?;
    fleet.restart()?;

    // This history is the longer one, so that no entry of the other can be appended to it.
    let lost_revision = write(&direct_client(fleet, 3, &config)?, "lost", 30).await?;
    wait_for_backup(fleet, &cluster, lost_revision).await?;
    fleet.stop()?;
    copy_directory(fleet, 3, "store", "first-history")?;

    (1..=3).try_for_each(|cell| copy_directory(fleet, cell, "snapshot", "store"))?;
    fleet.restart()?;
    write(&direct_client(fleet, 2, &config)?, "new", 1).await?;
    // A clean stop stores that the write is committed.
    fleet.stop()?;
    fleet.restart()?;

    // The second cell restarts too, because a leader would remove a follower that has lost entries.
    let silent = PausedCell::cell(fleet, 1)?;
    let paused = [PausedCell::cell(fleet, 2)?, PausedCell::cell(fleet, 3)?];
    copy_directory(fleet, 3, "first-history", "store")?;
    for cell in [2, 3] {
        kill(pid_of(fleet, cell)?, Signal::SIGKILL)?;
    }
    drop(paused);
    wait_for_status(fleet, r#""cells":["cell-2","cell-3"]"#).await?;
    wait_for_command(fleet, "fleet cluster choose-replica blue --org acme --cell CELL").await?;

    let choose = "fleet cluster choose-replica blue --org acme --cell cell-3 --yes";
    WAIT.until_true("only the first cell is unreachable", async || {
        Ok(client.cells().await?.iter().map(|cell| cell.reachable).eq([false, true, true]))
    })
    .await?;
    let refusal = fleet.cli(choose).err().context("a silent cell may decide the tie")?.to_string();
    ensure!(refusal.contains("cell cell-1"), "{refusal}");

    fleet.cli("cell replace cell-1 --yes --wait=false")?;
    WAIT.until_true("the replica is chosen", async || fleet.cli(choose).map(|_| true)).await?;
    write(&direct_client(fleet, 3, &config)?, "chosen", 1).await?;

    // The cell with the copy gets a replica again, although the copy is not dismissed.
    drop(silent);
    WAIT.until_true("the first cell returns", async || fleet.cli("cell resume cell-1").map(|_| true)).await?;
    for cell in 1..=3 {
        WAIT.until_true("every cell has the chosen state", async || {
            let names = names(&direct_client(fleet, cell, &config)?).await?;
            Ok(names.contains("lost-29") && names.contains("chosen-0") && !names.contains("new-0"))
        })
        .await?;
    }
    ensure!(settled_cells(&client, &cluster).await?.len() == 3);

    // Accepting the state dismisses no copy.
    WAIT.until_true("the state is accepted", async || fleet.cli(ACCEPT_STATE).map(|_| true)).await?;
    fleet.stop()?;
    let list = export_copy(fleet, 2, &cluster, "new")?;
    ensure!(list["items"][0]["value"]["data"]["n"] == "new-0", "{list}");
    fleet.restart()?;
    wait_for_command(fleet, "fleet cluster dismiss-copy blue --org acme").await?;

    WAIT.until_true("the copy is dismissed", async || fleet.cli(DISMISS_COPY).map(|_| true)).await?;
    check_continues_after(fleet, &cluster, &ApiClient::new(&config)?, lost_revision).await?;

    let repeated = fleet.command("fleet").args(DISMISS_COPY.split(' ').skip(1)).output()?;
    let message = String::from_utf8_lossy(&repeated.stderr);
    ensure!(repeated.status.success() && message.contains("lists no such stop"), "{message}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn a_single_replica_on_an_old_disk_waits_for_the_operator() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 1, demo: false, ..FleetOptions::default() })?;
    restore_single_replica(&mut fleet).await.with_context(|| fleet.logs())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn a_cell_whose_store_was_deleted_is_drained_and_loses_no_write() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { cells: 2, demo: false, ..FleetOptions::default() })?;
    let (client, cluster) = create(&fleet, 1).await?;
    let api = ApiClient::new(&kubeconfig(&client, &cluster).await?)?;
    let cell = settled_cells(&client, &cluster).await?[0];

    write(&api, "kept", 1).await?;
    std::fs::remove_dir_all(cell_directory(&fleet, cell).join("store"))?;
    wait_for_status(&fleet, &format!("cell-{cell}: its data directory was deleted")).await?;

    let has_moved = async || Ok(settled_cells(&client, &cluster).await? != [cell]);
    WAIT.until_true("the cluster has moved", has_moved).await.with_context(|| fleet.logs())?;
    write(&api, "later", 1).await?;
    ensure!(names(&api).await?.contains("kept-0"));
    Ok(())
}

async fn restore_single_replica(fleet: &mut TestFleet) -> Result<()> {
    let (client, cluster) = create(fleet, 1).await?;
    let api = ApiClient::new(&kubeconfig(&client, &cluster).await?)?;
    fleet.stop()?;
    copy_directory(fleet, 1, "store", "snapshot")?;
    fleet.restart()?;
    let lost_revision = write(&api, "lost", 10).await?;
    wait_for_backup(fleet, &cluster, lost_revision).await?;

    let report_only = "fleet safeguard set backup-history --mode report-only";
    for (command, has_writes) in
        [("fleet cluster rebuild blue --org acme --yes", true), (ACCEPT_STATE, false), (report_only, false)]
    {
        fleet.stop()?;
        copy_directory(fleet, 1, "snapshot", "store")?;
        fleet.restart()?;
        ensure!(names(&api).await.is_err(), "the old disk has served before `{command}`");
        wait_for_command(fleet, "fleet cluster rebuild blue --org acme").await?;

        fleet.cli(command)?;
        WAIT.until_true(command, async || Ok(names(&api).await?.contains("lost-9") == has_writes)).await?;
        if command != report_only {
            check_continues_after(fleet, &cluster, &api, lost_revision).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn replaced_replicas_learn_of_the_recovery_from_the_bucket() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    return_after_recovery(&mut fleet).await.with_context(|| fleet.logs())
}

async fn return_after_recovery(fleet: &mut TestFleet) -> Result<()> {
    let (client, cluster) = create(fleet, 3).await?;
    let config = kubeconfig(&client, &cluster).await?;
    let revision = write(&direct_client(fleet, 3, &config)?, "before", 1).await?;
    wait_for_backup(fleet, &cluster, revision).await?;

    let paused = [PausedCell::cell(fleet, 1)?, PausedCell::cell(fleet, 2)?];
    WAIT.until_true("both cells are unreachable", async || {
        Ok(client.cells().await?.iter().filter(|cell| !cell.reachable).count() == 2)
    })
    .await?;
    for cell in [1, 2] {
        fleet.cli(&format!("cell replace cell-{cell} --yes --wait=false"))?;
    }
    ensure!(fleet.cli("fleet recover-quorum --yes")?.contains("recovered 1 cluster"));
    fleet.kill()?;
    drop(paused);

    // Cells that reach nothing still start.
    let backup = fleet.data().join(format!("backups/{}", cluster.id));
    let hidden = fleet.data().join("hidden");
    // With a file in place of the directory, every request fails.
    let hide_backup = || std::fs::rename(&backup, &hidden).and_then(|()| std::fs::write(&backup, ""));
    let api = direct_client(fleet, 1, &config)?;
    hide_backup()?;
    let old_half = LoneCells::start(fleet, &[1, 2])?;
    write(&api, "doomed", 1).await?;

    std::fs::remove_file(&backup)?;
    std::fs::rename(&hidden, &backup)?;
    WAIT.until_true("the old half stops", async || Ok(names(&api).await.is_err())).await?;
    drop(old_half);

    // Only the leader has looked for its notice so far. The follower finds its own when it starts.
    check_old_half_is_stopped(fleet, &config).await?;
    hide_backup()?;
    check_old_half_is_stopped(fleet, &config).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn two_forced_recoveries_without_a_backup_share_no_revision() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 1, demo: false, ..FleetOptions::default() })?;
    let (client, cluster) = create(&fleet, 1).await?;
    let config = kubeconfig(&client, &cluster).await?;
    fleet.stop()?;
    copy_directory(&fleet, 1, "store", "snapshot")?;
    std::fs::remove_dir_all(fleet.data().join("backups"))?;

    let mut last_used = 0;
    for _ in 0..2 {
        copy_directory(&fleet, 1, "snapshot", "store")?;
        force_new_group(&fleet, 1, &cluster)?;
        let _cell = LoneCells::start(&fleet, &[1])?;
        let api = direct_client(&fleet, 1, &config)?;
        let first = write(&api, "first", 1).await?;
        ensure!(first > last_used, "revision {first} follows {last_used}");
        last_used = write(&api, "more", 20).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn an_unsigned_claim_of_a_recovery_stops_replicas_only_until_they_restart() -> Result<()> {
    let mut fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    let (client, cluster) = create(&fleet, 3).await?;
    let config = kubeconfig(&client, &cluster).await?;
    write(&direct_client(&fleet, 3, &config)?, "before", 1).await?;
    fleet.stop()?;

    // The third cell claims a later epoch, but has no group that the others could join.
    force_new_group(&fleet, 3, &cluster)?;
    std::fs::remove_dir_all(cell_directory(&fleet, 3).join("store/checkpoints"))?;
    let hostile = LoneCells::start(&fleet, &[3])?;
    check_old_half_is_stopped(&fleet, &config).await?;
    drop(hostile);

    let _majority = LoneCells::start(&fleet, &[1, 2])?;
    write(&direct_client(&fleet, 1, &config)?, "after", 1).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn a_hibernated_cluster_renews_a_backup_that_was_rolled_back() -> Result<()> {
    let fleet = TestFleet::start(FleetOptions { cells: 3, demo: false, ..FleetOptions::default() })?;
    let (client, cluster) = create(&fleet, 3).await?;
    let api = ApiClient::new(&kubeconfig(&client, &cluster).await?)?;
    wait_for_backup(&fleet, &cluster, write(&api, "early", 1).await?).await?;
    let manifest = fleet.data().join(format!("backups/{}/manifest", cluster.id));
    let old_manifest = std::fs::read(&manifest)?;

    let revision = write(&api, "late", 1).await?;
    fleet.cli("cluster hibernate blue --org acme --yes")?;
    wait_for_backup(&fleet, &cluster, revision).await?;

    // The replicas wake each other while they close, which also renews the backup.
    WAIT.until_true("a cell notices the old backup", async || {
        let is_noticed = fleet.logs().contains("the backup is older than the hibernated cluster");
        if !is_noticed && std::fs::read(&manifest)? != old_manifest {
            std::fs::write(&manifest, &old_manifest)?;
        }
        Ok(is_noticed)
    })
    .await?;
    wait_for_backup(&fleet, &cluster, revision).await.with_context(|| fleet.logs())
}

fn force_new_group(fleet: &TestFleet, cell: u8, cluster: &Cluster) -> Result<()> {
    let config = config_path(fleet, cell);
    fleet.cli(&format!("cell recover --yes --config {config} --cluster {}", cluster.id)).map(drop)
}

async fn check_old_half_is_stopped(fleet: &TestFleet, config: &Kubeconfig) -> Result<()> {
    let _old_half = LoneCells::start(fleet, &[1, 2])?;
    for cell in [1, 2] {
        // The port accepts connections early, and the cell handles them once it has opened its replicas.
        let address = api_address(fleet, cell)?;
        WAIT.until_true("the cell listens", async || Ok(std::net::TcpStream::connect(address).is_ok()))
            .await?;
        let read = direct_client(fleet, cell, config)?.get(&format!("{CONFIG_MAPS}?resourceVersion=0")).await;
        ensure!(read.is_err(), "cell {cell} serves its old replica");
    }
    Ok(())
}

/// Checks that the backup goes on without using a revision twice, still has `lost-2`, and raises no alarm.
async fn check_continues_after(
    fleet: &TestFleet,
    cluster: &Cluster,
    api: &ApiClient,
    lost_revision: u64,
) -> Result<()> {
    wait_for_backup(fleet, cluster, write(api, "later", 1).await?).await?;
    let windows = fleet.client()?.restore_points(&cluster.organization, cluster.id).await?.windows;
    ensure!(windows.is_sorted_by(|a, b| a.last.revision < b.first.revision), "{windows:?}");
    api.get(&format!("/history/{lost_revision}{CONFIG_MAPS}/lost-2")).await?;
    WAIT.until_true("the findings end", async || {
        let findings = fleet.client()?.fleet_status().await?.findings;
        Ok(findings.iter().all(|finding| finding.cluster.is_none()))
    })
    .await
}

/// Lists the ConfigMaps with `prefix` that only the first copy on a stopped cell has.
fn export_copy(fleet: &TestFleet, cell: u8, cluster: &Cluster, prefix: &str) -> Result<Value> {
    let mut inspect = fleet.bare_command("cell");
    inspect.arg("inspect").arg(cell_directory(fleet, cell)).args(["--cluster", &cluster.id.to_string()]);
    inspect.args(format!("--set-aside 1 --prefix /registry/configmaps/default/{prefix} -o json").split(' '));
    Ok(serde_json::from_str(&stdout_of(&mut inspect)?)?)
}

/// Cells that run without a manager and without the other cells, until this is dropped.
struct LoneCells(Vec<Child>);

impl LoneCells {
    fn start(fleet: &TestFleet, cells: &[u8]) -> Result<LoneCells> {
        let mut started = LoneCells(Vec::new());
        for cell in cells {
            let mut command = fleet.bare_command("cell");
            command.args(["run", "--config", &config_path(fleet, *cell)]);
            started.0.push(spawn_child(command)?);
        }
        Ok(started)
    }
}

impl Drop for LoneCells {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // The cell may have exited.
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

fn cell_directory(fleet: &TestFleet, cell: u8) -> PathBuf {
    fleet.data().join(format!("cells/cell-{cell}"))
}

/// Replaces one subdirectory of a stopped cell with a copy of another.
fn copy_directory(fleet: &TestFleet, cell: u8, from: &str, to: &str) -> Result<()> {
    let [from, to] = [from, to].map(|name| cell_directory(fleet, cell).join(name));
    if to.exists() {
        std::fs::remove_dir_all(&to)?;
    }
    stdout_of(Command::new("cp").arg("-a").arg(from).arg(to)).map(drop)
}

/// Creates ConfigMaps once the cluster serves, and returns the last revision.
async fn write(api: &ApiClient, prefix: &str, count: usize) -> Result<u64> {
    WAIT.until_true("the cluster serves", async || names(api).await.map(|_| true)).await?;
    let mut created = Value::Null;
    for number in 0..count {
        created = api.create(CONFIG_MAPS, &config_map(&format!("{prefix}-{number}"))).await?;
    }
    Ok(created["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.parse()?)
}

async fn wait_for_backup(fleet: &TestFleet, cluster: &Cluster, revision: u64) -> Result<()> {
    WAIT.until_true("the backup has the writes", async || {
        let points = fleet.client()?.restore_points(&cluster.organization, cluster.id).await?;
        Ok(points.windows.last().is_some_and(|window| window.last.revision >= revision))
    })
    .await
}

async fn status(fleet: &TestFleet) -> Result<String> {
    Ok(serde_json::to_string(&fleet.client()?.fleet_status().await?)?)
}

async fn wait_for_command(fleet: &TestFleet, command: &str) -> Result<()> {
    wait_for_status(fleet, &format!(r#""command":"roadstead {command}""#)).await
}

async fn wait_for_status(fleet: &TestFleet, expected: &str) -> Result<()> {
    WAIT.until_true(expected, async || {
        let status = status(fleet).await?;
        ensure!(status.contains(expected), "{status}");
        Ok(true)
    })
    .await
}
