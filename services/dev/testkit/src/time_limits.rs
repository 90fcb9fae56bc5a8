//! Checks durations against the limits that the documentation promises, and paces the loops that wait.
//!
//! A debug build that shares two cores with other tests gets five times the promised limits. Set
//! `ROADSTEAD_EXACT_LIMITS` on an idle machine to check the limits themselves.

use std::time::Duration;

use anyhow::{Result, ensure};

/// Returns true if `ROADSTEAD_EXACT_LIMITS` is set.
pub fn has_exact_limits() -> bool {
    std::env::var_os("ROADSTEAD_EXACT_LIMITS").is_some()
}

/// Returns the limit that this run applies to a `promised` duration.
pub fn time_limit(promised: Duration) -> Duration {
    if has_exact_limits() { promised } else { promised * 5 }
}

/// Prints a measured duration.
///
/// # Errors
/// Fails if `actual` exceeds the [`time_limit`] for `promised`.
pub fn check_time(label: &str, actual: Duration, promised: Duration) -> Result<()> {
    println!("{label}: {actual:.2?} (promised: {promised:?})");
    ensure!(actual <= time_limit(promised), "{label} took {actual:?}");
    Ok(())
}
