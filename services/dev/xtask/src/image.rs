//! `cargo xtask image` builds the disk image of cloud machines, and `cargo xtask test-boot` boots it.
//!
//! Not here: the image's contents, which are in `services/run/packaging/node-image`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::{build_programs, cargo, output, run};
use crate::{kubectl, nextest, packages, python, root, target_dir};

const SOURCES: &str = "services/run/packaging/node-image";
const IMAGE: &str = "node-image/roadstead-node.raw";

/// Builds the image from Debian's current packages, and returns its path.
pub fn build() -> Result<PathBuf> {
    ensure!(packages::is_root(), "building the image needs root");
    ensure!(cfg!(target_arch = "x86_64"), "the image can be built only on x86-64");
    packages::install_for_image()?;

    let image = target_dir()?.join(IMAGE);
    std::fs::create_dir_all(image.parent().context("the image has no directory")?)?;
    run(Command::new(root()?.join(SOURCES).join("build.sh")).arg(&image))?;
    eprintln!("xtask: the image is {}; docs/operations/images.md shows how to import it", image.display());
    Ok(image)
}

/// Returns the path of the image, which is built only if it is missing or older than its sources.
pub fn build_if_outdated() -> Result<PathBuf> {
    let image = target_dir()?.join(IMAGE);
    if is_current(&image)? { Ok(image) } else { build() }
}

/// Runs the test that boots the image for the AWS provider.
pub fn test_boot() -> Result<()> {
    let target = target_dir()?;
    let image = build_if_outdated()?;

    nextest::install(&target)?;
    packages::install_for_nodes()?;
    packages::install_for_vm()?;
    kubectl::install(&target)?;
    python::moto(&target)?;
    build_programs()?;

    let mut test = cargo();
    test.args(["nextest", "run", "--package", "cloud-aws", "--run-ignored", "all", "--no-capture"]);
    run(test.args(["--filterset", "test(/^boot::/)"]).env("ROADSTEAD_IMAGE", image))
}

fn is_current(image: &Path) -> Result<bool> {
    if !image.exists() {
        return Ok(false);
    }
    Ok(output(Command::new("find").arg(root()?.join(SOURCES)).arg("-newer").arg(image))?.is_empty())
}
