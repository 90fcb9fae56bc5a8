//! Limits the machine code in each library, as a measure of build time that does not depend on the machine.
//!
//! The body of an `async` or generic function is compiled in the crate that uses it. One such function at a crate's
//! boundary can therefore copy a whole subsystem into its callers, and nothing in the source shows that. See
//! `docs/design/build.md`.

use std::collections::HashMap;
use std::process::Command;

use anyhow::{Result, ensure};
use cargo_metadata::Artifact;

use crate::command::output;

/// The limit for the unoptimized code of a library that is not in [`LARGE_CRATES`].
const DEFAULT_LIMIT_KIB: u64 = 4_000;

/// The limits of larger libraries. Each is about a fifth above the size at which it was set.
const LARGE_CRATES: &[(&str, u64)] = &[
    ("cloud_autoscaler", 4_700),
    ("fleet_cell", 8_300),
    ("fleet_cli", 9_100),
    ("fleet_manager_http", 15_000),
    ("fleet_manager_lifecycle", 6_200),
    ("node_agent", 4_800),
    ("node_kubelet", 15_600),
    ("store_raft", 6_800),
    ("tenant_apiserver", 5_900),
    ("tenant_controllers", 7_600),
];

/// The only library that may contain code of openraft.
const RAFT_CRATE: &str = "store_raft";

/// Checks the workspace's libraries among the `artifacts` of a build with the profile `dev`.
pub fn check(artifacts: &[Artifact]) -> Result<()> {
    let mut violations = Vec::new();
    let mut libraries = 0;
    for artifact in artifacts.iter().filter(|artifact| artifact.package_id.repr.starts_with("path+")) {
        let Some(library) = artifact.filenames.iter().find(|file| file.extension() == Some("rlib")) else {
            continue;
        };
        let mut nm = Command::new("nm");
        nm.args(["--defined-only", "--no-sort", "--portability", "--radix=d"]).arg(library);
        violations.extend(find_violations(&artifact.target.name, &functions(&output(&mut nm)?)));
        libraries += 1;
    }

    ensure!(libraries > 0, "the build reported no libraries");
    ensure!(
        violations.is_empty(),
        "some crates have too much code; see docs/design/build.md for the remedies:\n  {}",
        violations.join("\n  ")
    );
    eprintln!("xtask: code size OK: {libraries} libraries");
    Ok(())
}

/// Returns the size in bytes of each function in the output of `nm`. A function counts once, even if several codegen
/// units have a copy, because the number of units depends on Cargo's settings.
fn functions(symbols: &str) -> HashMap<&str, u64> {
    let functions = symbols.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [name, "T" | "t" | "W", _address, size] => Some((name, size.parse().ok()?)),
        _ => None,
    });
    functions.collect()
}

fn find_violations(library: &str, functions: &HashMap<&str, u64>) -> Vec<String> {
    let mut violations = Vec::new();
    let size_kib = functions.values().sum::<u64>() / 1024;
    let limit = LARGE_CRATES.iter().find(|(name, _)| *name == library);
    let limit_kib = limit.map_or(DEFAULT_LIMIT_KIB, |(_, limit_kib)| *limit_kib);
    if size_kib > limit_kib {
        violations.push(format!("{library} has {size_kib} KiB of code, and its limit is {limit_kib} KiB"));
    }

    if library != RAFT_CRATE
        && let Some(function) = functions.keys().filter(|name| name.contains("openraft")).min()
    {
        violations.push(format!("{library} contains code of openraft, such as {function}"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_crates_and_copies_of_openraft_are_reported() {
        let half = DEFAULT_LIMIT_KIB * 1024 / 2 + 1024;
        for (library, symbols, expected) in [
            ("base_ids", format!("lib.rlib[a.o]:\nf T 0 {half}\nlib.rlib[b.o]:\nf t 0 {half}"), 0),
            ("base_ids", format!("f T 0 {half}\ntable R 0 {half}"), 0),
            ("base_ids", format!("f T 0 {half}\ng t 0 {half}"), 1),
            ("base_ids", "_ZN8openraft4core3run17h0E T 0 16".to_owned(), 1),
            (RAFT_CRATE, "_ZN8openraft4core3run17h0E T 0 16".to_owned(), 0),
        ] {
            assert_eq!(
                find_violations(library, &functions(&symbols)).len(),
                expected,
                "{library}: {symbols}"
            );
        }
    }
}
