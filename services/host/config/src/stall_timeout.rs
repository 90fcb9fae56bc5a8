//! The default of a cell's `stallTimeout`, which depends on how the binary was built.

use std::time::Duration;

/// Far above the cost of any valid request, and short enough to detect a stall within ten seconds on a busy machine.
const OPTIMIZED: Duration = Duration::from_secs(5);

/// Unoptimized code is up to 60 times slower.
const UNOPTIMIZED: Duration = Duration::from_secs(300);

pub(crate) fn for_this_build() -> Duration {
    for_base_profile(env!("ROADSTEAD_BASE_PROFILE"))
}

/// Only the profiles that inherit from `release` optimize all crates. `quick` leaves out the controllers.
fn for_base_profile(profile: &str) -> Duration {
    if profile == "release" { OPTIMIZED } else { UNOPTIMIZED }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns Cargo's `PROFILE` for a profile of the workspace.
    fn base_profile(name: &str) -> &'static str {
        match name {
            "dev" => "debug",
            "release" => "release",
            _ => {
                let manifest = include_str!("../../../../Cargo.toml");
                let (_, section) = manifest.split_once(&format!("[profile.{name}]")).unwrap();
                let parent = section.lines().find_map(|line| line.strip_prefix("inherits = ")).unwrap();
                base_profile(parent.trim_matches('"'))
            }
        }
    }

    #[test]
    fn only_fully_optimized_builds_have_the_short_stall_timeout() {
        for (profile, seconds) in [("dev", 300), ("quick", 300), ("release", 5), ("dist", 5)] {
            assert_eq!(for_base_profile(base_profile(profile)).as_secs(), seconds, "{profile}");
        }
    }
}
