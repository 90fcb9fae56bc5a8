//! Checks that the tests of a single crate use the same features of each dependency as the whole workspace does.
//!
//! Otherwise `cargo nextest run -p` would compile that dependency again, and everything that depends on it. The crate
//! `workspace-hack` provides this property.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::command::{cargo, output};
use crate::workspace;

const WORKSPACE_HACK: &str = "workspace-hack";

/// Together, these packages use most dependencies. Resolving every package would take a minute.
const SAMPLED_PACKAGES: [&str; 5] =
    ["manager-server", "cell-server", "node-kubelet", "store-raft", "end-to-end"];

pub fn check() -> Result<()> {
    for package in workspace()?.workspace_packages() {
        // xtask is built before everything else, and its tests are rarely run alone.
        let is_exempt = [WORKSPACE_HACK, "xtask"].contains(&package.name.as_str());
        let has_hack = package.dependencies.iter().any(|dependency| dependency.name == WORKSPACE_HACK);
        ensure!(is_exempt || has_hack, "{} needs `{WORKSPACE_HACK}` in its dev-dependencies", package.name);
    }

    let unified = resolve(&["--workspace"])?;
    for package in SAMPLED_PACKAGES {
        let different: Vec<String> =
            resolve(&["--package", package])?.difference(&unified).cloned().collect();
        ensure!(
            different.is_empty(),
            "{package} alone uses other features than the workspace; run `cargo install cargo-hakari` and \
             `cargo hakari generate`:\n  {}",
            different.join("\n  ")
        );
    }
    Ok(())
}

/// Returns a line with the name, version and features of each package that the tests of `selection` need.
fn resolve(selection: &[&str]) -> Result<BTreeSet<String>> {
    let tree = output(cargo().args(["tree", "--prefix", "none", "--format", "{p} {f}"]).args(selection))?;
    let packages =
        tree.lines().map(|line| line.trim_end_matches("(*)").trim()).filter(|line| !line.is_empty());
    Ok(packages.map(str::to_owned).collect())
}
