//! Reads the resource usage of a fleet's cells from `/proc`. Most functions read only the first cell.

use anyhow::{Context, Result};
use dev_testkit::TestFleet;

use crate::subject;

/// Returns the cell's current resident memory.
pub fn resident_bytes(fleet: &TestFleet) -> Result<u64> {
    subject::proc_status_bytes(pid(fleet)?, "VmRSS:")
}

/// Returns the cell's peak resident memory since [`reset_peak`].
pub fn peak_bytes(fleet: &TestFleet) -> Result<u64> {
    subject::proc_status_bytes(pid(fleet)?, "VmHWM:")
}

/// Resets the peak by writing 5 to `/proc/PID/clear_refs` (see proc(5)).
pub fn reset_peak(fleet: &TestFleet) -> Result<()> {
    Ok(std::fs::write(format!("/proc/{}/clear_refs", pid(fleet)?), "5")?)
}

/// Returns the cell's CPU time in ticks of 10 ms. Ticks per second equal the CPU usage in percent.
pub fn cpu_ticks(fleet: &TestFleet) -> Result<u64> {
    subject::cpu_ticks(pid(fleet)?)
}

/// Like [`cpu_ticks`], for all cells together.
pub fn total_cpu_ticks(fleet: &TestFleet) -> Result<u64> {
    fleet.children("cell")?.into_iter().map(subject::cpu_ticks).sum()
}

fn pid(fleet: &TestFleet) -> Result<i32> {
    fleet.children("cell")?.first().copied().context("no cell is running")
}
