//! `cargo xtask test-openstack`: unpacks Debian 12's OpenStack below the target directory, and tests the provider with it.
//!
//! Not here: configuring and starting the services, which the test does in its own namespaces.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{cargo, cargo_build, run};
use crate::{image, kubectl, nextest, packages, target_dir};

/// The services' Python modules and data files, their database and broker, and the programs that they start.
const PACKAGES: &str = "base-files,dash,bash,coreutils,sed,grep,hostname,libc-bin,tzdata,python3,python3-pkg-resources,\
    mariadb-server,keystone,glance-common,placement-common,nova-common,neutron-common,cinder-common,octavia-common,\
    rabbitmq-server,libvirt-daemon,python3-libvirt,qemu-system-x86,iptables,dnsmasq-base,haproxy,iputils-arping,\
    mount,util-linux,findutils,procps";

/// The file in the root file system that has the `PACKAGES` from which it was made.
const PACKAGES_FILE: &str = "packages.txt";

pub fn test() -> Result<()> {
    ensure!(packages::is_root(), "the OpenStack test needs root");
    let target = target_dir()?;
    nextest::install(&target)?;
    packages::install_for_openstack()?;
    kubectl::install(&target)?;
    unpack(&target.join("tools/openstack"))?;
    let image = image::build_if_outdated()?;
    run(cargo_build().args(["--package", "roadstead", "--package", "workspace-hack"]))?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "cloud-openstack", "--run-ignored", "all", "--no-capture"]);
    test.args(["--no-fail-fast", "--filterset", "test(/^real::/)"]);
    run(test.env("ROADSTEAD_IMAGE", image).env("RUST_LIB_BACKTRACE", "0"))
}

/// Creates the root file system in `directory/root`. It runs no script of a package, so nothing is started.
fn unpack(directory: &Path) -> Result<()> {
    let root = directory.join("root");
    if std::fs::read_to_string(root.join(PACKAGES_FILE)).is_ok_and(|packages| packages == PACKAGES) {
        return Ok(());
    }

    // Only a complete file system gets the final name.
    let partial = directory.join("partial");
    for outdated in [&root, &partial].into_iter().filter(|path| path.exists()) {
        std::fs::remove_dir_all(outdated)
            .with_context(|| format!("failed to remove {}", outdated.display()))?;
    }
    std::fs::create_dir_all(directory)?;
    let mut mmdebstrap = Command::new("mmdebstrap");
    mmdebstrap.args(["--mode=root", "--variant=extract", &format!("--include={PACKAGES}"), "bookworm"]);
    run(mmdebstrap.arg(&partial))?;
    std::fs::write(partial.join(PACKAGES_FILE), PACKAGES)?;
    std::fs::rename(&partial, &root).with_context(|| format!("failed to create {}", root.display()))
}
