//! `cargo xtask test-openstack`: unpacks Debian 12's OpenStack below the target directory, and tests the provider with it.
//!
//! Not here: configuring and starting the services, which the test does in its own namespaces.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{cargo, cargo_build, run};
use crate::{kubectl, nextest, packages, target_dir};

/// The services' Python modules and data files, their database, and the programs that they start.
const PACKAGES: &str = "base-files,dash,bash,coreutils,sed,grep,hostname,libc-bin,tzdata,python3,python3-pkg-resources,\
    mariadb-server,keystone,glance-common,placement-common,nova-common,neutron-common,cinder-common,octavia-common";

pub fn test() -> Result<()> {
    ensure!(packages::is_root(), "the OpenStack test needs root");
    let target = target_dir()?;
    nextest::install(&target)?;
    packages::install_for_openstack()?;
    kubectl::install(&target)?;
    unpack(&target.join("tools/openstack"))?;
    run(cargo_build().args(["--package", "roadstead", "--package", "workspace-hack"]))?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "cloud-openstack", "--run-ignored", "all", "--no-capture"]);
    run(test.args(["--filterset", "test(/^real::/)"]).env("RUST_LIB_BACKTRACE", "0"))
}

/// Creates the root file system in `directory/root`. It runs no script of a package, so nothing is started.
fn unpack(directory: &Path) -> Result<()> {
    let root = directory.join("root");
    if root.exists() {
        return Ok(());
    }

    // Only a complete file system gets the final name.
    let partial = directory.join("partial");
    if partial.exists() {
        std::fs::remove_dir_all(&partial)
            .with_context(|| format!("failed to remove {}", partial.display()))?;
    }
    std::fs::create_dir_all(directory)?;
    let mut mmdebstrap = Command::new("mmdebstrap");
    mmdebstrap.args(["--mode=root", "--variant=extract", &format!("--include={PACKAGES}"), "bookworm"]);
    run(mmdebstrap.arg(&partial))?;
    std::fs::rename(&partial, &root).with_context(|| format!("failed to create {}", root.display()))
}
