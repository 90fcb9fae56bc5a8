//! Makes fsync of the leader's log fail under load.
//!
//! Not here: the loss of unsynced pages, which only a simulated disk can produce (`dev/simulator`).

use anyhow::{Context, Result};

use crate::faults::WAIT;
use crate::faults::cells::{others, with_cells};
use crate::faults::clients::ClientLoad;

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn a_failed_fsync_ends_the_cell_and_loses_nothing() -> Result<()> {
    with_cells(async |cells| {
        let mut load = ClientLoad::start(cells, 0).await?;
        let leader = cells.leader().await?;
        let mut strace = cells.fail_syncs(leader)?;
        cells.wait_for_log(leader, 0, &["the cell's disk failed", ".segment failed at offset"]).await?;
        WAIT.until_ok("the cell exits", async || {
            cells.has_failed(leader)?.then_some(()).context("it is still running")
        })
        .await?;
        strace.wait()?;
        load.wait_for_progress(&others(leader)).await?;
        cells.start(leader)?;
        load.check(cells).await.map(drop)
    })
}
