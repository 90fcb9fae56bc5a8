//! Selects the tests for `cargo xtask test --changed`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::command::output;
use crate::workspace;

/// Files outside any package, by the start of their path, and the packages that read them.
const READERS: &[(&str, &[&str])] = &[
    ("migrations/", &["manager-db"]),
    ("proto/", &["base-tunnel", "cloud-interface", "fleet-rpc", "store-kms", TERRAFORM]),
    ("proto/", &["node-csi", "node-devices", "node-runtime"]),
    ("terraform/", &[TERRAFORM]),
    ("services/cluster-api/manifests/", &[crate::cluster_api::PROVIDER, "xtask"]),
    ("services/run/packaging/", &["fleet-model", "host-config", "host-installer", "xtask"]),
    ("tests/fixtures/", &["cell-server", "fleet-model", "fleet-rpc", "store-raft"]),
    ("tests/fixtures/formats/3/node/", &["host-installer", "node-agent", "node-csi", "node-dataplane"]),
    ("tests/fixtures/formats/3/node/", &["node-devices", "node-kubelet", "node-volumes"]),
    ("docs/operations/aws-iam-policy.json", &["cloud-aws"]),
    ("docs/reference/", &["manager-server", TERRAFORM]),
];

const TERRAFORM: &str = "terraform-provider-roadstead";

/// The packages whose tests check the paths and commands in Markdown files.
const DOCUMENTATION_READERS: [&str; 2] = ["roadstead", "xtask"];

/// A change to one of these files can affect every test.
const GLOBAL_FILES: [&str; 4] = ["Cargo.toml", "Cargo.lock", ".cargo/config.toml", ".config/nextest.toml"];

/// The package whose tests run the binaries. It counts as changed only if its own files have changed.
const END_TO_END: &str = "end-to-end";

#[derive(Debug, PartialEq, Eq)]
pub enum ChangedPackages {
    All,
    Only(BTreeSet<String>),
}

impl ChangedPackages {
    /// Finds the packages whose files differ from the commit `base`, including uncommitted and new files.
    pub fn since(base: &str) -> Result<ChangedPackages> {
        let metadata = workspace()?;
        let root = &metadata.workspace_root;
        let git = |arguments: &[&str]| output(Command::new("git").current_dir(root).args(arguments));
        let changed = git(&["diff", "--name-only", "--no-renames", "-z", "--end-of-options", base, "--"])?;
        let untracked = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;

        let mut packages = Vec::new();
        for package in metadata.workspace_packages() {
            let directory = package.manifest_path.parent().and_then(|path| path.strip_prefix(root).ok());
            let directory =
                directory.with_context(|| format!("{} is outside the workspace", package.name))?;
            packages.push((package.name.as_str(), directory.as_std_path()));
        }
        Ok(owners(changed.split_terminator('\0').chain(untracked.split_terminator('\0')), &packages))
    }

    /// Returns true if the end-to-end tests are selected.
    pub fn has_end_to_end_tests(&self) -> bool {
        match self {
            ChangedPackages::All => true,
            ChangedPackages::Only(packages) => packages.contains(END_TO_END),
        }
    }

    /// Returns a nextest filterset for the tests of these packages and of all packages that depend on them.
    pub fn filterset(&self) -> String {
        let ChangedPackages::Only(packages) = self else { return "all()".to_owned() };
        let dependents: Vec<String> = packages.iter().map(|package| format!("rdeps(={package})")).collect();
        dependents.join(" or ")
    }
}

/// Maps files to packages. `packages` has the name and the directory of each package.
fn owners<'a>(files: impl Iterator<Item = &'a str>, packages: &[(&str, &Path)]) -> ChangedPackages {
    let mut owners: BTreeSet<&str> = BTreeSet::new();
    for file in files {
        if GLOBAL_FILES.contains(&file) {
            return ChangedPackages::All;
        }
        if file.ends_with(".md") {
            owners.extend(DOCUMENTATION_READERS);
        }
        let containing = packages.iter().filter(|(_, directory)| Path::new(file).starts_with(directory));
        owners.extend(containing.map(|(name, _)| *name));
        let readers = READERS.iter().filter(|(prefix, _)| file.starts_with(prefix));
        owners.extend(readers.flat_map(|(_, readers)| *readers));
    }
    ChangedPackages::Only(owners.into_iter().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_belong_to_the_packages_that_read_them() {
        let packages = [("store-log", Path::new("services/store/log")), (END_TO_END, Path::new("tests"))];
        let only =
            |names: &[&str]| ChangedPackages::Only(names.iter().map(|name| (*name).to_owned()).collect());
        for (files, expected) in [
            (&["services/store/log/src/lib.rs"][..], only(&["store-log"])),
            (&["services/store/logger/src/lib.rs", "LICENSE"], only(&[])),
            (&["services/store/log/Cargo.toml", "tests/tests/up.rs"], only(&["store-log", END_TO_END])),
            (&["migrations/0001_schema.sql"], only(&["manager-db"])),
            (&["README.md"], only(&DOCUMENTATION_READERS)),
            (&["README.md", "Cargo.lock"], ChangedPackages::All),
        ] {
            assert_eq!(owners(files.iter().copied(), &packages), expected, "{files:?}");
        }
    }

    #[test]
    fn the_named_packages_exist() {
        let metadata = workspace().unwrap();
        let readers = READERS.iter().flat_map(|(_, readers)| *readers);
        for name in readers.chain(&DOCUMENTATION_READERS).chain(&[END_TO_END]) {
            assert!(metadata.packages.iter().any(|package| package.name.as_str() == *name), "{name}");
        }
    }
}
