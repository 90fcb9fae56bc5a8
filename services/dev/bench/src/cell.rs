//! The process that most is measured of: the fleet's first cell, as `/proc` shows it.

use anyhow::{Context, Result};
use dev_testkit::Fleet;

use crate::subject;

/// What it holds in memory now.
pub fn resident_bytes(fleet: &Fleet) -> Result<u64> {
    subject::status(pid(fleet)?, "VmRSS:")
}

/// The most it has held since [`forget_peak`].
pub fn peak_bytes(fleet: &Fleet) -> Result<u64> {
    subject::status(pid(fleet)?, "VmHWM:")
}

/// `/proc/PID/clear_refs`, 5 (proc(5)).
pub fn forget_peak(fleet: &Fleet) -> Result<()> {
    Ok(std::fs::write(format!("/proc/{}/clear_refs", pid(fleet)?), "5")?)
}

/// Hundredths of a second of CPU that it has used, so per second: percent.
pub fn cpu_ticks(fleet: &Fleet) -> Result<u64> {
    subject::cpu_ticks(pid(fleet)?)
}

fn pid(fleet: &Fleet) -> Result<i32> {
    fleet.children("cell")?.first().copied().context("no cell is running")
}
