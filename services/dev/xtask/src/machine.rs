//! Finds out which tests this machine can run, before anything is compiled.
//!
//! Not here: the probe of privileges, which `roadstead up` shares (`node-probe`).

use std::path::Path;

use anyhow::{Result, ensure};
use node_probe::ProbeError;

use crate::command::find_program;
use crate::packages;
use crate::tiers::{TestTier, UnmetNeed};

/// Checks that containers can run. If only programs are missing, it first tries to install them.
pub fn prepare_for_containers() -> Result<(), ProbeError> {
    node_probe::check_privileges()?;
    if let Err(error) = packages::install_for_nodes() {
        eprintln!("xtask: {error:#}");
    }
    node_probe::check()
}

/// Installs the Debian packages of a tier, and returns the needs of tests that the machine does not meet.
///
/// # Errors
/// Only the default tier may leave tests out. For the others, the error lists the missing prerequisites.
pub fn prepare_for_tests(tier: TestTier) -> Result<Vec<UnmetNeed>> {
    let mut unmet = Vec::new();
    if let Err(error) = prepare_for_containers() {
        unmet.push(UnmetNeed { need: "needs root", cause: error.to_string() });
    }
    if !has_landlock() {
        let cause = "the kernel lacks Landlock, or is older than Linux 5.19".to_owned();
        unmet.push(UnmetNeed { need: "needs Landlock", cause });
    }
    if tier == TestTier::Default {
        return Ok(unmet);
    }

    let mut problems: Vec<String> = unmet.into_iter().map(|unmet| unmet.cause).collect();
    if tier >= TestTier::System && !Path::new("/dev/loop-control").exists() {
        problems.push("this machine has no loop devices".to_owned());
    }
    let needs_conda = tier >= TestTier::System || find_program("terraform").is_none();
    if needs_conda && find_program("micromamba").is_none() {
        problems.push("micromamba, which installs Terraform and other programs, is not on PATH".to_owned());
    }
    ensure!(
        problems.is_empty(),
        "the system tests cannot run:\n  {}\nRun them as root on a disposable Debian 12. `cargo xtask test` without \
         flags runs on any machine.",
        problems.join("\n  ")
    );

    packages::install_for_tests()?;
    Ok(Vec::new())
}

/// Returns true if the kernel has the version of Landlock that `base-confine` requires. It restricts nothing.
#[cfg(target_os = "linux")]
fn has_landlock() -> bool {
    use landlock::{ABI, Access, AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr};

    let ruleset = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    ruleset.handle_access(AccessFs::from_all(ABI::V2)).and_then(Ruleset::create).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn has_landlock() -> bool {
    false
}
