//! Injects one fault after another into one cluster under load. Set `ROADSTEAD_FAULT_ROUNDS=100` for the long
//! run.
//!
//! Each fault is confirmed to have taken effect before it is healed. Writes must continue while a majority is
//! healthy.

use std::fs::{self, File};
use std::io::{self, Write};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use dev_testkit::ApiClient;
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::json;

use crate::faults::WAIT;
use crate::faults::cells::{ALL_CELLS, TestCells, others, with_cells};
use crate::faults::clients::{CONFIG_MAPS, ClientLoad, check_against_replicas};

#[derive(Clone, Copy, Debug)]
enum FaultKind {
    Kill,
    Stop,
    Isolate,
    DamagedLog,
    CutOneWay,
    FullDisks,
    DamagedCheckpoint,
    ClockSkew,
    LostDisk,
    KillAll,
}

const FAULTS: [FaultKind; 10] = [
    FaultKind::Kill,
    FaultKind::Stop,
    FaultKind::Isolate,
    FaultKind::DamagedLog,
    FaultKind::CutOneWay,
    FaultKind::FullDisks,
    FaultKind::DamagedCheckpoint,
    FaultKind::ClockSkew,
    FaultKind::LostDisk,
    FaultKind::KillAll,
];

/// Clock offset in each direction. Certificates and the watch history both tolerate five minutes of skew
/// between two clocks.
const SKEW_SECONDS: i64 = 90;

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn histories_are_linearizable_and_nothing_acknowledged_is_lost() -> Result<()> {
    let rounds = std::env::var("ROADSTEAD_FAULT_ROUNDS").map_or(Ok(FAULTS.len()), |rounds| rounds.parse())?;
    with_cells(async |cells| {
        let mut histories = Vec::new();
        for (round, fault) in FAULTS.into_iter().cycle().take(rounds).enumerate() {
            let started = Instant::now();
            let mut load = ClientLoad::start(cells, round).await?;

            // Each fault alternates between the leader and a follower.
            let victim = (cells.leader().await? + round / FAULTS.len() % 2) % ALL_CELLS.len();
            let description = format!("round {round}, {fault:?} of cell {victim}");
            inject_and_heal(fault, victim, cells, &mut load).await.context(description.clone())?;
            let history = load.check(cells).await.context(description.clone())?;

            let requests = history.operations.len();
            let writes = history.acknowledged().count();
            println!(
                "{description}: {requests} requests, {writes} writes acknowledged, {:.1?}",
                started.elapsed()
            );
            histories.push(history);
        }

        for (round, history) in histories.iter_mut().enumerate() {
            check_against_replicas(cells, round, history)
                .await
                .with_context(|| format!("round {round}, at the end"))?;
        }
        Ok(())
    })
}

async fn inject_and_heal(
    fault: FaultKind,
    victim: usize,
    cells: &mut TestCells,
    load: &mut ClientLoad,
) -> Result<()> {
    let other_cells = others(victim);
    let log_offset = cells.log(victim).len();
    match fault {
        FaultKind::Kill => {
            cells.kill(victim)?;
            load.wait_for_progress(&other_cells).await?;
            cells.start(victim)
        }
        FaultKind::KillAll => {
            ALL_CELLS.into_iter().try_for_each(|cell| cells.signal(cell, Signal::SIGKILL))?;
            ALL_CELLS.into_iter().try_for_each(|cell| cells.kill(cell).and_then(|()| cells.start(cell)))
        }
        FaultKind::Stop => {
            cells.signal(victim, Signal::SIGSTOP)?;
            load.wait_for_progress(&other_cells).await?;
            cells.signal(victim, Signal::SIGCONT)
        }
        FaultKind::Isolate => {
            for other in other_cells {
                cells.filter(victim, other, "drop")?;
                cells.filter(other, victim, "drop")?;
            }
            check_isolated_cell_is_unavailable(&cells.api(victim)?).await?;
            load.wait_for_progress(&other_cells).await?;
            cells.heal_links()
        }
        FaultKind::CutOneWay => {
            // The other cells can still reach the victim and get its responses, so the victim looks healthy
            // to them.
            other_cells.into_iter().try_for_each(|other| cells.filter(victim, other, "drop"))?;
            load.wait_for_progress(&other_cells).await?;
            cells.heal_links()
        }
        FaultKind::DamagedLog => {
            cells.kill(victim)?;
            let id = hex::decode(cells.cluster.replace('-', ""))?;
            let segment = cells.edit_log(victim, |bytes| flip_bit_in_recent_frame(bytes, &id))?;
            cells.start(victim)?;
            cells.wait_for_log(victim, log_offset, &[&segment, "damaged at offset"]).await
        }
        FaultKind::DamagedCheckpoint => {
            cells.kill(victim)?;
            let name = format!("{}.checkpoint", cells.cluster);
            fs::write(
                cells.path(victim, "store/checkpoints").join(&name),
                "RDSTCKPT, and nothing that adds up",
            )?;
            cells.start(victim)?;
            cells.wait_for_log(victim, log_offset, &[&name]).await
        }
        FaultKind::LostDisk => {
            cells.kill(victim)?;
            fs::remove_dir_all(cells.path(victim, "store/log"))?;
            fs::remove_dir_all(cells.path(victim, "store/checkpoints"))?;
            cells.start(victim)
        }
        FaultKind::FullDisks => {
            load.allow_lost_watch_history();
            full_disks(cells).await
        }
        FaultKind::ClockSkew => {
            restart_with_clock(cells, victim, SKEW_SECONDS).await?;
            restart_with_clock(cells, other_cells[0], -SKEW_SECONDS).await?;
            load.wait_for_progress(&ALL_CELLS).await?;
            cells.kill(victim)?;
            load.wait_for_progress(&other_cells).await?;
            cells.start(victim)?;
            restart_with_clock(cells, victim, 0).await?;
            restart_with_clock(cells, other_cells[0], 0).await
        }
    }
}

/// An isolated cell must serve no read, and no write that would be a no-op on its possibly stale copy.
async fn check_isolated_cell_is_unavailable(api: &ApiClient) -> Result<()> {
    let request = |method| api.request(method, "/api/v1/namespaces/default");
    let patch = request(Method::PATCH).header("content-type", "application/merge-patch+json").body("{}");
    let (read, patched) = tokio::try_join!(request(Method::GET).send(), patch.send())?;
    let codes = [read, patched].map(|response| response.status().as_u16());
    ensure!(matches!(codes, [503 | 504, 503 | 504]), "an isolated cell responded with {codes:?}");
    Ok(())
}

/// Each frame has its cluster ID in plain text, followed by the term. The 20th frame from the end is several
/// syncs old.
fn flip_bit_in_recent_frame(segment: &mut [u8], cluster: &[u8]) {
    let offset = memchr::memmem::rfind_iter(segment, cluster).nth(20).expect("the load has written frames");
    segment[offset + cluster.len()] ^= 1;
}

/// Fills the disks of all cells, so that no healthy cell can take over as leader.
async fn full_disks(cells: &mut TestCells) -> Result<()> {
    let api = cells.api(0)?;
    let object = json!({"metadata": {"generateName": "room-"}});
    let created = WAIT.until_ok("a write succeeds", async || api.create(CONFIG_MAPS, &object).await).await?;

    for cell in ALL_CELLS {
        // The log detects a full disk when it needs a new segment. Without the spare segment, that happens
        // immediately instead of after 32 MiB.
        cells.kill(cell)?;
        fs::remove_file(cells.path(cell, "store/log/next.spare"))?;
        let mut ballast = File::create(cells.path(cell, "store/ballast"))?;
        let block = vec![0; 1 << 20];
        let full = std::iter::repeat_with(|| ballast.write_all(&block)).find_map(Result::err);
        ensure!(full.as_ref().map(io::Error::kind) == Some(io::ErrorKind::StorageFull), "{full:?}");
        cells.start(cell)?;
    }

    WAIT.until_ok("a write is refused", async || {
        let (code, body) = api.call(Method::POST, CONFIG_MAPS, Some(&object)).await?;
        ensure!(code == 503 && body.to_string().contains("is full"), "{code} {body}");
        Ok(())
    })
    .await?;

    let path = format!("{CONFIG_MAPS}/{}", created["metadata"]["name"].as_str().context("no name")?);
    WAIT.until_ok("a read succeeds", async || api.get(&path).await).await?;
    WAIT.until_ok("a delete succeeds", async || {
        let deleted = api.call(Method::DELETE, &path, None).await?;
        ensure!(api.call(Method::GET, &path, None).await?.0 == 404, "{deleted:?}");
        Ok(())
    })
    .await?;

    ALL_CELLS.into_iter().try_for_each(|cell| Ok(fs::remove_file(cells.path(cell, "store/ballast"))?))
}

/// Sets a clock's offset, and waits until its cell uses it for new objects' timestamps. A running cell ignores a jump,
/// but one that starts without a manager has no other time.
async fn restart_with_clock(cells: &mut TestCells, cell: usize, offset_seconds: i64) -> Result<()> {
    cells.set_clock(cell, offset_seconds)?;
    cells.kill(cell)?;
    cells.start(cell)?;

    let api = cells.api(cell)?;
    let path = format!("{CONFIG_MAPS}?dryRun=All");
    WAIT.until_ok("the clock has jumped", async || {
        let created = api.create(&path, &json!({"metadata": {"name": "time"}})).await?;
        let stamp: jiff::Timestamp =
            created["metadata"]["creationTimestamp"].as_str().context("no time")?.parse()?;
        let ahead = stamp.as_second() - jiff::Timestamp::now().as_second();
        ensure!((ahead - offset_seconds).abs() < SKEW_SECONDS / 3, "cell {cell} is {ahead} s ahead");
        Ok(())
    })
    .await
}
