//! `cargo xtask ci`: runs the tests, and the static checks in the CPU time that the tests leave idle.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};

use crate::stages::FailedStages;
use crate::test_run::{TestOptions, run_tests};
use crate::{lint, target_dir};

/// Runs the tests and the static checks. A failure of one does not hide those of the other.
pub fn check() -> Result<()> {
    // The checks hold Cargo's lock on the target directory, so they start only when everything is built. nextest also
    // needs that lock for a moment, and has released it before the checks reach clippy.
    let mut background_lint = None;
    let mut start_lint = || background_lint = Some(BackgroundLint::start());

    let mut stages = FailedStages::default();
    stages.run("xtask test", || run_tests(&TestOptions::default(), &mut start_lint));
    stages.run("the rest of xtask lint", || match background_lint {
        Some(lint) => lint?.finish(),
        None => lint::check(),
    });
    stages.into_result()
}

/// A running `cargo xtask lint`. Its output goes to a file, so that it does not mix with that of the tests.
struct BackgroundLint {
    child: Child,
    log: PathBuf,
}

impl BackgroundLint {
    fn start() -> Result<BackgroundLint> {
        let target = target_dir()?;
        let log = target.join("lint.log");
        let output = File::create(&log).with_context(|| format!("failed to create {}", log.display()))?;
        eprintln!("xtask: the static checks run beside the tests, and write to {}", log.display());

        // Under `SCHED_IDLE`, a test's thread that wakes up preempts the checks at once. The checks must stay in this
        // session, because the kernel's autogroups give every session an equal share, whatever its priority.
        let mut command = Command::new("chrt");
        command.args(["--idle", "0"]).arg(target.join("debug/xtask")).arg("lint");
        let child = command.stdout(output.try_clone()?).stderr(output).spawn();
        Ok(BackgroundLint { child: child.context("failed to start chrt from util-linux")?, log })
    }

    /// Waits for the checks, and prints their output.
    fn finish(mut self) -> Result<()> {
        eprintln!("xtask: waiting for the static checks");
        let status = self.child.wait().context("failed to wait for the static checks")?;
        let output =
            std::fs::read(&self.log).with_context(|| format!("failed to read {}", self.log.display()))?;
        eprint!("{}", String::from_utf8_lossy(&output));
        ensure!(status.success(), "`cargo xtask lint` exited with {status}");
        Ok(())
    }
}
