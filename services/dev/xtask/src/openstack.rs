//! `cargo xtask test-openstack`: unpacks Debian 12's OpenStack below the target directory, and tests the provider with it.
//!
//! Not here: configuring and starting the services, which the test does in its own namespaces.

use anyhow::{Result, ensure};

use crate::command::{build_programs, cargo, run};
use crate::{image, kubectl, nextest, packages, root_file_system, target_dir};

/// The services' Python modules and data files, their database and broker, and the programs that they start.
const PACKAGES: &str = "base-files,dash,bash,coreutils,sed,grep,hostname,libc-bin,tzdata,python3,python3-pkg-resources,\
    mariadb-server,keystone,glance-common,placement-common,nova-common,neutron-common,cinder-common,octavia-common,\
    rabbitmq-server,libvirt-daemon,python3-libvirt,qemu-system-x86,iptables,dnsmasq-base,haproxy,iputils-arping,\
    mount,util-linux,findutils,procps";

pub fn test() -> Result<()> {
    ensure!(packages::is_root(), "the OpenStack test needs root");
    let target = target_dir()?;
    nextest::install(&target)?;
    packages::install_for_openstack()?;
    kubectl::install(&target)?;
    root_file_system::unpack(&target.join("tools/openstack"), "bookworm", PACKAGES)?;
    let image = image::build_if_outdated()?;
    build_programs()?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "cloud-openstack", "--run-ignored", "all", "--no-capture"]);
    test.args(["--no-fail-fast", "--filterset", "test(/^real::/)"]);
    run(test.env("ROADSTEAD_IMAGE", image).env("RUST_LIB_BACKTRACE", "0"))
}
