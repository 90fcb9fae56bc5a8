//! Checks the dependencies against the RustSec advisory database, with cargo-deny.
//!
//! This is not part of `cargo xtask test`: it needs the network, and a new advisory would fail an unchanged tree.
//!
//! Not here: the license check (`licenses`).

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::{cargo, run};

/// Runs `cargo deny check advisories`. If cargo-deny is not on `PATH`, it is built below `target` first.
pub fn check(target: &Path, extra_args: &[String]) -> Result<()> {
    let mut program = PathBuf::from("cargo-deny");
    if Command::new(&program).arg("--version").output().is_err() {
        let root = target.join("tools/cargo-deny");
        run(cargo().args(["install", "--locked", "cargo-deny", "--root"]).arg(&root))
            .context("failed to install cargo-deny")?;
        program = root.join("bin/cargo-deny");
    }
    run(Command::new(program).args(["--workspace", "--locked", "check"]).args(extra_args).arg("advisories"))
}
