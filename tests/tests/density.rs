//! Checks the memory that an idle cluster uses in its cell.
//!
//! `cargo xtask bench` measures the real value with a release build (target: under 1 MiB, over 200 clusters).
//! This test only detects regressions. A debug build meets its limit, but twice the memory would not.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use dev_testkit::{FleetOptions, TestFleet};
use fleet_model::CreateCluster;

const CLUSTERS: u64 = 40;
/// Time for the controllers' first sync, and for the allocator to release the memory that it used.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// Twice the target.
const MAX_KIB: u64 = 2048;

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn idle_cluster_uses_little_memory() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let fleet = TestFleet::start(FleetOptions::default())?;
    runtime.block_on(async {
        let manager = fleet.client()?;
        let org: Slug = "dense".parse()?;
        manager.create_organization(&org).await?;

        let create = async |number: u64| -> Result<()> {
            let name: Slug = format!("c{number}").parse()?;
            manager.create_cluster(&org, &CreateCluster::named(name)).await?;
            Ok(())
        };

        // The first clusters also load the data that all clusters share.
        for number in 0..4 {
            create(number).await?;
        }
        tokio::time::sleep(SETTLE_TIME).await;
        let before = resident_kib(&fleet)?;

        for number in 4..4 + CLUSTERS {
            create(number).await?;
        }
        tokio::time::sleep(SETTLE_TIME).await;

        let kib_per_cluster = resident_kib(&fleet)?.saturating_sub(before) / CLUSTERS;
        println!("an idle cluster: {kib_per_cluster} KiB");
        ensure!(kib_per_cluster > 0, "nothing was measured");
        ensure!(kib_per_cluster < MAX_KIB, "{kib_per_cluster} KiB");
        Ok(())
    })
}

fn resident_kib(fleet: &TestFleet) -> Result<u64> {
    let cell = fleet.children("cell")?.first().copied().context("no cell is running")?;
    let status = std::fs::read_to_string(format!("/proc/{cell}/status"))?;
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).context("no RssAnon")?;
    Ok(line.split_whitespace().nth(1).context("RssAnon has no value")?.parse()?)
}
