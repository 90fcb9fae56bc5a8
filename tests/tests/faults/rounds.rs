//! One fault after the other under load, on one cluster. `ROADSTEAD_FAULT_ROUNDS=100` is the long run.
//!
//! Each fault is seen to take hold before it is healed, and while a majority is unharmed writes have to go on.

use std::fs::{self, File};
use std::io::{self, Write};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use dev_testkit::ApiClient;
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::json;

use crate::cells::{ALL, Cells, others, with_cells};
use crate::clients::{CONFIG_MAPS, Load, check_against_replicas};
use crate::eventually;

#[derive(Clone, Copy, Debug)]
enum Fault {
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

const FAULTS: [Fault; 10] = [
    Fault::Kill,
    Fault::Stop,
    Fault::Isolate,
    Fault::DamagedLog,
    Fault::CutOneWay,
    Fault::FullDisks,
    Fault::DamagedCheckpoint,
    Fault::ClockSkew,
    Fault::LostDisk,
    Fault::KillAll,
];

/// Either way. Certificates and the history of watches both allow for five minutes between two clocks.
const SKEW_SECONDS: i64 = 90;

#[test]
fn histories_are_linearizable_and_nothing_acknowledged_is_lost() -> Result<()> {
    let rounds = std::env::var("ROADSTEAD_FAULT_ROUNDS").map_or(Ok(FAULTS.len()), |rounds| rounds.parse())?;
    with_cells("rounds::histories_are_linearizable_and_nothing_acknowledged_is_lost", async |cells| {
        let mut histories = Vec::new();
        for (round, fault) in FAULTS.into_iter().cycle().take(rounds).enumerate() {
            let (began, mut load) = (Instant::now(), Load::start(cells, round).await?);
            // Each fault strikes the leader the first time, a follower the next.
            let victim = (cells.leader().await? + round / FAULTS.len() % 2) % ALL.len();
            let what = format!("round {round}, {fault:?} of cell {victim}");
            strike_and_heal(fault, victim, cells, &mut load).await.context(what.clone())?;
            let history = load.check(cells).await.context(what.clone())?;
            let (requests, writes) = (history.operations.len(), history.acknowledged().count());
            println!("{what}: {requests} requests, {writes} writes acknowledged, {:.1?}", began.elapsed());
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

async fn strike_and_heal(fault: Fault, victim: usize, cells: &mut Cells, load: &mut Load) -> Result<()> {
    let (rest, logged) = (others(victim), cells.log(victim).len());
    match fault {
        Fault::Kill => {
            cells.kill(victim)?;
            load.progress(&rest).await?;
            cells.start(victim)
        }
        Fault::KillAll => {
            ALL.into_iter().try_for_each(|cell| cells.signal(cell, Signal::SIGKILL))?;
            ALL.into_iter().try_for_each(|cell| cells.kill(cell).and_then(|()| cells.start(cell)))
        }
        Fault::Stop => {
            cells.signal(victim, Signal::SIGSTOP)?;
            load.progress(&rest).await?;
            cells.signal(victim, Signal::SIGCONT)
        }
        Fault::Isolate => {
            for other in rest {
                cells.filter(victim, other, "drop")?;
                cells.filter(other, victim, "drop")?;
            }
            vouches_for_nothing(&cells.api(victim)?).await?;
            load.progress(&rest).await?;
            cells.mend_links()
        }
        Fault::CutOneWay => {
            // The others still reach it and get its answers, so to them it looks well.
            rest.into_iter().try_for_each(|other| cells.filter(victim, other, "drop"))?;
            load.progress(&rest).await?;
            cells.mend_links()
        }
        Fault::DamagedLog => {
            cells.kill(victim)?;
            let id = hex::decode(cells.cluster.replace('-', ""))?;
            let segment = cells.edit_log(victim, |bytes| flip_bit_in_recent_frame(bytes, &id))?;
            cells.start(victim)?;
            cells.says(victim, logged, &[&segment, "damaged at offset"]).await
        }
        Fault::DamagedCheckpoint => {
            cells.kill(victim)?;
            let name = format!("{}.checkpoint", cells.cluster);
            fs::write(
                cells.path(victim, "store/checkpoints").join(&name),
                "RDSTCKPT, and nothing that adds up",
            )?;
            cells.start(victim)?;
            cells.says(victim, logged, &[&name]).await
        }
        Fault::LostDisk => {
            cells.kill(victim)?;
            fs::remove_dir_all(cells.path(victim, "store/log"))?;
            fs::remove_dir_all(cells.path(victim, "store/checkpoints"))?;
            cells.start(victim)
        }
        Fault::FullDisks => full_disks(cells).await,
        Fault::ClockSkew => {
            set_clocks(cells, [(victim, SKEW_SECONDS), (rest[0], -SKEW_SECONDS)]).await?;
            load.progress(&ALL).await?;
            cells.kill(victim)?;
            load.progress(&rest).await?;
            cells.start(victim)?;
            set_clocks(cells, [(victim, 0), (rest[0], 0)]).await
        }
    }
}

/// A cell that is cut off answers no read, and no write that changes nothing in what may be an old copy.
async fn vouches_for_nothing(api: &ApiClient) -> Result<()> {
    let request = |method| api.request(method, "/api/v1/namespaces/default");
    let patch = request(Method::PATCH).header("content-type", "application/merge-patch+json").body("{}");
    let (read, patched) = tokio::try_join!(request(Method::GET).send(), patch.send())?;
    let codes = [read, patched].map(|answer| answer.status().as_u16());
    ensure!(matches!(codes, [503 | 504, 503 | 504]), "an isolated cell responded with {codes:?}");
    Ok(())
}

/// Frames carry their cluster's id in the clear, and behind it the term. Twenty from the end is several syncs ago.
fn flip_bit_in_recent_frame(segment: &mut [u8], cluster: &[u8]) {
    let at = memchr::memmem::rfind_iter(segment, cluster).nth(20).expect("the load has written frames");
    segment[at + cluster.len()] ^= 1;
}

/// On every cell, so that no other can lead in the place of a full one.
async fn full_disks(cells: &mut Cells) -> Result<()> {
    let (api, object) = (cells.api(0)?, json!({"metadata": {"generateName": "room-"}}));
    let made = eventually("a write succeeds", async || api.create(CONFIG_MAPS, &object).await).await?;
    for cell in ALL {
        // A log notices when it needs its next segment. Without the spare that is at once, and not after 32 MiB.
        cells.kill(cell)?;
        fs::remove_file(cells.path(cell, "store/log/next.spare"))?;
        let (mut ballast, block) = (File::create(cells.path(cell, "store/ballast"))?, vec![0; 1 << 20]);
        let full = std::iter::repeat_with(|| ballast.write_all(&block)).find_map(Result::err);
        ensure!(full.as_ref().map(io::Error::kind) == Some(io::ErrorKind::StorageFull), "{full:?}");
        cells.start(cell)?;
    }
    eventually("a write is refused", async || {
        let (code, body) = api.call(Method::POST, CONFIG_MAPS, Some(&object)).await?;
        ensure!(code == 503 && body.to_string().contains("is full"), "{code} {body}");
        Ok(())
    })
    .await?;
    let path = format!("{CONFIG_MAPS}/{}", made["metadata"]["name"].as_str().context("no name")?);
    eventually("a read succeeds", async || api.get(&path).await).await?;
    eventually("a delete succeeds", async || {
        let deleted = api.call(Method::DELETE, &path, None).await?;
        ensure!(api.call(Method::GET, &path, None).await?.0 == 404, "{deleted:?}");
        Ok(())
    })
    .await?;
    ALL.into_iter().try_for_each(|cell| Ok(fs::remove_file(cells.path(cell, "store/ballast"))?))
}

/// Returns when the cells stamp new objects with those times.
async fn set_clocks(cells: &Cells, offsets_seconds: [(usize, i64); 2]) -> Result<()> {
    offsets_seconds.into_iter().try_for_each(|(cell, offset)| cells.set_clock(cell, offset))?;
    for (cell, offset) in offsets_seconds {
        let (api, path) = (cells.api(cell)?, format!("{CONFIG_MAPS}?dryRun=All"));
        eventually("the clock has jumped", async || {
            let made = api.create(&path, &json!({"metadata": {"name": "time"}})).await?;
            let stamp: jiff::Timestamp =
                made["metadata"]["creationTimestamp"].as_str().context("no time")?.parse()?;
            let ahead = stamp.as_second() - jiff::Timestamp::now().as_second();
            ensure!((ahead - offset).abs() < SKEW_SECONDS / 3, "cell {cell} is {ahead} s ahead");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
