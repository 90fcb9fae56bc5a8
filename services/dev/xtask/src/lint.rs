//! `cargo xtask lint`: the static checks.
//!
//! Not here: the search for copies of openraft, which needs a build and is therefore part of `cargo xtask test`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use cargo_metadata::Message;

use crate::command::{cargo, cargo_build, run, run_cargo_with_messages};
use crate::stages::FailedStages;
use crate::{features, layers, licenses, lint_wrapper};

/// Runs all checks. The cheap ones come first, so that their failures are visible early.
pub fn check() -> Result<()> {
    let mut stages = FailedStages::default();
    stages.run("layers", layers::check);
    stages.run("licenses", licenses::check);
    stages.run("features", features::check);
    stages.run("formatting", || run(cargo().args(["fmt", "--all", "--", "--check"])));
    stages.run("clippy and rustdoc", check_crates);
    stages.into_result()
}

/// Runs clippy on every target, and rustdoc on every library. Any warning fails the check, but only at the end, so
/// that a warning in one crate does not hide those of the crates that depend on it.
fn check_crates() -> Result<()> {
    let mut build = cargo_build();
    build.args(["--workspace", "--all-targets", "--keep-going", "--message-format=json"]);
    lint_wrapper::enable(&mut build)?;

    // A library is checked with and without its unit tests, so most diagnostics arrive twice.
    let mut diagnostics = BTreeSet::new();
    run_cargo_with_messages(&mut build, &mut |message| {
        if let Message::CompilerMessage(message) = message {
            let diagnostic = message.to_string();
            if !diagnostics.contains(&diagnostic) {
                eprintln!("{diagnostic}");
                diagnostics.insert(diagnostic);
            }
        }
    })?;
    ensure!(diagnostics.is_empty(), "clippy and rustdoc reported {} warnings", diagnostics.len());
    Ok(())
}
