//! `cargo xtask test-ceph`: unpacks Debian 13's Ceph 18 below the target directory, and tests backups with it.
//!
//! Not here: configuring and starting the daemons, which the test does in its own namespaces.

use anyhow::{Result, ensure};

use crate::command::{build_programs, cargo, run};
use crate::{nextest, packages, python, root_file_system, target_dir};

const PACKAGES: &str = "base-files,dash,coreutils,ceph-mon,ceph-osd,radosgw";

pub fn test() -> Result<()> {
    ensure!(packages::is_root(), "the Ceph test needs root");
    let target = target_dir()?;
    nextest::install(&target)?;
    packages::install_for_ceph()?;
    // Its S3 client creates the bucket.
    python::moto(&target)?;
    root_file_system::unpack(&target.join("tools/ceph"), "trixie", PACKAGES)?;
    build_programs()?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "end-to-end", "--run-ignored", "all"]);
    run(test.args(["--filterset", "test(=infrastructure::stores::ceph)"]).env("RUST_LIB_BACKTRACE", "0"))
}
